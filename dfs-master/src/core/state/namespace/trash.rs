//! The trash: removed names in the order of their removal, and the retention of each directory.
//!
//! Invariant (P4): an inode without names is an orphan if and only if no entry holds it. Its link count is 0 in the trash,
//! so open descriptors behave as after any unlink.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{Cause, Remover, Usage};
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::{Authority, Guarded, Namespace};
use crate::core::state::table::{CowTable, set_entry};

/// An entry. Checkpoints store this type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trashed {
    pub ino: Ino,
    pub parent: Ino,
    pub label: Label,
    pub cause: Cause,
    pub deleted: Timespec,
    pub deleted_by: u32,
    /// The trash's clock at the deletion.
    pub clock_s: u64,
    pub keep_s: u64,
    /// Checkpoints store this separately, because it arrived in format 8.
    #[serde(skip)]
    pub remover: Option<Remover>,
    /// The name of the client that removed it. Checkpoints store this separately, because it arrived in format 17.
    #[serde(skip)]
    pub client: Option<Arc<str>>,
    /// Who may purge it, unless `keep_s` implies that. Checkpoints store this separately, because it arrived in format 18.
    #[serde(skip)]
    pub(super) authority: Option<Authority>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Label {
    Name(Name),
    /// A truncation knows no name, and finding one would search the directory. Listings use this file's name.
    VersionOf(Ino),
}

#[derive(Clone, Debug, Default)]
pub struct Trash {
    pub(crate) entries: CowTable<Trashed>,
    /// The ids of each inode's entries, in order.
    pub(crate) holders: CowTable<VecDeque<u64>>,
    pub(crate) retention: Arc<BTreeMap<Ino, u64>>,
    pub(crate) clock: TrashClock,
}

/// Checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrashClock {
    /// Seconds of the leaders' steady clocks, as logged. It ignores the date, and stops while no master leads.
    pub now_s: u64,
    pub next_id: u64,
    /// Entries from this id on were made after the last logged time, and take the next one.
    pub stamped_below: u64,
}

impl Trash {
    /// Returns the entries from an id on, oldest first.
    pub fn iter_from(&self, id: u64) -> impl Iterator<Item = (u64, &Trashed)> {
        self.entries.iter_from(id)
    }

    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Trashed> {
        self.entries.get(id)
    }

    #[must_use]
    pub fn len(&self) -> u64 {
        self.entries.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    #[must_use]
    pub fn clock(&self) -> TrashClock {
        self.clock
    }

    #[must_use]
    pub fn holds(&self, ino: Ino) -> bool {
        self.holders.contains(ino.0)
    }

    /// Returns the inode's newest entry.
    pub(crate) fn entry_of(&self, ino: Ino) -> Option<&Trashed> {
        self.get(*self.holders.get(ino.0)?.back()?)
    }

    /// Stores an entry whose id is higher than that of any other.
    pub(super) fn insert(&mut self, id: u64, entry: Trashed) {
        match self.holders.get_mut(entry.ino.0) {
            Some(ids) => ids.push_back(id),
            None => drop(self.holders.insert(entry.ino.0, VecDeque::from([id]))),
        }
        self.entries.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: u64) {
        let Some(entry) = self.entries.remove(id) else { return };
        let Some(ids) = self.holders.get_mut(entry.ino.0) else { return };
        if let Ok(at) = ids.binary_search(&id) {
            ids.remove(at);
        }
        if ids.is_empty() {
            self.holders.remove(entry.ino.0);
        }
    }

    /// Records an entry's remover. Returns `None` if there is no such entry.
    pub(crate) fn set_remover(&mut self, id: u64, remover: Remover) -> Option<()> {
        self.entries.get_mut(id).map(|entry| entry.remover = Some(remover))
    }

    /// Records an entry's client. Returns `None` if there is no such entry.
    pub(crate) fn set_client(&mut self, id: u64, client: &Arc<str>) -> Option<()> {
        self.entries.get_mut(id).map(|entry| entry.client = Some(Arc::clone(client)))
    }

    /// Returns the ids of each client's entries.
    pub(crate) fn ids_by_client(&self) -> BTreeMap<&Arc<str>, Vec<u64>> {
        let mut ids: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        let named = self.iter_from(0).filter_map(|(id, entry)| Some((entry.client.as_ref()?, id)));
        named.for_each(|(client, id)| ids.entry(client).or_default().push(id));
        ids
    }

    /// Advances the clock, and starts the retention of the entries made since the last call.
    pub(crate) fn advance(&mut self, now_s: u64) {
        self.clock.now_s = self.clock.now_s.max(now_s);
        for id in std::mem::replace(&mut self.clock.stamped_below, self.clock.next_id)..self.clock.next_id {
            self.entries.get_mut(id).into_iter().for_each(|entry| entry.clock_s = self.clock.now_s);
        }
    }

    pub(crate) fn set_retention(&mut self, dir: Ino, keep_s: Option<u64>) {
        set_entry(&mut self.retention, dir, keep_s);
    }
}

/// The circumstances of a removal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Removal {
    pub(crate) parent: Ino,
    pub(crate) cause: Cause,
    pub(crate) now: Timespec,
    pub(crate) uid: u32,
}

