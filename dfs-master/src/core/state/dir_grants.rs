//! Directory grants, and the batches of changes that their holders have queued.
//!
//! Grants are logged, so a new leader knows which directories must wait for a client.
//!
//! Invariant (N3): a batch applies a prefix of its steps, each to directories that its session holds. A refusal ends all
//! grants of the session, so no later batch can apply either.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::meta::{Attr, FileKind, RenameMode};
use dfs_proto::protect::Remover;
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::State;
use super::apply::{At, Outcome};
use super::command::{CommandResult, CommitFile, NewChunk};
use super::ops::{self, NsCommand};
use super::pending_sizes::PendingSize;

/// A change that involves directory grants. Variants are append-only.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum DirCommand {
    Grant {
        session: SessionId,
        dir: Ino,
    },
    Batch {
        session: SessionId,
        steps: Vec<Step>,
    },
    /// Ends a pending size that its client can no longer confirm. With `is_forced`, its chunk could not be examined.
    Resolve {
        ino: Ino,
        is_forced: bool,
    },
    /// Stages an inode for a queued creation, and reserves its room under the quotas of `stage.parent`.
    Stage {
        stage: ops::Stage,
        first: Option<NewChunk>,
    },
    /// Works like one [`DirCommand::Stage`] for each of `firsts`, up to the first that is refused.
    StageBatch {
        stage: ops::Stage,
        firsts: Vec<Option<NewChunk>>,
    },
}

/// One change of a batch. Variants are append-only.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Step {
    Bind(ops::Bind),
    Unlink(ops::Unlink, Option<Remover>),
    Rmdir(ops::Rmdir, Option<Remover>),
    Rename(ops::Rename),
    Setattr(ops::Setattr),
    /// Also ends the file's pending size.
    Commit(ops::Commit),
    /// Logs a pending size.
    Expect {
        ino: Ino,
        chunk: ChunkId,
        size: u64,
        digest: u128,
    },
    Return(Ino),
    Setxattr(ops::Setxattr),
    Removexattr(ops::Removexattr),
}

/// The granted directories and the pending sizes.
#[derive(Clone, Debug, Default)]
pub struct DirGrants {
    /// A record of format 9 was applied.
    pub(super) is_used: bool,
    holders: Arc<BTreeMap<Ino, SessionId>>,
    by_session: Arc<BTreeMap<SessionId, BTreeSet<Ino>>>,
    pub(super) pending: Arc<BTreeMap<Ino, PendingSize>>,
}

/// An entry of the checkpoint's section.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum DirEntry {
    Used,
    Grant(Ino, SessionId),
    Pending(Ino, PendingSize),
}

impl DirGrants {
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.is_used
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.pending.is_empty()
    }

    #[must_use]
    pub fn holder(&self, dir: Ino) -> Option<SessionId> {
        self.holders.get(&dir).copied()
    }

    /// Returns each granted directory with its holder.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Ino, SessionId)> + '_ {
        self.holders.iter().map(|(dir, session)| (*dir, *session))
    }

    /// Returns the session's granted directories.
    pub fn of(&self, session: SessionId) -> impl Iterator<Item = Ino> + '_ {
        self.by_session.get(&session).into_iter().flatten().copied()
    }

    /// Returns the number of the session's grants.
    #[must_use]
    pub fn count(&self, session: SessionId) -> usize {
        self.by_session.get(&session).map_or(0, BTreeSet::len)
    }

    fn insert(&mut self, dir: Ino, session: SessionId) {
        Arc::make_mut(&mut self.holders).insert(dir, session);
        Arc::make_mut(&mut self.by_session).entry(session).or_default().insert(dir);
    }

    /// Ends the grant on a directory, if there is one.
    pub(super) fn remove(&mut self, dir: Ino) {
        let Some(session) = self.holder(dir) else { return };
        Arc::make_mut(&mut self.holders).remove(&dir);
        let by_session = Arc::make_mut(&mut self.by_session);
        if by_session.get_mut(&session).is_some_and(|dirs| dirs.remove(&dir) && dirs.is_empty()) {
            by_session.remove(&session);
        }
    }

    /// Ends all grants of the session. Its pending sizes stay until they are resolved.
    pub(super) fn end_session(&mut self, session: SessionId) {
        let dirs = self.by_session.get(&session).cloned().unwrap_or_default();
        dirs.into_iter().for_each(|dir| self.remove(dir));
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = DirEntry> + '_ {
        let grants = self.iter().map(|(dir, session)| DirEntry::Grant(dir, session));
        let pending = self.pending.iter().map(|(ino, pending)| DirEntry::Pending(*ino, *pending));
        self.is_used.then_some(DirEntry::Used).into_iter().chain(grants).chain(pending)
    }

    pub(super) fn restore(&mut self, entry: DirEntry) {
        match entry {
            DirEntry::Used => self.is_used = true,
            DirEntry::Grant(dir, session) => self.insert(dir, session),
            DirEntry::Pending(ino, pending) => _ = Arc::make_mut(&mut self.pending).insert(ino, pending),
        }
    }
}

