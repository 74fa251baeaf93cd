//! Splits a file into the pieces to read, and paces the reads from the source.

mod equal;

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::Error;
use dfs_manage::output::{bytes, counted, warn};
use dfs_manage::progress::Progress;
use dfs_proto::meta::Attr;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::equal::equal_ranges;
use crate::failure::Result;
use crate::fs::File;
use crate::window::{Share, Window};

/// The client reads this much with one request.
const PIECE_MAX: u64 = 1 << 20;
const PIECE_MIN: u64 = 64 << 10;
/// A piece is at most this fraction of the window.
const PIECES_PER_WINDOW: u64 = 8;
/// Under a rate limit, a piece is at most this fraction of a second's data.
const PIECES_PER_SECOND: u64 = 16;
/// How much unused time the rate limit makes up for, so that late timers do not lower the rate.
const CATCH_UP: Duration = Duration::from_millis(100);
/// The most data that each cluster hashes at a time. A dense file is searched in steps of this size.
const HASHING_MAX: u32 = 32 << 20;
/// Without a terminal, progress is printed this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reads of one command, and its progress.
pub(crate) struct Transfer {
    window: Rc<Window>,
    /// Has a permit for each byte. Hashes stay out of the window, because their speed says nothing about the link.
    hashing: Semaphore,
    rate: Option<u64>,
    clock: Instant,
    /// When the rate allows the next read.
    next: Cell<Duration>,
    progress: Progress,
    total: u64,
    logged: Cell<Duration>,
    /// File data that is finished, whether or not it had to be read.
    done: Cell<u64>,
    pub(crate) entries: Cell<u64>,
    pub(crate) read: Cell<u64>,
}

impl Transfer {
    /// Starts tracking a transfer and showing its progress. `total` is the expected amount of file data.
    pub(crate) fn new(rate: Option<u64>, total: u64) -> Transfer {
        let progress = if total == 0 { Progress::show("") } else { Progress::of_bytes("", total) };
        let (window, clock) = (Window::new(), Instant::now());
        let (next, logged, done, entries, read) = Default::default();
        let hashing = Semaphore::new(HASHING_MAX as usize);
        Transfer { window, hashing, rate, clock, next, progress, total, logged, done, entries, read }
    }

    fn piece_size(&self) -> u64 {
        let limited = self.rate.map_or(u64::MAX, |rate| rate / PIECES_PER_SECOND);
        1 << (self.window.size() / PIECES_PER_WINDOW).min(limited).clamp(PIECE_MIN, PIECE_MAX).ilog2()
    }

    /// Waits until a piece may be read. The share must be kept until its data is dropped.
    pub(crate) async fn admit(&self, piece: &Range<u64>) -> Share {
        let len = piece.end - piece.start;
        let share = self.window.take(len).await;
        self.pace(len).await;
        share
    }

    /// Waits until the rate allows `len` more bytes.
    async fn pace(&self, len: u64) {
        if let Some(rate) = self.rate {
            let now = self.clock.elapsed();
            let turn = self.next.get().max(now.saturating_sub(CATCH_UP));
            self.next.set(turn + Duration::from_nanos(len * 1_000_000_000 / rate));
            if turn > now {
                tokio::time::sleep(turn - now).await;
            }
        }
    }

    /// Reads an admitted piece from the source.
    pub(crate) async fn fetch(&self, source: &File, piece: &Range<u64>, share: &Share) -> Result<Bytes> {
        let began = Instant::now();
        let (data, len) = (source.read(piece).await?, piece.end - piece.start);
        share.record(began.elapsed());
        if data.len() as u64 != len {
            return Err(source.fs.failure(Error::Io));
        }
        self.read.update(|read| read + len);
        self.advance(0, len);
        Ok(data)
    }

    pub(crate) fn advance(&self, entries: u64, data: u64) {
        self.entries.update(|done| done + entries);
        self.done.update(|done| done.saturating_add(data).min(self.total));
        let count = || counted(self.entries.get(), "entry", "entries");
        if self.progress.is_visible() {
            self.progress.say(count());
            self.progress.at(self.done.get());
        } else if self.clock.elapsed() >= self.logged.get() + LOG_INTERVAL {
            self.logged.set(self.clock.elapsed());
            let data = format!(" and {} of {}", bytes(self.done.get()), bytes(self.total));
            warn(&format!("{}{} done", count(), if self.total == 0 { "" } else { &data }));
        }
    }
}

/// Returns the bytes of a file that are not holes.
pub(crate) fn allocated(attr: &Attr) -> u64 {
    attr.blocks.saturating_mul(512).min(attr.size)
}

