//! In-memory storage of recent entries for raft-rs. It persists nothing: as raft-rs requires, an entry is readable here
//! as soon as it is handed out to be persisted.
//!
//! Invariant: the entries after `base` are contiguous, and `base` is applied.

use std::cell::Cell;
use std::collections::VecDeque;

use raft::eraftpb as pb;
use raft::{Error, GetEntriesContext, RaftState, Result, Storage, StorageError};

/// The approximate size of an entry in a message, excluding its data.
const ENTRY_OVERHEAD: u64 = 32;

/// The [`Storage`] that raft-rs reads from.
#[derive(Debug, Default)]
pub(super) struct Store {
    pub(super) hard_state: pb::HardState,
    pub(super) conf: pb::ConfState,
    /// The index and term of the last compacted entry.
    base: (u64, u64),
    entries: VecDeque<pb::Entry>,
    /// The total length of the entries' data.
    bytes: usize,
    /// The newest checkpoint that can be given to a follower.
    checkpoint: Option<pb::Snapshot>,
    /// A follower needs a newer one.
    pub(super) checkpoint_wanted: Cell<bool>,
}

impl Store {
    pub(super) fn new(hard_state: pb::HardState, conf: pb::ConfState, base: (u64, u64)) -> Store {
        Store { hard_state, conf, base, ..Store::default() }
    }

    fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Returns the position of `index` in `entries`. `index` must be after the base.
    fn position(&self, index: u64) -> usize {
        usize::try_from(index - self.base.0 - 1).unwrap_or(usize::MAX)
    }

    /// Appends entries, and first removes any conflicting tail.
    ///
    /// # Panics
    /// On a gap, or on an entry that is already compacted. Raft-rs produces neither.
    pub(super) fn append(&mut self, entries: impl IntoIterator<Item = pb::Entry>) {
        for entry in entries {
            assert!(entry.index > self.base.0 && entry.index <= self.last() + 1, "a gap in raft's entries");
            let replaced: usize =
                self.entries.drain(self.position(entry.index)..).map(|it| it.data.len()).sum();
            self.bytes = self.bytes - replaced + entry.data.len();
            self.entries.push_back(entry);
        }
    }

    /// Drops the stored entries up to `index`.
    pub(super) fn compact(&mut self, index: u64) {
        let index = index.min(self.last());
        if index <= self.base.0 {
            return;
        }
        let at = self.position(index);
        self.base = (index, self.entries[at].term);
        self.bytes -= self.entries.drain(..=at).map(|entry| entry.data.len()).sum::<usize>();
    }

    /// Returns the index up to which to compact, so that the remaining entries have at most this much data.
    pub(super) fn index_leaving(&self, bytes: usize) -> u64 {
        let mut left = self.bytes;
        let surplus = self.entries.iter().take_while(|entry| {
            let is_surplus = left > bytes;
            left -= entry.data.len();
            is_surplus
        });
        self.base.0 + surplus.count() as u64
    }

    /// Replaces all entries with a checkpoint.
    pub(super) fn install(&mut self, checkpoint: &pb::Snapshot) {
        let meta = checkpoint.get_metadata();
        self.base = (meta.index, meta.term);
        self.entries.clear();
        self.bytes = 0;
        self.conf = meta.get_conf_state().clone();
        self.checkpoint = Some(checkpoint.clone());
    }

    /// Records a checkpoint that is on disk, unless a newer one was installed meanwhile.
    pub(super) fn offer(&mut self, checkpoint: pb::Snapshot) {
        let index = checkpoint.get_metadata().index;
        if self.checkpoint.as_ref().is_none_or(|known| known.get_metadata().index <= index) {
            self.checkpoint = Some(checkpoint);
            self.checkpoint_wanted.set(false);
        }
    }
}

impl Storage for Store {
    fn initial_state(&self) -> Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> Result<Vec<pb::Entry>> {
        if low <= self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }
        let range = self.entries.range(self.position(low)..self.position(high));
        let Some(max) = max_size.into() else { return Ok(range.cloned().collect()) };
        let mut size = 0u64;
        let fits = |entry: &&pb::Entry| {
            let first = size == 0;
            size = size.saturating_add(entry.data.len() as u64 + ENTRY_OVERHEAD);
            first || size <= max
        };
        Ok(range.take_while(fits).cloned().collect())
    }

    fn term(&self, index: u64) -> Result<u64> {
        if index == self.base.0 {
            return Ok(self.base.1);
        }
        if index < self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        Ok(self.entries.get(self.position(index)).ok_or(Error::Store(StorageError::Unavailable))?.term)
    }

    fn first_index(&self) -> Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> Result<pb::Snapshot> {
        // The entries in memory must continue it, and a member refuses a checkpoint from before it joined.
        let fits = |checkpoint: &&pb::Snapshot| {
            let (meta, conf) = (checkpoint.get_metadata(), checkpoint.get_metadata().get_conf_state());
            let sets = [&conf.voters, &conf.learners, &conf.voters_outgoing];
            meta.index >= request_index.max(self.base.0) && sets.iter().any(|set| set.contains(&to))
        };
        self.checkpoint.as_ref().filter(fits).cloned().ok_or_else(|| {
            self.checkpoint_wanted.set(true);
            Error::Store(StorageError::SnapshotTemporarilyUnavailable)
        })
    }
}