impl State {
    pub(super) fn apply_dirs(&mut self, at: At, command: &DirCommand) -> Result<Outcome, Status> {
        // The first flag keeps masters of earlier formats out of the group.
        (self.ns.uses_protection, self.dir_grants.is_used) = (true, true);
        let result = match command {
            DirCommand::Grant { session, dir } => {
                let is_free = self.dir_grants.holder(*dir).is_none_or(|holder| holder == *session);
                if !is_free || self.ns.live_dir(*dir).is_err() || self.sessions.get(*session).is_none() {
                    return Err(Status::Busy);
                }
                self.dir_grants.insert(*dir, *session);
                CommandResult::Done
            }
            DirCommand::Batch { session, steps } => {
                let mut results =
                    (0..).zip(steps).map(|(nth, step)| (nth, self.apply_step(at, *session, step)));
                let refused = results.find_map(|(nth, result)| Some((nth, result.err()?)));
                if refused.is_some() {
                    self.dir_grants.end_session(*session);
                }
                CommandResult::Applied { refused }
            }
            DirCommand::Resolve { ino, is_forced } => return self.resolve_size(at, *ino, *is_forced),
            DirCommand::Stage { stage, first } => {
                CommandResult::Attr(self.stage_reserved(stage, first.as_ref())?)
            }
            DirCommand::StageBatch { stage, firsts } => {
                let mut inos = Vec::new();
                for first in firsts {
                    match self.stage_reserved(stage, first.as_ref()) {
                        Ok(attr) => inos.push(attr.ino),
                        Err(status) if inos.is_empty() => return Err(status),
                        Err(_) => break,
                    }
                }
                CommandResult::Staged(inos)
            }
        };
        Ok(Outcome::of(result))
    }

    fn stage_reserved(&mut self, stage: &ops::Stage, first: Option<&NewChunk>) -> Result<Attr, Status> {
        self.ns.reservations.is_used = true;
        let attr = self.stage(stage, first)?;
        let quotas = self.ns.quotas_on(stage.parent, attr.uid, attr.gid).collect();
        self.ns.reservations.insert(attr.ino, quotas);
        Ok(attr)
    }

    fn apply_step(&mut self, at: At, session: SessionId, step: &Step) -> Result<(), Status> {
        self.check_granted(session, step)?;
        let trash_id = self.ns.trash.clock.next_id;
        let outcome = match step {
            Step::Bind(op) => self.apply_ns(at, &NsCommand::Bind(op.clone()))?,
            Step::Unlink(op, _) => self.apply_ns(at, &NsCommand::Unlink(op.clone()))?,
            Step::Rmdir(op, _) => self.apply_ns(at, &NsCommand::Rmdir(op.clone()))?,
            Step::Rename(op) => self.apply_ns(at, &NsCommand::Rename(op.clone()))?,
            Step::Setattr(op) => self.apply_ns(at, &NsCommand::Setattr(op.clone()))?,
            Step::Setxattr(op) => self.apply_ns(at, &NsCommand::Setxattr(op.clone()))?,
            Step::Removexattr(op) => self.apply_ns(at, &NsCommand::Removexattr(op.clone()))?,
            Step::Commit(op) => {
                self.dir_grants.end_pending(op.ino);
                self.commit_size(at, op.clone())?
            }
            &Step::Expect { ino, chunk, size, digest } => {
                let dir = self.ns.inode(ino)?.parent;
                self.expect_size(ino, PendingSize { session, dir, chunk, size, digest });
                return Ok(());
            }
            Step::Return(dir) => {
                if self.dir_grants.holder(*dir) == Some(session) {
                    self.dir_grants.remove(*dir);
                }
                return Ok(());
            }
        };
        assert!(outcome.dropped.is_empty(), "{step:?} dropped a chunk");
        match *step {
            Step::Bind(ops::Bind { ino, kind: FileKind::Dir, .. }) => self.dir_grants.insert(ino, session),
            Step::Unlink(_, Some(remover)) | Step::Rmdir(_, Some(remover)) => {
                self.ns.trash.set_remover(trash_id, remover);
            }
            _ => {}
        }
        Ok(())
    }

    /// Applies a commit of a file's size or mtime. One without an mtime keeps the ctime, which the writer has already seen.
    pub(super) fn commit_size(&mut self, at: At, mut commit: ops::Commit) -> Result<Outcome, Status> {
        if commit.mtime.is_none() {
            commit.now = self.ns.inode(commit.ino)?.ctime;
        }
        self.commit(at, &CommitFile { commit, synced: Vec::new(), unused: Vec::new(), set: None })
    }

    /// Fails with `NotPermitted` unless the session's grants cover everything that the step changes.
    fn check_granted(&self, session: SessionId, step: &Step) -> Result<(), Status> {
        let holds = |dir| self.dir_grants.holder(dir) == Some(session);
        let covers = |ino| {
            self.ns.inodes.get(ino).is_some_and(|inode| match inode.kind {
                FileKind::Dir => holds(ino),
                _ => inode.nlink == 1 && holds(inode.parent),
            })
        };
        let covers_entry =
            |dir, name: &[u8]| holds(dir) && self.ns.child(dir, name).is_none_or(|(ino, _)| covers(ino));
        let is_granted = match step {
            Step::Bind(op) => holds(op.parent) && (op.kind != FileKind::Dir || self.ns.may_deepen(op.parent)),
            Step::Unlink(op, _) | Step::Rmdir(op, _) => covers_entry(op.parent, &op.name),
            Step::Rename(op) => {
                let moves_dir =
                    self.ns.child(op.parent, &op.name).is_some_and(|(_, kind)| kind == FileKind::Dir);
                !moves_dir
                    && op.mode != RenameMode::Exchange
                    && covers_entry(op.parent, &op.name)
                    && covers_entry(op.new_parent, &op.new_name)
            }
            Step::Setattr(ops::Setattr { ino, .. })
            | Step::Setxattr(ops::Setxattr { ino, .. })
            | Step::Removexattr(ops::Removexattr { ino, .. })
            | Step::Commit(ops::Commit { ino, .. })
            | Step::Expect { ino, .. } => covers(*ino),
            Step::Return(_) => true,
        };
        if is_granted { Ok(()) } else { Err(Status::NotPermitted) }
    }
}
