//! Finds the newest record of every packed chunk at a start. Changes nothing on the disk.
//!
//! A sealed pack costs one read of its footer. A pack without a valid footer is scanned.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::checksum::crc32c;
use dfs_proto::ids::ChunkId;
use dfs_proto::units::BLOCK_SIZE;
use parking_lot::Mutex;
use zerocopy::FromBytes;

use super::format::{ALIGN, Data, Entry, Location, Record, Salt, TRAILER, decode_trailer};
use super::{DISK_PARTS, Log, Pack, Packs, SIZE_MAX, SIZE_MIN, Unsealed, head_bytes};
use crate::store::error::{OpenError, is_resource_exhaustion};
use crate::store::layout::{BLOCK, PACKS, index, pack_number, pack_path, small};
use crate::store::migrate::Format;
use crate::store::record::Label;
use crate::store::summary::Summary;

/// No server writes a longer pack: a footer is at most twice as long as its records.
const LEN_MAX: u32 = 4 * SIZE_MAX;

/// A packed replica that a start found.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct Listed {
    pub(in crate::store) summary: Summary,
    pub(in crate::store) location: Location,
    /// The summary is sufficient.
    pub(in crate::store) idle: bool,
    /// A later record was torn, so unsynced writes are missing.
    pub(in crate::store) lost_writes: bool,
    deleted: bool,
}

fn len_of<F: DiskFile>(file: &F) -> io::Result<u32> {
    let len = u32::try_from(file.len()?).ok().filter(|len| *len <= LEN_MAX);
    len.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the file is too long for a pack"))
}

/// Reads a pack. Unreadable pages become zeros; the flag says whether there were any.
pub(in crate::store) fn read_whole<F: DiskFile>(file: &F) -> io::Result<(Vec<u8>, bool)> {
    let mut bytes = vec![0; index(len_of(file)?)];
    let mut unreadable = false;
    if file.read_at(&mut bytes, 0).is_err() {
        for (page, at) in bytes.chunks_mut(BLOCK).zip((0..).step_by(BLOCK)) {
            if file.read_at(page, at).is_err() {
                page.fill(0);
                unreadable = true;
            }
        }
    }
    Ok((bytes, unreadable))
}

fn read_footer<F: DiskFile>(file: &F, salt: Salt) -> Option<Vec<Entry>> {
    let end = len_of(file).ok()?.checked_sub(small(TRAILER))?;
    let mut trailer = [0; TRAILER];
    file.read_at(&mut trailer, end.into()).ok()?;
    let (at, crc) = decode_trailer(&trailer, salt)?;
    let mut bytes = vec![0; index(end.checked_sub(at)?)];
    file.read_at(&mut bytes, at.into()).ok()?;
    let entries = <[Entry]>::ref_from_bytes(&bytes).ok()?;
    (crc32c(&bytes).0 == crc).then(|| entries.to_vec())
}

/// Returns all records with a valid head. Damage hides nothing after it.
fn records_of(bytes: &[u8], salt: Salt) -> Vec<(u32, Record)> {
    let (mut records, mut position) = (Vec::new(), 0);
    while let Some(rest) = bytes.get(index(position)..) {
        let Some((at, record)) = Record::decode(rest, salt, position) else {
            position += ALIGN;
            continue;
        };
        position = at + 2 * record.head_len();
        if let Record::Chunk(chunk) = &record
            && (chunk.data.pack, chunk.data.at) == (salt.pack, position)
        {
            position += chunk.data.len.next_multiple_of(ALIGN);
        }
        records.push((at, record));
    }
    records
}

/// The result of scanning a pack.
#[derive(Default)]
struct Scanned {
    entries: BTreeMap<ChunkId, Entry>,
    /// Chunks whose last record is torn.
    torn: BTreeSet<ChunkId>,
    unreadable: bool,
}

impl<D: Disk> Packs<D> {
    /// Returns the packs and their replicas, in id order. [`Packs::adopt`] follows for each replica.
    ///
    /// A pack that cannot be read is skipped. Older records may then be outdated: see [`Packs::precedes_lost`].
    pub(in crate::store) fn load(
        disk: &D,
        label: Label,
        size: u32,
        suspect: bool,
        step: &dyn Fn(),
    ) -> Result<(Packs<D>, Vec<Listed>), OpenError> {
        let format = Format::load(disk)?;
        let cannot_list = || OpenError::io("cannot list the packs");
        let exists = format.expects_packs().map_err(cannot_list())?;
        let names = if exists { disk.names(PACKS).map_err(cannot_list())? } else { Vec::new() };
        let numbers: BTreeSet<u32> = names.iter().filter_map(|entry| pack_number(&entry.name)).collect();
        let log = Log {
            packs: BTreeMap::new(),
            active: None,
            last: numbers.last().copied().unwrap_or(0),
            appended: 0,
            synced: 0,
            failed: suspect,
            deferred: Vec::new(),
            deferred_upto: 0,
            removed: 0,
            reserved: false,
            lost: BTreeSet::new(),
            damaged: BTreeSet::new(),
            unchecked: BTreeSet::new(),
        };
        let share = disk.space().ok().and_then(|space| u32::try_from(space.total / DISK_PARTS).ok());
        let size = share.filter(|share| *share > 0).map_or(size, |share| share.min(size));
        let size = size.clamp(SIZE_MIN, SIZE_MAX);
        let (syncing, log) = (Mutex::new(()), Mutex::new(log));
        let packs = Packs { disk: disk.clone(), label, size, syncing, log, format, garbage: 0.into() };
        let (mut listed, mut torn) = (Vec::new(), BTreeMap::new());
        for number in numbers {
            match packs.load_one(number, &mut listed, &mut torn) {
                Ok(()) => {}
                Err(error) if is_resource_exhaustion(&error) => {
                    return Err(OpenError::io("cannot read a pack")(error));
                }
                Err(error) => {
                    log::error!(
                        file:% = pack_path(number);
                        "cannot read the pack: {error}; its replicas will be re-replicated, and it can then be removed"
                    );
                    packs.note_lost(number);
                }
            }
            step();
        }
        packs.keep_newest(&mut listed);
        for one in &mut listed {
            one.lost_writes = torn.get(&one.summary.chunk()).is_some_and(|pack| *pack >= one.location.pack);
        }
        Ok((packs, listed))
    }

