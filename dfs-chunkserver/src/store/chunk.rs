//! A replica's state in memory: its header, its open file and its unsynced changes. Also holds the file operations that
//! the write, read and sync paths share.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::Digest;
use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, OpenNum};
use dfs_proto::units::BLOCK_SIZE;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::Store;
use super::error::{Result, StoreError};
use super::evidence::BadPart;
use super::file::ChunkFile;
use super::finalized::{LOST_WRITE, differs, is_altered, read_whole_table};
use super::header::{self, Header, Slots};
use super::layout::{
    BLOCK, DATA_AT, SECTOR, SECTOR_ENTRIES, SECTORS_MAX, SLOTS, TABLE_AT, chunk_path, small,
};
use super::pack::Location;
use super::repair::evidence_of;
use super::table::Table;

/// The stage of a replica's life on this disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lifecycle {
    /// Registered. The first write creates its file.
    Uncreated,
    Present,
    /// A write or sync has failed. This is permanent.
    Failed,
    /// Its file has no readable header, so its state is unknown. It counts as failed until this process exits.
    Unreadable,
    /// Moved to the trash or to quarantine. Only threads that already held a reference see this.
    Removed,
}

/// A replica. Lock order: `syncing`, then `state`.
#[derive(Debug)]
pub(super) struct Chunk<F> {
    pub(super) id: ChunkId,
    /// Accessed since the last eviction sweep over the open files.
    pub(super) used: AtomicBool,
    /// Serializes syncs: of two concurrent syncs on one descriptor, the kernel reports an error to only one.
    pub(super) syncing: Mutex<()>,
    /// Shared for reads and exclusive for writes, so a reader never sees new data with an old checksum.
    pub(super) state: RwLock<State<F>>,
}

/// The contents of the file at the blocks that the table marks as holes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Holes {
    /// Durable zeros.
    Clean,
    /// Zeros that are durable once a sync covers this many changes.
    Punched { writes: u64 },
    /// Unknown: a crash or a full disk may have left data there.
    Dirty,
}

/// The state of a replica that is stored in a pack.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packed {
    /// `None` until its first record is written.
    pub(super) location: Option<Location>,
    /// Client writes since its state was built.
    pub(super) writes: u8,
    /// A sync has begun, and may be acknowledged at any time.
    pub(super) sync_begun: bool,
}

#[derive(Debug)]
pub(super) struct State<F> {
    pub(super) header: Header,
    pub(super) lifecycle: Lifecycle,
    pub(super) slots: Slots,
    /// The number of data blocks that the file's length covers.
    pub(super) blocks: u32,
    pub(super) holes: Holes,
    /// Space may be preallocated beyond the end of the file.
    pub(super) has_preallocation: bool,
    /// The number of changes to the file, and how many of them a sync has covered.
    pub(super) writes: u64,
    pub(super) synced: u64,
    /// The file's directory entry is durable.
    pub(super) named: bool,
    /// The version in the newest header written. A fence may be ahead of it.
    pub(super) slot_version: ChunkVersion,
    /// The version in the newest header that a sync covered.
    pub(super) durable_version: ChunkVersion,
    /// The corrupt sectors of its table have been saved as evidence.
    pub(super) sectors_saved: bool,
    /// The table that was loaded lacks the digest of its finalized header.
    pub(super) is_altered: bool,
    /// The digest of the table when its own file was last closed, unless that had lost entries.
    pub(super) closed_with: Option<Digest>,
    /// A killed process wrote it under this kernel, and may have seen a sync fail without recording that.
    pub(super) may_be_only_cached: bool,
    /// `None` if it has its own file, or no bytes yet.
    pub(super) packed: Option<Packed>,
    /// The index has the summary of its own file.
    pub(super) indexed: bool,
    /// The header has changed in memory only, because the disk is suspect or has no space for a record.
    pub(super) unwritten: Option<Box<Header>>,
    pub(super) body: Option<Body<F>>,
}

