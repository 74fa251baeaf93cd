//! Remembers where the versions of a chunk arrive, so that later ones go to the same disk and share their blocks.
//!
//! The versions of a chunk are the chunks at the same index of a file and of its snapshots. All of this is only a hint, and
//! is not saved: after a restart, the next version that moves between disks is copied in full.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::units::ChunkIndex;

use crate::core::Core;
use crate::core::io::{DiskIx, DiskOp};
use crate::core::work::DiskWork;

/// Most slots that are remembered: 16 TiB of files, in about 30 MB.
const SLOTS_MAX: usize = 1 << 18;
/// The versions that are remembered for each slot: the first, and as many as the master copies to a disk at once.
const RECENT: usize = 5;
/// Most deduplications that wait for a disk. Further versions stay as they are.
const SHARES_MAX: usize = 4096;

/// A file and a chunk index in it.
pub(crate) type Slot = (Ino, ChunkIndex);

#[derive(Debug, Default)]
pub(crate) struct Versions {
    /// Each slot's disk, and the versions that arrived there first and last, in that order.
    slots: BTreeMap<Slot, (DiskIx, Vec<ChunkId>)>,
    /// Each disk's deduplications, of which only the first is in flight: a version's blocks must have their final places before the
    /// next one takes them.
    shares: BTreeMap<DiskIx, VecDeque<DiskOp>>,
}

impl Versions {
    /// Records that a version is being copied to the disk.
    pub(crate) fn expect(&mut self, slot: Slot, disk: DiskIx) {
        if self.disk_of(slot) != Some(disk) {
            if self.slots.len() >= SLOTS_MAX {
                self.slots.clear();
            }
            self.slots.insert(slot, (disk, Vec::new()));
        }
    }

    pub(crate) fn disk_of(&self, slot: Slot) -> Option<DiskIx> {
        self.slots.get(&slot).map(|(disk, _)| *disk)
    }

    /// Returns the versions that arrived on the disk first and last, in that order.
    pub(crate) fn recent(&self, slot: Slot, disk: DiskIx) -> &[ChunkId] {
        self.slots.get(&slot).filter(|(on, _)| *on == disk).map_or(&[], |(_, recent)| recent)
    }

    /// Records that an expected version has arrived.
    pub(crate) fn record_arrival(&mut self, slot: Slot, disk: DiskIx, chunk: ChunkId) {
        if let Some((_, recent)) = self.slots.get_mut(&slot).filter(|(on, _)| *on == disk) {
            recent.retain(|other| *other != chunk);
            recent.push(chunk);
            // The first one's blocks never move, so all others end up with the same.
            if recent.len() > RECENT {
                recent.remove(1);
            }
        }
    }
}

impl Core {
    pub(crate) fn slot_of(&self, chunk: ChunkId) -> Option<Slot> {
        self.replicas.get(&chunk).map(|replica| (replica.ino, replica.index))
    }

    /// Shares a promoted learner's blocks with the versions that were copied at the same time, and so could not be its seed.
    pub(crate) fn share_with_versions(&mut self, chunk: ChunkId, disk: DiskIx) {
        let Some(slot) = self.slot_of(chunk).filter(|_| self.disks.has_reflinks(disk)) else { return };
        self.versions.record_arrival(slot, disk, chunk);
        let [others @ .., _] = self.versions.recent(slot, disk) else { return };
        let versions = others.to_vec();
        let shares = self.versions.shares.entry(disk).or_default();
        if !versions.is_empty() && shares.len() < SHARES_MAX {
            shares.push_back(DiskOp::Share { chunk, versions });
            if shares.len() == 1 {
                self.work.disk_as(true, disk, DiskWork::Share(disk), shares[0].clone());
            }
        }
    }

    /// Starts the disk's next deduplication. A failed one only costs space.
    pub(crate) fn shared_on_disk(&mut self, disk: DiskIx) {
        let shares = self.versions.shares.entry(disk).or_default();
        shares.pop_front();
        if let Some(next) = shares.front() {
            self.work.disk_as(true, disk, DiskWork::Share(disk), next.clone());
        }
    }
}
