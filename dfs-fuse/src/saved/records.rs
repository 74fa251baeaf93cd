//! The table of fixed-size records: one for each thing that a successor needs and the cluster does not know.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use dfs_client::SyncRisk;
use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex, Term};
use dfs_proto::units::{ChunkIndex, Timespec};
use parking_lot::Mutex;

use super::{RECORDS_AT, Saved, Word};

/// The most records.
pub(super) const CAPACITY: usize = 1 << 22;
/// Cached inodes may not take the last quarter, so that they cannot make opens fail.
const FOR_ANY_ENTRY: usize = CAPACITY / 4 * 3;
/// Sync risks leave half of that quarter to handles, because an fsync that would free them needs one.
const FOR_SYNC_RISKS: usize = CAPACITY / 8 * 7;
const WORDS: usize = 8;
pub(super) const BYTES: usize = WORDS * 8;

/// A record's first word has its kind, its flags, and above them a count of [`Record::mark`] calls.
const KIND_MASK: u64 = 0xff;
const ONE_MARK: u64 = 1 << 32;

/// The flags of a record.
pub(crate) mod flag {
    pub(crate) const READ: u64 = 1 << 8;
    pub(crate) const WRITE: u64 = 1 << 9;
    pub(crate) const EXECUTES: u64 = 1 << 10;
    /// A file was opened under a grant, or a directory has claimed the kernel's readdir cache.
    pub(crate) const CACHED: u64 = 1 << 11;
    pub(crate) const DIRECT: u64 = 1 << 12;
    pub(crate) const APPEND_ONLY: u64 = 1 << 13;
    /// Reads update the atime.
    pub(crate) const NOTES_ACCESS: u64 = 1 << 14;
    /// Writes through the handle may not have left this process.
    pub(crate) const BUFFERED: u64 = 1 << 15;
    /// Writes through the handle may not be on disk.
    pub(crate) const UNSYNCED: u64 = 1 << 16;
    pub(crate) const LOCKED: u64 = 1 << 17;
    /// The kernel has released the handle.
    pub(crate) const CLOSED: u64 = 1 << 18;
    /// A crash has lost track of unsynced writes, so the next fsync fails.
    pub(crate) const IN_DOUBT: u64 = 1 << 19;
    /// The inode was created with O_TMPFILE and has no name.
    pub(crate) const UNNAMED: u64 = 1 << 20;
    /// The file was opened write-only with `O_APPEND`.
    pub(crate) const APPENDS: u64 = 1 << 21;

    /// Returns the flags whose condition is true.
    pub(crate) fn those(flags: &[(u64, bool)]) -> u64 {
        flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).sum()
    }
}

/// The content of a record. `request` is the ID of the request that opened a handle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Entry {
    File {
        handle: u64,
        request: u64,
        ino: Ino,
        btime: Timespec,
    },
    Dir {
        handle: u64,
        request: u64,
        ino: Ino,
    },
    /// An inode with a raised generation, or without a name.
    Inode {
        ino: Ino,
        generation: u64,
    },
    /// An inode in a snapshot, with the kernel's number for it and the series that the number belongs to.
    Snapshot {
        number: u64,
        ino: Ino,
        generation: u64,
        series: Option<(u64, u64)>,
    },
    /// A request that has no reply yet.
    Request {
        id: u64,
    },
    /// A fact that the next fsync of a file, open or closed, depends on.
    Unsynced {
        ino: Ino,
        risk: SyncRisk,
    },
    /// A file or directory with a change that is queued, or lost and unreported.
    Changed {
        ino: Ino,
    },
}

impl Entry {
    fn encode(self) -> [u64; WORDS] {
        match self {
            Entry::File { handle, request, ino, btime } => {
                [1, handle, request, ino.0, btime.sec.cast_unsigned(), btime.nsec.into(), 0, 0]
            }
            Entry::Dir { handle, request, ino } => [2, handle, request, ino.0, 0, 0, 0, 0],
            Entry::Inode { ino, generation } => [3, ino.0, generation, 0, 0, 0, 0, 0],
            Entry::Snapshot { number, ino, generation, series } => {
                let (dir, name) = series.unwrap_or_default();
                [4, number, ino.0, generation, dir, name, 0, 0]
            }
            Entry::Changed { ino } => [9, ino.0, 0, 0, 0, 0, 0, 0],
            Entry::Request { id } => [5, id, 0, 0, 0, 0, 0, 0],
            Entry::Unsynced { ino, risk } => match risk {
                SyncRisk::Chunk { chunk, index, since } => {
                    [6, ino.0, chunk.0, index.0, since.0.into(), 0, 0, 0]
                }
                SyncRisk::Change { term, index, durable } => [7, ino.0, term.0, index.0, durable.0, 0, 0, 0],
                SyncRisk::Loss => [8, ino.0, 0, 0, 0, 0, 0, 0],
            },
        }
    }

