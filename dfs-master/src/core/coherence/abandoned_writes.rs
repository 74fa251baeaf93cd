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
use dfs_proto::meta::SetTime;
use dfs_proto::planted;
use dfs_proto::units::Micros;

use super::tails::Tails;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::state::command::{Command, Record};
use crate::core::state::dir_grants::{DirCommand, Step};
use crate::core::state::ops::{Commit, NsCommand};

/// How long an open waits for chunks to be finalized.
const WAIT_MS: u64 = 1_000;
/// This long after a wait began, opens wait again.
const WAIT_AGAIN_MS: u64 = 10_000;
/// The most entries in [`AbandonedWrites::untouched`].
const UNTOUCHED_MAX: usize = 1 << 20;

#[derive(Clone, Debug)]
struct FileInDoubt {
    chunks: BTreeSet<ChunkId>,
    /// No write is known to be in flight, but an earlier leader may have known of one.
    is_presumed: bool,
    since: Micros,
    /// When an open began to wait.
    waited: Option<Micros>,
}

/// The files with writes in doubt, and their affected chunks.
#[derive(Clone, Debug, Default)]
pub(crate) struct AbandonedWrites {
    inodes: BTreeMap<Ino, FileInDoubt>,
    chunks: BTreeMap<ChunkId, Ino>,
    /// The files of dead sessions that still need a new mtime.
    to_touch: BTreeSet<Ino>,
    /// The files whose writer died with the Write grant, and that nobody has truncated or newly opened for writing since. The
    /// writer's machine can still have dirty pages of a mapping, and may write them back only into such a file.
    untouched: BTreeSet<Ino>,
    /// Chunks that may have data beyond their file's end. Each stays until that is ruled out, even after its writes are resolved.
    pub(super) tails: Tails,
}

impl AbandonedWrites {
    fn add(&mut self, ino: Ino, chunk: ChunkId, is_presumed: bool, now: Micros) {
        let new = || FileInDoubt { chunks: BTreeSet::new(), is_presumed: true, since: now, waited: None };
        let file = self.inodes.entry(ino).or_insert_with(new);
        file.since = now;
        file.is_presumed &= is_presumed;
        file.chunks.insert(chunk);
        if self.chunks.insert(chunk, ino).is_none() || !is_presumed {
            self.tails.insert(((ino, chunk), None));
        }
    }

    /// Records that no earlier write can reach the chunk any more.
    pub(super) fn resolve(&mut self, chunk: ChunkId) {
        let Some(ino) = self.chunks.remove(&chunk) else { return };
        if let Some(file) = self.inodes.get_mut(&ino) {
            file.chunks.remove(&chunk);
            if file.chunks.is_empty() {
                self.inodes.remove(&ino);
            }
        }
    }

    /// Returns the chunks of the file that an abandoned write can still reach.
    pub(crate) fn chunks_of(&self, ino: Ino) -> impl Iterator<Item = ChunkId> + '_ {
        self.inodes.get(&ino).into_iter().flat_map(|file| file.chunks.iter().copied())
    }
}

/// Whether an abandoned write can still reach a file that is being opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WriteDoubt {
    /// No write can reach it.
    None,
    /// Its chunks were open under an earlier leader, and the open is for reading. It does not wait.
    Presumed,
    /// Its chunks must be finalized first. `may_wait` is false once opens have waited for [`WAIT_MS`].
    Blocking { may_wait: bool },
}

impl Core {
    /// Records that an abandoned write may still reach the file's open chunks.
    pub(super) fn mark_writes_in_doubt(&mut self, ino: Ino) {
        for chunk in self.state.open_chunks_of(ino) {
            self.coherence.abandoned.add(ino, chunk, false, self.now.mono);
        }
    }

    /// Marks the files that a session had open for writing, after it ended without reporting the outcome of its writes.
    pub(super) fn mark_session_writes_in_doubt(&mut self, session: SessionId) {
        for ino in self.coherence.grants.written_by(session) {
            self.mark_writes_in_doubt(ino);
            if self.coherence.abandoned.inodes.contains_key(&ino)
                && !self.coherence.grants.keeps_mtime(ino, session)
            {
                self.coherence.abandoned.to_touch.insert(ino);
            }
            let untouched = &mut self.coherence.abandoned.untouched;
            if self.coherence.grants.has_write_grant(ino, session) && untouched.len() < UNTOUCHED_MAX {
                untouched.insert(ino);
            } else {
                untouched.remove(&ino);
            }
        }
        self.touch_files_of_dead_writers();
    }

    /// Records a truncation or a new open for writing, which a dead writer's pages must not undo.
    pub(crate) fn take_over(&mut self, ino: Ino) {
        self.coherence.abandoned.untouched.remove(&ino);
    }

    /// Returns whether this leader cannot rule out that the file has changed since its writer's session ended.
    pub(crate) fn may_be_taken_over(&self, ino: Ino) -> bool {
        !self.coherence.abandoned.untouched.contains(&ino)
    }

