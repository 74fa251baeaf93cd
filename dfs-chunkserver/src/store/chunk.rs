//! One replica in memory: its header, whether its file is open, what of it is not yet synced. The file
//! operations on it that several others share are here; writing, reading and syncing have their own files.

use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, OpenNum};
use dfs_proto::units::BLOCK_SIZE;

use super::Store;
use super::error::StoreError;
use super::evidence::BadPart;
use super::file::ChunkFile;
use super::finalized::read_whole_table;
use super::header::{self, Header, Slots};
use super::layout::{BLOCK, DATA_AT, SECTOR, SLOTS, TABLE_AT, chunk_path, small};
use super::pack::Location;
use super::repair::evidence_of;
use super::table::Table;

/// Where a replica stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Place {
    /// Known, but its file comes with the first write.
    Unborn,
    Here,
    /// A write or sync of it failed. For good.
    Failed,
    /// Its file has no header that can be read: nothing is known of it. Failed as well, while this process lives.
    Unread,
    /// Moved away: to the trash or to quarantine. Only those who held the chunk before see this.
    Gone,
}

/// A replica. Lock order: `syncing`, then `state`.
#[derive(Debug)]
pub(super) struct Chunk<F> {
    pub(super) id: ChunkId,
    /// Touched since the list of open files last looked.
    pub(super) used: AtomicBool,
    /// One sync at a time: of two on one descriptor the kernel tells only one of an error.
    pub(super) syncing: Mutex<()>,
    /// Shared for reads, exclusive for writes: a block is never seen between its bytes and its checksum.
    pub(super) state: RwLock<State<F>>,
}

/// What the file has where the table has holes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Holes {
    /// Zeros, durably.
    Clean,
    /// Zeros, durable once a sync covers this many changes.
    Punched { writes: u64 },
    /// Anything: a crash or a full disk may have left bytes there.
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
    pub(super) place: Place,
    pub(super) slots: Slots,
    /// Blocks of data that the file's length covers.
    pub(super) blocks: u32,
    pub(super) holes: Holes,
    /// Space may be allocated behind the end of the file.
    pub(super) ahead: bool,
    /// Changes to the file so far, and how many of them a sync has covered.
    pub(super) writes: u64,
    pub(super) synced: u64,
    /// The file's name is durable.
    pub(super) named: bool,
    /// The version in the newest header written; a fence may be ahead of it.
    pub(super) slot_version: ChunkVersion,
    /// The version in the newest header that a sync covered.
    pub(super) durable_version: ChunkVersion,
    /// Damaged sectors of its table were kept as evidence.
    pub(super) sectors_kept: bool,
    /// `None` if it has its own file, or no bytes yet.
    pub(super) packed: Option<Packed>,
    /// The index has the summary of its own file.
    pub(super) indexed: bool,
    /// The header changed in memory only, because the disk is suspect or has no room for a record.
    pub(super) unwritten: Option<Box<Header>>,
    pub(super) body: Option<Body<F>>,
}

/// What is kept of an open file.
#[derive(Debug)]
pub(super) struct Body<F> {
    pub(super) file: Arc<ChunkFile<F>>,
    pub(super) table: Table,
    pub(super) stream: Stream,
}

/// How far a sequential writer has come, in bytes of the chunk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stream {
    /// Where the next write continues the stream.
    pub(super) next: u32,
    /// From there up to here the disk has set space aside.
    pub(super) allocated: u32,
    /// Up to here it was asked to, whatever it said: not for each write again.
    pub(super) tried: u32,
    pub(super) step: u32,
    /// Up to here the kernel was asked to write back.
    pub(super) started: u32,
}