    fn decode([first, a, b, c, d, e, ..]: [u64; WORDS]) -> Option<Entry> {
        let unsynced = |risk| Entry::Unsynced { ino: Ino(a), risk };
        Some(match first & KIND_MASK {
            1 => {
                let btime = Timespec { sec: d.cast_signed(), nsec: u32::try_from(e).ok()? };
                Entry::File { handle: a, request: b, ino: Ino(c), btime }
            }
            2 => Entry::Dir { handle: a, request: b, ino: Ino(c) },
            3 => Entry::Inode { ino: Ino(a), generation: b },
            4 => {
                Entry::Snapshot { number: a, ino: Ino(b), generation: c, series: (d != 0).then_some((d, e)) }
            }
            5 => Entry::Request { id: a },
            6 => {
                let since = ChunkVersion(u32::try_from(d).ok()?);
                unsynced(SyncRisk::Chunk { chunk: ChunkId(b), index: ChunkIndex(c), since })
            }
            7 => unsynced(SyncRisk::Change { term: Term(b), index: LogIndex(c), durable: LogIndex(d) }),
            8 => unsynced(SyncRisk::Loss),
            9 => Entry::Changed { ino: Ino(a) },
            _ => return None,
        })
    }
}

/// This process's view of the free records.
#[derive(Debug, Default)]
pub(super) struct Allocator {
    /// The free records below the header's count of used ones. No other lock is taken under it.
    free: Mutex<Vec<usize>>,
    /// A successor is still starting. If it fails, its records must stay for the next one.
    is_starting: AtomicBool,
}

/// A record, which is freed when this is dropped.
#[derive(Debug)]
pub(crate) struct Record {
    saved: Saved,
    index: usize,
}

/// A record's flags at one time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Flags(u64);

impl Flags {
    pub(crate) fn any(self, flags: u64) -> bool {
        self.0 & flags != 0
    }
}

impl Saved {
    fn record(&self, index: usize) -> &[AtomicU64] {
        &self.words()[RECORDS_AT / 8 + index * WORDS..][..WORDS]
    }

    fn records_used(&self) -> usize {
        usize::try_from(self.get(Word::RecordsUsed)).map_or(CAPACITY, |used| used.min(CAPACITY))
    }

    /// Returns the number of records that are not free.
    pub(super) fn record_count(&self) -> usize {
        let free = self.0.records.free.lock();
        self.records_used() - free.len()
    }

    /// Adds a record. Returns `None` if the table is full.
    pub(crate) fn add(&self, entry: Entry, flags: u64) -> Option<Record> {
        let most = match entry {
            Entry::Inode { .. } | Entry::Snapshot { .. } => FOR_ANY_ENTRY,
            Entry::Unsynced { .. } => FOR_SYNC_RISKS,
            Entry::File { .. } | Entry::Dir { .. } | Entry::Request { .. } | Entry::Changed { .. } => {
                CAPACITY
            }
        };
        let index = {
            let (mut free, used) = (self.0.records.free.lock(), self.records_used());
            if used - free.len() >= most {
                return None;
            }
            free.pop().unwrap_or_else(|| {
                self.set(Word::RecordsUsed, used as u64 + 1);
                used
            })
        };
        let (words, values) = (self.record(index), entry.encode());
        words.iter().zip(values).skip(1).for_each(|(word, value)| word.store(value, Ordering::Relaxed));
        // The first word comes last, so that a crash leaves no partial record.
        words[0].store(values[0] | flags, Ordering::Release);
        Some(Record { saved: self.clone(), index })
    }

    /// Takes over a predecessor's records. Until [`Saved::successor_started`], dropping one does not free it.
    pub(crate) fn inherit_records(&self) -> Vec<(Entry, Record)> {
        self.0.records.is_starting.store(true, Ordering::Release);
        let (mut free, mut found) = (self.0.records.free.lock(), Vec::new());
        for index in 0..self.records_used() {
            let words = self.record(index);
            match Entry::decode(std::array::from_fn(|nth| words[nth].load(Ordering::Acquire))) {
                Some(entry) => found.push((entry, Record { saved: self.clone(), index })),
                None => free.push(index),
            }
        }
        found
    }

    /// Returns whether this process has inherited records and is still starting.
    pub(crate) fn has_predecessor(&self) -> bool {
        self.0.records.is_starting.load(Ordering::Acquire)
    }

    pub(crate) fn successor_started(&self) {
        self.0.records.is_starting.store(false, Ordering::Release);
    }
}

impl Record {
    fn first(&self) -> &AtomicU64 {
        &self.saved.record(self.index)[0]
    }

    pub(crate) fn flags(&self) -> Flags {
        Flags(self.first().load(Ordering::Acquire))
    }

    /// Sets flags, after the fact that they describe has become true. Returns the previous ones.
    pub(crate) fn mark(&self, flags: u64) -> Flags {
        let marked = |word: u64| Some(word.wrapping_add(ONE_MARK) | flags);
        let (Ok(before) | Err(before)) = self.first().try_update(Ordering::AcqRel, Ordering::Acquire, marked);
        Flags(before)
    }

