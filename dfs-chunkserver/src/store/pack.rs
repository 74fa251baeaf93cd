//! Packs: append-only files that hold the records of many small chunks. The newest record of a chunk counts.
//!
//! This module appends and reads records and counts each pack's live bytes. It takes no lock of a chunk.

mod damage;
mod format;
mod load;
mod reclaim;
mod reserve;
mod seal;
mod zeros;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::ChunkId;
use parking_lot::Mutex;

pub(super) use self::format::{ChunkRecord, DATA_MAX, Data, Location, Record, Salt};
pub(super) use self::load::{Listed, read_whole};
pub(super) use self::reclaim::Pressure;
pub(super) use self::reserve::{Reserve, is_full};

use self::format::{ALIGN, ENTRY, Entry};
use self::zeros::ZerosAhead;
use super::error::is_resource_exhaustion;
use super::layout::{index, pack_path, small};
use super::migrate::Format;
use super::record::Label;

/// The bounds of the size at which a pack is full.
const SIZE_MIN: u32 = 32 << 10;
const SIZE_MAX: u32 = 64 << 20;
/// A pack is at most this fraction of its disk, so that compaction fits into the free space that writers leave.
const DISK_PARTS: u64 = 100;

/// The packs of one disk. Lock order: `syncing`, `log`, `format`.
pub(super) struct Packs<D: Disk> {
    disk: D,
    label: Label,
    /// A pack of this size takes no more records.
    size: u32,
    /// One sync at a time: the kernel reports an error to only one caller per descriptor.
    syncing: Mutex<()>,
    log: Mutex<Log<D::File>>,
    pub(super) format: Format<D>,
    /// The dead bytes in packs that will be compacted, as of the last round.
    pub(super) garbage: AtomicU64,
}

struct Log<F> {
    packs: BTreeMap<u32, Pack<F>>,
    /// The pack that takes appends.
    active: Option<u32>,
    /// The highest pack number so far.
    last: u32,
    /// Records appended by this process, and how many of them are durable.
    appended: u64,
    synced: u64,
    /// A sync failed, so no later one proves anything (I22).
    failed: bool,
    /// Chunks whose deletion records must precede the next append. Each had a replica, which bounds the list.
    deferred: Vec<ChunkId>,
    /// The value of `appended` after the last of those deletion records.
    deferred_upto: u64,
    /// Packs removed by this process.
    removed: u64,
    /// The reserve is allocated in full.
    reserved: bool,
    /// Packs that could not be read at the start. Any record in an older pack may have a successor in one of them.
    lost: BTreeSet<u32>,
    /// Packs that a read has found damaged, and those of them whose replicas have yet to be checked.
    damaged: BTreeSet<u32>,
    unchecked: BTreeSet<u32>,
}

struct Pack<F> {
    len: u32,
    /// Bytes that current replicas need.
    live: u64,
    /// Bytes of deletion records that older packs needed when `Log::removed` was `pinned_at`.
    pinned: u64,
    pinned_at: u64,
    /// Covers the ids of all chunk records.
    ids: Option<RangeInclusive<ChunkId>>,
    /// Maintenance rounds since the last change.
    quiet: u32,
    /// Holds data of a replica that went to the trash.
    has_trash: bool,
    /// Compaction failed; it is retried after a pause.
    stuck: bool,
    /// Missing, or not fully readable at the start, so its contents are unknown. It is never sealed or removed.
    unreadable: bool,
    /// Open while a replica or `unsealed` uses it.
    file: Weak<F>,
    unsealed: Option<Unsealed<F>>,
}

/// A pack without a footer.
struct Unsealed<F> {
    file: Arc<F>,
    entries: BTreeMap<ChunkId, Entry>,
    dirty: bool,
    /// Its directory entry is durable.
    named: bool,
    /// May hold a torn record, which no `Synced` record must cover.
    torn: bool,
    zeros: ZerosAhead,
}

impl<F> Unsealed<F> {
    fn new(file: Arc<F>) -> Unsealed<F> {
        let (entries, zeros) = (BTreeMap::new(), ZerosAhead::default());
        Unsealed { file, entries, dirty: false, named: false, torn: false, zeros }
    }
}

impl<F> Pack<F> {
    fn new(len: u32) -> Pack<F> {
        Pack {
            len,
            live: 0,
            pinned: 0,
            pinned_at: 0,
            ids: None,
            quiet: 0,
            has_trash: false,
            stuck: false,
            unreadable: false,
            file: Weak::new(),
            unsealed: None,
        }
    }

    fn cover(&mut self, id: ChunkId) {
        self.ids = Some(self.ids.as_ref().map_or(id..=id, |ids| id.min(*ids.start())..=id.max(*ids.end())));
    }
}

