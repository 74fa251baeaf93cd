//! Tracks files that an abandoned write can still reach: the write timed out on the client, or its session ended with
//! the file open for writing. Such a file gets no grant, because a cached page would hide the late write.
//!
//! A write can no longer arrive once its chunk is finalized, fenced by a recovery, or deleted.
//!
//! The table is not logged, so a new leader distrusts every chunk that is open at its election. There are
//! many of those, and hardly any has a write in flight. An open for reading therefore does not wait for them.
//! It gets no grant until they have been finalized in batches.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::planted;
use dfs_proto::units::{ChunkIndex, Micros};

use crate::core::Core;

/// How long an open waits for chunks to be finalized.
const WAIT_MS: u64 = 1_000;
/// This long after a wait began, opens wait again.
const WAIT_AGAIN_MS: u64 = 10_000;

#[derive(Clone, Debug)]
struct Left {
    chunks: BTreeSet<ChunkId>,
    /// No write is known to be in flight, but an earlier leader may have known of one.
    by_default: bool,
    since: Micros,
    /// When an open began to wait.
    waited: Option<Micros>,
}

/// The files with writes in doubt, and their affected chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unsettled {
    inodes: BTreeMap<Ino, Left>,
    chunks: BTreeMap<ChunkId, Ino>,
}

impl Unsettled {
    fn add(&mut self, ino: Ino, chunk: ChunkId, by_default: bool, now: Micros) {
        let new = || Left { chunks: BTreeSet::new(), by_default: true, since: now, waited: None };
        let left = self.inodes.entry(ino).or_insert_with(new);
        left.since = now;
        left.by_default &= by_default;
        left.chunks.insert(chunk);
        self.chunks.insert(chunk, ino);
    }

    /// Records that no earlier write can reach the chunk any more.
    pub(super) fn settled(&mut self, chunk: ChunkId) {
        let Some(ino) = self.chunks.remove(&chunk) else { return };
        if let Some(left) = self.inodes.get_mut(&ino) {
            left.chunks.remove(&chunk);
            if left.chunks.is_empty() {
                self.inodes.remove(&ino);
            }
        }
    }

    /// Returns the chunks of the file that an abandoned write can still reach.
    pub(crate) fn chunks_of(&self, ino: Ino) -> impl Iterator<Item = ChunkId> + '_ {
        self.inodes.get(&ino).into_iter().flat_map(|left| left.chunks.iter().copied())
    }
}

/// Whether an abandoned write can still reach a file that is being opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Doubt {
    None,
    /// Its chunks were open under an earlier leader, and the open is for reading. It does not wait.
    Presumed,
    /// Its chunks must be finalized first. `may_wait` is false once opens have waited for [`WAIT_MS`].
    Blocking {
        may_wait: bool,
    },
}

impl Core {
    /// Records that an abandoned write may still reach the file's open chunks.
    pub(super) fn unsettle(&mut self, ino: Ino) {
        for chunk in self.open_chunks_of(ino) {
            self.coherence.abandoned.add(ino, chunk, false, self.now.mono);
        }
    }

    pub(crate) fn open_chunks_of(&self, ino: Ino) -> Vec<ChunkId> {
        // A deleted file has nothing to cache.
        let chunks = self.state.ns.chunks_after(ino, ChunkIndex(0), usize::MAX).unwrap_or_default();
        let is_open = |chunk: &ChunkId| self.state.chunks.get(*chunk).is_some_and(|meta| meta.open);
        chunks.into_iter().map(|(_, chunk)| chunk).filter(is_open).collect()
    }

    /// Marks the files that a session had open for writing, after it ended without reporting the outcome of its writes.
    pub(super) fn unsettle_all_of(&mut self, session: SessionId) {
        for ino in self.coherence.grants.written_by(session) {
            self.unsettle(ino);
        }
    }

    /// Marks an open chunk that an earlier leader allocated, during the first scan. That leader's table of abandoned
    /// writes is lost.
    pub(crate) fn unsettle_from_before(&mut self, ino: Ino, chunk: ChunkId) {
        if !self.engine.ids().is_ours(chunk.counter()) {
            self.coherence.abandoned.add(ino, chunk, true, self.now.mono);
        }
    }

    /// Clears the chunks that the log does not record as written, after two session leases. Such a chunk may have no
    /// replica file and then cannot be finalized. Its writes end once their capabilities have certainly expired.
    fn pass_over_unwritten(&mut self, ino: Ino) {
        let Some(left) = self.coherence.abandoned.inodes.get(&ino) else { return };
        if self.now.mono.ms_since(left.since) < 2 * self.config.session_lease_ms {
            return;
        }
        let unwritten =
            |chunk: &ChunkId| self.state.chunks.get(*chunk).is_none_or(|meta| !meta.written && !meta.synced);
        let over: Vec<ChunkId> = left.chunks.iter().copied().filter(unwritten).collect();
        over.into_iter().for_each(|chunk| self.coherence.abandoned.settled(chunk));
    }

    /// Checks a file for an open that would receive a grant, and starts the timer of its wait.
    pub(crate) fn writes_in_doubt(&mut self, ino: Ino, write: bool) -> Doubt {
        if ino.is_in_snapshot() {
            return Doubt::None;
        }
        if self.cluster.census().passes() == 0 {
            self.open_chunks_of(ino).into_iter().for_each(|chunk| self.unsettle_from_before(ino, chunk));
        }
        if planted!(CacheUnsettled) || !self.coherence.abandoned.inodes.contains_key(&ino) {
            return Doubt::None;
        }
        self.pass_over_unwritten(ino);
        let now = self.now.mono;
        let Some(left) = self.coherence.abandoned.inodes.get_mut(&ino) else { return Doubt::None };
        if left.by_default && !write {
            return Doubt::Presumed;
        }
        let waited = left.waited.filter(|since| now.ms_since(*since) < WAIT_AGAIN_MS);
        let waited = *left.waited.insert(waited.unwrap_or(now));
        Doubt::Blocking { may_wait: now.ms_since(waited) < WAIT_MS }
    }
}