/// A piece of a file.
#[derive(Debug)]
pub(crate) enum Piece {
    /// The source has data there.
    Data(Range<u64>),
    /// The source has a hole there, and the target has none.
    Hole(Range<u64>),
}

/// The pieces of one range of a file. Each data piece comes after all pieces at lower offsets.
pub(crate) struct Pieces {
    /// The source's file and the target's.
    files: [Rc<File>; 2],
    is_dense: bool,
    target_size: u64,
    rest: Range<u64>,
    found: VecDeque<Piece>,
}

impl Pieces {
    pub(crate) fn new(files: [Rc<File>; 2], source: &Attr, target_size: u64, range: Range<u64>) -> Pieces {
        let is_dense = allocated(source) == source.size;
        Pieces { files, is_dense, target_size, rest: range, found: VecDeque::new() }
    }

    pub(crate) async fn next(&mut self, transfer: &Transfer) -> Result<Option<Piece>> {
        while self.found.is_empty() && !self.rest.is_empty() {
            let data = self.search().await?;
            self.found.extend(data.into_iter().map(Piece::Data));
        }
        Ok(self.pop(transfer))
    }

    /// Finds the next pieces for [`Pieces::pop`], without the data that the target has already. Returns the offset that the search has
    /// reached, or `None` if the range had ended.
    pub(crate) async fn find_changes(&mut self, transfer: &Transfer) -> Result<Option<u64>> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let data = self.search().await?;
        let equal = equal_ranges(&self.files, &data, self.target_size, transfer).await?;
        let changed = Vec::from_iter(data.iter().flat_map(|range| without(range.clone(), &equal)));
        transfer.advance(0, total(&data) - total(&changed));
        self.found.extend(changed.into_iter().map(Piece::Data));
        Ok(Some(self.rest.start))
    }

    /// Takes the first of the pieces that were found.
    pub(crate) fn pop(&mut self, transfer: &Transfer) -> Option<Piece> {
        let (make, range): (fn(Range<u64>) -> Piece, _) = match self.found.pop_front()? {
            Piece::Data(range) => (Piece::Data, range),
            Piece::Hole(range) => (Piece::Hole, range),
        };
        let size = transfer.piece_size();
        let end = range.end.min((range.start / size + 1).saturating_mul(size));
        if end < range.end {
            self.found.push_front(make(end..range.end));
        }
        Some(make(range.start..end))
    }

    /// Returns the source's next data, and queues the target's data in the holes before and within it.
    async fn search(&mut self) -> Result<Vec<Range<u64>>> {
        let ([source, target], Range { start, end }) = (&self.files, self.rest.clone());
        let step = Range { start, end: end.min((start + 1).next_multiple_of(HASHING_MAX.into())) };
        let data = if self.is_dense { vec![step] } else { source.extents(start..end).await? };
        let end = data.last().map_or(self.rest.end, |last| last.end);
        let (mut from, stop) = (self.rest.start, if self.is_dense { 0 } else { end.min(self.target_size) });
        while from < stop {
            let stored = target.extents(from..stop).await?;
            from = stored.last().map_or(stop, |last| last.end);
            self.found.extend(stored.into_iter().flat_map(|range| without(range, &data)).map(Piece::Hole));
        }
        self.rest.start = end;
        Ok(data)
    }
}

pub(crate) fn total(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).fold(0, u64::saturating_add)
}

/// Adds a range to ascending runs, and joins it with the last one if they touch.
pub(crate) fn append<T: PartialEq>(runs: &mut Vec<Range<T>>, range: Range<T>) {
    match runs.last_mut() {
        Some(run) if run.end == range.start => run.end = range.end,
        _ => runs.push(range),
    }
}

/// Returns the parts of `range` outside the ascending ranges `others`.
fn without(mut range: Range<u64>, others: &[Range<u64>]) -> Vec<Range<u64>> {
    let mut parts = Vec::new();
    let overlapping = &others[others.partition_point(|other| other.end <= range.start)..];
    for other in overlapping.iter().take_while(|other| other.start < range.end) {
        parts.push(range.start..other.start);
        range.start = other.end;
    }
    parts.push(range);
    parts.retain(|part| !part.is_empty());
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_agrees_with_membership() {
        let others = [2..4, 5..6, 9..12];
        for (start, end) in (0..14).flat_map(|start| (start..14).map(move |end| (start, end))) {
            let expected = (start..end).filter(|at| !others.iter().any(|other| other.contains(at)));
            assert!(without(start..end, &others).into_iter().flatten().eq(expected), "{start}..{end}");
        }
    }
}