/// The state of an open file.
#[derive(Debug)]
pub(super) struct Body<F> {
    pub(super) file: Arc<ChunkFile<F>>,
    pub(super) table: Table,
    pub(super) stream: Stream,
}

impl<F> Body<F> {
    pub(super) fn new(file: Arc<ChunkFile<F>>, table: Table) -> Body<F> {
        Body { file, table, stream: Stream::default() }
    }
}

/// The progress of a sequential writer, as byte offsets in the chunk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stream {
    /// The offset at which the next write continues the stream.
    pub(super) next: u32,
    /// Space is preallocated from `next` up to here.
    pub(super) allocated: u32,
    /// Preallocation was attempted up to here. A failed attempt is not repeated for every write.
    pub(super) attempted: u32,
    pub(super) step: u32,
    /// Writeback was started up to here.
    pub(super) started: u32,
}

pub(super) type Shared<F> = Arc<Chunk<F>>;

impl<F> Chunk<F> {
    pub(super) fn new(header: Header, lifecycle: Lifecycle, slots: Slots, blocks: u32) -> Chunk<F> {
        let state = State {
            lifecycle,
            slots,
            blocks,
            holes: Holes::Clean,
            // Finalization releases preallocated space.
            has_preallocation: lifecycle == Lifecycle::Present && header.open,
            writes: 0,
            synced: 0,
            named: lifecycle != Lifecycle::Uncreated,
            slot_version: if lifecycle == Lifecycle::Uncreated { ChunkVersion(0) } else { header.version },
            durable_version: if lifecycle == Lifecycle::Uncreated { ChunkVersion(0) } else { header.version },
            sectors_saved: false,
            is_altered: false,
            closed_with: None,
            may_be_only_cached: false,
            packed: None,
            indexed: false,
            unwritten: None,
            body: None,
            header,
        };
        Chunk {
            id: state.header.chunk,
            used: AtomicBool::new(false),
            syncing: Mutex::new(()),
            state: RwLock::new(state),
        }
    }

    /// Builds a packed replica from its record's header.
    pub(super) fn packed(header: Header, location: Location) -> Chunk<F> {
        let lifecycle = if header.failed { Lifecycle::Failed } else { Lifecycle::Present };
        let chunk = Chunk::new(header, lifecycle, Slots::NONE, 0);
        let mut state = chunk.write();
        (state.packed, state.has_preallocation) =
            (Some(Packed { location: Some(location), ..Packed::default() }), false);
        drop(state);
        chunk
    }

