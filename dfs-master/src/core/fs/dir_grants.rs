//! Grants directories, and serves the batches of changes that their holders have queued.

use dfs_proto::acl;
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{
    ApplyChanges, CHANGES_MAX, Change, ChangesApplied, DIR_GRANTS_MAX, DirGranted, FileKind, GrantDir,
    GrantTerms, IdFilter, Name, QueuedChange, QuotaClass, QuotaTerms, READDIR_MAX, SetTime, SetxattrMode,
};
use dfs_proto::note::FileNote;
use dfs_proto::protect::{MemoryPressure, SNAPSHOTS_DIR, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use super::Fs;
use super::context::Context;
use super::namei::remover_in;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client};
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::dir_grants::{DirCommand, Step};
use crate::core::state::namespace::{Caller as By, DEPTH_MAX};
use crate::core::state::ops;

/// A cluster that has less space left than both of these lets no client queue creations or sizes.
const FREE_PARTS_MIN: u64 = 20;
const FREE_BYTES_MIN: u64 = 1 << 30;
/// How far a queued timestamp may lie behind the master's clock, and ahead of it.
const BEHIND_MAX_S: i64 = 3600;
const AHEAD_MAX_S: i64 = 60;

fn terms_of(
    cx: &Context<'_>,
    dir: Ino,
    class: QuotaClass,
    (total, free): (u64, u64),
    note: Option<FileNote>,
) -> GrantTerms {
    let ns = &cx.state.ns;
    let has_memory = cx.engine.growth().pressure() == MemoryPressure::None;
    let has_space = has_memory && free > (total / FREE_PARTS_MIN).min(FREE_BYTES_MIN);
    let mut quotas = QuotaTerms { class, has_space, users: IdFilter::default(), groups: IdFilter::default() };
    for subject in ns.owner_quotas() {
        match subject {
            Subject::User(uid) => quotas.users.insert(uid),
            Subject::Group(gid) => quotas.groups.insert(gid),
            Subject::Directory(_) => {}
        }
    }
    GrantTerms {
        class: (ns.subtrees().of(dir).0, u8::try_from(cx.state.goal_at(dir)).unwrap_or(u8::MAX)),
        previous: Default::default(),
        quotas,
        depth_left: u32::try_from(DEPTH_MAX.saturating_sub(ns.depth(dir))).unwrap_or(0),
        is_removable: ns.snapshots().listed(dir).next().is_none(),
        note,
    }
}

/// Returns the result of a batch that needs no log record, because the cluster has never had a directory grant.
///
/// A client returns a grant after any error of its request. A record for that would raise the log's format.
fn unlogged_result(cx: &Context<'_>, request: &ApplyChanges) -> Option<CommandResult> {
    (!cx.config.directory_grants && !cx.state.dir_grants.is_used()).then(|| {
        let refused = (0..).zip(&request.changes).find(|(_, it)| !matches!(it.change, Change::Return { .. }));
        CommandResult::Applied { refused: refused.map(|(nth, _)| (nth, Status::NotPermitted)) }
    })
}

