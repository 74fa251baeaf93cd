//! Serves commits from writers: size, timestamps, synced chunks and unused allocations.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{Commit, CommitSet, InodeFlags, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::command::{Answer, Command, CommitFile, Origin, Unused};
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{self, NsCommand};

/// By how much a leader's clock may lie behind that of the one before it.
const CLOCK_BACK_S: i64 = 10;

impl Core {
    pub(crate) fn commit(&mut self, client: &Client, request: Commit) -> Result<(), Status> {
        let Commit { ino, size_epoch, size_at_least, mtime, atime, synced, durable, unused, set, hole } =
            request;
        if ino.is_in_snapshot() && size_at_least.is_none() && mtime.is_none() && set.is_none() {
            // A reader's atime or fsync.
            let attr = self.state.ns.getattr(ino)?;
            self.answer(client.caller, &Answer::Attr(attr), self.state.applied, false);
            return Ok(());
        }
        if self.state.ns.intent(ino).is_some() {
            return Err(Status::Recovering);
        }
        // The kernel takes setuid and setgid away itself before it writes.
        let (clear_privileges, now) = (false, self.now.wall);
        // A size alone is that of writes whose time was told before: ctime stays with it, as whoever wrote has seen them.
        let at = if mtime.is_none() && atime.is_none() { self.state.ns.getattr(ino)?.ctime } else { now };
        let commit = ops::Commit { ino, size_epoch, size_at_least, mtime, atime, clear_privileges, now: at };
        let checked = self.state.ns.check(&NsCommand::Commit(commit.clone()));
        if checked == Err(Status::OldEpoch) {
            self.write_is_lost(ino, client.session);
        }
        checked?;
        self.write_counts(ino, client.session);
        let set = set.filter(|_| !self.state.ns.flags(ino).intersects(InodeFlags::PROTECTED)).map(|set| {
            let CommitSet { mode, uid, gid, atime, mtime, creds } = set;
            ops::Setattr { ino, mode, uid, gid, atime, mtime, now, by: By::from(&creds) }
        });
        if let Some(set) = &set {
            self.state.ns.check_without_quotas(&NsCommand::Setattr(set.clone()))?;
        }
        // While the session has the file open for writing, an answer on its way may name the chunk again.
        let writes = self.coherence.grants().is_open(ino, client.session, true);
        let droppable = |(index, chunk): &(ChunkIndex, ChunkId)| {
            !writes && self.is_unused(&Unused { ino, index: *index, chunk: *chunk }, client.session)
        };
        let unused: Vec<_> = unused.into_iter().filter(droppable).collect();
        let nothing = size_at_least.is_none() && mtime.is_none() && atime.is_none() && set.is_none();
        if nothing && unused.is_empty() && synced.iter().all(|chunk| self.is_synced(*chunk)) {
            // An fsync of what is committed already waits for the disk alone.
            let attr = self.state.ns.getattr(ino)?;
            self.answer(client.caller, &Answer::Attr(attr), self.state.applied, durable);
            return Ok(());
        }
        let then = if durable { Then::ReplyDurable(client.caller) } else { Then::Reply(client.caller) };
        if hole {
            if !(synced.is_empty() && unused.is_empty() && set.is_none()) {
                return Err(Status::Invalid);
            }
            // A file's size alone: a commit of bytes would say that the chunk which holds the last one is written.
            self.propose(client.origin, Command::Ns(NsCommand::Commit(commit)), then)?;
            return Ok(());
        }
        let set = match set {
            None if mtime == Some(SetTime::Now) => self.back_from_future(ino)?,
            set => set,
        };
        let dropping: Vec<ChunkId> = unused.iter().map(|(_, chunk)| *chunk).collect();
        self.propose(client.origin, Command::Commit(CommitFile { commit, synced, unused, set }), then)?;
        self.fs.dropping.extend(dropping);
        Ok(())
    }

    /// A commit never moves a time back, so that the clock of the next leader may lie behind. Where a program has set one in
    /// the future, a write moves it back all the same.
    fn back_from_future(&self, ino: Ino) -> Result<Option<ops::Setattr>, Status> {
        let now = self.now.wall;
        let future = self.state.ns.getattr(ino)?.mtime.sec > now.sec.saturating_add(CLOCK_BACK_S);
        Ok(future.then(|| ops::Setattr {
            ino,
            mode: None,
            uid: None,
            gid: None,
            atime: None,
            mtime: Some(SetTime::At(now)),
            now,
            by: By::default(),
        }))
    }

    fn is_synced(&self, chunk: ChunkId) -> bool {
        self.state.chunks.get(chunk).is_none_or(|meta| meta.synced && meta.written)
    }

    /// Allocations that turned out to be used are no longer remembered as the session's, nor those that were not as
    /// being dropped.
    pub(crate) fn committed_sizes(&mut self, origin: Option<Origin>, file: &CommitFile) {
        for (_, chunk) in &file.unused {
            self.fs.dropping.remove(chunk);
        }
        let Some(origin) = origin else { return };
        for chunk in &file.synced {
            self.coherence.allocation_used(origin.session, *chunk);
        }
        if let Some(last) = file.commit.size_at_least.and_then(|size| size.checked_sub(1)) {
            let (index, _) = self.state.ns.chunk_size().locate(last);
            if let Ok(Some(chunk)) = self.state.ns.chunk_at(file.commit.ino, index) {
                self.coherence.allocation_used(origin.session, chunk);
            }
        }
    }
}