    /// Builds a replica whose header cannot be read.
    pub(super) fn unreadable(id: ChunkId, location: Option<Location>) -> Chunk<F> {
        let header = Header { failed: true, ..Header::new(id, ChunkVersion(0), ConfigNum(0), OpenNum(0)) };
        let chunk = Chunk::new(header, Lifecycle::Unreadable, Slots::NONE, 0);
        chunk.write().packed = location.map(|_| Packed { location, ..Packed::default() });
        chunk
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, State<F>> {
        self.state.read()
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, State<F>> {
        self.state.write()
    }
}

impl<F> State<F> {
    /// Returns an error if the replica has failed or was removed.
    pub(super) fn usable(&self) -> Result<()> {
        match self.lifecycle {
            Lifecycle::Uncreated | Lifecycle::Present => Ok(()),
            Lifecycle::Failed | Lifecycle::Unreadable => Err(StoreError::Failed(self.header.chunk)),
            Lifecycle::Removed => Err(StoreError::NoChunk(self.header.chunk)),
        }
    }

    /// Returns the file, if it is open.
    pub(super) fn file(&self) -> Option<Arc<ChunkFile<F>>> {
        self.body.as_ref().map(|body| Arc::clone(&body.file))
    }

    pub(super) fn location(&self) -> Option<Location> {
        self.packed?.location
    }

    /// Returns the digest that the table of an own file must have on the disk after a sync, if this process knows it.
    pub(super) fn known_digest(&self) -> Option<Digest> {
        match &self.body {
            Some(Body { table, .. }) => {
                (self.packed.is_none() && !table.has_lost_entries()).then(|| table.digest())
            }
            None => self.closed_with,
        }
    }

    pub(super) fn dirty(&self) -> bool {
        self.writes != self.synced
    }
}

impl<F: DiskFile> State<F> {
    /// Writes the current header to the next slot.
    fn put_header(&mut self, file: &ChunkFile<F>, cluster: ClusterId) -> io::Result<()> {
        match self.put_slot(file, cluster, self.slots.next()) {
            // A power cut left a hole at that slot, and the disk has no block to fill it. Overwriting the other slot is
            // safe, because a single sector is never torn.
            Err(err) if err.kind() == io::ErrorKind::StorageFull => {
                self.put_slot(file, cluster, self.slots.again())
            }
            done => done,
        }
    }

    fn put_slot(
        &mut self,
        file: &ChunkFile<F>,
        cluster: ClusterId,
        (slot, slots): (usize, Slots),
    ) -> io::Result<()> {
        let bytes = header::encode(&self.header, cluster, slots.slot_gen);
        self.writes += 1;
        file.write_at(&[IoSlice::new(&bytes)], SLOTS[slot])?;
        self.slots = slots;
        self.unwritten = None;
        self.slot_version = self.header.version;
        Ok(())
    }
}

impl<D: Disk> Store<D> {
    /// Writes the header of an own file, after withdrawing the index's copy.
    pub(super) fn write_slot(&self, state: &mut State<D::File>, file: &ChunkFile<D::File>) -> io::Result<()> {
        if state.indexed {
            self.index.before_change(&self.packs, state.header.chunk)?;
            state.indexed = false;
        }
        state.put_header(file, self.label.cluster)
    }

    /// Locks a replica for a change, and opens its file if it has one.
    pub(super) fn lock_open<'a>(
        &self,
        chunk: &'a Shared<D::File>,
    ) -> Result<RwLockWriteGuard<'a, State<D::File>>> {
        let mut state = chunk.write();
        state.usable()?;
        self.open_body(chunk, &mut state)?;
        Ok(state)
    }

    /// Opens the chunk's file and reads its table. Does nothing if it is already open or has no file yet.
    pub(super) fn open_body(&self, chunk: &Shared<D::File>, state: &mut State<D::File>) -> Result<()> {
        chunk.used.store(true, Ordering::Relaxed);
        if state.body.is_some() || state.lifecycle == Lifecycle::Uncreated {
            return Ok(());
        }
        if let Some(location) = state.location() {
            let (_, body) =
                self.packed_body(chunk.id, location).map_err(StoreError::io("cannot read a packed chunk"))?;
            state.blocks = body.table.extent();
            state.body = Some(body);
            self.open.add(chunk);
            return Ok(());
        }
        let path = chunk_path(chunk.id);
        let file = self.disk.open(&path, Open::Existing).map_err(StoreError::io("cannot open a chunk"))?;
        let (bytes, blocks) = read_whole_table(&file, &state.header, state.blocks)?;
        state.blocks = blocks;
        let (table, damaged) = Table::load(&bytes, chunk.id, state.blocks);
        if damaged > 0 {
            self.counters.damaged_sectors.add(u64::from(damaged));
            log::error!(
                file:% = path, sectors = damaged;
                "the checksum table is corrupt; its blocks will be repaired from other replicas"
            );
            self.save_corrupt_sectors(state, &bytes);
        }
        state.is_altered = is_altered(&state.header, &table);
        state.header.extent = extent_of(&state.header, &table);
        let has_changed = differs(&table, state.closed_with.take());
        state.body = Some(Body::new(Arc::new(ChunkFile::Own(file)), table));
        if has_changed {
            let error = io::Error::other("its checksums changed while its file was closed");
            return Err(self.fail(state, LOST_WRITE, error));
        }
        self.open.add(chunk);
        Ok(())
    }

