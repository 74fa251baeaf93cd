//! Splits a file into the pieces to read, and paces the reads from the source.

use std::cell::Cell;
use std::collections::VecDeque;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::Error;
use dfs_proto::meta::Attr;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::failure::Result;
use super::fs::File;
use crate::clock::Stopwatch;
use crate::output::{bytes, counted, warn};
use crate::progress::Progress;

/// The most bytes in flight, which fill a link of 10 Gbit/s with a round trip of 50 ms.
const WINDOW_MAX: usize = 64 << 20;
/// The window starts here, and doubles with each round trip while the reads are fast.
const WINDOW_MIN: usize = 2 << 20;
/// A read that is faster than the first widens the window. One that is slower than the second narrows it, long before reads time out.
const FAST_READ: Duration = Duration::from_secs(1);
const SLOW_READ: Duration = Duration::from_secs(4);
/// The client reads this much with one request.
const PIECE_MAX: u64 = 1 << 20;
/// A smaller piece counts as this much of the window, which bounds the number of requests.
const PIECE_MIN: u64 = 64 << 10;
/// Under a rate limit, a piece is at most this fraction of a second's data.
const PIECES_PER_SECOND: u64 = 16;
/// How much unused time the rate limit makes up for, so that late timers do not lower the rate.
const CATCH_UP: Duration = Duration::from_millis(100);
/// Without a terminal, progress is printed this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reads of one command, and its progress.
pub(super) struct Transfer {
    window: Arc<Semaphore>,
    /// The semaphore's permits in all, and the number that it should have.
    permits: Cell<usize>,
    wanted: Cell<usize>,
    rate: Option<u64>,
    clock: Stopwatch,
    /// When the rate allows the next read.
    next: Cell<Duration>,
    progress: Progress,
    total: u64,
    logged: Cell<Duration>,
    /// File data that is finished, whether or not it had to be read.
    done: Cell<u64>,
    pub(super) entries: Cell<u64>,
    pub(super) read: Cell<u64>,
}

impl Transfer {
    /// `total` is the expected amount of file data.
    pub(super) fn new(rate: Option<u64>, total: u64) -> Transfer {
        let (window, clock, progress) =
            (Semaphore::new(WINDOW_MIN).into(), Stopwatch::start(), Progress::of_bytes("", total));
        let (next, logged, done, entries, read) = Default::default();
        let (permits, wanted) = (WINDOW_MIN.into(), WINDOW_MIN.into());
        Transfer { window, permits, wanted, rate, clock, next, progress, total, logged, done, entries, read }
    }

    pub(super) fn piece_size(&self) -> u64 {
        let limited = |rate: u64| 1 << (rate / PIECES_PER_SECOND).clamp(PIECE_MIN, PIECE_MAX).ilog2();
        self.rate.map_or(PIECE_MAX, limited)
    }

    /// Waits until a piece may be read. The permit must be kept until its data is dropped.
    pub(super) async fn admit(&self, piece: &Range<u64>) -> OwnedSemaphorePermit {
        let len = piece.end - piece.start;
        let share = share_of(piece);
        let permit = loop {
            let acquired =
                Arc::clone(&self.window).acquire_many_owned(share.try_into().expect("a piece is small"));
            let permit = acquired.await.expect("it is never closed");
            if self.permits.get() < self.wanted.get() + share {
                break permit;
            }
            permit.forget();
            self.permits.update(|permits| permits - share);
        };
        if let Some(rate) = self.rate {
            let now = self.clock.elapsed();
            let turn = self.next.get().max(now.saturating_sub(CATCH_UP));
            self.next.set(turn + Duration::from_nanos(len * 1_000_000_000 / rate));
            if turn > now {
                tokio::time::sleep(turn - now).await;
            }
        }
        permit
    }

    /// Reads an admitted piece from the source.
    pub(super) async fn fetch(&self, source: &File, piece: &Range<u64>) -> Result<Bytes> {
        let began = Stopwatch::start();
        let (data, len) = (source.read(piece).await?, piece.end - piece.start);
        self.resize_window(share_of(piece), began.elapsed());
        if data.len() as u64 != len {
            return Err(source.fs.failure(Error::Io));
        }
        self.read.update(|read| read + len);
        self.advance(0, len);
        Ok(data)
    }