/// Converts a queued change. Checks only the session's open files; the rest is checked when the step is applied.
fn step_of(
    cx: &Context<'_>,
    session: SessionId,
    QueuedChange { change, at, creds }: QueuedChange,
) -> Result<Step, Status> {
    let (wall, by, grants) = (cx.now.wall, By::from(&creds), cx.coherence.grants());
    let now = Timespec { sec: at.sec.clamp(wall.sec - BEHIND_MAX_S, wall.sec + AHEAD_MAX_S), ..at };
    let check_writer = |ino| if grants.may_write(ino, session) { Ok(()) } else { Err(Status::BadHandle) };
    Ok(match change {
        Change::Create { ino, parent, name, kind, mode, target } => {
            check_writer(ino)?;
            if grants.sessions_of(ino).len() > 1 {
                return Err(Status::Busy);
            }
            Step::Bind(ops::Bind { ino, parent, name, kind, mode, target, now, by })
        }
        Change::Remove { parent, name, is_dir, remover, has_listed, open } => {
            let remover = remover_in(cx, parent, remover, has_listed, &open);
            if is_dir {
                Step::Rmdir(ops::Rmdir { parent, name, now, by }, remover)
            } else {
                Step::Unlink(ops::Unlink { parent, name, now, by }, remover)
            }
        }
        Change::Rename { parent, name, new_parent, new_name, mode } => {
            Step::Rename(ops::Rename { parent, name, new_parent, new_name, mode, now, by })
        }
        Change::Setattr { ino, mode, uid, gid, atime, mtime } => {
            let (atime, mtime) = (atime.map(SetTime::At), mtime.map(SetTime::At));
            Step::Setattr(ops::Setattr { ino, mode, uid, gid, atime, mtime, now, by })
        }
        Change::Commit { ino, size_epoch, size_at_least, sets_mtime } => {
            check_writer(ino)?;
            let mtime = sets_mtime.then_some(SetTime::Now);
            Step::Commit(ops::Commit { mtime, ..ops::Commit::of_size(ino, size_epoch, size_at_least, now) })
        }
        Change::Expect { ino, chunk, size, digest } => {
            check_writer(ino)?;
            Step::Expect { ino, chunk, size, digest: u128::from(digest[0]) << 64 | u128::from(digest[1]) }
        }
        Change::Return { dir } => Step::Return(dir),
        Change::SetAcl { ino, is_default, value } => {
            let name = Name::from(if is_default { acl::DEFAULT } else { acl::ACCESS });
            match value {
                Some(value) => {
                    Step::Setxattr(ops::Setxattr { ino, name, value, mode: SetxattrMode::Any, now, by })
                }
                None => Step::Removexattr(ops::Removexattr { ino, name, now, by }),
            }
        }
    })
}

impl Fs {
    /// Returns whether the directory is uncontended and its holder's failure would block little.
    fn may_grant_dir(&self, cx: &Context<'_>, dir: Ino, session: SessionId) -> bool {
        let ns = &cx.state.ns;
        // Every path leads through a root.
        let is_root = dir == Ino::ROOT || ns.subtrees().at(dir).is_some();
        cx.config.directory_grants
            && !is_root
            && ns.live_dir(dir).is_ok()
            && ns.subtrees().marking().is_none()
            && cx.state.dir_grants.count(session) < DIR_GRANTS_MAX
            && !self.recalls.is_withheld(&cx.state.ns, dir, session)
    }
}

impl Core {
    pub(crate) fn grant_dir(&mut self, client: &Client, GrantDir { dir }: GrantDir) -> Result<(), Status> {
        let session = client.session;
        if !self.fs.may_grant_dir(&self.fs_context(), dir, session)
            || !self.may_lease(session)
            || self.is_cached_by_others(dir, session)
        {
            return self.respond(client.caller, &None::<DirGranted>);
        }
        let command = Command::Dirs(DirCommand::Grant { session, dir });
        self.propose(None, command, Then::DirGranted(*client, dir))?;
        self.fs.recalls.proposed.insert((dir, session));
        Ok(())
    }

    fn is_cached_by_others(&self, dir: Ino, session: SessionId) -> bool {
        let (leases, busy_dirs) = (self.coherence.leases(), self.coherence.busy_dirs());
        leases.is_held_by_other(dir, session)
            || self.has_other_dir_lease(dir, session)
            || busy_dirs.holders(dir, self.now.mono).any(|it| it != session && leases.is_listening(it))
    }