    /// Saves corrupt table sectors as evidence, before a write to one of their blocks rewrites the sector with all
    /// other entries marked as lost.
    ///
    /// Runs once per replica and process, since reopening the file finds nothing new. An all-zero sector was never
    /// written and is skipped.
    fn save_corrupt_sectors(&self, state: &mut State<D::File>, bytes: &[u8]) {
        if std::mem::replace(&mut state.sectors_saved, true) {
            return;
        }
        let mut evidence = Vec::new();
        for number in Table::damaged_sectors(bytes, state.header.chunk) {
            let sector = &bytes[number * SECTOR..(number + 1) * SECTOR];
            if sector.iter().any(|byte| *byte != 0) {
                let at = TABLE_AT + (number * SECTOR) as u64;
                evidence.push(evidence_of(state, BadPart::TableSector, at, 0, sector.to_vec()));
            }
        }
        // Reads can continue without the evidence: the sector's entries are already marked as lost.
        if let Err(err) = self.save_evidence(&mut evidence) {
            log::error!(chunk:% = state.header.chunk; "{err}");
        }
    }

    /// Marks a replica as permanently failed and logs the cause.
    ///
    /// The effect of the failed operation is unknown, so none of the replica's data is trusted from now on. If the disk
    /// still accepts a header, this also holds after a process restart. After a reboot the kernel reads the device
    /// itself, so the failure is then treated as a crash.
    pub(super) fn fail(
        &self,
        state: &mut State<D::File>,
        what: &'static str,
        source: io::Error,
    ) -> StoreError {
        log::error!(chunk:% = state.header.chunk; "{what}: {source}; the replica has failed");
        if state.lifecycle != Lifecycle::Failed {
            self.counters.failed.add(1);
            state.lifecycle = Lifecycle::Failed;
            state.header.failed = true;
            state.header.os_boot = self.os_boot;
            let body = state.body.take();
            if state.packed.is_some() {
                self.record_failure(state);
            } else if let Some(body) = body {
                // Best effort on a failing disk. The returned error is the same either way.
                let _ = self.write_slot(state, &body.file);
                let _ = body.file.sync_data();
            }
        }
        StoreError::Io { what, source }
    }
}

/// Returns the end of the replica's data. This is the header's extent, or the end of the table's last block if blocks
/// were written after the header and a crash prevented the next header.
pub(super) fn extent_of(header: &Header, table: &Table) -> u32 {
    let table_is_ahead = table.extent() > header.extent.div_ceil(BLOCK_SIZE);
    if header.open && table_is_ahead { table.extent().saturating_mul(BLOCK_SIZE) } else { header.extent }
}

/// Reads the table's bytes. A sector that is unreadable or beyond the end of the file reads as zeros.
pub(super) fn read_table<F: DiskFile>(file: &F, blocks: u32) -> Result<Vec<u8>> {
    let mut bytes = vec![0; Table::bytes_for(blocks)];
    if file.read_at(&mut bytes, TABLE_AT).is_ok() {
        return Ok(bytes);
    }
    let mut failed = 0;
    let mut last = None;
    let sectors = bytes.len() / SECTOR;
    for (number, sector) in bytes.as_chunks_mut::<SECTOR>().0.iter_mut().enumerate() {
        if let Err(err) = file.read_at(sector, TABLE_AT + (number * SECTOR) as u64) {
            sector.fill(0);
            failed += 1;
            last = Some(err);
        }
    }
    match last {
        // If every sector fails, the device is more likely at fault than the medium.
        Some(source) if failed == sectors => {
            Err(StoreError::Io { what: "cannot read a checksum table", source })
        }
        Some(_) | None => Ok(bytes),
    }
}

/// Returns the number of data blocks that a chunk file of `len` bytes covers.
pub(super) fn blocks_of_len(len: u64) -> u32 {
    let blocks = len.saturating_sub(DATA_AT).div_ceil(BLOCK as u64);
    u32::try_from(blocks).unwrap_or(u32::MAX).min(small(SECTORS_MAX * SECTOR_ENTRIES))
}
