//! Serves commits from writers: size, timestamps, synced chunks and unused allocations.

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::meta::{Attr, Commit, CommitSet, InodeFlags, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::Fs;
use super::allocation::is_unused;
use super::context::Context;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Client;
use crate::core::state::State;
use crate::core::state::command::{Command, CommandResult, CommitFile, Origin, Unused};
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::namespace::{Caller as By, to_ns};
use crate::core::state::ops::{self, NsCommand};

/// How far a leader's clock may be behind that of its predecessor.
const CLOCK_BACK_MS: u64 = 10_000;
/// A change within the same clock reading puts mtime slightly ahead.
const AHEAD_MIN_MS: u64 = 1_000;

/// How a commit is served.
enum Plan {
    /// The commit changes nothing. With `durable`, the reply waits for the log.
    Reply { attr: Attr, durable: bool },
    /// It grows the file by a hole.
    Size(ops::Commit),
    /// With the record that follows if the sync covers less than the file.
    Data(CommitFile, Option<DurabilityCommand>),
}

/// Returns the command that sets the file's mtime to the present, if it lies in the future.
fn mtime_rewind(cx: &Context<'_>, ino: Ino) -> Result<Option<NsCommand>, Status> {
    let (ns, now) = (&cx.state.ns, cx.now.wall);
    let led_ms = cx.now.mono.ms_since(cx.engine.elected());
    let ahead_ms = CLOCK_BACK_MS.saturating_sub(led_ms).max(AHEAD_MIN_MS);
    if to_ns(ns.inode(ino)?.mtime) <= to_ns(now) + i128::from(ahead_ms) * 1_000_000 {
        return Ok(None);
    }
    let (mtime, by) = (Some(SetTime::At(now)), By::default());
    let set = ops::Setattr { ino, mode: None, uid: None, gid: None, atime: None, mtime, now, by };
    let command = NsCommand::Setattr(set);
    // The append-only flag forbids it.
    Ok(ns.check(&command).is_ok().then_some(command))
}

fn is_synced(state: &State, chunk: ChunkId) -> bool {
    state.chunks.get(chunk).is_none_or(|meta| meta.synced && meta.written)
        && !state.durability.is_unsynced(chunk)
}

impl Fs {
    fn plan_commit(&mut self, cx: &Context<'_>, session: SessionId, request: Commit) -> Result<Plan, Status> {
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
            skips_first: _,
            released: _,
        } = request;
        if ino.is_in_snapshot() && size_at_least.is_none() && mtime.is_none() && set.is_none() {
            // A reader's atime or fsync.
            return Ok(Plan::Reply { attr: cx.state.ns.getattr(ino)?, durable: false });
        }
        if cx.state.ns.intent(ino).is_some() {
            return Err(Status::Recovering);
        }
        // The kernel clears setuid and setgid itself before it writes.
        let (clear_privileges, now) = (false, cx.now.wall);
        // A commit of only a size covers writes whose time was committed earlier. Keep ctime, because the writer has
        // already seen it.
        let at = if mtime.is_none() && atime.is_none() { cx.state.ns.getattr(ino)?.ctime } else { now };
        let commit = ops::Commit { ino, size_epoch, size_at_least, mtime, atime, clear_privileges, now: at };
        let checked = cx.state.ns.check(&NsCommand::Commit(commit.clone()));
        if checked == Err(Status::OldEpoch) {
            self.truncations.give_turn(ino, session, cx.now.mono);
        }
        checked?;
        self.truncations.end_turn(ino, session);
        let set = set.filter(|_| !cx.state.ns.flags(ino).intersects(InodeFlags::PROTECTED)).map(|set| {
            let CommitSet { mode, uid, gid, atime, mtime, creds } = set;
            ops::Setattr { ino, mode, uid, gid, atime, mtime, now, by: By::from(&creds) }
        });
        if let Some(set) = &set {
            cx.state.ns.check_without_quotas(&NsCommand::Setattr(set.clone()))?;
        }
        // While the session has the file open for writing, a reply in flight may give it the chunk again.
        let writes = cx.coherence.grants().is_open(ino, session, true);
        let droppable = |(index, chunk): &(ChunkIndex, ChunkId)| {
            !writes && is_unused(cx, &Unused { ino, index: *index, chunk: *chunk }, session)
        };
        let unused: Vec<_> = unused.into_iter().filter(droppable).collect();
        let nothing = size_at_least.is_none() && mtime.is_none() && atime.is_none() && set.is_none();
        if nothing && unused.is_empty() && synced.iter().all(|chunk| is_synced(cx.state, *chunk)) {
            // Nothing is left to commit, so an fsync waits only for the log to be durable.
            return Ok(Plan::Reply { attr: cx.state.ns.getattr(ino)?, durable });
        }
        if hole {
            // Commit only the size. A data commit would mark the chunk that holds the last byte as written.
            let is_alone = synced.is_empty() && unused.is_empty() && set.is_none();
            return if is_alone { Ok(Plan::Size(commit)) } else { Err(Status::Invalid) };
        }
        let size_now = cx.state.ns.inode(ino).map_or(0, |inode| inode.size).max(size_at_least.unwrap_or(0));
        let covered = synced_size.filter(|size| !synced.is_empty() && *size < size_now);
        let covered = covered.map(|size| DurabilityCommand::SyncedUpTo { chunks: synced.clone(), size });
        Ok(Plan::Data(CommitFile { commit, synced, unused, set }, covered))
    }
}

