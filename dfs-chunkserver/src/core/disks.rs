//! Free space and health of the local disks, and the choice of a disk for a new replica. Uses only `io`.

use std::cmp::Reverse;

use bytes::Bytes;
use dfs_proto::ids::DiskId;
use dfs_proto::status::Status;
use dfs_proto::units::RESERVE_PARTS;

use crate::core::io::{DiskIx, DiskSetup};

/// Disks whose free space differs by less than this fraction of their size rank equally for a new replica.
const SHARES: u64 = 20;
/// A primary rejects writes this fraction earlier, so that disks that fill evenly reject a write before any applies it.
const EARLY_PARTS: u64 = 100;

#[derive(Debug)]
pub(crate) struct Disks(Vec<Disk>);

#[derive(Debug)]
struct Disk {
    id: DiskId,
    total_bytes: u64,
    /// Free space at the last measurement.
    free_bytes: u64,
    /// Upper bound of the bytes added since that measurement.
    added_bytes: u64,
    /// New replicas that this process has placed on it.
    placed: u64,
    /// Its last measurement is overdue.
    hangs: bool,
    /// A sync failed. Its replicas stay readable, but nothing more is written.
    read_only: bool,
}

impl Disk {
    /// Returns the free space below which a primary refuses writes that add blocks.
    fn write_limit(&self) -> u64 {
        self.total_bytes / RESERVE_PARTS + self.total_bytes / EARLY_PARTS
    }

    /// Estimates the free space, assuming that no write since the measurement was an overwrite.
    fn left(&self) -> u64 {
        self.free_bytes.saturating_sub(self.added_bytes)
    }
}

impl Disks {
    pub(crate) fn new(setups: &[DiskSetup]) -> Disks {
        let disk = |setup: &DiskSetup| Disk {
            id: setup.id,
            total_bytes: 0,
            free_bytes: setup.free_bytes,
            added_bytes: 0,
            placed: 0,
            hangs: false,
            read_only: false,
        };
        Disks(setups.iter().map(disk).collect())
    }

    fn get(&self, disk: DiskIx) -> Option<&Disk> {
        self.0.get(usize::from(disk.0))
    }

    fn get_mut(&mut self, disk: DiskIx) -> Option<&mut Disk> {
        self.0.get_mut(usize::from(disk.0))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = DiskIx> + use<> {
        (0..=u16::MAX).take(self.0.len()).map(DiskIx)
    }

    pub(crate) fn writable(&self) -> impl Iterator<Item = DiskIx> {
        self.all().filter(|disk| !self.has_failed(*disk))
    }

    pub(crate) fn id(&self, disk: DiskIx) -> DiskId {
        self.0[usize::from(disk.0)].id
    }

    /// Chooses the disk for a new replica. Prefers responsive disks, then more free space, then fewer recent
    /// placements.
    pub(crate) fn choose_for_new(&mut self) -> Result<DiskIx, Status> {
        let usable = self.0.iter().enumerate().filter(|(_, disk)| !disk.read_only);
        if usable.clone().next().is_none() {
            return Err(Status::DiskFailed);
        }
        let best = usable.filter(|(_, disk)| disk.left() >= disk.total_bytes / RESERVE_PARTS).max_by_key(
            |(_, disk)| (!disk.hangs, disk.left() / (disk.total_bytes / SHARES).max(1), Reverse(disk.placed)),
        );
        let (at, _) = best.ok_or(Status::NoSpace)?;
        self.0[at].placed += 1;
        u16::try_from(at).map(DiskIx).map_err(|_| Status::NoSpace)
    }

    pub(crate) fn record_space(&mut self, disk: DiskIx, total_bytes: u64, free_bytes: u64) {
        if let Some(disk) = self.get_mut(disk) {
            disk.free_bytes = free_bytes;
            disk.total_bytes = total_bytes;
            disk.added_bytes = 0;
            disk.hangs = false;
        }
    }

    pub(crate) fn mark_hung(&mut self, disk: DiskIx) {
        if let Some(disk) = self.get_mut(disk) {
            disk.hangs = true;
        }
    }

    /// Makes a disk read-only. Returns whether all disks were writable before.
    pub(crate) fn mark_read_only(&mut self, disk: DiskIx) -> bool {
        let first = self.0.iter().all(|disk| !disk.read_only);
        if let Some(disk) = self.get_mut(disk) {
            log::error!(
                disk:% = disk.id;
                "the disk is failing and is now read-only; replace it"
            );
            disk.read_only = true;
        }
        first
    }

    /// Counts a write against the disk's free space.
    pub(crate) fn charge(&mut self, disk: DiskIx, payload: &Bytes) {
        if let Some(disk) = self.get_mut(disk) {
            disk.added_bytes = disk.added_bytes.saturating_add(payload.len() as u64);
        }
    }

    pub(crate) fn is_read_only(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| disk.read_only)
    }

    /// Returns whether the disk is read-only or unknown.
    pub(crate) fn has_failed(&self, disk: DiskIx) -> bool {
        self.get(disk).is_none_or(|disk| disk.read_only)
    }

    /// Returns whether the disk accepts new replicas.
    pub(crate) fn takes_new(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| !disk.read_only && disk.left() >= disk.total_bytes / RESERVE_PARTS)
    }

    /// Returns whether a stale replica can catch up on this disk. A nearly full or hung disk may be why it is stale.
    pub(crate) fn is_healthy(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| !disk.hangs) && self.check_space(disk).is_ok()
    }

    /// Returns the free space below which a primary refuses writes that add blocks.
    pub(crate) fn write_limit(&self, disk: DiskIx) -> Option<u64> {
        self.get(disk).map(Disk::write_limit)
    }

    /// Checks that a disk has space for another write. `Overloaded` means that only a new measurement can tell.
    pub(crate) fn check_space(&self, disk: DiskIx) -> Result<(), Status> {
        let disk = self.get(disk).ok_or(Status::DiskFailed)?;
        let limit = disk.write_limit();
        if disk.free_bytes < limit {
            Err(Status::NoSpace)
        } else if disk.left() < limit {
            Err(Status::Overloaded)
        } else {
            Ok(())
        }
    }

    /// Returns whether enough of the reserve is left for an overwrite. One needs space if the block is shared with a
    /// clone.
    pub(crate) fn has_reserve(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| disk.left() >= disk.total_bytes / RESERVE_PARTS / 2)
    }
}
