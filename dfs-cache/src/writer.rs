//! Loads the index, appends records, and keeps the store within its limits.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IoSlice};
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile, Open, read_file};
use dfs_proto::chunk::Range;
use dfs_proto::ids::ContentId;
use parking_lot::Mutex;

use crate::Limits;
use crate::admission::Admission;
use crate::format::{
    CHECKSUM_LEN, ENTRIES_MAX, ENTRY_LEN, Entry, Key, RECORD_MAX, ZEROS, data_file, index_file, record_len,
    segment_of,
};
use crate::index::{Index, RECORD_MEMORY, Record, SEGMENT_OVERHEAD};

/// A segment is the unit of eviction. It takes this fraction of the limits, up to a maximum.
const SEGMENT_PARTS: u64 = 64;
const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// The store leaves this fraction of its disk free.
const FREE_PARTS: u64 = 10;

/// Whether data may displace other data in a full store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Priority {
    /// Only if it is used more often.
    Miss,
    Always,
}

/// The writing side of a store.
#[derive(Debug)]
pub struct Writer<D: Disk> {
    disk: D,
    index: Arc<Mutex<Index>>,
    limits: Limits,
    /// The bytes that both the limits and the disk's free space allow, at the last check.
    capacity: u64,
    admission: Admission,
    /// An append has needed an eviction, and little space was freed since.
    is_full: bool,
    /// The segment to evict next, with its last use when it was chosen.
    victim: Option<(u64, u64)>,
    active: Option<Active<D::File>>,
    next_segment: u64,
}

/// The segment that takes new records.
#[derive(Debug)]
struct Active<F> {
    number: u64,
    data: F,
    entries: F,
    len: u32,
    count: u32,
}

impl<D: Disk> Writer<D> {
    pub(crate) fn load(
        disk: D,
        index: Arc<Mutex<Index>>,
        limits: Limits,
        mut progress: impl FnMut(),
    ) -> io::Result<Writer<D>> {
        let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
        for file in disk.list("")?.into_iter().filter(|file| !file.is_dir) {
            segment_of(&file.name)
                .into_iter()
                .for_each(|segment| *sizes.entry(segment).or_default() += file.len);
        }
        let mut writer = Writer {
            disk,
            index,
            limits,
            capacity: limits.bytes,
            admission: Admission::new(),
            is_full: false,
            victim: None,
            active: None,
            next_segment: sizes.last_key_value().map_or(0, |(last, _)| last + 1),
        };
        for (segment, bytes) in sizes {
            // Both can fail only to delete a segment, which does not affect the others.
            _ = writer.load_segment(segment, bytes).and_then(|()| writer.make_room(0, 0));
            progress();
        }
        writer.measure_capacity()?;
        Ok(writer)
    }

    fn load_segment(&mut self, segment: u64, bytes: u64) -> io::Result<()> {
        let entries =
            read_file(&self.disk, &index_file(segment), ENTRIES_MAX as usize * ENTRY_LEN).unwrap_or_default();
        // After a power cut, entries may describe data that never reached the disk.
        let data_len = bytes.saturating_sub(entries.len() as u64);
        let record = |(bytes, number): (&[u8; ENTRY_LEN], _)| {
            let entry = Entry::decode(bytes).filter(|entry| {
                entry.position == ZEROS || u64::from(entry.position) + entry.stored_len() <= data_len
            })?;
            Some(Record { entry, segment, number })
        };
        let records: Vec<Record> =
            entries.as_chunks::<ENTRY_LEN>().0.iter().zip(0..).filter_map(record).collect();
        if records.is_empty() {
            return self.delete(segment);
        }
        let mut index = self.index.lock();
        index.grow(segment, bytes + SEGMENT_OVERHEAD);
        records.into_iter().for_each(|record| index.insert(record));
        Ok(())
    }

    /// Returns the size that the store may reach. It is below the limit if the disk is short of space.
    #[must_use]
    pub fn capacity(&self) -> u64 {
        self.capacity
    }

