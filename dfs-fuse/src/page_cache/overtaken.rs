//! Finds the reads that have overtaken a write through the page cache.
//!
//! The kernel unlocks a cached page once it has copied a write into it, and only then sends the write. If the page is dropped
//! meanwhile, as after a change of the mtime, a read can fill it again before that write is applied. The page then keeps the old
//! data, also in mappings. Such a write must drop the page before it returns.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

const READS_KEPT: usize = 1024;

/// The latest reads into the page cache. Request IDs increase in the order in which the kernel has queued the requests.
#[derive(Debug, Default)]
pub(super) struct PageReads {
    /// The highest request ID, which spares most writes the search.
    newest: AtomicU64,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    reads: VecDeque<(u64, Ino, Range<u64>)>,
    /// The highest request ID that is no longer in `reads`.
    dropped: u64,
}

/// The parts of a write whose pages may have older data.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Overtaken {
    /// A later read has covered these. The writer therefore does not hold their pages.
    pub(super) parts: Vec<Range<u64>>,
    /// There were too many later reads to name all parts.
    pub(super) is_incomplete: bool,
}

impl PageReads {
    /// Records a read. Call it before its data is fetched.
    pub(super) fn begins(&self, request: u64, ino: Ino, range: Range<u64>) {
        let mut log = self.log.lock();
        if log.reads.len() == READS_KEPT
            && let Some((oldest, ..)) = log.reads.pop_front()
        {
            log.dropped = log.dropped.max(oldest);
        }
        log.reads.push_back((request, ino, range));
        self.newest.fetch_max(request, Ordering::SeqCst);
    }

    /// Returns what later reads have fetched of a write, if anything. Call it after the write is applied.
    pub(super) fn overtaking(&self, request: u64, ino: Ino, written: &Range<u64>) -> Option<Overtaken> {
        if self.newest.load(Ordering::SeqCst) < request {
            return None;
        }
        let log = self.log.lock();
        let later = log.reads.iter().filter(|(read, of, _)| *read > request && *of == ino);
        let common = later.map(|(.., read)| read.start.max(written.start)..read.end.min(written.end));
        let parts = common.filter(|part| !part.is_empty()).collect();
        Some(Overtaken { parts, is_incomplete: log.dropped > request })
            .filter(|it| *it != Overtaken::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_later_reads_of_the_written_bytes_count() {
        let (reads, ino, written) = (PageReads::default(), Ino(7), 4000..5000);
        reads.begins(8, ino, 0..8192);
        reads.begins(12, Ino(8), 0..8192);
        reads.begins(14, ino, 8192..16_384);
        assert_eq!(reads.overtaking(10, ino, &written), None);
        reads.begins(16, ino, 0..4096);
        let overtaken = reads.overtaking(10, ino, &written).unwrap();
        assert_eq!((overtaken.parts.first(), overtaken.is_incomplete), (Some(&(4000..4096)), false));
        (0..READS_KEPT as u64).for_each(|n| reads.begins(18 + n, Ino(8), 0..4096));
        assert!(reads.overtaking(10, ino, &written).unwrap().is_incomplete);
    }
}
