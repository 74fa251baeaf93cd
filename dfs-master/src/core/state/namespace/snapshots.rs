//! The table of snapshots and schedules, and the inode numbers inside snapshots.
//!
//! A snapshot is only a row here. Its contents are the live inodes that have not changed since, and the versions in
//! [`super::history`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{SNAPSHOTS_PER_DIR_MAX, Schedule, SnapshotKind, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use crate::core::state::table::set_entry;

/// The most snapshots in a cluster.
pub const SNAPSHOTS_MAX: usize = 65_536;
/// The tag of `.snapshots` directories. Snapshots use those below it in rotation. The sign bit of an inode number stays
/// clear.
const DIRECTORY_TAG: u64 = (1 << (63 - Ino::LIVE_BITS)) - 1;

/// Checkpoints store this type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// Rises with time, from 1.
    pub id: u64,
    pub root: Ino,
    pub name: Name,
    pub kind: SnapshotKind,
    pub created: Timespec,
    /// Inodes from this number on were created later.
    pub next_ino: u64,
    pub token: u64,
    pub usage: Usage,
    /// The clients whose buffered writes it may lack. A repeated request reports them again.
    pub unresponsive: Vec<String>,
}

/// Encodes a schedule as the records before format 18 do.
pub(crate) mod without_monthly {
    use dfs_proto::protect::Schedule;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn serialize<S: Serializer>(schedule: &Schedule, to: S) -> Result<S::Ok, S::Error> {
        assert_eq!(schedule.monthly, 0, "this record cannot store a monthly schedule");
        (schedule.hourly, schedule.daily, schedule.weekly).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Schedule, D::Error> {
        let (hourly, daily, weekly) = Deserialize::deserialize(from)?;
        Ok(Schedule { hourly, daily, weekly, monthly: 0 })
    }
}

fn tag_of(id: u64) -> u64 {
    id % (DIRECTORY_TAG - 1) + 1
}

/// Returns the number of a directory's `.snapshots`.
pub(crate) fn snapshots_dir(dir: Ino) -> Ino {
    Ino(DIRECTORY_TAG << Ino::LIVE_BITS | dir.0)
}

pub(crate) fn is_snapshots_dir(ino: Ino) -> bool {
    ino.0 >> Ino::LIVE_BITS == DIRECTORY_TAG
}

impl Snapshot {
    /// Returns the number that a live inode has in this snapshot.
    #[must_use]
    pub fn number_of(&self, ino: Ino) -> Ino {
        Ino(tag_of(self.id) << Ino::LIVE_BITS | ino.0)
    }

    /// Returns the number of its root.
    #[must_use]
    pub fn ino(&self) -> Ino {
        self.number_of(self.root)
    }
}

#[derive(Clone, Debug, Default)]
struct Table {
    by_id: BTreeMap<u64, Snapshot>,
    by_tag: BTreeMap<u64, u64>,
    by_root: BTreeSet<(Ino, u64)>,
    by_next_ino: BTreeSet<(u64, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    table: Arc<Table>,
    /// The highest id ever given.
    pub(super) last_id: u64,
    pub(crate) schedules: Arc<BTreeMap<Ino, Schedule>>,
}

impl Snapshots {
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.by_id.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.table.by_id.is_empty()
    }

    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Snapshot> {
        self.table.by_id.get(&id)
    }

    /// Returns the snapshots from an id on, oldest first.
    pub fn iter_from(&self, id: u64) -> impl Iterator<Item = &Snapshot> {
        self.table.by_id.range(id..).map(|(_, snapshot)| snapshot)
    }

    /// Returns the snapshots of one root whose ids are in `first..=last`, oldest first.
    pub(crate) fn between(&self, root: Ino, first: u64, last: u64) -> impl Iterator<Item = &Snapshot> {
        let from_first = self.table.by_root.range((root, first)..);
        from_first.take_while(move |key| **key <= (root, last)).filter_map(|(_, id)| self.get(*id))
    }

    /// Returns the id of the newest snapshot of `root` up to `last`.
    pub(super) fn newest_until(&self, root: Ino, last: u64) -> Option<u64> {
        self.table.by_root.range((root, 0)..=(root, last)).next_back().map(|(_, id)| *id)
    }

    /// Returns the entries of the directory's `.snapshots`, oldest first.
    pub fn listed(&self, dir: Ino) -> impl Iterator<Item = &Snapshot> {
        self.between(dir, 0, u64::MAX).filter(|snapshot| snapshot.kind != SnapshotKind::Temporary)
    }