    /// Clears flags, unless the record was marked since `seen`. The caller reads `seen` before it checks the fact.
    pub(crate) fn clear_unless_marked(&self, flags: u64, seen: Flags) {
        let cleared = |word: u64| (word / ONE_MARK == seen.0 / ONE_MARK).then_some(word & !flags);
        _ = self.first().try_update(Ordering::AcqRel, Ordering::Acquire, cleared);
    }

    /// Clears flags, and returns whether any was set.
    pub(crate) fn take(&self, flags: u64) -> bool {
        self.first().fetch_and(!flags, Ordering::AcqRel) & flags != 0
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if !self.saved.has_predecessor() {
            self.first().store(0, Ordering::Release);
            self.saved.0.records.free.lock().push(self.index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::successor;
    use super::*;

    /// One entry of each kind with its words in version 1.
    const GOLDEN: [(Entry, [u64; WORDS]); 8] = [
        (
            Entry::File { handle: 7, request: 8, ino: Ino(9), btime: Timespec { sec: -1, nsec: 5 } },
            [1, 7, 8, 9, u64::MAX, 5, 0, 0],
        ),
        (Entry::Dir { handle: 7, request: 8, ino: Ino(9) }, [2, 7, 8, 9, 0, 0, 0, 0]),
        (Entry::Inode { ino: Ino(9), generation: 2 }, [3, 9, 2, 0, 0, 0, 0, 0]),
        (
            Entry::Snapshot { number: 7, ino: Ino(9), generation: 2, series: Some((3, 4)) },
            [4, 7, 9, 2, 3, 4, 0, 0],
        ),
        (Entry::Request { id: 8 }, [5, 8, 0, 0, 0, 0, 0, 0]),
        (
            Entry::Unsynced {
                ino: Ino(9),
                risk: SyncRisk::Chunk { chunk: ChunkId(2), index: ChunkIndex(3), since: ChunkVersion(4) },
            },
            [6, 9, 2, 3, 4, 0, 0, 0],
        ),
        (
            Entry::Unsynced {
                ino: Ino(9),
                risk: SyncRisk::Change { term: Term(2), index: LogIndex(4), durable: LogIndex(3) },
            },
            [7, 9, 2, 4, 3, 0, 0, 0],
        ),
        (Entry::Unsynced { ino: Ino(9), risk: SyncRisk::Loss }, [8, 9, 0, 0, 0, 0, 0, 0]),
    ];

    #[test]
    fn successor_finds_the_records_that_were_not_dropped() {
        let saved = Saved::create(true).unwrap();
        let mut records: Vec<_> =
            GOLDEN.iter().map(|(entry, _)| saved.add(*entry, flag::READ).unwrap()).collect();
        GOLDEN.iter().for_each(|(entry, words)| assert_eq!(entry.encode(), *words));
        drop(records.remove(0));

        // A successor that fails leaves them to the next one.
        drop(successor(&saved).inherit_records());
        let next = successor(&saved);
        let found = next.inherit_records();
        assert!(found.iter().map(|(entry, _)| entry).eq(GOLDEN[1..].iter().map(|(entry, _)| entry)));
        assert!(found.iter().all(|(_, record)| record.flags().any(flag::READ)));
        assert_eq!(next.add(GOLDEN[0].0, 0).unwrap().index, 0, "the free record is reused");
    }

    #[test]
    fn flag_stays_if_it_was_marked_again_during_the_check() {
        let record = Saved::create(true).unwrap().add(GOLDEN[0].0, flag::BUFFERED).unwrap();
        let seen = record.flags();
        record.mark(flag::BUFFERED);
        record.clear_unless_marked(flag::BUFFERED, seen);
        assert!(record.flags().any(flag::BUFFERED));
        record.clear_unless_marked(flag::BUFFERED, record.flags());
        assert!(!record.flags().any(flag::BUFFERED));
    }

    #[test]
    fn cached_inodes_leave_space_for_handles() {
        let saved = Saved::create(true).unwrap();
        let (file, inode, risk) = (GOLDEN[0].0, GOLDEN[2].0, GOLDEN[5].0);
        for (used, fits) in [
            (FOR_ANY_ENTRY - 1, [true; 3]),
            (FOR_ANY_ENTRY, [false, true, true]),
            (FOR_SYNC_RISKS - 1, [false, true, true]),
            (FOR_SYNC_RISKS, [false, false, true]),
            (CAPACITY, [false; 3]),
        ] {
            let add = |entry| {
                saved.0.records.free.lock().clear();
                saved.set(Word::RecordsUsed, used as u64);
                saved.add(entry, 0).is_some()
            };
            assert_eq!([inode, risk, file].map(add), fits, "{used}");
        }
    }
}
