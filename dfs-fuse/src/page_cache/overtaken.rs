//! Finds the reads that have overtaken a write through the page cache.
//!
//! The kernel unlocks a cached page once it has copied a write into it, and only then sends the write. If the page is dropped
//! meanwhile, as after a change of the mtime, a read can fill it again before that write is applied. The page then keeps the old
//! data, also in mappings. Such a write must drop the page before it returns.
//!
//! The read can also be sent before the write. It then cannot be told from one that preceded the copy, after which the writer may hold
//! the page. Such pages are dropped as soon as the writer lets go of them.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

use super::Transfer;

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
    reads: VecDeque<(Ino, Transfer)>,
    /// The highest request ID that is no longer in `reads`.
    dropped: u64,
}

/// The parts of a write whose pages may have older data.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Overtaken {
    /// A later read has covered these. The writer therefore does not hold their pages.
    pub(super) parts: Vec<Range<u64>>,
    /// Other parts may be affected too.
    pub(super) is_incomplete: bool,
}

impl PageReads {
    /// Records a read. Call it before its data is fetched.
    pub(super) fn begins(&self, ino: Ino, read: Transfer) {
        let (mut log, request) = (self.log.lock(), read.request);
        if log.reads.len() == READS_KEPT
            && let Some((_, oldest)) = log.reads.pop_front()
        {
            log.dropped = log.dropped.max(oldest.request);
        }
        log.reads.push_back((ino, read));
        self.newest.fetch_max(request, Ordering::SeqCst);
    }

    /// Returns what reads have fetched of a write, if anything. Call it after the write is applied. `previous` is the file's last write
    /// before it.
    pub(super) fn overtaking(&self, ino: Ino, write: &Transfer, previous: u64) -> Option<Overtaken> {
        let newest = self.newest.load(Ordering::SeqCst);
        if newest < previous {
            return None;
        }
        let log = self.log.lock();
        let mut found = Overtaken { parts: Vec::new(), is_incomplete: log.dropped > write.request };
        // Reads are recorded nearly in order. Only an actual race is worth the whole search.
        let recent =
            log.reads.iter().rev().take_while(|(_, read)| newest > write.request || read.request > previous);
        for (_, read) in recent.filter(|(of, read)| *of == ino && read.request > previous) {
            let common = read.range.start.max(write.range.start)..read.range.end.min(write.range.end);
            if read.request < write.request {
                found.is_incomplete |= !common.is_empty() && read.pid != write.pid;
            } else if !common.is_empty() {
                found.parts.push(common);
            }
        }
        Some(found).filter(|it| *it != Overtaken::default())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Route;
    use super::*;

    const INO: Ino = Ino(7);

    fn transfer(request: u64, pid: u32, range: Range<u64>) -> Transfer {
        Transfer { request, pid, route: Route::Pages, range }
    }

    #[test]
    fn only_later_reads_of_the_written_bytes_are_waited_for() {
        let (reads, write) = (PageReads::default(), transfer(10, 1, 4000..5000));
        reads.begins(INO, transfer(8, 1, 0..8192));
        reads.begins(Ino(8), transfer(12, 2, 0..8192));
        reads.begins(INO, transfer(14, 2, 8192..16_384));
        assert_eq!(reads.overtaking(INO, &write, 0), None);
        reads.begins(INO, transfer(16, 2, 0..4096));
        let overtaken = reads.overtaking(INO, &write, 0).unwrap();
        assert_eq!((overtaken.parts.first(), overtaken.is_incomplete), (Some(&(4000..4096)), false));
        (0..READS_KEPT as u64).for_each(|n| reads.begins(Ino(8), transfer(18 + n, 2, 0..4096)));
        assert!(reads.overtaking(INO, &write, 0).unwrap().is_incomplete);
    }

    #[test]
    fn read_of_another_thread_since_the_previous_write_may_have_followed_the_copy() {
        let (reads, write) = (PageReads::default(), transfer(10, 1, 4000..5000));
        reads.begins(INO, transfer(8, 2, 0..4096));
        assert_eq!(
            reads.overtaking(INO, &write, 6),
            Some(Overtaken { parts: Vec::new(), is_incomplete: true })
        );
        assert_eq!(reads.overtaking(INO, &write, 9), None);
    }
}
