//! Packed replicas: writes their records, and moves one to its own file when it grows or is rewritten often.
//!
//! If a start finds both an own file and records, the file counts. A replica that was ever synced therefore gets the
//! file's name only when the file is durable.

use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::ChunkId;

use super::Store;
use super::chunk::{Body, Holes, Lifecycle, Packed, State, Stream};
use super::error::{Damage, Result, StoreError, is_resource_exhaustion};
use super::file::{ChunkFile, View};
use super::finalized::erase_outdated_digest;
use super::header::{Header, Slots};
use super::layout::{BLOCK, DATA_AT, SECTOR, SLOTS, chunk_dir, chunk_path, data_at, index, pack_path, small};
use super::pack::{ChunkRecord, DATA_MAX, Location, Reserve};
use super::read::read_blocking;
use super::table::{HOLE, Table};

/// Every write copies the whole replica, so one that is written more often moves to its own file.
const WRITES_MAX: u8 = 8;

/// A replica's bytes on the disk. Paths are relative to the disk's root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stored {
    pub packed: bool,
    pub head_file: String,
    /// The two header slots, or the two copies of the record's head.
    pub heads: [Range<u64>; 2],
    pub data_file: String,
    /// Starts with the chunk's first byte. A pack omits trailing zeros.
    pub data: Range<u64>,
}

/// Why a record is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Cause {
    /// A client's write, which must not use the reserve.
    Write,
    /// A move from another disk, which keeps the time of the last change and must not use the reserve either.
    Import,
    /// A header change or a truncation.
    Update,
    /// Unreadable blocks are stored as zeros under their old checksums, so that each can be repaired in turn.
    Repair,
    /// Compaction, which copies the head and, if `data` is set, the data.
    Relocate { data: bool },
}

/// Counts the chunk files that were moved out of each directory, and how many of those moves are durable.
///
/// A file that came back after a power cut would hide a newer packed replica of its chunk.
#[derive(Debug)]
pub(super) struct Removals([(AtomicU64, AtomicU64); 256]);

impl Default for Removals {
    fn default() -> Removals {
        Removals(std::array::from_fn(|_| Default::default()))
    }
}

impl Removals {
    fn of(&self, id: ChunkId) -> &(AtomicU64, AtomicU64) {
        &self.0[usize::from(id.0.to_le_bytes()[0])]
    }

    pub(super) fn add(&self, id: ChunkId) {
        self.of(id).0.fetch_add(1, Ordering::SeqCst);
    }
}

/// Returns all blocks up to the table's extent, unverified: they keep their checksums wherever they go.
fn image<F: DiskFile>(chunk: ChunkId, body: &Body<F>, cause: Cause) -> Result<Vec<u8>> {
    let mut bytes = vec![0; index(body.table.extent()) * BLOCK];
    if read_blocking(body, 0, &mut bytes) {
        return Ok(bytes);
    }
    for (block, bytes) in (0..).zip(bytes.as_chunks_mut::<BLOCK>().0) {
        if !read_blocking(body, block, bytes) {
            if cause != Cause::Repair {
                return Err(StoreError::Corrupt { chunk, block, damage: Damage::Unreadable });
            }
            bytes.fill(0);
        }
    }
    Ok(bytes)
}

impl<D: Disk> Store<D> {
    /// Returns whether a replica whose bytes end at `end` belongs in a pack.
    pub(super) fn fits_pack(&self, end: u32) -> bool {
        self.config.pack_limit > 0 && end <= self.config.pack_limit.min(DATA_MAX)
    }

    /// Reads a packed replica's table and opens the pack with its data.
    pub(super) fn packed_body(&self, id: ChunkId, location: Location) -> io::Result<(Header, Body<D::File>)> {
        let (ChunkRecord { header, table: entries, data }, _open) = self.packs.read(id, location)?;
        let file = ChunkFile::packed(Some(self.packs.file(data.pack)?), data);
        Ok((header, Body::new(Arc::new(file), Table::of(&entries))))
    }

    /// Appends a packed replica's header, table and staged blocks as one record. Does nothing for an own file.
    ///
    /// An error of the disk fails the replica. After any other, it is as its previous record describes it.
    pub(super) fn commit(&self, state: &mut State<D::File>, cause: Cause) -> Result<()> {
        match self.append_record(state, cause) {
            Ok(()) => Ok(()),
            Err(StoreError::Io { what, source }) if !is_resource_exhaustion(&source) => {
                Err(self.fail(state, what, source))
            }
            Err(error) => {
                self.counters.no_space.add(matches!(error, StoreError::NoSpace).into());
                self.roll_back(state).and(Err(error))
            }
        }
    }

