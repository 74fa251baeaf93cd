//! Splits a file into the pieces to read, and paces the reads from the source.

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
use tokio::time::Instant;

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
/// Without a terminal, progress is printed this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reads of one command, and its progress.
pub(crate) struct Transfer {
    window: Rc<Window>,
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
    /// `total` is the expected amount of file data.
    pub(crate) fn new(rate: Option<u64>, total: u64) -> Transfer {
        let progress = if total == 0 { Progress::show("") } else { Progress::of_bytes("", total) };
        let (window, clock) = (Window::new(), Instant::now());
        let (next, logged, done, entries, read) = Default::default();

        Transfer { window, rate, clock, next, progress, total, logged, done, entries, read }
    }

    fn piece_size(&self) -> u64 {
        let limited = self.rate.map_or(u64::MAX, |rate| rate / PIECES_PER_SECOND);
        1 << (self.window.size() / PIECES_PER_WINDOW).min(limited).clamp(PIECE_MIN, PIECE_MAX).ilog2()
    }

    /// Waits until a piece may be read. The share must be kept until its data is dropped.
    pub(crate) async fn admit(&self, piece: &Range<u64>) -> Share {
        let len = piece.end - piece.start;
        let share = self.window.take(len).await;
        if let Some(rate) = self.rate {
            let now = self.clock.elapsed();
            let turn = self.next.get().max(now.saturating_sub(CATCH_UP));
            self.next.set(turn + Duration::from_nanos(len * 1_000_000_000 / rate));
            if turn > now {
                tokio::time::sleep(turn - now).await;
            }
        }
        share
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
            self.search().await?;
        }
        let (make, range): (fn(Range<u64>) -> Piece, _) = match self.found.pop_front() {
            Some(Piece::Data(range)) => (Piece::Data, range),
            Some(Piece::Hole(range)) => (Piece::Hole, range),
            None => return Ok(None),
        };
        let size = transfer.piece_size();
        let end = range.end.min((range.start / size + 1).saturating_mul(size));
        if end < range.end {
            self.found.push_front(make(end..range.end));
        }
        Ok(Some(make(range.start..end)))
    }

    /// Finds the source's next data, and the target's data in the holes before and within it.
    async fn search(&mut self) -> Result<()> {
        let [source, target] = &self.files;
        let data =
            if self.is_dense { vec![self.rest.clone()] } else { source.extents(self.rest.clone()).await? };
        let end = data.last().map_or(self.rest.end, |last| last.end);
        let (mut from, stop) = (self.rest.start, if self.is_dense { 0 } else { end.min(self.target_size) });
        while from < stop {
            let stored = target.extents(from..stop).await?;
            from = stored.last().map_or(stop, |last| last.end);
            self.found.extend(stored.into_iter().flat_map(|range| without(range, &data)).map(Piece::Hole));
        }
        self.found.extend(data.into_iter().map(Piece::Data));
        self.rest.start = end;
        Ok(())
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