    fn resize_window(&self, share: usize, latency: Duration) {
        if latency < FAST_READ {
            self.wanted.update(|wanted| WINDOW_MAX.min(wanted + share));
        } else if latency > SLOW_READ {
            self.wanted.update(|wanted| WINDOW_MIN.max(wanted - share / 2));
        }
        let more = self.wanted.get().saturating_sub(self.permits.get());
        self.window.add_permits(more);
        self.permits.update(|permits| permits + more);
    }

    pub(super) fn advance(&self, entries: u64, data: u64) {
        self.entries.update(|done| done + entries);
        self.done.update(|done| done.saturating_add(data).min(self.total));
        let count = || counted(self.entries.get(), "entry", "entries");
        if self.progress.is_visible() {
            self.progress.say(count());
            self.progress.at(self.done.get());
        } else if self.clock.elapsed() >= self.logged.get() + LOG_INTERVAL {
            self.logged.set(self.clock.elapsed());
            warn(&format!("{} and {} of {} done", count(), bytes(self.done.get()), bytes(self.total)));
        }
    }
}

fn share_of(piece: &Range<u64>) -> usize {
    (piece.end - piece.start).max(PIECE_MIN).try_into().expect("a piece is small")
}

/// Returns the bytes of a file that are not holes.
pub(super) fn allocated(attr: &Attr) -> u64 {
    attr.blocks.saturating_mul(512).min(attr.size)
}

/// A piece of a file.
#[derive(Debug)]
pub(super) enum Piece {
    /// The source has data there.
    Data(Range<u64>),
    /// The source has a hole there, and the target has none.
    Hole(Range<u64>),
}

/// The pieces of one range of a file. Each data piece comes after all pieces at lower offsets.
pub(super) struct Pieces {
    /// The source's file and the target's.
    files: [Rc<File>; 2],
    is_dense: bool,
    target_size: u64,
    piece_size: u64,
    rest: Range<u64>,
    found: VecDeque<Piece>,
}

impl Pieces {
    pub(super) fn new(
        files: [Rc<File>; 2],
        source: &Attr,
        target_size: u64,
        range: Range<u64>,
        piece_size: u64,
    ) -> Pieces {
        let is_dense = allocated(source) == source.size;
        Pieces { files, is_dense, target_size, piece_size, rest: range, found: VecDeque::new() }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Piece>> {
        while self.found.is_empty() && !self.rest.is_empty() {
            self.search().await?;
        }
        let (make, range): (fn(Range<u64>) -> Piece, _) = match self.found.pop_front() {
            Some(Piece::Data(range)) => (Piece::Data, range),
            Some(Piece::Hole(range)) => (Piece::Hole, range),
            None => return Ok(None),
        };
        let end = range.end.min((range.start / self.piece_size + 1).saturating_mul(self.piece_size));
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

    #[tokio::test]
    async fn window_follows_the_latency_within_its_bounds() {
        let (transfer, piece) = (Transfer::new(None, 0), 0..PIECE_MAX);
        for (latency, expected) in
            [(Duration::ZERO, WINDOW_MAX), (SLOW_READ, WINDOW_MAX), (2 * SLOW_READ, WINDOW_MIN)]
        {
            (0..200).for_each(|_| transfer.resize_window(share_of(&piece), latency));
            drop(transfer.admit(&piece).await);
            assert_eq!(transfer.window.available_permits(), expected);
        }
    }

    #[test]
    fn subtraction_agrees_with_membership() {
        let others = [2..4, 5..6, 9..12];
        for (start, end) in (0..14).flat_map(|start| (start..14).map(move |end| (start, end))) {
            let expected = (start..end).filter(|at| !others.iter().any(|other| other.contains(at)));
            assert!(without(start..end, &others).into_iter().flatten().eq(expected), "{start}..{end}");
        }
    }
}
