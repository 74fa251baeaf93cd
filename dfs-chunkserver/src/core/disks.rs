//! Free space and health of the local disks, and the choice of a disk for a new replica. Uses only `io`.

use bytes::Bytes;
use dfs_proto::control::DiskState;
use dfs_proto::ids::DiskId;
use dfs_proto::status::Status;
use dfs_proto::units::{RESERVE_PARTS, permille};

use crate::core::io::{DiskIx, DiskSetup};

/// The emptiest disk gets at most this many times as many new replicas as another of its size. A new disk would otherwise
/// take nearly all writes, and limit the server to its own speed.
const PREFERENCE_MAX: u64 = 4;
/// A primary rejects writes this fraction earlier, so that disks that fill evenly reject a write before any applies it.
const EARLY_PARTS: u64 = 100;

#[derive(Debug)]
pub(crate) struct Disks(Vec<Disk>);

#[derive(Debug)]
struct Disk {
    id: DiskId,
    reflinks: bool,
    total_bytes: u64,
    /// Free space at the last measurement.
    free_bytes: u64,
    /// Upper bound of the bytes added since that measurement.
    added_bytes: u64,
    /// Used space that the trash and compaction will free, and that moves have freed since the measurement.
    reclaimable_bytes: u64,
    /// Its position in the weighted round robin for new replicas.
    turn: i128,
    state: DiskState,
    /// It is far slower than the server's other disks.
    is_slow: bool,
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

    fn free_permille(&self) -> u64 {
        permille(self.left(), self.total_bytes).min(1000)
    }

    fn takes_new(&self) -> bool {
        !self.read_only
            && self.state == DiskState::InService
            && self.left() >= self.total_bytes / RESERVE_PARTS
    }

    /// Ranks the disk for a new replica, highest first.
    fn rank(&self) -> [bool; 4] {
        let has_spare = self.left() >= 2 * self.total_bytes / RESERVE_PARTS;
        [!self.hangs, self.left() >= self.write_limit(), !self.is_slow, has_spare]
    }
}

impl Disks {
    pub(crate) fn new(setups: &[DiskSetup]) -> Disks {
        let mut disks = Disks(Vec::new());
        setups.iter().for_each(|setup| _ = disks.add(setup));
        disks
    }

    pub(crate) fn add(&mut self, setup: &DiskSetup) -> DiskIx {
        self.0.push(Disk {
            id: setup.id,
            reflinks: setup.reflinks,
            total_bytes: 0,
            free_bytes: setup.free_bytes,
            added_bytes: 0,
            reclaimable_bytes: 0,
            turn: 0,
            state: DiskState::InService,
            is_slow: false,
            hangs: false,
            read_only: false,
        });
        DiskIx(u16::try_from(self.0.len() - 1).unwrap_or(u16::MAX))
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

    /// Chooses the disk for a new replica. The disks of the best rank take turns, in proportion to their free space.
    pub(crate) fn choose_for_new(&mut self) -> Result<DiskIx, Status> {
        let Some(best) = self.0.iter().filter(|disk| disk.takes_new()).map(Disk::rank).max() else {
            return Err(if self.writable().next().is_none() { Status::DiskFailed } else { Status::NoSpace });
        };
        let is_best = |disk: &Disk| disk.takes_new() && disk.rank() == best;
        let most_free =
            self.0.iter().filter(|disk| is_best(disk)).map(Disk::free_permille).max().unwrap_or(0);
        let (mut sum, mut chosen) = (0, None);
        for (at, disk) in (0..=u16::MAX).zip(&mut self.0).filter(|(_, disk)| is_best(disk)) {
            let share = disk.free_permille().max(most_free / PREFERENCE_MAX);
            let weight = (i128::from(disk.total_bytes) * i128::from(share)).max(1);
            (disk.turn, sum) = (disk.turn + weight, sum + weight);
            chosen = chosen.max(Some((disk.turn, std::cmp::Reverse(at))));
        }
        let at = chosen.ok_or(Status::NoSpace)?.1.0;
        self.0[usize::from(at)].turn -= sum;
        Ok(DiskIx(at))
    }

    /// Like [`Disks::choose_for_new`], for a replica that must exist although no disk has space.
    pub(crate) fn choose_anyway(&mut self) -> DiskIx {
        let chosen = self.choose_for_new().ok();
        let rank = |disk: &DiskIx| (self.state(*disk) != DiskState::InService, self.has_failed(*disk));
        chosen.or_else(|| self.all().min_by_key(rank)).unwrap_or(DiskIx(0))
    }

    pub(crate) fn record_space(&mut self, disk: DiskIx, total_bytes: u64, free_bytes: u64, reclaimable: u64) {
        if let Some(disk) = self.get_mut(disk) {
            (disk.total_bytes, disk.free_bytes, disk.reclaimable_bytes) =
                (total_bytes, free_bytes, reclaimable);
            disk.added_bytes = 0;
            disk.hangs = false;
        }
    }

    pub(crate) fn set_slow(&mut self, disk: DiskIx, is_slow: bool) {
        self.get_mut(disk).into_iter().for_each(|disk| disk.is_slow = is_slow);
    }

    pub(crate) fn has_reflinks(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| disk.reflinks)
    }

