//! Background maintenance: returns idle replicas to their compact entries, seals packs and compacts them.
//!
//! Compaction copies a pack's live replicas to the active pack, syncs, reads the copies back from the device, and only
//! then removes the old pack. A crash at any point leaves the old records or newer equal ones.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use dfs_disk::Disk;
use dfs_proto::ids::ChunkId;

use super::Store;
use super::error::{Result, StoreError};
use super::layout::{TRASH, index, pack_path, trashed_pack_name};
use super::pack::{Location, Pressure, Record, read_whole};
use super::packed::Cause;

/// Rounds between syncs of idle replicas.
const SYNC_IDLE_ROUNDS: u64 = 30;
/// Above this many unsealed packs, writers seal them. Each holds a descriptor and its footer in memory.
const UNSEALED_MAX: usize = 32;

impl<D: Disk> Store<D> {
    /// Runs one step of maintenance, which compacts at most one pack. Returns whether more is due.
    ///
    /// Call it every second, on a thread that may wait for the disk. `now_s` is the wall-clock time: it dates packed
    /// replicas and names in the trash, and each new value starts a round.
    ///
    /// # Errors
    /// The first failure. It loses nothing, and a later step retries.
    pub fn maintain(&self, now_s: u64) -> Result<bool> {
        let Some(mut rounds) = self.maintaining.try_lock() else { return Ok(false) };
        let new_round = self.set_time(now_s);
        if new_round {
            *rounds += 1;
            if rounds.is_multiple_of(SYNC_IDLE_ROUNDS) && !self.suspect() {
                self.sync_idle();
            }
            self.rest_idle();
            self.packs.check_active();
        }
        if self.suspect() {
            return Ok(false);
        }
        let indexed = self.index.flush(&self.packs).map_err(StoreError::io("cannot write the index"));
        let space = self.disk.space().map_err(StoreError::io("cannot query free space"))?;
        let pressure = Pressure::of(space);
        if new_round {
            self.packs.age(pressure);
        }
        let sealed = self.seal_packs();
        // A full disk that cannot seal must still compact.
        let unsealed = matches!(sealed, Err(StoreError::NoSpace));
        let sealed = indexed.and(sealed);
        let Some(victim) = self.packs.victim(pressure, unsealed).filter(|_| !self.suspect()) else {
            self.packs.keep_reserve(space.free);
            return sealed.map(|()| false);
        };
        if self.packs.detect_missing(victim) {
            return sealed.map(|()| true);
        }
        let compacted = self.compact(victim, now_s, pressure);
        if compacted.as_ref().is_err_and(|error| !matches!(error, StoreError::NoSpace)) {
            self.packs.postpone(victim);
            self.packs.request_check(victim);
        }
        self.check_packs();
        compacted.and(if unsealed { Ok(()) } else { sealed }).map(|()| true)
    }

    /// Returns the replicas in the packs that were found damaged since the last call. May wait for the disk.
    #[must_use]
    pub fn take_suspects(&self) -> Vec<ChunkId> {
        self.packs.take_unchecked().into_iter().flat_map(|pack| self.packed_in(pack)).collect()
    }

    /// Returns whether the time has changed.
    fn set_time(&self, now_s: u64) -> bool {
        let now_s = u32::try_from(now_s).unwrap_or(u32::MAX);
        self.now_s.swap(now_s, Ordering::Relaxed) != now_s
    }

    /// Makes the disk read-only if a sync of its packs has failed.
    pub(super) fn check_packs(&self) {
        if self.packs.has_failed() {
            self.mark_suspect();
        }
    }

    fn seal_packs(&self) -> Result<()> {
        let sealed = self.packs.seal();
        self.check_packs();
        sealed.map_err(StoreError::full_or_io("cannot seal a pack"))
    }

    /// Seals packs if maintenance has fallen behind. The caller holds no lock.
    pub(super) fn limit_unsealed(&self) {
        if self.packs.unsealed_over(UNSEALED_MAX)
            && !self.suspect()
            && let Some(_one) = self.maintaining.try_lock()
            && let Err(error) = self.seal_packs()
        {
            log::warn!("{error}; retrying later");
        }
    }