    /// Replies to a request for a grant whose record was applied.
    pub(crate) fn dir_granted(&mut self, client: &Client, dir: Ino, answer: &CommandResult) {
        self.fs.recalls.proposed.remove(&(dir, client.session));
        let live = self.coherence.sessions().get(client.session);
        let is_connected = live.is_some_and(|live| live.conn == Some(client.caller.conn));
        // A record that was proposed earlier may have given another client a lease. The client returns the grant after any error.
        if *answer != CommandResult::Done || !is_connected || self.is_cached_by_others(dir, client.session) {
            return self.fail(client.caller, Status::Busy);
        }
        // Other clients may cache the directory's attributes with its parent.
        self.call_back_name(dir, Name::from(SNAPSHOTS_DIR), client);
        match self.view_of(client, dir, (0, READDIR_MAX), true, false) {
            Ok(view) => {
                let note = self.replication.backref_of(&self.state, dir);
                let cx = self.fs_context();
                let terms = terms_of(&cx, dir, self.fs.staging.class_of(&cx, dir), self.space(), note);
                self.reply(client.caller, &Some(DirGranted { terms, view }));
            }
            Err(status) => self.fail(client.caller, status),
        }
    }

    pub(crate) fn apply_changes(&mut self, client: &Client, request: ApplyChanges) -> Result<(), Status> {
        let (session, cx) = (client.session, self.fs_context());
        let makes_dirs =
            request.changes.iter().any(|it| matches!(it.change, Change::Create { kind: FileKind::Dir, .. }));
        if request.changes.len() > CHANGES_MAX
            || (makes_dirs && cx.state.dir_grants.count(session) > DIR_GRANTS_MAX)
        {
            return Err(Status::TooBig);
        }
        if let Some(result) = unlogged_result(&cx, &request) {
            self.changes_applied(client.caller, &result);
            return Ok(());
        }
        let steps = request.changes.into_iter().map(|change| step_of(&cx, session, change));
        let batch = DirCommand::Batch { session, steps: steps.collect::<Result<_, _>>()? };
        self.propose(client.origin, Command::Dirs(batch), Then::Changes(client.caller)).map(drop)
    }

    /// Updates the leader's state for the steps of a batch that were applied.
    pub(crate) fn batch_applied(&mut self, session: SessionId, steps: &[Step], answer: &CommandResult) {
        let CommandResult::Applied { refused } = answer else { return };
        if let Some((nth, status)) = refused {
            log::error!(session:%; "a queued change was refused ({status}): {:?}", steps.get(*nth as usize));
        }
        for step in steps.iter().take(refused.map_or(usize::MAX, |(nth, _)| nth as usize)) {
            match step {
                Step::Bind(op) => self.bound(session, op),
                Step::Rename(op) => {
                    if let Some((ino, kind)) = self.state.ns.child(op.new_parent, &op.new_name) {
                        self.replication.remember_name(kind, ino, &op.new_name);
                    }
                }
                Step::Commit(commit) => self.size_committed(session, commit),
                Step::Unlink(..)
                | Step::Rmdir(..)
                | Step::Setattr(_)
                | Step::Setxattr(_)
                | Step::Removexattr(_)
                | Step::Expect { .. }
                | Step::Return(_) => {}
            }
        }
    }

    fn bound(&mut self, session: SessionId, op: &ops::Bind) {
        self.replication.remember_name(op.kind, op.ino, &op.name);
        if op.kind != FileKind::File {
            self.coherence.close_file(op.ino, session);
        }
        if op.kind == FileKind::Dir && self.state.ns.live_dir(op.ino).is_ok() {
            self.add_dir_lease(session, op.ino);
        }
    }

    /// Replies to a batch whose record was applied.
    pub(crate) fn changes_applied(&mut self, caller: Caller, answer: &CommandResult) {
        let refused = match answer {
            CommandResult::Applied { refused } => *refused,
            CommandResult::Failed(status) => return self.fail(caller, *status),
            _ => return self.fail(caller, Status::Invalid),
        };
        let session = self.engine.link(caller.conn).and_then(|link| link.session);
        let renewal = session.map(|session| self.renew_dir_leases(session));
        self.reply(caller, &ChangesApplied { refused, renewal });
    }
}
