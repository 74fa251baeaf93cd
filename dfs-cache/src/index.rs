//! Maps ranges of chunks to records, and tracks the size and last use of each segment.
//!
//! Invariant: the records of one content ID do not overlap.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::format::{BLOCK, Entry, Key};

/// The memory of one record, with the unused part of the tree's nodes.
pub(crate) const RECORD_MEMORY: u64 = 128;
/// The filesystem rounds a segment's two files up to whole blocks.
pub(crate) const SEGMENT_OVERHEAD: u64 = 2 * BLOCK as u64;

/// A record's place on the disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Record {
    pub(crate) entry: Entry,
    pub(crate) segment: u64,
    /// The number of its entry in the segment's index file.
    pub(crate) number: u32,
}

/// The records that hold a range, in order.
#[derive(Debug)]
pub struct Hit {
    pub(crate) records: Vec<Record>,
    pub(crate) range: Range<u32>,
}

/// The size of a store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// The size of its files.
    pub bytes: u64,
    pub records: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Segment {
    /// The size of its files.
    pub(crate) bytes: u64,
    /// The part of that which indexed records take.
    live: u64,
    /// The [`Index::clock`] at its last hit or append.
    pub(crate) used: u64,
    keys: Vec<Key>,
}

#[derive(Clone, Copy, Debug)]
struct Value {
    segment: u64,
    number: u32,
    len: u32,
    position: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Index {
    records: BTreeMap<Key, Value>,
    segments: BTreeMap<u64, Segment>,
    bytes: u64,
    /// The keys that the segments list, including those of removed records.
    keys: u64,
    /// Counts hits, appends and offers.
    clock: u64,
}

impl Segment {
    /// Returns whether most of its records were removed.
    pub(crate) fn is_sparse(&self) -> bool {
        self.live * 2 + SEGMENT_OVERHEAD < self.bytes
    }
}

impl Index {
    pub(crate) fn usage(&self) -> Usage {
        Usage { bytes: self.bytes, records: self.keys }
    }

    pub(crate) fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Returns the records that overlap the range from `start` to the offset `end`, in order.
    pub(crate) fn overlapping(&self, start: Key, end: u32) -> Vec<Record> {
        let before = self.records.range(Key { offset: 0, ..start }..start).next_back();
        let within = self.records.range(start..Key { offset: end.max(start.offset), ..start });
        let records =
            before.into_iter().chain(within).map(|(key, &Value { segment, number, len, position })| Record {
                entry: Entry { key: *key, len, position },
                segment,
                number,
            });
        records.filter(|record| record.entry.end() > start.offset).collect()
    }

    /// Returns the parts of a range that no record holds.
    pub(crate) fn gaps(&self, start: Key, end: u32) -> Vec<Range<u32>> {
        gaps_between(&self.overlapping(start, end), start.offset..end)
    }

    /// Finds the records of a range, if they hold all of it.
    pub(crate) fn find(&self, start: Key, end: u32) -> Option<Hit> {
        let (records, range) = (self.overlapping(start, end), start.offset..end);
        gaps_between(&records, range.clone()).is_empty().then_some(Hit { records, range })
    }

    pub(crate) fn note_use(&mut self, hit: &Hit) {
        let now = self.tick();
        for record in &hit.records {
            self.segments.entry(record.segment).and_modify(|segment| segment.used = now);
        }
    }

    /// Adds to the size of a segment's files, and counts that as its use.
    pub(crate) fn grow(&mut self, segment: u64, bytes: u64) {
        let now = self.tick();
        let segment = self.segments.entry(segment).or_default();
        (segment.bytes, segment.used) = (segment.bytes + bytes, now);
        self.bytes += bytes;
    }

    /// Adds a record to a segment that has grown by it. It replaces the records that it overlaps.
    pub(crate) fn insert(&mut self, Record { entry, segment, number }: Record) {
        self.overlapping(entry.key, entry.end()).iter().for_each(|old| _ = self.remove(old));
        let Some(of_record) = self.segments.get_mut(&segment) else { return };
        of_record.live += entry.footprint();
        of_record.keys.push(entry.key);
        self.keys += 1;
        self.records.insert(entry.key, Value { segment, number, len: entry.len, position: entry.position });
    }

    /// Removes a record, unless another has replaced it. Returns whether its segment has none left.
    pub(crate) fn remove(&mut self, record: &Record) -> bool {
        let is_same = |value: &Value| (value.segment, value.number) == (record.segment, record.number);
        let segment = self.segments.get_mut(&record.segment);
        let Some(segment) = segment.filter(|_| self.records.get(&record.entry.key).is_some_and(is_same))
        else {
            return false;
        };
        self.records.remove(&record.entry.key);
        segment.live -= record.entry.footprint();
        segment.live == 0
    }

    /// Removes all records of a segment. Its files still count.
    pub(crate) fn forget_records(&mut self, number: u64) {
        let Some(segment) = self.segments.get_mut(&number) else { return };
        segment.live = 0;
        self.keys -= segment.keys.len() as u64;
        for key in std::mem::take(&mut segment.keys) {
            if self.records.get(&key).is_some_and(|value| value.segment == number) {
                self.records.remove(&key);
            }
        }
    }

    pub(crate) fn remove_segment(&mut self, number: u64) {
        self.forget_records(number);
        self.bytes -= self.segments.remove(&number).map_or(0, |segment| segment.bytes);
    }

    pub(crate) fn segment(&self, number: u64) -> Option<&Segment> {
        self.segments.get(&number)
    }

    pub(crate) fn oldest(&self) -> Option<u64> {
        self.segments.iter().find(|(_, segment)| segment.live > 0).map(|(number, _)| *number)
    }

    /// Returns the segment to evict next: a sparse one, or else the least recently used.
    pub(crate) fn victim(&self) -> Option<u64> {
        let victim = self.segments.iter().min_by_key(|(_, segment)| (!segment.is_sparse(), segment.used));
        victim.map(|(number, _)| *number)
    }
}

fn gaps_between(records: &[Record], range: Range<u32>) -> Vec<Range<u32>> {
    let ends = [range.start].into_iter().chain(records.iter().map(|record| record.entry.end()));
    let starts = records.iter().map(|record| record.entry.key.offset).chain([range.end]);
    ends.zip(starts).map(|(start, end)| start..end).filter(|gap| !gap.is_empty()).collect()
}