    /// Like [`Store::commit`], but an error leaves the staged changes and does not fail the replica.
    pub(super) fn append_record(&self, state: &mut State<D::File>, cause: Cause) -> Result<()> {
        let (Some(packed), Some(body)) = (&mut state.packed, &state.body) else { return Ok(()) };
        let view = body.file.view().expect("a packed replica has a view");
        let (data, changed) = {
            let view = view.lock();
            (view.data, view.changed)
        };
        let copies = changed || cause == Cause::Relocate { data: true };
        let image = copies.then(|| image(state.header.chunk, body, cause)).transpose()?;
        let used = |bytes: &[u8]| bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let bytes = image.as_deref().map(|bytes| &bytes[..used(bytes)]);
        if !matches!(cause, Cause::Relocate { .. } | Cause::Import) {
            state.header.written_s = self.now_s.load(Ordering::Relaxed);
        }
        let record = ChunkRecord { header: state.header.clone(), table: body.table.used().to_vec(), data };
        let reserve =
            if matches!(cause, Cause::Write | Cause::Import) { Reserve::Keep } else { Reserve::Use };
        let put = self.packs.put(record, bytes, packed.location, reserve);
        let (location, data) = put.map_err(StoreError::full_or_io("cannot write to a pack"))?;
        packed.location = Some(location);
        // A backfill may bring one replica in many pieces.
        packed.writes = packed.writes.saturating_add((cause == Cause::Write && !state.header.learner).into());
        if copies {
            let pack = self.packs.file(data.pack).map_err(StoreError::io("cannot open a pack"))?;
            *view.lock() = View::new(Some(pack), data);
        }
        state.blocks = body.table.extent();
        state.unwritten = None;
        state.slot_version = state.header.version;
        // Compaction syncs its own copies.
        state.writes += u64::from(!matches!(cause, Cause::Relocate { .. }));
        Ok(())
    }

    fn roll_back(&self, state: &mut State<D::File>) -> Result<()> {
        let Some(location) = state.location() else {
            (state.body, state.packed, state.lifecycle) = (None, None, Lifecycle::Uncreated);
            state.writes = state.synced;
            return Ok(());
        };
        match self.packed_body(state.header.chunk, location) {
            Ok((header, body)) => {
                let header = state.unwritten.as_deref().cloned().unwrap_or(header);
                // A fence may be ahead of the record.
                state.header = Header { version: state.header.version, failed: false, ..header };
                state.body = Some(body);
                Ok(())
            }
            Err(error) => Err(self.fail(state, "cannot read a packed chunk", error)),
        }
    }

    /// Repeats a failed replica's last record with the failure, if the disk still takes it.
    pub(super) fn record_failure(&self, state: &mut State<D::File>) {
        let Some(old) = state.location() else { return };
        let Ok((mut record, _)) = self.packs.read(state.header.chunk, old) else { return };
        (record.header.failed, record.header.os_boot) = (true, self.os_boot);
        if let (Ok((location, _)), Some(packed)) =
            (self.packs.put(record, None, Some(old), Reserve::Use), &mut state.packed)
        {
            packed.location = Some(location);
        }
    }

    /// Makes all records in the packs durable. A failure marks the disk as suspect.
    pub(super) fn sync_packs(&self) -> Result<()> {
        self.packs.sync().inspect_err(|_| self.mark_suspect()).map_err(StoreError::io("cannot sync a pack"))
    }

    /// Makes a packed replica's records durable. `named` says that an earlier sync covered the replica.
    pub(super) fn sync_packed(&self, id: ChunkId, named: bool) -> io::Result<()> {
        self.sync_all_packed([(id, named)].into_iter())
    }

    /// Does [`Store::sync_packed`] for many replicas, with one sync of the packs.
    pub(super) fn sync_all_packed(&self, replicas: impl Iterator<Item = (ChunkId, bool)>) -> io::Result<()> {
        let mut any = false;
        for (id, named) in replicas {
            any = true;
            let (removed, durable) = self.removals.of(id);
            let count = removed.load(Ordering::SeqCst);
            if !named && durable.load(Ordering::SeqCst) < count {
                self.sync_moves(id).inspect_err(|_| self.mark_suspect())?;
                durable.fetch_max(count, Ordering::SeqCst);
            }
        }
        if any { self.packs.sync().inspect_err(|_| self.mark_suspect()) } else { Ok(()) }
    }

