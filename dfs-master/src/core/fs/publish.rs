//! Serves atomic replacements: commits and names a staged file in one record, which
//! waits for the disk. Also serves conditional unlinks.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{self, Precondition, StagedData};
use dfs_proto::status::Status;

use super::Fs;
use super::context::Context;
use super::namei::remover_in;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::{Caller, Client};
use crate::core::state::command::{Command, CommitFile};
use crate::core::state::namespace::Caller as By;
use crate::core::state::ops::{self, NsCommand};

/// How a publish is served.
struct Plan {
    /// The file whose buffered writes must be committed before the result counts.
    replaced: Option<Ino>,
    command: Result<Command, Status>,
}

impl Fs {
    fn plan_publish(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        request: meta::Publish,
    ) -> Result<Plan, Status> {
        let meta::Publish { ino, parent, name, condition, data_version, written, mtime, xattr, creds } =
            request;
        let StagedData { size, size_epoch, size_at_least, synced } = written;
        if !cx.coherence.grants().is_open(ino, client.session, true) {
            return Err(Status::BadHandle);
        }
        let (ns, now, by) = (&cx.state.ns, cx.now.wall, By::from(&creds));
        let commit = ops::Commit::of_size(ino, size_epoch, size_at_least, now);
        ns.check(&NsCommand::Commit(commit.clone()))?;
        let (wanted, condition) = (condition, ops::Condition::new(condition, data_version));
        let publish = ops::Publish { ino, parent, name, condition, size, mtime, xattr, now, by };
        // The final size is checked when the record is applied, after its commit.
        let command =
            NsCommand::Publish(Box::new(ops::Publish { size: ns.file(ino)?.size, ..publish.clone() }));
        // The inodes that an upload counts as depend on the final size of its parts.
        let complete = NsCommand::Publish(Box::new(publish.clone()));
        let valid = ns.check_without_quotas(&command);
        if valid.is_ok() {
            self.prepare_publish(cx, client, &complete, ino, size)?;
        }
        let checked = valid.and_then(|()| ns.check_quotas(&complete));
        // The committed size and mtime can differ from those that the caller saw, in either direction.
        let replaced = match (wanted, checked) {
            (Precondition::Unchanged { ino: old, .. }, Ok(()) | Err(Status::Busy)) => {
                ns.child(parent, &publish.name).map(|(found, _)| found).filter(|found| *found == old)
            }
            _ => None,
        };
        let commit = CommitFile { commit, synced, unused: Vec::new(), set: None };
        let command = Command::Publish { commit, publish: Box::new(publish) };
        Ok(Plan { replaced, command: checked.map(|()| command) })
    }
}

impl Core {
    pub(crate) fn publish(&mut self, client: &Client, request: meta::Publish) -> Result<(), Status> {
        let caller = Caller { dirs: [request.parent, Ino(0)], ..client.caller };
        let Plan { replaced, command } = self.fs_decide(|fs, cx| fs.plan_publish(cx, client, request))?;
        if let Some(old) = replaced {
            self.recall_buffered_writes(old, client)?;
        }
        self.propose(client.origin, command?, Then::ReplyDurable(caller)).map(drop)
    }

    pub(crate) fn unlink_if(&mut self, client: &Client, request: meta::UnlinkIf) -> Result<(), Status> {
        let meta::UnlinkIf { parent, name, link, ino, version, creds, remover } = request;
        let unlink = ops::Unlink { parent, name, now: self.now.wall, by: By::from(&creds) };
        let condition = ops::UnlinkIf { link, ino, version };
        condition.check_name(&unlink, &self.state.ns)?;
        if self.state.ns.file(ino).is_ok() {
            self.recall_buffered_writes(ino, client)?;
        }
        let remover = remover_in(&self.fs_context(), parent, remover, false, &[]);
        self.change_by(client, NsCommand::UnlinkIf(unlink, condition), remover)
    }

    /// Fails with `Recalling` until no other client can have acknowledged writes to the file that are not committed.
    fn recall_buffered_writes(&mut self, ino: Ino, client: &Client) -> Result<(), Status> {
        if self.is_in_grace(ino) || self.coherence.grants().buffering_writer(ino, client.session).is_some() {
            self.clear_grants(ino, client.session, false)?;
        }
        self.coherence.end_grant_wait(ino, client.session, false);
        Ok(())
    }
}