    /// Returns the directories that have snapshots, in order.
    pub(crate) fn roots(&self) -> impl Iterator<Item = Ino> {
        let from = |ino: u64| self.table.by_root.range((Ino(ino), 0)..).next().map(|(root, _)| *root);
        std::iter::successors(from(0), move |root| from(root.0 + 1))
    }

    #[must_use]
    pub fn with_token(&self, root: Ino, token: u64) -> Option<&Snapshot> {
        self.between(root, 0, u64::MAX).find(|snapshot| snapshot.token == token)
    }

    /// Returns the snapshot that an inode number belongs to.
    #[must_use]
    pub fn of_inode(&self, ino: Ino) -> Option<&Snapshot> {
        self.get(*self.table.by_tag.get(&(ino.0 >> Ino::LIVE_BITS))?)
    }

    /// Returns the live inode that decides which export an inode belongs to. Inode 0 stands for a deleted snapshot.
    pub(crate) fn anchor(&self, ino: Ino) -> Ino {
        if ino.is_in_snapshot() && !is_snapshots_dir(ino) {
            self.of_inode(ino).map_or(Ino(0), |snapshot| snapshot.root)
        } else {
            ino.live()
        }
    }

    /// Returns the id of the newest snapshot that is older than the inode, or 0.
    pub(super) fn last_before(&self, ino: Ino) -> u64 {
        self.table.by_next_ino.range(..=(ino.0, u64::MAX)).next_back().map_or(0, |(_, id)| *id)
    }

    /// Returns whether the inode is newer than all snapshots.
    pub(super) fn all_precede(&self, ino: Ino) -> bool {
        self.table.by_next_ino.last().is_none_or(|(next_ino, _)| *next_ino <= ino.0)
    }

    /// Fails with `Exists` if the name is taken, and with `TooManyLinks` at a limit.
    pub(crate) fn check_new(&self, root: Ino, name: &[u8]) -> Result<(), Status> {
        if self.listed(root).any(|snapshot| snapshot.name.as_slice() == name) {
            return Err(Status::Exists);
        }
        let is_full =
            self.len() >= SNAPSHOTS_MAX || self.between(root, 0, u64::MAX).count() >= SNAPSHOTS_PER_DIR_MAX;
        if is_full { Err(Status::TooManyLinks) } else { Ok(()) }
    }

    /// Returns a new id whose tag is free.
    pub(crate) fn take_id(&mut self) -> u64 {
        self.last_id += 1;
        while self.table.by_tag.contains_key(&tag_of(self.last_id)) {
            self.last_id += 1;
        }
        self.last_id
    }

    pub(crate) fn insert(&mut self, snapshot: Snapshot) {
        let table = Arc::make_mut(&mut self.table);
        table.by_tag.insert(tag_of(snapshot.id), snapshot.id);
        table.by_root.insert((snapshot.root, snapshot.id));
        table.by_next_ino.insert((snapshot.next_ino, snapshot.id));
        table.by_id.insert(snapshot.id, snapshot);
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Snapshot> {
        let table = Arc::make_mut(&mut self.table);
        let snapshot = table.by_id.remove(&id)?;
        table.by_tag.remove(&tag_of(id));
        table.by_root.remove(&(snapshot.root, id));
        table.by_next_ino.remove(&(snapshot.next_ino, id));
        Some(snapshot)
    }

    pub fn schedules(&self) -> impl Iterator<Item = (Ino, Schedule)> {
        self.schedules.iter().map(|(dir, schedule)| (*dir, *schedule))
    }

    /// Sets a schedule. The default removes it.
    pub(crate) fn set_schedule(&mut self, dir: Ino, schedule: Schedule) {
        set_entry(&mut self.schedules, dir, (schedule != Schedule::default()).then_some(schedule));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_rotate_and_skip_those_in_use() {
        let mut snapshots = Snapshots::default();
        let add = |snapshots: &mut Snapshots| {
            let (id, name, created, usage) =
                (snapshots.take_id(), Name::default(), Timespec::default(), Usage::default());
            let kind = SnapshotKind::Manual;
            let snapshot = Snapshot {
                id,
                root: Ino(7),
                name,
                kind,
                created,
                next_ino: 9,
                token: id,
                usage,
                unresponsive: Vec::new(),
            };
            snapshots.insert(snapshot.clone());
            snapshot
        };
        let mut all = vec![add(&mut snapshots)];
        snapshots.last_id = DIRECTORY_TAG - 4;
        all.extend((0..6).map(|_| add(&mut snapshots)));
        for snapshot in &all {
            let ino = snapshot.ino();
            assert_eq!((snapshots.of_inode(ino), ino.live()), (Some(snapshot), Ino(7)));
            assert!(ino.is_in_snapshot() && !is_snapshots_dir(ino) && i64::try_from(ino.0).is_ok());
        }
    }
}