impl<F: DiskFile> Pack<F> {
    /// Writes at the end. After an error, either the pack is as before or it is marked as torn.
    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        let unsealed = self.unsealed.as_mut().expect("only unsealed packs are written");
        let bufs: Vec<_> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let written = unsealed.file.write_at(&bufs, self.len.into());
        if let Err(error) = &written {
            let truncated = unsealed.file.set_len(self.len.into());
            if truncated.is_ok() && error.kind() == io::ErrorKind::StorageFull {
                return written;
            }
            unsealed.torn = true;
        }
        self.len += small(parts.iter().map(|part| part.len()).sum());
        written
    }
}

/// Returns the bytes that a record takes without its data, its footer entry included.
fn head_bytes(head_len: u32) -> u64 {
    2 * u64::from(head_len) + ENTRY as u64
}

impl<F> Log<F> {
    fn count(&mut self, location: Location, change: fn(u64, u64) -> u64) {
        let head = (location.pack, head_bytes(location.head_len()));
        // Empty data counts too, because its pack must stay.
        for (number, bytes) in [head, (location.data_pack, u64::from(location.data_len().max(1)))] {
            if let Some(pack) = self.packs.get_mut(&number) {
                pack.live = change(pack.live, bytes);
                pack.quiet = 0;
            }
        }
    }

    fn next_number(&mut self) -> io::Result<u32> {
        self.last = self.last.checked_add(1).ok_or_else(|| io::Error::other("no pack number is left"))?;
        Ok(self.last)
    }

    /// Directs appends to a new, empty pack.
    fn activate(&mut self, number: u32, file: F) {
        let file = Arc::new(file);
        let weak = Arc::downgrade(&file);
        self.packs.insert(number, Pack { file: weak, unsealed: Some(Unsealed::new(file)), ..Pack::new(0) });
        self.active = Some(number);
    }

    fn claim(&mut self, location: Location) {
        self.count(location, u64::saturating_add);
    }

    fn release(&mut self, location: Location) {
        self.count(location, u64::saturating_sub);
    }
}

impl<D: Disk> Packs<D> {
    pub(super) fn salt(&self, pack: u32) -> Salt {
        Salt { disk: self.label.disk, pack }
    }

    /// Appends a replica's new state, which replaces the one at `old`. Without `bytes` it keeps the record's data.
    pub(super) fn put(
        &self,
        chunk: ChunkRecord,
        bytes: Option<&[u8]>,
        old: Option<Location>,
        reserve: Reserve,
    ) -> io::Result<(Location, Data)> {
        if matches!(reserve, Reserve::Keep) {
            self.format.allow_packs()?;
        }
        let fresh = bytes.map(|bytes| {
            let data = Data::of(bytes);
            Data { hash: self.format.required_crc(bytes).unwrap_or(data.hash), ..data }
        });
        let mut record = Record::Chunk(ChunkRecord { data: fresh.unwrap_or(chunk.data), ..chunk });
        let mut log = self.log.lock();
        let location = self.append(&mut log, &mut record, bytes, reserve)?;
        log.claim(location);
        if let Some(old) = old {
            log.release(old);
        }
        let Record::Chunk(ChunkRecord { data, .. }) = record else { unreachable!("built above") };
        Ok((location, data))
    }

    /// Appends a deletion record. With `to_trash`, compaction moves the data's pack to the trash.
    ///
    /// A full disk defers the record, because only deletions can free space.
    pub(super) fn delete(&self, id: ChunkId, old: Location, to_trash: bool) -> io::Result<()> {
        let mut log = self.log.lock();
        let appended = self.append(&mut log, &mut Record::Deleted(id), None, Reserve::Use);
        if is_full(&appended) {
            log.deferred.push(id);
        } else {
            appended?;
        }
        log.release(old);
        if let Some(pack) = log.packs.get_mut(&old.data_pack) {
            pack.has_trash |= to_trash;
        }
        Ok(())
    }

    /// Drops the records of a replica that now has its own file. That file takes precedence at a start, so the deletion
    /// record may be late.
    pub(super) fn moved_out(&self, id: ChunkId, old: Location) {
        let mut log = self.log.lock();
        log.release(old);
        log.deferred.push(id);
        if let Err(error) = self.with_reserve(&mut log, Reserve::Use, |log| self.write_deferred(log)) {
            log::warn!(chunk:% = id; "cannot write a deletion record to a pack: {error}; retrying later");
        }
    }

