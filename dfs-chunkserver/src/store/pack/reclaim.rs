//! Chooses packs for compaction, preserves their deletion records and removes them.

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::Ordering;

use dfs_disk::{Disk, DiskFile, Space};
use dfs_proto::ids::ChunkId;

use super::format::{Entry, Record};
use super::{Log, Pack, Packs, Reserve, head_bytes};
use crate::store::layout::{PACKS, TRASH, pack_path};
use crate::store::space::{SHORT_RESERVES, reserve_of};

/// A pack that is half dead is compacted after this many rounds without a change: its other chunks may be deleted next.
const SETTLED_ROUNDS: u32 = 3;
/// A pack that is a fifth dead is compacted after this many. It exceeds the time until new chunks are finalized.
const IDLE_ROUNDS: u32 = 90;
/// A pack below this fraction of the full size is small. Each start leaves one.
const SMALL_PARTS: u32 = 16;
/// The active pack is never closed for fewer dead bytes, because compaction itself pads a page.
const GAIN_MIN: u32 = 16 << 10;
/// Small packs are merged when there are more.
const SMALL_MAX: usize = 8;
/// The most footers read to decide which deletion records of one pack are obsolete.
const FOOTERS_MAX: usize = 64;

/// How urgently the disk needs the space of dead records.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::store) enum Pressure {
    None,
    /// Less than [`SHORT_RESERVES`] times the store's reserve is free.
    Short,
    /// Writes that add blocks are refused, or are about to be.
    Full,
}

impl Pressure {
    pub(in crate::store) fn of(space: Space) -> Pressure {
        match reserve_of(space) {
            reserve if space.free < reserve + reserve / 4 => Pressure::Full,
            reserve if space.free < SHORT_RESERVES * reserve => Pressure::Short,
            _ => Pressure::None,
        }
    }
}

impl<F> Pack<F> {
    fn dead(&self) -> u64 {
        u64::from(self.len).saturating_sub(self.live + self.pinned)
    }

    /// Returns whether a fifth of it is dead, so that it will be compacted sooner or later.
    fn is_wasteful(&self) -> bool {
        self.dead() * 5 >= u64::from(self.len)
    }

    fn is_due(&self, pressure: Pressure) -> bool {
        let (dead, len) = (self.dead(), u64::from(self.len));
        (dead * 2 >= len && self.quiet >= SETTLED_ROUNDS)
            || dead * 4 >= len * 3
            || (self.is_wasteful() && (pressure >= Pressure::Short || self.quiet >= IDLE_ROUNDS))
            || (dead * 16 >= len && dead >= u64::from(GAIN_MIN) && pressure == Pressure::Full)
    }
}

/// Returns the chunks whose last record in a pack is a deletion, or those whose last record is not.
fn chunks_of(entries: &[Entry], are_deleted: bool) -> impl Iterator<Item = ChunkId> {
    entries.iter().filter(move |entry| entry.is_deletion() == are_deleted).map(|entry| entry.summary.chunk())
}

impl<D: Disk> Packs<D> {
    /// Starts a maintenance round. Closes the active pack if it is worth compacting.
    pub(in crate::store) fn age(&self, pressure: Pressure) {
        let mut guard = self.log.lock();
        let log: &mut Log<_> = &mut guard;
        let count = log.packs.len() as u64;
        let wasteful = log.packs.values().filter(|pack| pack.is_wasteful());
        self.garbage.store(wasteful.map(Pack::dead).sum(), Ordering::Relaxed);
        for (number, pack) in &mut log.packs {
            pack.quiet = pack.quiet.saturating_add(1);
            pack.stuck &= pack.quiet < IDLE_ROUNDS;
            // Enough packs have gone that its deletion records may be obsolete.
            if log.removed - pack.pinned_at > count {
                pack.pinned = 0;
            }
            let worth_it =
                pack.dead() >= u64::from((self.size / SMALL_PARTS).max(GAIN_MIN)) && pack.is_due(pressure);
            // Without a reserve, the active pack may hold the only space that is left.
            if log.active == Some(*number) && log.reserved && worth_it && pack.quiet >= SETTLED_ROUNDS {
                log.active = None;
            }
        }
    }

    /// Returns the pack to compact next: of those that are due, the one with the least to copy.
    ///
    /// `unsealed` includes packs whose footer a full disk has refused.
    pub(in crate::store) fn victim(&self, pressure: Pressure, unsealed: bool) -> Option<u32> {
        let log = self.log.lock();
        // A copy would make a record that may be outdated look current to the next start.
        let may_copy = |number| pressure > Pressure::None || !log.precedes_lost(number);
        let candidates = || {
            let inactive = log.packs.iter().filter(|(number, pack)| {
                log.active != Some(**number) && (pack.live == 0 || may_copy(**number))
            });
            inactive
                .filter(|(_, pack)| (unsealed || pack.unsealed.is_none()) && !pack.stuck && !pack.unreadable)
        };
        let is_small = |pack: &Pack<_>| pack.len < self.size / SMALL_PARTS;
        let merge = candidates().filter(|(_, pack)| is_small(pack)).count() > SMALL_MAX;
        let due = candidates().filter(|(_, pack)| pack.is_due(pressure) || (merge && is_small(pack)));
        due.min_by_key(|(_, pack)| pack.live + pack.pinned).map(|(number, _)| *number)
    }

