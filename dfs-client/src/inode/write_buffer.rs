//! One file's write buffer: data that applications wrote and the chunk servers have not acknowledged.
//!
//! Dirty extents are disjoint and never cross a window (see `split::window`), so each request stays within one chunk. A
//! sequential run grows by extents of doubling size instead of moving data. A batch in flight still serves reads until
//! it completes.
//!
//! Invariant: extents in flight are disjoint, and dirty data that overlaps one waits for it. Two requests for the same
//! byte are therefore never in flight together.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use dfs_proto::checksum::part_crcs;
use dfs_proto::chunk::{RANGES_MAX, Range};
use dfs_proto::units::{ChunkIndex, ChunkSize};

use crate::split::window;

/// The memory overhead of an extent: its tree node, its buffer header and the allocator's rounding.
const EXTENT_COST: u64 = 128;

/// Identifies a batch in flight.
pub(crate) type BatchId = u64;

/// The dirty data of one request, within one chunk.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) id: BatchId,
    pub(crate) index: ChunkIndex,
    /// Ascending, disjoint, not adjacent.
    pub(crate) ranges: Vec<Range>,
    /// The ranges' data, in order.
    pub(crate) parts: Vec<Bytes>,
    /// The index of each range's first part.
    firsts: Vec<usize>,
    pub(crate) bytes: u64,
    /// The file offsets of the first byte, and after the last.
    pub(crate) start: u64,
    pub(crate) end: u64,
}

impl Batch {
    /// Computes a checksum for each part of a block that a range covers. This is slow, so do not call it under a lock.
    pub(crate) fn crcs(&self) -> Vec<u32> {
        let mut crcs = Vec::new();
        for (nth, range) in self.ranges.iter().enumerate() {
            let stop = self.firsts.get(nth + 1).copied().unwrap_or(self.parts.len());
            part_crcs(range.offset, &self.parts[self.firsts[nth]..stop], &mut crcs);
        }
        crcs
    }
}

/// A file's dirty extents and its batches in flight.
#[derive(Debug)]
pub(crate) struct WriteBuffer {
    chunk: ChunkSize,
    window: u64,
    extents: BTreeMap<u64, BytesMut>,
    bytes: u64,
    /// Dirty bytes of each window that has any.
    windows: BTreeMap<u64, u64>,
    /// The number of completely dirty windows.
    full: usize,
    in_flight: BTreeMap<u64, Bytes>,
    batches_in_flight: BTreeMap<BatchId, Vec<u64>>,
    in_flight_bytes: u64,
    /// The number of extents, dirty or in flight, that are charged to the memory budget.
    charged: usize,
    next_id: BatchId,
    /// Batches with a lower id are abandoned.
    abandoned_below: BatchId,
}

