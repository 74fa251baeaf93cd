//! Sums a restore's additions to and removals from each quota, and decides whether the restore may begin.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Subject, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::core::state::State;
use crate::core::state::namespace::{Inode, Namespace};
use crate::core::state::ops::RESTORE_HEADROOM;
use crate::core::state::protect::CLONES_MAX;

const UNITS: [&str; 2] = ["bytes", "inodes"];

/// The change of a quota's usage in one unit.
#[derive(Clone, Copy, Debug, Default)]
struct Change {
    created: u64,
    /// By hard-linked files whose charge moves here, which no quota refuses.
    gained: u64,
    removed: u64,
}

impl Change {
    fn result(self, used: u64) -> u64 {
        used.saturating_add(self.created).saturating_add(self.gained).saturating_sub(self.removed)
    }
}

/// The reason for which a restore cannot begin.
#[derive(Debug)]
pub(super) enum Shortage {
    /// The result would exceed this quota.
    Quota { subject: Subject, unit: &'static str, needed: u64, limit: u64 },
    /// The result depends on another restore that is running.
    Contended,
    /// A file would have more than [`CLONES_MAX`] clones.
    Clones,
}

/// How an admitted restore stays within its quotas.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Strategy {
    /// All removals precede the first creation. Otherwise each file is replaced within one record.
    pub(super) removes_first: bool,
    /// Its steps may exceed the limits, up to [`RESTORE_HEADROOM`].
    pub(super) has_headroom: bool,
}

#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// In the order of [`UNITS`].
    changes: BTreeMap<Subject, [Change; 2]>,
    /// The new references to the chunks that could reach [`CLONES_MAX`].
    clones: BTreeMap<ChunkId, usize>,
    exceeds_clones: bool,
}

/// Returns the limit and the usage in each of the [`UNITS`].
fn limits_and_usage(ns: &Namespace, subject: Subject) -> [(Option<u64>, u64); 2] {
    let (limit, used) = (ns.limit(subject), ns.used_by(subject));
    [(limit.bytes, used.bytes), (limit.inodes, used.inodes)]
}

impl Forecast {
    fn book(
        &mut self,
        subjects: impl Iterator<Item = Subject>,
        size: Usage,
        part: fn(&mut Change) -> &mut u64,
    ) {
        for subject in subjects {
            let changes = self.changes.entry(subject).or_default();
            for (change, amount) in changes.iter_mut().zip([size.bytes, size.inodes]) {
                let sum = part(change);
                *sum = sum.saturating_add(amount);
            }
        }
    }

    /// Counts a new inode in `dir`, or in a new directory below it.
    pub(super) fn create(&mut self, ns: &Namespace, dir: Ino, (uid, gid): (u32, u32), size: Usage) {
        self.book(ns.quotas_on(dir, uid, gid), size, |change| &mut change.created);
    }

    /// Counts the references that a copy of `from` adds to its chunks.
    pub(super) fn share_chunks(&mut self, state: &State, from: Ino, inode: &Inode) -> Result<(), Status> {
        if inode.kind != FileKind::File {
            return Ok(());
        }
        for (_, chunk) in state.ns.chunks(from, ChunkIndex(0), u64::MAX)? {
            let others = state.chunks.get(chunk).ok_or(Status::NoChunk)?.others.len();
            // A tree has a chunk at most once per reference, so a restore at most doubles them.
            if 2 * others >= CLONES_MAX {
                let added = self.clones.entry(chunk).or_default();
                *added += 1;
                self.exceeds_clones |= others + *added > CLONES_MAX;
            }
        }
        Ok(())
    }

    /// Counts the removal of names of a live inode. `heir` is charged for it afterwards, if it keeps a name.
    pub(super) fn remove(&mut self, ns: &Namespace, ino: Ino, inode: &Inode, heir: Option<Ino>) {
        let (size, charged) = (ns.size_of(ino, inode), ns.charged_dir(ino, inode));
        let Some(heir) = heir else {
            return self
                .book(ns.quotas_on(charged, inode.uid, inode.gid), size, |change| &mut change.removed);
        };
        if ns.quotas_above(charged).next() != ns.quotas_above(heir).next() {
            self.book(ns.quotas_above(charged), size, |change| &mut change.removed);
            self.book(ns.quotas_above(heir), size, |change| &mut change.gained);
        }
    }

    /// Counts a directory's change of owner.
    pub(super) fn transfer(&mut self, ns: &Namespace, dir: &Inode, (uid, gid): (u32, u32)) {
        let size = Usage { inodes: 1, ..Usage::default() };
        let limited = |subject| std::iter::once(subject).filter(|it| ns.limit(*it).inodes.is_some());
        let pairs =
            [(Subject::User(dir.uid), Subject::User(uid)), (Subject::Group(dir.gid), Subject::Group(gid))];
        for (old, new) in pairs.into_iter().filter(|(old, new)| old != new) {
            self.book(limited(old), size, |change| &mut change.removed);
            self.book(limited(new), size, |change| &mut change.created);
        }
    }

    /// Returns whether the quotas of `dir` have room for `size`, beside the changes counted so far.
    pub(super) fn has_room(&self, ns: &Namespace, dir: Ino, size: Usage) -> bool {
        ns.quotas_above(dir).all(|subject| {
            let changes = self.changes.get(&subject).copied().unwrap_or_default();
            let mut all =
                limits_and_usage(ns, subject).into_iter().zip(changes).zip([size.bytes, size.inodes]);
            all.all(|(((limit, used), change), more)| {
                limit.is_none_or(|limit| change.result(used).saturating_add(more) <= limit)
            })
        })
    }

    /// Admits a restore if each usage that it adds to ends within its limit or does not grow. `others` are the running
    /// restores.
    pub(super) fn judge(&self, ns: &Namespace, others: &[&Forecast]) -> Result<Strategy, Shortage> {
        if self.exceeds_clones {
            return Err(Shortage::Clones);
        }
        let mut removes_first = false;
        for (&subject, changes) in &self.changes {
            for (at, (limit, used)) in limits_and_usage(ns, subject).into_iter().enumerate() {
                let change = changes[at];
                let Some(limit) = limit.filter(|_| change.created > 0) else { continue };
                let shared = others.iter().filter_map(|other| other.changes.get(&subject));
                let pending = shared.fold(0, |sum: u64, other| sum.saturating_add(other[at].created));
                let ceiling = limit.saturating_mul(RESTORE_HEADROOM);
                let needed = change.result(used);
                if needed.saturating_add(pending) > used.clamp(limit, ceiling) {
                    let quota = Shortage::Quota { subject, unit: UNITS[at], needed, limit };
                    return Err(if pending > 0 { Shortage::Contended } else { quota });
                }
                // The restore must also survive writers that fill the quota meanwhile.
                let peak = used.max(limit).saturating_add(change.created).saturating_add(pending);
                removes_first |= peak > ceiling || change.gained > 0;
            }
        }
        Ok(Strategy { removes_first, has_headroom: !self.changes.is_empty() })
    }

    /// Returns the number of entries in its tables.
    pub(super) fn entries(&self) -> usize {
        self.changes.len() + self.clones.len()
    }
}