    /// Returns where a replica's bytes are on the disk, for tools that inspect or damage them.
    ///
    /// # Errors
    /// When the chunk is not here, or its record is unreadable.
    pub fn stored(&self, id: ChunkId) -> Result<Stored> {
        let chunk = self.peek(id)?;
        let state = chunk.read();
        let Some(location) = state.location() else {
            let heads = SLOTS.map(|at| at..at + SECTOR as u64);
            let (file, data) = (chunk_path(id), DATA_AT..data_at(state.blocks));
            return Ok(Stored { packed: false, head_file: file.clone(), heads, data_file: file, data });
        };
        let (ChunkRecord { data, .. }, _) =
            self.packs.read(id, location).map_err(StoreError::io("cannot read a packed chunk"))?;
        let (at, len) = (u64::from(location.at), u64::from(location.head_len()));
        Ok(Stored {
            packed: true,
            head_file: pack_path(location.pack),
            heads: [at..at + len, at + len..at + 2 * len],
            data_file: pack_path(data.pack),
            data: u64::from(data.at)..u64::from(data.at) + u64::from(data.len),
        })
    }

    /// Moves a packed replica to its own file if a write up to `end` calls for it.
    pub(super) fn unpack_for(&self, state: &mut State<D::File>, end: u32) -> Result<()> {
        let Some(Packed { writes, .. }) = state.packed else { return Ok(()) };
        if !self.fits_pack(end) {
            return self.unpack(state);
        }
        // Optional, so it takes nothing from a full disk.
        if writes >= WRITES_MAX && self.space_budget.take(&self.disk, data_at(state.blocks)).is_ok() {
            return self.unpack(state);
        }
        Ok(())
    }

    /// Moves an open packed replica to its own file. An error leaves it packed, or failed.
    pub(super) fn unpack(&self, state: &mut State<D::File>) -> Result<()> {
        let (Some(Packed { location: Some(location), sync_begun, .. }), Some(body)) =
            (state.packed, &state.body)
        else {
            return Ok(());
        };
        let id = state.header.chunk;
        let bytes = image(id, body, Cause::Write)?;
        erase_outdated_digest(&mut state.header, &body.table);
        let durable = state.named || sync_begun;
        let path = if durable { format!("{}.tmp", chunk_path(id)) } else { chunk_path(id) };
        let cannot = StoreError::full_or_io("cannot move a chunk out of its pack");
        self.index.before_create(&self.packs, id).map_err(&cannot)?;
        let file = ChunkFile::Own(self.disk.open(&path, Open::New).map_err(&cannot)?);
        let mut written =
            write_blocks(&file, &body.table, &bytes).and_then(|()| self.write_initial_head(state, &file));
        if durable {
            written = written
                .and_then(|()| self.sync_file(&file))
                .and_then(|()| self.disk.rename(&path, &chunk_path(id)));
        }
        if let Err(error) = written {
            state.slots = Slots::NONE;
            // The removal must be durable before the packed replica's next sync is.
            self.removals.add(id);
            if let Err(error) = self.disk.remove(&path) {
                return Err(self.fail(state, "cannot remove an incomplete chunk file", error));
            }
            return Err(cannot(error));
        }
        (state.packed, state.holes, state.header.written_s) = (None, Holes::Clean, 0);
        if let Some(body) = &mut state.body {
            (body.file, body.stream) = (Arc::new(file), Stream::default());
        }
        state.unwritten = None;
        state.writes += 1;
        if durable {
            if let Err(error) = self.disk.sync_dir(&chunk_dir(id)) {
                // The records stay: they may be all that a power cut leaves.
                self.mark_suspect();
                return Err(self.fail(state, "cannot sync a chunk directory", error));
            }
            state.named = true;
            let slot_gen = state.slots.slot_gen;
            state.slots.synced(slot_gen);
        }
        self.packs.moved_out(id, location);
        self.counters.unpacked.add(1);
        Ok(())
    }
}

/// Writes the blocks of `bytes` that are not holes.
pub(super) fn write_blocks<F: DiskFile>(file: &F, table: &Table, bytes: &[u8]) -> io::Result<()> {
    let mut first = 0;
    for run in table.used().chunk_by(|left, right| (*left == HOLE) == (*right == HOLE)) {
        if run[0] != HOLE {
            let run = &bytes[first * BLOCK..][..run.len() * BLOCK];
            file.write_at(&[IoSlice::new(run)], data_at(small(first)))?;
        }
        first += run.len();
    }
    Ok(())
}
