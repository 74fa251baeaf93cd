//! Serves commits from writers: size, timestamps, synced chunks and unused allocations.

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::meta::{Commit, CommitSet, InodeFlags, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::command::{Command, CommandResult, CommitFile, Origin, Unused};
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::namespace::{Caller as By, to_ns};
use crate::core::state::ops::{self, NsCommand};

/// How far a leader's clock may be behind that of its predecessor.
const CLOCK_BACK_MS: u64 = 10_000;
/// A change within the same clock reading puts mtime slightly ahead.
const AHEAD_MIN_MS: u64 = 1_000;

impl Core {
    pub(crate) fn commit(&mut self, client: &Client, request: Commit) -> Result<(), Status> {
        let Commit {
            ino,
            size_epoch,
            size_at_least,
            mtime,
            atime,
            synced,
            durable,
            unused,
            set,
            hole,
            synced_size,
        } = request;
        if ino.is_in_snapshot() && size_at_least.is_none() && mtime.is_none() && set.is_none() {
            // A reader's atime or fsync.
            let attr = self.state.ns.getattr(ino)?;
            self.reply_with_result(client.caller, &CommandResult::Attr(attr), self.state.applied, false);
            return Ok(());
        }
        if self.state.ns.intent(ino).is_some() {
            return Err(Status::Recovering);
        }
        // The kernel clears setuid and setgid itself before it writes.
        let (clear_privileges, now) = (false, self.now.wall);
        // A commit of only a size covers writes whose time was committed earlier. Keep ctime, because the writer has
        // already seen it.
        let at = if mtime.is_none() && atime.is_none() { self.state.ns.getattr(ino)?.ctime } else { now };
        let commit = ops::Commit { ino, size_epoch, size_at_least, mtime, atime, clear_privileges, now: at };
        let checked = self.state.ns.check(&NsCommand::Commit(commit.clone()));
        if checked == Err(Status::OldEpoch) {
            self.fs.truncations.give_turn(ino, client.session, self.now.mono);
        }
        checked?;
        self.fs.truncations.end_turn(ino, client.session);
        let set = set.filter(|_| !self.state.ns.flags(ino).intersects(InodeFlags::PROTECTED)).map(|set| {
            let CommitSet { mode, uid, gid, atime, mtime, creds } = set;
            ops::Setattr { ino, mode, uid, gid, atime, mtime, now, by: By::from(&creds) }
        });
        if let Some(set) = &set {
            self.state.ns.check_without_quotas(&NsCommand::Setattr(set.clone()))?;
        }
        // While the session has the file open for writing, a reply in flight may give it the chunk again.
        let writes = self.coherence.grants().is_open(ino, client.session, true);
        let droppable = |(index, chunk): &(ChunkIndex, ChunkId)| {
            !writes && self.is_unused(&Unused { ino, index: *index, chunk: *chunk }, client.session)
        };
        let unused: Vec<_> = unused.into_iter().filter(droppable).collect();
        let nothing = size_at_least.is_none() && mtime.is_none() && atime.is_none() && set.is_none();
        if nothing && unused.is_empty() && synced.iter().all(|chunk| self.is_synced(*chunk)) {
            // Nothing is left to commit, so an fsync waits only for the log to be durable.
            let attr = self.state.ns.getattr(ino)?;
            self.reply_with_result(client.caller, &CommandResult::Attr(attr), self.state.applied, durable);
            return Ok(());
        }
        let then = if durable { Then::ReplyDurable(client.caller) } else { Then::Reply(client.caller) };
        if hole && !(synced.is_empty() && unused.is_empty() && set.is_none()) {
            return Err(Status::Invalid);
        }
        if mtime == Some(SetTime::Now) {
            self.rewind_future_mtime(ino)?;
        }
        if hole {
            // Commit only the size. A data commit would mark the chunk that holds the last byte as written.
            self.propose(client.origin, Command::Ns(NsCommand::Commit(commit)), then)?;
            return Ok(());
        }
        let dropping: Vec<ChunkId> = unused.iter().map(|(_, chunk)| *chunk).collect();
        let covered = synced_size.filter(|_| !synced.is_empty()).map(|size| (synced.clone(), size));
        self.propose(client.origin, Command::Commit(CommitFile { commit, synced, unused, set }), then)?;
        let size_now = self.state.ns.inode(ino).map_or(0, |inode| inode.size).max(size_at_least.unwrap_or(0));
        if let Some((chunks, size)) = covered.filter(|(_, size)| *size < size_now) {
            self.propose_durability(DurabilityCommand::SyncedUpTo { chunks, size });
        }
        self.fs.dropping.extend(dropping);
        Ok(())
    }

    /// Sets an mtime that lies in the future to the present. Call it before proposing a change of the file's contents.
    ///
    /// Those changes never move mtime back, because a new leader's clock may be behind. A record of its own does that here,
    /// so that masters of all versions apply it alike.
    pub(super) fn rewind_future_mtime(&mut self, ino: Ino) -> Result<(), Status> {
        let (ns, now) = (&self.state.ns, self.now.wall);
        let led_ms = self.now.mono.ms_since(self.engine.elected());
        let ahead_ms = CLOCK_BACK_MS.saturating_sub(led_ms).max(AHEAD_MIN_MS);
        if to_ns(ns.inode(ino)?.mtime) <= to_ns(now) + i128::from(ahead_ms) * 1_000_000 {
            return Ok(());
        }
        let (mtime, by) = (Some(SetTime::At(now)), By::default());
        let set = ops::Setattr { ino, mode: None, uid: None, gid: None, atime: None, mtime, now, by };
        let command = NsCommand::Setattr(set);
        // The append-only flag forbids it.
        if ns.check(&command).is_ok() {
            self.propose(None, Command::Ns(command), Then::Nothing)?;
        }
        Ok(())
    }

    fn is_synced(&self, chunk: ChunkId) -> bool {
        self.state.chunks.get(chunk).is_none_or(|meta| meta.synced && meta.written)
            && !self.state.durability.is_unsynced(chunk)
    }

    /// Handles an applied commit: removes its written chunks from the session's allocations, and its unused ones from
    /// `dropping`.
    pub(crate) fn commit_applied(&mut self, origin: Option<Origin>, file: &CommitFile) {
        for (_, chunk) in &file.unused {
            self.fs.dropping.remove(chunk);
        }
        let Some(origin) = origin else { return };
        for chunk in &file.synced {
            self.coherence.allocation_used(origin.session, *chunk);
        }
        self.size_committed(origin.session, &file.commit);
    }

    /// Removes the chunk in which a commit's writes end from the session's allocations.
    pub(super) fn size_committed(&mut self, session: SessionId, commit: &ops::Commit) {
        if let Some(last) = commit.size_at_least.and_then(|size| size.checked_sub(1)) {
            let (index, _) = self.state.ns.chunk_size().locate(last);
            if let Ok(Some(chunk)) = self.state.ns.chunk_at(commit.ino, index) {
                self.coherence.allocation_used(session, chunk);
            }
        }
    }
}