fn len_of(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// Returns the memory overhead of `count` extents.
fn cost_of(count: usize) -> u64 {
    EXTENT_COST.saturating_mul(u64::try_from(count).unwrap_or(u64::MAX))
}

/// Converts a distance within one buffer to an index.
fn index_of(distance: u64) -> usize {
    usize::try_from(distance).unwrap_or(usize::MAX)
}

impl Default for WriteBuffer {
    fn default() -> WriteBuffer {
        WriteBuffer::new(ChunkSize::DEFAULT)
    }
}

impl WriteBuffer {
    pub(crate) fn new(chunk: ChunkSize) -> WriteBuffer {
        WriteBuffer {
            chunk,
            window: window(chunk),
            extents: BTreeMap::new(),
            bytes: 0,
            windows: BTreeMap::new(),
            full: 0,
            in_flight: BTreeMap::new(),
            batches_in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            charged: 0,
            next_id: 1,
            abandoned_below: 0,
        }
    }

    /// Returns the dirty bytes that are not in flight.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the bytes that are dirty or in flight.
    pub(crate) fn bytes_held(&self) -> u64 {
        self.bytes + self.in_flight_bytes
    }

    /// Returns whether nothing is dirty or in flight.
    pub(crate) fn is_clean(&self) -> bool {
        self.extents.is_empty() && self.in_flight.is_empty()
    }

    /// Returns the number of batches in flight.
    pub(crate) fn batches_in_flight(&self) -> usize {
        self.batches_in_flight.len()
    }

    /// Returns the number of completely dirty windows, which are sent without waiting for a flush.
    pub(crate) fn full_windows(&self) -> usize {
        self.full
    }

    /// Returns the file offset of the first buffered byte.
    pub(crate) fn start(&self) -> Option<u64> {
        self.extents.keys().next().into_iter().chain(self.in_flight.keys().next()).min().copied()
    }

    /// Returns the file offset after the last buffered byte.
    pub(crate) fn end(&self) -> Option<u64> {
        let dirty = self.extents.last_key_value().map(|(at, data)| at + len_of(data));
        let in_flight = self.in_flight.last_key_value().map(|(at, data)| at + len_of(data));
        dirty.max(in_flight)
    }

    /// Returns whether the range contains a buffered byte.
    pub(crate) fn overlaps(&self, offset: u64, len: u64) -> bool {
        let end = offset.saturating_add(len);
        hits(&self.extents, offset, end) || hits(&self.in_flight, offset, end)
    }

    /// Returns the overhead of the extents that were added since the last charge.
    fn charge(&mut self) -> u64 {
        let new = self.count_extents().saturating_sub(self.charged);
        self.charged += new;
        cost_of(new)
    }

    /// Returns the overhead of the extents that were removed. An extent that a hole has split stays charged as one.
    fn discharge(&mut self) -> u64 {
        let gone = self.charged.saturating_sub(self.count_extents());
        self.charged -= gone;
        cost_of(gone)
    }

    fn count_extents(&self) -> usize {
        self.extents.len() + self.in_flight.len()
    }

    /// Copies `data` into the buffer. Returns the growth in memory use.
    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> u64 {
        let before = self.bytes;
        let mut at = offset;
        let mut rest = data;
        while !rest.is_empty() {
            let window_left = index_of(self.window - at % self.window);
            let (head, tail) = rest.split_at(rest.len().min(window_left));
            self.write_window(at, head);
            at += len_of(head);
            rest = tail;
        }
        self.bytes - before + self.charge()
    }

    /// Writes within one window: overwrites existing extents in place, and fills the gaps.
    fn write_window(&mut self, offset: u64, data: &[u8]) {
        let end = offset + len_of(data);
        let mut at = offset;
        while at < end {
            let covering = self.extents.range_mut(..=at).next_back();
            if let Some((start, extent)) = covering
                && *start + len_of(extent) > at
            {
                let from = index_of(at - *start);
                let stop = end.min(*start + len_of(extent));
                let len = index_of(stop - at);
                let source = index_of(at - offset);
                extent[from..from + len].copy_from_slice(&data[source..source + len]);
                at = stop;
            } else {
                let next = self.extents.range(at..end).next().map_or(end, |(start, _)| *start);
                self.fill_gap(at, &data[index_of(at - offset)..index_of(next - offset)]);
                at = next;
            }
        }
    }

    /// Fills a gap, using the spare capacity of the preceding extent before creating a new one.
    fn fill_gap(&mut self, at: u64, data: &[u8]) {
        self.count(at, len_of(data));
        let window_start = at / self.window * self.window;
        let mut run = 0;
        let mut at = at;
        let mut data = data;
        if let Some((start, extent)) = self.extents.range_mut(window_start..at).next_back()
            && *start + len_of(extent) == at
        {
            let spare = (extent.capacity() - extent.len()).min(data.len());
            extent.extend_from_slice(&data[..spare]);
            at += len_of(&data[..spare]);
            data = &data[spare..];
            run = extent.len();
        }
        if !data.is_empty() {
            let left = index_of(window_start + self.window - at);
            let capacity = data.len().max(run.saturating_mul(2)).min(left.max(data.len()));
            let mut extent = BytesMut::with_capacity(capacity);
            extent.extend_from_slice(data);
            self.extents.insert(at, extent);
        }
    }

    fn count(&mut self, at: u64, len: u64) {
        self.bytes += len;
        let in_window = self.windows.entry(at / self.window).or_default();
        *in_window += len;
        self.full += usize::from(*in_window == self.window);
    }

    fn uncount(&mut self, at: u64, len: u64) {
        self.bytes -= len;
        let key = at / self.window;
        if let Some(in_window) = self.windows.get_mut(&key) {
            self.full -= usize::from(*in_window == self.window);
            *in_window -= len;
            if *in_window == 0 {
                self.windows.remove(&key);
            }
        }
    }

    /// Returns a snapshot of the buffered data in a range.
    pub(crate) fn held(&self, offset: u64, len: u64) -> Held {
        let end = offset.saturating_add(len);
        let mut parts = Vec::new();
        for (start, extent) in self.in_flight.range(first_hit(&self.in_flight, offset)..end) {
            parts.extend(clip(*start, extent, offset, end, |bytes, from, to| bytes.slice(from..to)));
        }
        for (start, extent) in self.extents.range(first_hit(&self.extents, offset)..end) {
            let copy = |bytes: &BytesMut, from, to| Bytes::copy_from_slice(&bytes[from..to]);
            parts.extend(clip(*start, extent, offset, end, copy));
        }
        Held { parts }
    }

    /// Returns whether any part of the range is dirty or in flight.
    pub(crate) fn has_any(&self, offset: u64, len: u64) -> bool {
        let end = offset.saturating_add(len);
        reaches(&self.in_flight, offset, end) || reaches(&self.extents, offset, end)
    }

    /// Drops the dirty data from `size` on, where nothing may be in flight. Returns the bytes freed.
    pub(crate) fn truncate(&mut self, size: u64) -> u64 {
        let before = self.bytes;
        while let Some((&start, extent)) = self.extents.last_key_value() {
            let end = start + len_of(extent);
            if end <= size {
                break;
            }
            let Some(mut extent) = self.extents.remove(&start) else { break };
            let keep = size.saturating_sub(start);
            self.uncount(start, end - start.max(size));
            if keep > 0 {
                extent.truncate(index_of(keep));
                self.extents.insert(start, extent);
            }
        }
        before - self.bytes + self.discharge()
    }

    /// Drops the dirty data in `from..to`, where nothing may be in flight. Returns the bytes freed.
    pub(crate) fn punch(&mut self, from: u64, to: u64) -> u64 {
        let before = self.bytes;
        let candidates = self.extents.range(first_hit(&self.extents, from)..to);
        let hit =
            candidates.filter(|(start, extent)| **start + len_of(extent) > from).map(|(start, _)| *start);
        for start in hit.collect::<Vec<u64>>() {
            let Some(mut extent) = self.extents.remove(&start) else { continue };
            let end = start + len_of(&extent);
            let (first, last) = (from.clamp(start, end), to.clamp(start, end));
            let tail = extent.split_off(index_of(last - start));
            extent.truncate(index_of(first - start));
            self.uncount(start, last - first);
            for (at, part) in [(start, extent), (last, tail)] {
                if !part.is_empty() {
                    self.extents.insert(at, part);
                }
            }
        }
        before - self.bytes + self.discharge()
    }

    /// Drops all dirty data and abandons the batches in flight, whose tasks then fail. Returns the bytes freed.
    pub(crate) fn drop_dirty(&mut self) -> u64 {
        self.abandoned_below = self.next_id;
        self.truncate(0)
    }

    /// Returns whether a batch must not be sent again.
    pub(crate) fn is_abandoned(&self, id: BatchId) -> bool {
        id < self.abandoned_below
    }

    /// Takes the next batch: the first completely dirty window. With `all`, takes the first dirty extent instead, and
    /// as many later ones of the same chunk as fit in one request.
    pub(crate) fn take(&mut self, all: bool) -> Option<Batch> {
        if all { self.take_from(0, u64::MAX) } else { self.take_full() }
    }

    fn take_full(&mut self) -> Option<Batch> {
        if self.full == 0 {
            return None;
        }
        let full: Vec<u64> =
            self.windows.iter().filter(|(_, len)| **len == self.window).map(|(key, _)| *key).collect();
        full.into_iter().find_map(|key| {
            let start = key * self.window;
            let stop = start.saturating_add(self.window);
            if hits(&self.in_flight, start, stop) { None } else { self.take_from(start, stop) }
        })
    }

    fn take_from(&mut self, from: u64, to: u64) -> Option<Batch> {
        let (starts, index) = self.choose(from, to)?;
        let id = self.next_id;
        self.next_id += 1;
        let parts = Vec::with_capacity(starts.len());
        let mut batch = Batch { id, index, parts, start: *starts.first()?, ..Batch::default() };
        for start in &starts {
            let Some(extent) = self.extents.remove(start) else { continue };
            let bytes = extent.freeze();
            let len = len_of(&bytes);
            self.uncount(*start, len);
            self.in_flight_bytes += len;
            let (_, offset) = self.chunk.locate(*start);
            let len32 = u32::try_from(len).unwrap_or(u32::MAX);
            match batch.ranges.last_mut() {
                Some(last) if last.end() == offset => last.len += len32,
                Some(_) | None => {
                    batch.firsts.push(batch.parts.len());
                    batch.ranges.push(Range { offset, len: len32 });
                }
            }
            batch.bytes += len;
            batch.end = start + len;
            batch.parts.push(bytes.clone());
            self.in_flight.insert(*start, bytes);
        }
        self.batches_in_flight.insert(id, starts);
        Some(batch)
    }

    /// Selects the extents for one request from those that begin in `from..to`.
    fn choose(&self, from: u64, to: u64) -> Option<(Vec<u64>, ChunkIndex)> {
        let mut starts: Vec<u64> = Vec::new();
        let mut index = None;
        let (mut bytes, mut ranges, mut last_end) = (0, 0, None);
        for (&start, extent) in self.extents.range(from..to) {
            let end = start + len_of(extent);
            if hits(&self.in_flight, start, end) {
                continue;
            }
            let (chunk, _) = self.chunk.locate(start);
            let more = usize::from(last_end != Some(start));
            let fits = *index.get_or_insert(chunk) == chunk
                && bytes + (end - start) <= self.window
                && ranges + more <= RANGES_MAX;
            if !fits {
                break;
            }
            bytes += end - start;
            ranges += more;
            last_end = Some(end);
            starts.push(start);
        }
        if starts.is_empty() { None } else { index.map(|index| (starts, index)) }
    }

    /// Removes a batch that has succeeded or failed for good. Returns the bytes freed.
    pub(crate) fn complete(&mut self, id: BatchId) -> u64 {
        let mut bytes = 0;
        for start in self.batches_in_flight.remove(&id).unwrap_or_default() {
            if let Some(extent) = self.in_flight.remove(&start) {
                bytes += len_of(&extent);
            }
        }
        self.in_flight_bytes -= bytes;
        bytes + self.discharge()
    }
}

/// Returns whether any extent has a byte in `offset..end`.
fn hits<T: AsRef<[u8]>>(extents: &BTreeMap<u64, T>, offset: u64, end: u64) -> bool {
    let before = extents.range(..end).next_back();
    before.is_some_and(|(start, extent)| offset < end && start + len_of(extent.as_ref()) > offset)
}

/// Returns the key from which to search for extents with data at or after `offset`.
fn first_hit<T>(extents: &BTreeMap<u64, T>, offset: u64) -> u64 {
    extents.range(..=offset).next_back().map_or(offset, |(start, _)| *start)
}

/// Returns whether an extent starts before `end` and ends after `offset`.
fn reaches<T: AsRef<[u8]>>(extents: &BTreeMap<u64, T>, offset: u64, end: u64) -> bool {
    extents.range(..end).next_back().is_some_and(|(start, extent)| start + len_of(extent.as_ref()) > offset)
}

/// Returns the part of an extent within `offset..end`, with its file offset.
fn clip<T: AsRef<[u8]>>(
    start: u64,
    extent: &T,
    offset: u64,
    end: u64,
    take: impl FnOnce(&T, usize, usize) -> Bytes,
) -> Option<(u64, Bytes)> {
    let from = start.max(offset);
    let stop = end.min(start + len_of(extent.as_ref()));
    (from < stop).then(|| (from, take(extent, index_of(from - start), index_of(stop - start))))
}

/// Buffered data that overlays the servers' data. Later parts take precedence.
#[derive(Clone, Debug, Default)]
pub(crate) struct Held {
    parts: Vec<(u64, Bytes)>,
}

impl Held {
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Copies the parts over `out`, which was read from `offset`.
    pub(crate) fn lay(&self, offset: u64, out: &mut [u8]) {
        for (start, part) in &self.parts {
            let at = index_of(start.saturating_sub(offset));
            out[at..at + part.len()].copy_from_slice(part);
        }
    }

    /// Returns the data below `end`.
    pub(crate) fn below(&self, end: u64) -> Held {
        let clip = |(start, part): &(u64, Bytes)| {
            let len = len_of(part).min(end.saturating_sub(*start));
            (len > 0).then(|| (*start, part.slice(..index_of(len))))
        };
        Held { parts: self.parts.iter().filter_map(clip).collect() }
    }

    /// Returns whether the parts cover the whole range.
    pub(crate) fn covers(&self, offset: u64, len: u64) -> bool {
        let mut spans: Vec<(u64, u64)> =
            self.parts.iter().map(|(start, part)| (*start, start + len_of(part))).collect();
        spans.sort_unstable();
        let extend = |reach: u64, (start, end)| if start <= reach { reach.max(end) } else { reach };
        spans.into_iter().fold(offset, extend) >= offset.saturating_add(len)
    }
}

#[cfg(test)]
mod tests;