    /// Postpones the next compaction of a pack.
    pub(in crate::store) fn postpone(&self, number: u32) {
        if let Some(pack) = self.log.lock().packs.get_mut(&number) {
            (pack.stuck, pack.quiet) = (true, 0);
        }
    }

    /// Returns the chunks whose deletion records in `victim` may hide a record in an older pack.
    pub(in crate::store) fn needed_deletions(&self, victim: u32) -> io::Result<BTreeSet<ChunkId>> {
        let entries = self.entries(victim)?;
        let mut undecided: BTreeSet<ChunkId> = chunks_of(&entries, true).collect();
        let log = self.log.lock();
        if log.packs.range(..victim).any(|(_, pack)| pack.unreadable) {
            return Ok(undecided);
        }
        let older = log.packs.range(..victim).filter_map(|(number, pack)| Some((*number, pack.ids.clone()?)));
        let older: Vec<_> = older.collect();
        drop(log);
        let (mut needed, mut footers) = (BTreeSet::new(), 0);
        for (number, ids) in older {
            if undecided.range(ids.clone()).next().is_none() {
                continue;
            }
            footers += 1;
            let held: Vec<ChunkId> = match (footers <= FOOTERS_MAX).then(|| self.entries(number)) {
                Some(Ok(entries)) => chunks_of(&entries, false).collect(),
                Some(Err(_)) | None => undecided.range(ids).copied().collect(),
            };
            needed.extend(held.into_iter().filter(|id| undecided.remove(id)));
        }
        let mut log = self.log.lock();
        let removed = log.removed;
        // If a full disk cannot take these records, a pack without any is chosen next.
        if let Some(pack) = log.packs.get_mut(&victim) {
            pack.pinned = needed.len() as u64 * head_bytes(Record::Deleted(ChunkId(0)).head_len());
            pack.pinned_at = removed;
        }
        Ok(needed)
    }

    /// Repeats a deletion record of `victim`, for a chunk that the caller found not to be packed.
    pub(in crate::store) fn repeat_deletion(&self, victim: u32, id: ChunkId) -> io::Result<()> {
        let mut log = self.log.lock();
        // The chunk may have been created again since. Nothing is sealed during a compaction, so its record is here.
        let packs = log.packs.iter().rev();
        let mut newer = packs.map_while(|(number, pack)| pack.unsealed.as_ref().filter(|_| *number > victim));
        if newer.any(|unsealed| unsealed.entries.contains_key(&id)) {
            return Ok(());
        }
        let location = self.append(&mut log, &mut Record::Deleted(id), None, Reserve::Use)?;
        let removed = log.removed;
        if let Some(pack) = log.packs.get_mut(&location.pack) {
            pack.pinned += head_bytes(location.head_len());
            pack.pinned_at = removed;
        }
        Ok(())
    }

    /// Returns whether no replica needs the pack.
    pub(in crate::store) fn is_unused(&self, number: u32) -> bool {
        self.log.lock().packs.get(&number).is_some_and(|pack| pack.live == 0)
    }

    /// Removes an unused pack, durably. One that holds trashed replicas is renamed to `in_trash`, if that is given; returns
    /// its length.
    pub(in crate::store) fn remove(&self, number: u32, in_trash: Option<&str>) -> io::Result<Option<u64>> {
        let (path, has_trash) = (pack_path(number), self.log.lock().packs[&number].has_trash);
        let mut trashed = None;
        if let Some(in_trash) = in_trash.filter(|_| has_trash) {
            let len = self.file(number)?.len()?;
            match self.disk.rename(&path, in_trash) {
                Ok(()) => trashed = Some(len),
                // A full disk empties its trash at once anyway.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                Err(error) => return Err(error),
            }
        }
        if trashed.is_none() {
            self.disk.remove(&path)?;
        }
        // Deletion records for its chunks are dropped from now on, so the pack must not come back.
        let synced =
            trashed.map_or(Ok(()), |_| self.disk.sync_dir(TRASH)).and_then(|()| self.disk.sync_dir(PACKS));
        let mut log = self.log.lock();
        log.failed |= synced.is_err();
        log.packs.remove(&number);
        log.damaged.remove(&number);
        log.removed += 1;
        synced.map(|()| trashed)
    }
}
