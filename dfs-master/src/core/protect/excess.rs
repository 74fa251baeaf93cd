//! Finds the trash that exceeds a limit on metadata. It is always the oldest of the user who exceeds it, or who holds the
//! most under the quota, so one user's deletions do not displace another's.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::protect::{MemoryPressure, Subject};

use crate::core::Core;
use crate::core::state::namespace::TRASH_ENTRY_BYTES;

/// The most entries in the trash.
pub(super) const ENTRIES_MAX: u64 = 1_000_000;
/// Entries and directories that one call examines.
const SCAN_MAX: usize = 65_536;
/// The most entries that one call returns.
const FOUND_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Excess {
    /// The bytes that each subject has yet to release in this pass.
    bytes: BTreeMap<Subject, u64>,
    cursor: u64,
    /// The user who pays for a directory's or group's excess in this pass. Without one, the pass only counts.
    payers: BTreeMap<Subject, u32>,
    /// The bytes that this pass has left to each user of those subjects.
    counted: BTreeMap<Subject, BTreeMap<u32, u64>>,
}

impl Core {
    /// Starts a pass over the trash if a limit is exceeded.
    pub(super) fn measure_trash(&mut self) {
        let (ns, growth) = (&self.state.ns, self.engine.growth());
        let quotas = self.live_quotas().filter_map(|subject| Some((subject, ns.metadata_limit(subject)?)));
        let users = ns.user_footprints().filter(|(uid, _)| *uid != 0);
        let shares = users.map(|(uid, _)| (Subject::User(uid), growth.user_share()));
        // The cluster's bounds are met at the cost of the largest holder.
        let most =
            if growth.pressure() == MemoryPressure::None { u64::MAX } else { growth.large_share() / 2 };
        let surplus = ns.trash().len().saturating_sub(ENTRIES_MAX) * TRASH_ENTRY_BYTES;
        let largest = ns.user_footprints().max_by_key(|(_, footprint)| footprint.trash);
        let largest =
            largest.map(|(uid, it)| (Subject::User(uid), it.trash.saturating_sub(surplus).min(most)));
        let mut bytes = BTreeMap::<Subject, u64>::new();
        for (subject, limit) in quotas.chain(shares).chain(largest) {
            let excess = ns.footprint(subject).trash.saturating_sub(limit);
            if excess > bytes.get(&subject).copied().unwrap_or(0) {
                bytes.insert(subject, excess);
            }
        }
        let excess = &mut self.protection.excess;
        // A pass in progress keeps its position, unless it has passed entries of a subject that is new.
        if bytes.keys().any(|subject| !excess.bytes.contains_key(subject)) {
            excess.cursor = 0;
            excess.counted.clear();
        }
        excess.payers.retain(|subject, _| bytes.contains_key(subject));
        excess.bytes = bytes;
    }

    /// Continues the pass, and returns the entries to purge.
    pub(super) fn excess_entries(&mut self) -> Vec<u64> {
        let (ns, Excess { bytes, cursor, payers, counted }) = (&self.state.ns, &mut self.protection.excess);
        if bytes.is_empty() {
            return Vec::new();
        }
        let has_dirs = bytes.keys().any(|subject| matches!(subject, Subject::Directory(_)));
        let (mut ids, mut steps, mut above) = (Vec::new(), 0, BTreeMap::<Ino, Vec<Subject>>::new());
        for (id, entry) in ns.trash().iter_from(std::mem::take(cursor)) {
            if bytes.is_empty() || steps >= SCAN_MAX || ids.len() == FOUND_MAX {
                *cursor = id;
                break;
            }
            steps += 1;
            let Ok(inode) = ns.inode(entry.ino) else { continue };
            let mut subjects = vec![Subject::User(inode.uid), Subject::Group(inode.gid)];
            if has_dirs {
                subjects.extend_from_slice(
                    above.entry(ns.charged_dir(entry.ino, &inode)).or_insert_with_key(|dir| {
                        let dirs = ns.charged_dirs(*dir).inspect(|_| steps += 1).map(Subject::Directory);
                        dirs.filter(|subject| bytes.contains_key(subject)).collect()
                    }),
                );
            }
            // A directory stays while the trash has its contents, which need it for their paths.
            if !subjects.iter().any(|subject| bytes.contains_key(subject)) || ns.has_trash_below(entry.ino) {
                continue;
            }
            let is_last = inode.nlink == 0
                && ns.trash().holders.get(entry.ino.0).is_some_and(|ids| ids.back() == Some(&id));
            let freed = if is_last { ns.footprint_of(entry.ino, &inode).trash } else { TRASH_ENTRY_BYTES };
            subjects.retain(|subject| bytes.contains_key(subject));
            let pays = |it: &Subject| matches!(it, Subject::User(_)) || payers.get(it) == Some(&inode.uid);
            if !subjects.iter().any(pays) {
                for subject in subjects.into_iter().filter(|subject| !payers.contains_key(subject)) {
                    *counted.entry(subject).or_default().entry(inode.uid).or_default() += freed;
                }
                continue;
            }
            for subject in subjects {
                if let Some(left) = bytes.remove(&subject).filter(|left| *left > freed) {
                    bytes.insert(subject, left - freed);
                }
            }
            ids.push(id);
        }
        if *cursor == 0 || bytes.is_empty() {
            let largest = |(subject, users): (Subject, BTreeMap<u32, u64>)| {
                Some((subject, users.into_iter().max_by_key(|(_, bytes)| *bytes)?.0))
            };
            *payers = std::mem::take(counted).into_iter().filter_map(largest).collect();
            bytes.clear();
        }
        ids
    }
}