impl Namespace {
    #[must_use]
    pub fn trash(&self) -> &Trash {
        &self.trash
    }

    /// Returns the inodes and bytes that only the trash keeps.
    #[must_use]
    pub fn trash_usage(&self) -> Usage {
        self.totals.trash
    }

    /// Returns whether the inode has no name and is in the trash.
    #[must_use]
    pub fn is_trashed(&self, ino: Ino) -> bool {
        self.trash.holds(ino) && self.inodes.get(ino).is_some_and(|inode| inode.nlink == 0)
    }

    /// Returns whether the trash has inodes that were below this directory.
    pub(crate) fn has_trash_below(&self, dir: Ino) -> bool {
        self.totals.dirs.get(dir.0).is_some_and(|total| total.trash_inodes > 0)
    }

    /// Returns the bytes that only the trash keeps, for each owner.
    pub(crate) fn trash_bytes_by_owner(&self) -> BTreeMap<u32, u64> {
        let owners = self.totals.trash_of_users.iter();
        owners.filter_map(|(uid, usage)| Some((u32::try_from(uid).ok()?, usage.trash_bytes))).collect()
    }

    /// Returns the directories at or above `dir` that have a retention of their own, nearest first.
    pub(super) fn retentions_above(&self, dir: Ino) -> impl Iterator<Item = (Ino, u64)> {
        let all = &self.trash.retention;
        let only_at_root = all.last_key_value().is_none_or(|(last, _)| *last == Ino::ROOT);
        let dirs = self.charged_dirs(if only_at_root { Ino::ROOT } else { dir });
        dirs.filter_map(|above| Some((above, *all.get(&above)?)))
    }

    /// Returns the retention in a directory in seconds; 0 if its trash is off.
    #[must_use]
    pub fn retention(&self, dir: Ino) -> u64 {
        let Some((at, keep_s)) = self.retentions_above(dir).next() else { return 0 };
        // A user may have set it before root set the one above, or have moved the directory here.
        let logged = |dir| self.creators.authorities.get(&Guarded::Retention(dir)).copied();
        let floor_s = match logged(at) {
            Some(Authority::User) => self.retention_floor(at, Authority::User).map(|(floor_s, _)| floor_s),
            // Earlier releases logged no authority. Their records must replay unchanged, so only a logged one overrides theirs.
            None if Authority::of_retention(keep_s) == Authority::User
                && self.inode(at).is_ok_and(|it| it.uid != 0) =>
            {
                self.retentions_above(at)
                    .find(|(above, _)| logged(*above) > Some(Authority::User))
                    .map(|it| it.1)
            }
            Some(_) | None => None,
        };
        keep_s.max(floor_s.unwrap_or(0))
    }

    pub(crate) fn put_in_trash(&mut self, ino: Ino, label: Label, removal: Removal, keep_s: u64) {
        let Removal { parent, cause, now, uid } = removal;
        let TrashClock { now_s, next_id, .. } = self.trash.clock;
        self.trash.clock.next_id += 1;
        let entry = Trashed {
            ino,
            parent,
            label,
            cause,
            deleted: now,
            deleted_by: uid,
            clock_s: now_s,
            keep_s,
            remover: None,
            client: None,
            authority: self.entry_authority(parent, keep_s),
        };
        self.trash.insert(next_id, entry);
    }

    /// Puts the contents of a file that is about to be emptied into the trash, as a new inode.
    pub(crate) fn keep_contents(&mut self, ino: Ino, now: Timespec, uid: u32) {
        let Some(inode) = self.inodes.get(ino).filter(|inode| inode.size > 0 && inode.nlink > 0) else {
            return;
        };
        let parent = self.charged_dir(ino, &inode);
        let keep_s = self.retention(parent);
        if keep_s > 0
            && let Ok(version) = self.node(ino).and_then(|node| self.store_copy(&node, parent))
        {
            let removal = Removal { parent, cause: Cause::Truncated, now, uid };
            self.put_in_trash(version, Label::VersionOf(ino), removal, keep_s);
        }
    }

    /// Removes an entry. Its inode becomes an orphan if nothing else keeps it.
    pub(crate) fn purge(&mut self, id: u64) {
        self.audit(|ns| ns.describe_purge(id));
        let Some(ino) = self.trash.get(id).map(|entry| entry.ino) else { return };
        if !self.is_trashed(ino) {
            // The live inode does not change, so snapshots need no version of it.
            let charge = |ns: &Namespace| ns.charge(ino, &ns.inodes.get(ino)?);
            let before = charge(self);
            self.trash.remove(id);
            return self.recharge(before, charge(self));
        }
        self.tracked([ino, Ino(0)], [Ino(0); 2], |ns| ns.trash.remove(id));
        if !self.trash.holds(ino) {
            self.orphans.insert(ino.0, ());
        }
    }
}
