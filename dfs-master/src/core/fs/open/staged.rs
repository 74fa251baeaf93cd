//! Stages files without a name: one for an atomic replacement, or a batch for queued creations.

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::{CreateStaged, STAGED_MAX, StagedFor};
use dfs_proto::status::Status;

use super::OpenFlow;
use crate::core::Core;
use crate::core::engine::request::Client;
use crate::core::state::command::{Command, CommandResult, NewChunk};
use crate::core::state::dir_grants::DirCommand;
use crate::core::state::ops::{self, NsCommand};

/// In a large cluster, the chunks of a batch take turns on this many sets of servers. One call then finalizes many replicas, while
/// files that are written at the same time still use different servers.
const PLACEMENTS: usize = 4;

impl Core {
    pub(crate) fn create_staged(&mut self, client: &Client, request: &CreateStaged) -> Result<(), Status> {
        let flow = OpenFlow::of_staged(client, request);
        let CreateStaged { parent, name, mode, queued, count, .. } = request.clone();
        if count.is_some_and(|count| queued.is_none() || !(1..=STAGED_MAX).contains(&count)) {
            return Err(Status::Invalid);
        }
        let stage = ops::Stage { parent, name, mode, now: self.now.wall, by: flow.by.clone() };
        let empty = Command::Dirs(DirCommand::StageBatch { stage: stage.clone(), firsts: Vec::new() });
        let mut count = count.filter(|_| self.state.group.accepts(empty.version())).map_or(1, u64::from);
        if queued.is_some() {
            if stage.name.is_some() {
                return Err(Status::NotSupported);
            }
            let ns = &self.state.ns;
            count = self.fs.staging.admit(ns, ns.quotas_of_new(parent, &stage.by)?, count)?;
        }
        self.state.ns.check(&NsCommand::Stage(stage.clone()))?;
        let like = stage.replaces(&self.state.ns).unwrap_or(parent);
        let mut firsts = Vec::new();
        for _ in 0..count {
            // Without servers the file is still created, and its first write requests a chunk.
            let first = if queued == Some(StagedFor::Other) { None } else { self.next_first(like, &firsts) };
            firsts.push(first);
        }
        let command = match queued {
            Some(_) if count > 1 => Command::Dirs(DirCommand::StageBatch { stage, firsts }),
            Some(_) => Command::Dirs(DirCommand::Stage { stage, first: firsts.pop().flatten() }),
            None => Command::Stage { stage, first: firsts.pop().flatten() },
        };
        self.propose(client.origin, command, flow.into()).map(drop)
    }

    /// Returns the first chunk of the file that follows these in a batch.
    fn next_first(&mut self, like: Ino, before: &[Option<NewChunk>]) -> Option<NewChunk> {
        match before.iter().rev().nth(PLACEMENTS - 1) {
            Some(Some(model)) if self.cluster.is_large() => {
                Some(NewChunk { id: self.new_id().ok()?, members: model.members.clone() })
            }
            _ => self.first_chunk(like),
        }
    }

    /// Opens all inodes of an applied batch, or none. Those without a handle are freed like any orphan.
    pub(super) fn open_staged(&mut self, mut flow: OpenFlow, answer: &CommandResult) -> Result<(), Status> {
        let inos = match answer {
            CommandResult::Staged(inos) => &inos[..],
            CommandResult::Attr(attr) => std::slice::from_ref(&attr.ino),
            CommandResult::Failed(status) => return Err(*status),
            _ => return Err(Status::Stale),
        };
        self.check_session_exists(flow.session)?;
        let mut ready = Vec::with_capacity(inos.len());
        for &ino in inos {
            // The session's claims are about to be tracked. A record for each would leave the inodes without a handle meanwhile.
            if self.missing_claim(flow.session, ino).is_some() || self.state.ns.intent(ino).is_some() {
                return Err(Status::Recovering);
            }
            self.state.ns.file(ino)?;
            self.clear_grants(ino, flow.session, true)?;
            ready.push((self.state.ns.getattr(ino)?, self.may_cache(ino, flow.session, true)?));
        }
        let mut opened = Vec::with_capacity(inos.len());
        for (attr, cache) in ready {
            opened.push(self.finish_open(&flow, attr, cache)?);
            flow.handle = Handle(flow.handle.0.wrapping_add(1));
        }
        self.reply_with_lease(flow.caller, &opened, inos.iter().copied());
        Ok(())
    }
}