    pub(crate) fn is_slow(&self, disk: DiskIx) -> bool {
        self.get(disk).is_some_and(|disk| disk.is_slow)
    }

    pub(crate) fn state(&self, disk: DiskIx) -> DiskState {
        self.get(disk).map_or(DiskState::Drained, |disk| disk.state)
    }

    /// Changes the disk's state. A drained disk stays so, because its store is closed.
    pub(crate) fn set_state(&mut self, disk: DiskIx, state: DiskState) {
        if let Some(disk) = self.get_mut(disk).filter(|disk| disk.state != DiskState::Drained) {
            disk.state = state;
            disk.read_only |= state == DiskState::Drained;
        }
    }

    /// Returns the used share of a disk in permille, if it gained `change` bytes. Other programs' data counts too.
    pub(crate) fn usage(&self, disk: DiskIx, change: i64) -> Option<u64> {
        let disk = self.get(disk).filter(|disk| disk.total_bytes > 0 && !disk.read_only && !disk.hangs)?;
        let used = disk.total_bytes.saturating_sub(disk.left() + disk.reclaimable_bytes);
        Some(permille(used.saturating_add_signed(change), disk.total_bytes).min(1000))
    }

    /// Returns whether the disk can take `bytes` from another disk, and stay clear of the limit at which writes stop.
    pub(crate) fn has_room(&self, disk: DiskIx, bytes: u64) -> bool {
        let fits = |disk: &Disk| disk.left() >= disk.write_limit() + disk.total_bytes / EARLY_PARTS + bytes;
        self.usage(disk, 0).is_some() && self.get(disk).is_some_and(|disk| disk.takes_new() && fits(disk))
    }

    /// Accounts for a finished move until the next measurement.
    pub(crate) fn moved(&mut self, from: DiskIx, to: DiskIx, bytes: u64) {
        self.get_mut(from).into_iter().for_each(|disk| disk.reclaimable_bytes += bytes);
        self.get_mut(to).into_iter().for_each(|disk| disk.added_bytes += bytes);
    }

    pub(crate) fn mark_hung(&mut self, disk: DiskIx) {
        if let Some(disk) = self.get_mut(disk) {
            disk.hangs = true;
        }
    }

    pub(crate) fn mark_read_only(&mut self, disk: DiskIx) {
        if let Some(disk) = self.get_mut(disk) {
            log::error!(
                disk:% = disk.id;
                "the disk is failing and is now read-only; replace it"
            );
            disk.read_only = true;
        }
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
        self.get(disk).is_some_and(Disk::takes_new)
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