impl Core {
    pub(crate) fn commit(&mut self, client: &Client, request: Commit) -> Result<(), Status> {
        let (caller, Commit { ino, mtime, durable, .. }) = (client.caller, &request);
        let (ino, sets_mtime, skips_first) = (*ino, *mtime == Some(SetTime::Now), request.skips_first);
        let then = if *durable { Then::ReplyDurable(caller) } else { Then::Reply(caller) };
        let (command, dropping, covered) =
            match self.fs_decide(|fs, cx| fs.plan_commit(cx, client.session, request))? {
                Plan::Reply { attr, durable } => {
                    self.reply_with_result(caller, &CommandResult::Attr(attr), self.state.applied, durable);
                    return Ok(());
                }
                Plan::Size(commit) => (Command::Ns(NsCommand::Commit(commit)), Vec::new(), None),
                Plan::Data(file, covered) => {
                    if skips_first {
                        self.grow_past_first_chunk(&file.commit)?;
                    }
                    let dropping = file.unused.iter().map(|(_, chunk)| *chunk).collect();
                    (Command::Commit(file), dropping, covered)
                }
            };
        if sets_mtime {
            self.rewind_future_mtime(ino)?;
        }
        self.propose(client.origin, command, then)?;
        if sets_mtime {
            self.offer_grant(ino, client.session);
        }
        if let Some(covered) = covered {
            self.propose_durability(covered);
        }
        self.fs.dropping.extend(dropping);
        Ok(())
    }

    /// Adds the first chunk's part of a commit as a hole, so that it does not count as unsynced data.
    fn grow_past_first_chunk(&mut self, commit: &ops::Commit) -> Result<(), Status> {
        let (end, attr) = (u64::from(self.state.ns.chunk_size().bytes()), self.state.ns.getattr(commit.ino)?);
        if attr.size < end && commit.size_at_least > Some(end) {
            let hole = ops::Commit::of_size(commit.ino, commit.size_epoch, Some(end), attr.ctime);
            self.propose(None, Command::Ns(NsCommand::Commit(hole)), Then::Nothing)?;
        }
        Ok(())
    }

    /// Sets an mtime that lies in the future to the present. Call it before proposing a change of the file's contents.
    ///
    /// Those changes never move mtime back, because a new leader's clock may be behind. A record of its own does that here,
    /// so that masters of all versions apply it alike.
    pub(super) fn rewind_future_mtime(&mut self, ino: Ino) -> Result<(), Status> {
        if let Some(command) = mtime_rewind(&self.fs_context(), ino)? {
            self.propose(None, Command::Ns(command), Then::Nothing)?;
        }
        Ok(())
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