    /// Notes the mtimes that an applied record has set for its session. A time that an application has chosen must survive its
    /// client, although the close may not have reached the master.
    pub(crate) fn note_mtimes(&mut self, record: &Record) {
        let grants = &mut self.coherence.grants;
        let mut note = |session, ino, mtime: Option<SetTime>| {
            mtime.iter().for_each(|mtime| grants.note_mtime(ino, session, *mtime != SetTime::Now));
        };
        match (&record.command, record.origin) {
            (Command::Ns(NsCommand::Setattr(set)), Some(origin)) => note(origin.session, set.ino, set.mtime),
            (Command::Publish { publish, .. }, Some(origin)) => {
                note(origin.session, publish.ino, publish.mtime)
            }
            (Command::Commit(file), Some(origin)) => {
                let mtime = file.set.as_ref().and_then(|set| set.mtime).or(file.commit.mtime);
                note(origin.session, file.commit.ino, mtime);
            }
            (Command::Dirs(DirCommand::Batch { session, steps }), _) => {
                for step in steps {
                    match step {
                        Step::Setattr(set) => note(*session, set.ino, set.mtime),
                        Step::Commit(commit) => note(*session, commit.ino, commit.mtime),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }

    /// Gives a new mtime, ctime and data version to the files that a dead session may have overwritten without a commit. Otherwise
    /// backups and caches would take them for unchanged.
    pub(crate) fn touch_files_of_dead_writers(&mut self) {
        while let Some(ino) = self.coherence.abandoned.to_touch.pop_first() {
            let Some(inode) = self.state.ns.inode(ino).ok().filter(|inode| inode.size > 0) else { continue };
            let commit = Commit::of_size(ino, inode.size_epoch, None, self.now.wall);
            let command = NsCommand::Commit(Commit { mtime: Some(SetTime::Now), ..commit });
            // The check fails during a truncation, which sets the times itself.
            if self.state.ns.check(&command).is_ok()
                && self.propose(None, Command::Ns(command), Then::Nothing).is_err()
            {
                self.coherence.abandoned.to_touch.insert(ino);
                return;
            }
        }
    }

    /// Marks an open chunk that an earlier leader allocated, during the first scan. That leader's table of abandoned
    /// writes is lost.
    pub(crate) fn presume_write_in_doubt(&mut self, ino: Ino, chunk: ChunkId) {
        if !self.engine.ids().is_ours(chunk.counter()) {
            self.coherence.abandoned.add(ino, chunk, true, self.now.mono);
        }
    }

    /// Clears the chunks that the log does not record as written, after two session leases. Such a chunk may have no
    /// replica file and then cannot be finalized. Its writes end once their capabilities have certainly expired.
    fn resolve_unwritten(&mut self, ino: Ino) {
        let Some(file) = self.coherence.abandoned.inodes.get(&ino) else { return };
        if self.now.mono.ms_since(file.since) < 2 * self.config.session_lease_ms {
            return;
        }
        let unwritten =
            |chunk: &ChunkId| self.state.chunks.get(*chunk).is_none_or(|meta| !meta.written && !meta.synced);
        let expired: Vec<ChunkId> = file.chunks.iter().copied().filter(unwritten).collect();
        expired.into_iter().for_each(|chunk| self.coherence.abandoned.resolve(chunk));
    }

    /// Returns whether [`Core::writes_in_doubt`] may find any.
    pub(crate) fn may_have_abandoned_writes(&self, ino: Ino) -> bool {
        let is_inherited = |chunk: &ChunkId| !self.engine.ids().is_ours(chunk.counter());
        self.coherence.abandoned.inodes.contains_key(&ino)
            || (self.cluster.census().passes() == 0
                && self.state.open_chunks_of(ino).iter().any(is_inherited))
    }

    /// Checks a file for an open that would receive a grant, and starts the timer of its wait.
    pub(crate) fn writes_in_doubt(&mut self, ino: Ino, write: bool) -> WriteDoubt {
        if ino.is_in_snapshot() {
            return WriteDoubt::None;
        }
        if self.cluster.census().passes() == 0 {
            for chunk in self.state.open_chunks_of(ino) {
                self.presume_write_in_doubt(ino, chunk);
            }
        }
        if planted!(CacheUnsettled) || !self.coherence.abandoned.inodes.contains_key(&ino) {
            return WriteDoubt::None;
        }
        self.resolve_unwritten(ino);
        let now = self.now.mono;
        let Some(file) = self.coherence.abandoned.inodes.get_mut(&ino) else { return WriteDoubt::None };
        if file.is_presumed && !write {
            return WriteDoubt::Presumed;
        }
        let waited = file.waited.filter(|since| now.ms_since(*since) < WAIT_AGAIN_MS);
        let waited = *file.waited.insert(waited.unwrap_or(now));
        WriteDoubt::Blocking { may_wait: now.ms_since(waited) < WAIT_MS }
    }
}