    /// Makes deferred deletion records durable, so that the loss of an own file cannot expose older records.
    pub(super) fn sync_deferred(&self) -> io::Result<()> {
        let mut log = self.log.lock();
        self.with_reserve(&mut log, Reserve::Use, |log| self.write_deferred(log))?;
        let durable = log.synced >= log.deferred_upto;
        drop(log);
        if durable { Ok(()) } else { self.sync() }
    }

    fn write_deferred(&self, log: &mut Log<D::File>) -> io::Result<()> {
        while let Some(&id) = log.deferred.last() {
            self.append_one(log, &mut Record::Deleted(id), None)?;
            log.deferred.pop();
            log.deferred_upto = log.appended;
        }
        Ok(())
    }

    fn append(
        &self,
        log: &mut Log<D::File>,
        record: &mut Record,
        bytes: Option<&[u8]>,
        reserve: Reserve,
    ) -> io::Result<Location> {
        self.with_reserve(log, reserve, |log| {
            self.write_deferred(log)?;
            self.append_one(log, record, bytes)
        })
    }

    fn append_one(
        &self,
        log: &mut Log<D::File>,
        record: &mut Record,
        bytes: Option<&[u8]>,
    ) -> io::Result<Location> {
        let number = self.active(log)?;
        let pack = log.packs.get_mut(&number).expect("the active pack is listed");
        let (at, head_len) = (pack.len, record.head_len());
        if let Record::Chunk(chunk) = record {
            pack.cover(chunk.header.chunk);
            if bytes.is_some() {
                (chunk.data.pack, chunk.data.at) = (number, at + 2 * head_len);
            }
        }
        let head = record.encode(self.salt(number), at);
        let bytes = bytes.unwrap_or_default();
        let padding = [0; ALIGN as usize];
        let padding = &padding[..bytes.len().next_multiple_of(padding.len()) - bytes.len()];
        pack.write(&[&head, &head, bytes, padding])?;
        pack.quiet = 0;
        let entry = record.entry(at).expect("sync records are not appended here");
        let unsealed = pack.unsealed.as_mut().expect("the active pack is unsealed");
        unsealed.entries.insert(entry.summary.chunk(), entry);
        unsealed.dirty = true;
        log.appended += 1;
        Ok(entry.location(number))
    }

    /// Returns the pack that takes the next record, and creates it if necessary.
    fn active(&self, log: &mut Log<D::File>) -> io::Result<u32> {
        let takes_more =
            |pack: &Pack<_>| pack.len < self.size && pack.unsealed.as_ref().is_some_and(|open| !open.torn);
        if let Some(number) = log.active.filter(|number| log.packs.get(number).is_some_and(takes_more)) {
            return Ok(number);
        }
        self.format.allow_packs()?;
        let number = log.next_number()?;
        log.activate(number, self.disk.open(&pack_path(number), Open::New)?);
        Ok(number)
    }

    /// Returns the open pack. All replicas in it share one descriptor.
    pub(super) fn file(&self, number: u32) -> io::Result<Arc<D::File>> {
        if let Some(file) = self.log.lock().packs.get(&number).and_then(|pack| pack.file.upgrade()) {
            return Ok(file);
        }
        let opened = self.disk.open(&pack_path(number), Open::Existing);
        let file = Arc::new(opened.inspect_err(|error| {
            if !is_resource_exhaustion(error) {
                self.note_damage(number);
            }
        })?);
        if let Some(pack) = self.log.lock().packs.get_mut(&number) {
            pack.file = Arc::downgrade(&file);
        }
        Ok(file)
    }

    /// Reads one copy of a head. The error holds the bytes found, or none if they are unreadable.
    pub(super) fn read_copy(
        &self,
        file: &D::File,
        id: ChunkId,
        location: Location,
        copy: u32,
    ) -> Result<ChunkRecord, Vec<u8>> {
        let position = location.at.saturating_add(copy * location.head_len());
        let mut bytes = vec![0; index(location.head_len())];
        file.read_at(&mut bytes, position.into()).map_err(|_| Vec::new())?;
        match Record::decode(&bytes, self.salt(location.pack), position) {
            Some((_, Record::Chunk(chunk))) if chunk.header.chunk == id => Ok(chunk),
            Some(_) | None => Err(bytes),
        }
    }

    /// Reads a replica's record. Also returns the open pack, for a caller that goes on to read the data.
    pub(super) fn read(&self, id: ChunkId, location: Location) -> io::Result<(ChunkRecord, Arc<D::File>)> {
        let file = self.file(location.pack)?;
        let Some(record) = (0..2).find_map(|copy| self.read_copy(&file, id, location, copy).ok()) else {
            self.note_damage(location.pack);
            let why = format!("the record at {} of {} is corrupt", location.at, pack_path(location.pack));
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        };
        Ok((record, file))
    }
}