    /// Returns whether the free capacity is under two segments, which is no more than an eviction leaves.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        let (bytes, records) = self.segment_size();
        !self.has_room(2 * (bytes + u64::from(RECORD_MAX)), 2 * records)
    }

    /// Evicts segments until the disk has its share of free space again.
    ///
    /// # Errors
    /// The error of a failed call, or `NotFound` if the store's files were deleted.
    pub fn trim(&mut self) -> io::Result<()> {
        let oldest = self.index.lock().oldest();
        if let Some(segment) = oldest
            && let Err(error) = self.disk.open(&data_file(segment), Open::Existing)
            && error.kind() == io::ErrorKind::NotFound
        {
            return Err(error);
        }
        self.measure_capacity()?;
        self.make_room(0, 0).map(drop)
    }

    /// Stores the bytes at `offset` of a chunk. Returns whether the store then holds them.
    ///
    /// # Errors
    /// The error of a failed call. The store stays usable.
    pub fn insert(
        &mut self,
        content: ContentId,
        offset: u32,
        data: &[u8],
        priority: Priority,
    ) -> io::Result<bool> {
        let fits = |len: &u32| *len <= RECORD_MAX && offset.checked_add(*len).is_some();
        let Some(len) = u32::try_from(data.len()).ok().filter(fits) else { return Ok(false) };
        let key = Key::new(content, offset);
        let gaps = self.index.lock().gaps(key, offset + len);
        self.measure_capacity()?;
        let records = gaps.len() as u64;
        let bytes = record_len(len) + SEGMENT_OVERHEAD + records * (ENTRY_LEN + CHECKSUM_LEN) as u64;
        if records == 0 {
            return Ok(true);
        }
        if bytes > self.capacity || (priority == Priority::Miss && !self.admits((key, len), bytes)) {
            return Ok(false);
        }
        self.is_full |= self.make_room(bytes, records)?;
        for gap in gaps {
            let part = &data[(gap.start - offset) as usize..(gap.end - offset) as usize];
            self.append(Key { offset: gap.start, ..key }, part)?;
        }
        // The eviction may have taken the range's other parts.
        Ok(self.index.lock().find(key, offset + len).is_some())
    }

    /// Drops the records that overlap a range, and frees their space if the filesystem can.
    ///
    /// # Errors
    /// The error of a failed call.
    pub fn evict(&mut self, content: ContentId, range: Range) -> io::Result<()> {
        let (start, end) = (Key::new(content, range.offset), range.offset.saturating_add(range.len));
        let mut records = self.index.lock().overlapping(start, end);
        let last_of_segment = records.iter().filter(|record| self.index.lock().remove(record));
        let emptied: BTreeSet<u64> = last_of_segment.map(|record| record.segment).collect();
        self.victim = None;
        records.retain(|record| !emptied.contains(&record.segment));
        for Record { entry, segment, number } in records {
            let entries = self.disk.open(&index_file(segment), Open::Existing)?;
            entries.write_at(&[IoSlice::new(&[0; ENTRY_LEN])], u64::from(number) * ENTRY_LEN as u64)?;
            let data = self.disk.open(&data_file(segment), Open::Existing)?;
            // Without hole punching, the bytes stay until their segment is deleted.
            _ = data.punch(entry.position.into(), entry.stored_len());
        }
        emptied.into_iter().try_for_each(|segment| self.delete(segment))
    }

    fn measure_capacity(&mut self) -> io::Result<()> {
        let space = self.disk.space()?;
        let available = self.index.lock().usage().bytes.saturating_add(space.free);
        self.capacity = self.limits.bytes.min(available.saturating_sub(space.total / FREE_PARTS));
        Ok(())
    }

    /// Returns the most bytes and records of a segment.
    fn segment_size(&self) -> (u64, u64) {
        let records = (self.limits.memory / RECORD_MEMORY / SEGMENT_PARTS).clamp(1, ENTRIES_MAX.into());
        let bytes_min = u64::from(RECORD_MAX).min(self.capacity / 8);
        ((self.capacity / SEGMENT_PARTS).clamp(bytes_min, SEGMENT_BYTES_MAX), records)
    }

    fn has_room(&self, bytes: u64, records: u64) -> bool {
        let usage = self.index.lock().usage();
        usage.bytes + bytes <= self.capacity && usage.records + records <= self.limits.memory / RECORD_MEMORY
    }

    /// Returns whether a miss of this size is to be stored.
    fn admits(&mut self, miss: (Key, u32), bytes: u64) -> bool {
        // The space of one evicted segment is not free for all: each admitted miss would bring many others in.
        self.is_full &= self.is_nearly_full();
        if !self.is_full && self.has_room(bytes, 1) {
            return true;
        }
        let mut index = self.index.lock();
        // The search visits every segment, so its result is reused until that segment is used.
        let is_unused =
            |(number, used): &(u64, u64)| index.segment(*number).is_some_and(|segment| segment.used == *used);
        let search = || index.victim().and_then(|number| Some((number, index.segment(number)?.used)));
        self.victim = self.victim.filter(is_unused).or_else(search);
        let Some((number, used)) = self.victim else { return true };
        index.segment(number).is_some_and(|segment| segment.is_sparse())
            || self.admission.admits(miss, index.usage().records, index.tick(), used)
    }

    /// Evicts segments until `bytes` and `records` fit. Returns whether it has evicted any.
    fn make_room(&mut self, bytes: u64, records: u64) -> io::Result<bool> {
        let mut has_evicted = false;
        while !self.has_room(bytes, records) {
            let Some(victim) = self.index.lock().victim() else { break };
            self.delete(victim)?;
            has_evicted = true;
        }
        Ok(has_evicted)
    }

    fn delete(&mut self, segment: u64) -> io::Result<()> {
        self.active.take_if(|active| active.number == segment);
        // A segment that cannot be deleted is left behind, or every later eviction would fail on it too.
        self.index.lock().remove_segment(segment);
        let removals = [index_file(segment), data_file(segment)].map(|file| self.disk.remove(&file));
        let mut errors = removals.into_iter().filter_map(Result::err);
        errors.find(|error| error.kind() != io::ErrorKind::NotFound).map_or(Ok(()), Err)
    }

    /// Returns the segment for the next record.
    fn take_active(&mut self) -> io::Result<Active<D::File>> {
        let (bytes, records) = self.segment_size();
        match self.active.take() {
            // A file that was deleted would take writes, but serve no reads.
            Some(active)
                if u64::from(active.len) < bytes
                    && u64::from(active.count) < records
                    && self.disk.exists(&data_file(active.number))? =>
            {
                return Ok(active);
            }
            // Dirty pages would pile up, and then delay reads with a burst of writes.
            Some(full) => _ = full.data.start_writeback(0, full.len.into()),
            None => {}
        }
        let number = self.next_segment;
        self.next_segment += 1;
        let create = |file: String| self.disk.open(&file, Open::New);
        let files = create(data_file(number)).and_then(|data| Ok((data, create(index_file(number))?)));
        let (data, entries) = files.inspect_err(|_| _ = self.disk.remove(&data_file(number)))?;
        self.index.lock().grow(number, SEGMENT_OVERHEAD);
        Ok(Active { number, data, entries, len: 0, count: 0 })
    }

    /// Appends a record. A failure ends the segment, whose length is then unknown.
    fn append(&mut self, key: Key, data: &[u8]) -> io::Result<()> {
        let active = self.take_active()?;
        let position = if data.iter().all(|byte| *byte == 0) { ZEROS } else { active.len };
        let entry = Entry { key, len: u32::try_from(data.len()).map_err(io::Error::other)?, position };
        self.index.lock().grow(active.number, entry.footprint());
        if position != ZEROS {
            let checksums = key.checksums(0, data);
            active.data.write_at(&[IoSlice::new(&checksums), IoSlice::new(data)], position.into())?;
        }
        let entry_at = u64::from(active.count) * ENTRY_LEN as u64;
        active.entries.write_at(&[IoSlice::new(&entry.encode())], entry_at)?;
        self.index.lock().insert(Record { entry, segment: active.number, number: active.count });
        let len = u32::try_from(u64::from(active.len) + entry.stored_len()).map_err(io::Error::other)?;
        self.active = Some(Active { len, count: active.count + 1, ..active });
        Ok(())
    }
}