    /// Writes the index and all footers, so that the next start scans nothing.
    pub(super) fn prepare_next_start(&self) -> Result<()> {
        let _one = self.maintaining.lock();
        self.rest_idle();
        self.packs.close_active();
        let indexed = self.index.flush(&self.packs).map_err(StoreError::io("cannot write the index"));
        match indexed.and(self.seal_packs()) {
            Err(error) if self.suspect() => return Err(error),
            Err(error) => log::warn!("{error}; the next start will take longer"),
            Ok(()) => {}
        }
        Ok(())
    }

    fn compact(&self, victim: u32, now_s: u64, pressure: Pressure) -> Result<()> {
        let cannot = StoreError::full_or_io("cannot compact a pack");
        let mut copies = Vec::new();
        if !self.packs.is_unused(victim) {
            for id in self.packed_in(victim) {
                copies.extend(self.relocate(id, victim)?.map(|location| (id, location)));
            }
        }
        for id in self.packs.needed_deletions(victim).map_err(&cannot)? {
            if self.location_of(id).is_none() {
                self.packs.repeat_deletion(victim, id).map_err(&cannot)?;
            }
        }
        // Checked before the sync, which must cover every record that replaced one in this pack.
        if !self.packs.is_unused(victim) {
            self.packs.postpone(victim);
            return Ok(());
        }
        self.packs.sync().map_err(&cannot)?;
        self.verify_copies(&copies).inspect_err(|_| self.mark_suspect()).map_err(&cannot)?;
        let name = format!("{TRASH}/{}", trashed_pack_name(now_s, victim, self.next_trash_number()));
        // A series of compactions would fill a short disk before its trash is next emptied.
        let in_trash = (pressure == Pressure::None).then_some(name.as_str());
        let trashed = self.packs.remove(victim, in_trash).map_err(&cannot)?;
        self.trash.bytes.fetch_add(trashed.unwrap_or(0), Ordering::Relaxed);
        self.counters.compactions.add(1);
        Ok(())
    }

    /// Copies a replica out of a pack. Returns its new location, unless it has left the pack already or has failed.
    fn relocate(&self, id: ChunkId, victim: u32) -> Result<Option<Location>> {
        let chunk = match self.find(id) {
            Err(StoreError::NoChunk(_)) => return Ok(None),
            found => found?,
        };
        let mut state = chunk.write();
        let Some(old) = state.location().filter(|old| old.is_in(victim) && state.usable().is_ok()) else {
            return Ok(None);
        };
        // Opened outside the list of open files: a compaction must not evict files that clients use.
        let closed = state.body.is_none();
        if closed {
            state.body =
                Some(self.packed_body(id, old).map_err(StoreError::io("cannot read a packed chunk"))?.1);
        }
        let appended = self.append_record(&mut state, Cause::Relocate { data: old.data_pack == victim });
        if closed {
            state.body = None;
        }
        appended.map(|()| state.location())
    }

    /// Reads the copies from the device, past the page cache.
    fn verify_copies(&self, copies: &[(ChunkId, Location)]) -> io::Result<()> {
        let mut by_pack: BTreeMap<u32, Vec<_>> = BTreeMap::new();
        copies.iter().for_each(|copy| by_pack.entry(copy.1.pack).or_default().push(*copy));
        for (pack, copies) in by_pack {
            let (bytes, _) = read_whole(&self.disk.open_past_cache(&pack_path(pack))?)?;
            for (id, Location { at, .. }) in copies {
                let record =
                    bytes.get(index(at)..).and_then(|head| Record::decode(head, self.packs.salt(pack), at));
                if !matches!(record, Some((_, Record::Chunk(copy))) if copy.data.pack != pack || copy.data.is_in(&bytes))
                {
                    let why = format!("the copy of chunk {id} in {} reads back corrupt", pack_path(pack));
                    return Err(io::Error::other(why));
                }
            }
        }
        Ok(())
    }
}