    fn load_one(
        &self,
        number: u32,
        listed: &mut Vec<Listed>,
        torn: &mut BTreeMap<ChunkId, u32>,
    ) -> io::Result<()> {
        let file = Arc::new(self.disk.open(&pack_path(number), Open::Existing)?);
        let mut pack = Pack::new(len_of(&*file)?);
        let mut entries = read_footer(&*file, self.salt(number));
        if entries.is_none() {
            log::info!(file:% = pack_path(number); "scanning a pack without a valid footer, as after an unclean stop");
            let scanned = self.scan(&file, number)?;
            if scanned.unreadable && scanned.entries.is_empty() {
                return Err(io::Error::other("no record is readable"));
            }
            entries = Some(scanned.entries.values().copied().collect());
            torn.extend(scanned.torn.iter().map(|id| (*id, number)));
            pack.len = pack.len.next_multiple_of(BLOCK_SIZE);
            pack.file = Arc::downgrade(&file);
            pack.unreadable = scanned.unreadable;
            let unsealed =
                Unsealed { entries: scanned.entries, named: true, torn: true, ..Unsealed::new(file) };
            pack.unsealed = (!scanned.unreadable).then_some(unsealed);
        }
        for entry in entries.unwrap_or_default() {
            let (summary, idle, deleted) = (entry.summary, entry.is_idle(), entry.is_deletion());
            if !deleted {
                pack.cover(summary.chunk());
            }
            let location = entry.location(number);
            listed.push(Listed { summary, location, idle, lost_writes: false, deleted });
        }
        self.log.lock().packs.insert(number, pack);
        Ok(())
    }

    /// Keeps a record that a sync covered, even with corrupt data. Keeps any other only if its data is intact.
    fn scan(&self, file: &D::File, number: u32) -> io::Result<Scanned> {
        let (bytes, unreadable) = read_whole(file)?;
        if unreadable {
            log::error!(file:% = pack_path(number); "the pack is partly unreadable; replace the disk");
        }
        let records = records_of(&bytes, self.salt(number));
        let ends = records.iter().map(|(_, record)| if let Record::Synced(end) = record { *end } else { 0 });
        let durable = ends.max().unwrap_or(0);
        let mut scanned = Scanned { unreadable, ..Scanned::default() };
        for (at, record) in records {
            let Some(entry) = record.entry(at) else { continue };
            let intact = match &record {
                Record::Chunk(chunk) if u64::from(at) >= durable && chunk.data.pack == number => {
                    chunk.data.is_in(&bytes)
                }
                Record::Chunk(chunk) if u64::from(at) >= durable => self.is_intact(chunk.data)?,
                Record::Chunk(_) | Record::Deleted(_) | Record::Synced(_) => true,
            };
            let id = entry.summary.chunk();
            if intact {
                scanned.torn.remove(&id);
                scanned.entries.insert(id, entry);
            } else {
                scanned.torn.insert(id);
            }
        }
        Ok(scanned)
    }

    fn is_intact(&self, data: Data) -> io::Result<bool> {
        let mut bytes = vec![0; index(data.len)];
        match self.file(data.pack).and_then(|file| file.read_at(&mut bytes, data.at.into())) {
            Ok(len) => Ok(Data { at: 0, ..data }.is_in(&bytes[..len])),
            Err(error) if is_resource_exhaustion(&error) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Reduces the entries of all packs to the current replicas.
    fn keep_newest(&self, listed: &mut Vec<Listed>) {
        listed.sort_unstable_by_key(|one| (one.summary.chunk(), std::cmp::Reverse(one.location.pack)));
        let mut log = self.log.lock();
        listed.dedup_by(|older, newest| {
            let same = older.summary.chunk() == newest.summary.chunk();
            if same && newest.deleted && !older.deleted {
                if let Some(pack) = log.packs.get_mut(&newest.location.pack) {
                    pack.pinned += head_bytes(newest.location.head_len());
                }
                if let Some(pack) = log.packs.get_mut(&older.location.data_pack) {
                    pack.has_trash = true;
                }
            }
            same
        });
        listed.retain(|one| !one.deleted);
    }

    /// Counts a listed replica as live, unless it has its own file: a crash interrupted that move.
    pub(in crate::store) fn adopt(&self, listed: &Listed, has_own_file: bool) {
        let mut log = self.log.lock();
        if has_own_file { log.deferred.push(listed.summary.chunk()) } else { log.claim(listed.location) }
    }

    /// Returns the last record of each chunk in a pack.
    pub(super) fn entries(&self, number: u32) -> io::Result<Vec<Entry>> {
        let file = self.file(number)?;
        if let Some(entries) = read_footer(&*file, self.salt(number)) {
            return Ok(entries);
        }
        let scanned = self.scan(&file, number)?;
        if scanned.unreadable {
            return Err(io::Error::other(format!("{} is partly unreadable", pack_path(number))));
        }
        Ok(scanned.entries.into_values().collect())
    }
}