pub(super) type Shared<F> = Arc<Chunk<F>>;

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<F> Chunk<F> {
    pub(super) fn new(header: Header, place: Place, slots: Slots, blocks: u32) -> Chunk<F> {
        let state = State {
            place,
            slots,
            blocks,
            holes: Holes::Clean,
            // A close has given it back.
            ahead: place == Place::Here && header.open,
            writes: 0,
            synced: 0,
            named: place != Place::Unborn,
            slot_version: if place == Place::Unborn { ChunkVersion(0) } else { header.version },
            durable_version: if place == Place::Unborn { ChunkVersion(0) } else { header.version },
            sectors_kept: false,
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
        let place = if header.failed { Place::Failed } else { Place::Here };
        let chunk = Chunk::new(header, place, Slots::NONE, 0);
        let mut state = chunk.write();
        (state.packed, state.ahead) = (Some(Packed { location: Some(location), ..Packed::default() }), false);
        drop(state);
        chunk
    }

    /// Builds a replica whose header cannot be read.
    pub(super) fn unread(id: ChunkId, location: Option<Location>) -> Chunk<F> {
        let header = Header { failed: true, ..Header::new(id, ChunkVersion(0), ConfigNum(0), OpenNum(0)) };
        let chunk = Chunk::new(header, Place::Unread, Slots::NONE, 0);
        chunk.write().packed = location.map(|_| Packed { location, ..Packed::default() });
        chunk
    }

    pub(super) fn read(&self) -> RwLockReadGuard<'_, State<F>> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn write(&self) -> RwLockWriteGuard<'_, State<F>> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<F> State<F> {
    /// Refuses replicas that failed or went away.
    pub(super) fn usable(&self) -> Result<(), StoreError> {
        match self.place {
            Place::Unborn | Place::Here => Ok(()),
            Place::Failed | Place::Unread => Err(StoreError::Failed(self.header.chunk)),
            Place::Gone => Err(StoreError::NoChunk(self.header.chunk)),
        }
    }

    pub(super) fn location(&self) -> Option<Location> {
        self.packed?.location
    }

    pub(super) fn dirty(&self) -> bool {
        self.writes != self.synced
    }
}

impl<F: DiskFile> State<F> {
    /// Writes the header as it is now into the slot whose turn it is.
    fn put_header(&mut self, file: &ChunkFile<F>, cluster: ClusterId) -> io::Result<()> {
        match self.put_slot(file, cluster, self.slots.next()) {
            // A power cut left a hole there, and the disk has no block for it. The other is a sector, and is not torn.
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

    /// Opens the chunk's file and reads its table, unless that is done or there is no file yet.
    pub(super) fn open_body(
        &self,
        chunk: &Shared<D::File>,
        state: &mut State<D::File>,
    ) -> Result<(), StoreError> {
        chunk.used.store(true, Ordering::Relaxed);
        if state.body.is_some() || state.place == Place::Unborn {
            return Ok(());
        }
        if let Some(location) = state.location() {
            let (_, body) =
                self.packed_body(chunk.id, location).map_err(StoreError::io("cannot read a packed chunk"))?;
            state.blocks = body.table.extent();
            state.body = Some(body);
            self.counters.opened.add(1);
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
            self.keep_sectors(state, &bytes);
        }
        state.header.extent = extent_of(&state.header, &table);
        state.body = Some(Body { file: Arc::new(ChunkFile::Own(file)), table, stream: Stream::default() });
        self.counters.opened.add(1);
        self.open.add(chunk);
        Ok(())
    }

    /// Keeps damaged sectors of a table before the next write to one of their blocks makes all others' entries
    /// "lost". Once in a process: a file that is opened often tells nothing new. One of zeros was never written.
    fn keep_sectors(&self, state: &mut State<D::File>, bytes: &[u8]) {
        if std::mem::replace(&mut state.sectors_kept, true) {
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
        // Reading goes on without: what is lost of the sector is known to be lost.
        if let Err(err) = self.keep_evidence(&mut evidence) {
            log::error!(chunk:% = state.header.chunk; "{err}");
        }
    }

    /// Latches a replica as failed and says why. What the failed operation reached is not known, so
    /// nothing of the replica is believed from here on, after a restart either if the disk still takes
    /// a header. Another kernel reads what is there: to it this was a crash.
    pub(super) fn fail(
        &self,
        state: &mut State<D::File>,
        what: &'static str,
        source: io::Error,
    ) -> StoreError {
        log::error!(chunk:% = state.header.chunk; "{what}: {source}; the replica has failed");
        if state.place != Place::Failed {
            self.counters.failed.add(1);
            state.place = Place::Failed;
            state.header.failed = true;
            state.header.os_boot = self.os_boot;
            let body = state.body.take();
            if state.packed.is_some() {
                self.record_failure(state);
            } else if let Some(body) = body {
                // The best that can be done for a disk that fails: neither outcome changes what is said.
                let _ = self.write_slot(state, &body.file);
                let _ = body.file.sync_data();
            }
        }
        StoreError::Io { what, source }
    }
}

/// How far the bytes reach: as the header says, or to the end of the table's last block when blocks were written after
/// the header and a crash came before the next.
pub(super) fn extent_of(header: &Header, table: &Table) -> u32 {
    let ahead = table.extent() > header.extent.div_ceil(BLOCK_SIZE);
    if header.open && ahead { table.extent().saturating_mul(BLOCK_SIZE) } else { header.extent }
}

/// The table's bytes; a sector that can't be read, or lies beyond the end, stays zeros.
pub(super) fn read_table<F: DiskFile>(file: &F, blocks: u32) -> Result<Vec<u8>, StoreError> {
    let mut bytes = vec![0; Table::bytes_for(blocks)];
    if file.read_at(&mut bytes, TABLE_AT).is_ok() {
        return Ok(bytes);
    }
    let mut failed = 0;
    let mut last = None;
    let sectors = bytes.len() / SECTOR;
    for (number, sector) in bytes.chunks_exact_mut(SECTOR).enumerate() {
        if let Err(err) = file.read_at(sector, TABLE_AT + (number * SECTOR) as u64) {
            sector.fill(0);
            failed += 1;
            last = Some(err);
        }
    }
    match last {
        // Not one sector: more likely the device than the platter.
        Some(source) if failed == sectors => {
            Err(StoreError::Io { what: "cannot read a checksum table", source })
        }
        Some(_) | None => Ok(bytes),
    }
}

/// How many blocks of data a chunk file of `len` bytes covers.
pub(super) fn blocks_of_len(len: u64) -> u32 {
    let blocks = len.saturating_sub(DATA_AT).div_ceil(BLOCK as u64);
    u32::try_from(blocks)
        .unwrap_or(u32::MAX)
        .min(small(super::layout::SECTORS_MAX * super::layout::SECTOR_ENTRIES))
}
