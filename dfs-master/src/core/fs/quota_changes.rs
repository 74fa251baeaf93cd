//! Checks the namespace changes that bring existing data under a byte quota, and tells the writers of that data.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{FileKind, RenameMode};
use dfs_proto::protect::{Subject, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::recount::{Demand, Requester};
use crate::core::Core;
use crate::core::engine::request::Client;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::namespace::Growth;
use crate::core::state::ops::{NsCommand, Rename};

/// With this much room left, a change does not wait for its files to be flushed. Clients commit every second.
const AMPLE_BYTES: u64 = 4 << 30;

impl Core {
    /// Returns the bytes that a valid command adds to each byte quota.
    ///
    /// # Errors
    /// `Quota` if it exceeds an inode limit. Those counts are always exact.
    fn added_bytes(&self, command: &NsCommand) -> Result<BTreeMap<Subject, u64>, Status> {
        self.limited_bytes(self.state.ns.growth(command)?)
    }

    /// Like [`Core::added_bytes`], for any growth.
    pub(super) fn limited_bytes(&self, growth: Growth) -> Result<BTreeMap<Subject, u64>, Status> {
        let (ns, mut bytes) = (&self.state.ns, BTreeMap::new());
        for (subject, more) in growth {
            ns.check_fits([subject], Usage { bytes: 0, ..more })?;
            bytes.extend(ns.limit(subject).bytes.map(|_| (subject, more.bytes)));
        }
        Ok(bytes)
    }

    /// Returns the inodes whose usage a command moves.
    fn moved_by(&self, command: &NsCommand) -> Vec<Ino> {
        let child = |parent, name: &[u8]| self.state.ns.child(parent, name).map(|(ino, _)| ino);
        match command {
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                let other = child(op.new_parent, &op.new_name).filter(|_| op.mode == RenameMode::Exchange);
                child(op.parent, &op.name).into_iter().chain(other).collect()
            }
            NsCommand::Setattr(op) => vec![op.ino],
            NsCommand::LinkUnnamed(op) => vec![op.ino],
            _ => Vec::new(),
        }
    }

    /// Returns the opens of an inode, and with `below` those of all files in its tree.
    fn opens_of(&self, top: Ino, below: bool) -> Vec<(SessionId, Ino)> {
        let (ns, grants) = (&self.state.ns, self.coherence.grants());
        if below && ns.inode(top).is_ok_and(|inode| inode.kind == FileKind::Dir) {
            let is_inside = |(session, ino): &(SessionId, Ino)| {
                grants.is_open(*ino, *session, true)
                    && ns.counts_against(*ino, |it| it == Subject::Directory(top))
            };
            grants.opens().filter(is_inside).collect()
        } else {
            grants.sessions_of(top).into_iter().map(|session| (session, top)).collect()
        }
    }

    /// Checks a client's command. It fails with `Quota` only by exact usage, and takes no room from an allowance.
    pub(super) fn check_change(&mut self, client: &Client, command: &NsCommand) -> Result<(), Status> {
        self.state.ns.check_without_quotas(command)?;
        let bytes = self.added_bytes(command)?;
        let sources = if bytes.is_empty() { Vec::new() } else { self.moved_by(command) };
        if sources.is_empty() {
            return Ok(());
        }
        self.inherit_allowances()?;
        let demand =
            Demand { requester: Requester::Client(client.session, client.caller.op), bytes, sources };
        let ns = &self.state.ns;
        if demand
            .bytes
            .iter()
            .any(|(subject, bytes)| ns.quota_left(*subject).saturating_sub(*bytes) < AMPLE_BYTES)
        {
            // A client cannot flush a file during its own setattr, and does so before.
            let own = matches!(command, NsCommand::Setattr(_)).then_some(client.session);
            self.await_flushes(&demand, |core| {
                let opens = demand.sources.iter().flat_map(|top| core.opens_of(*top, own.is_none()));
                let buffers = |(session, ino): &(SessionId, Ino)| {
                    Some(*session) != own && core.coherence.grants().has_write_grant(*ino, *session)
                };
                opens.filter(buffers).collect::<BTreeSet<_>>()
            })?;
        }
        self.make_room(&demand, None).map(drop)
    }

    /// Makes the usage exact for the valid publish of a file that its commit will extend to `size`.
    pub(super) fn prepare_publish(
        &mut self,
        client: &Client,
        command: &NsCommand,
        ino: Ino,
        size: u64,
    ) -> Result<(), Status> {
        let ns = &self.state.ns;
        // The caller reports a full inode quota.
        let Ok(mut bytes) = self.added_bytes(command) else { return Ok(()) };
        if bytes.is_empty() {
            return Ok(());
        }
        let uncommitted = size.saturating_sub(ns.file(ino)?.size).div_ceil(BLOCK_SIZE.into());
        for bytes in bytes.values_mut() {
            *bytes = bytes.saturating_add(uncommitted.saturating_mul(BLOCK_SIZE.into()));
        }
        let requester = Requester::Client(client.session, client.caller.op);
        self.prepare_room(&Demand { requester, bytes, sources: vec![ino] })
    }

    /// Checks the clone of a chunk. Its client cannot flush the file meanwhile, so this never waits: after `Quota` the
    /// client copies the data, and those writes are checked exactly.
    pub(super) fn check_share(&self, command: &NsCommand) -> Result<(), Status> {
        self.state.ns.check_without_quotas(command)?;
        let demand =
            Demand { requester: Requester::Leader, bytes: self.added_bytes(command)?, sources: Vec::new() };
        if demand.bytes.is_empty() || self.fits_now(&demand) { Ok(()) } else { Err(Status::Quota) }
    }

    /// Tells the writers of the files whose quotas an applied record may have changed.
    pub(crate) fn follow_quotas(&mut self, command: &Command, answer: &CommandResult) {
        if self.state.ns.quotas.is_empty() || !self.has_inherited_allowances() {
            return;
        }
        let opens = match (command, answer) {
            (_, CommandResult::Failed(_)) => return,
            (Command::Ns(NsCommand::Rename(op) | NsCommand::RenameWhiteout(op)), _) => {
                self.opens_moved_by(op)
            }
            (Command::Ns(NsCommand::Setattr(op)), _) => self.opens_of(op.ino, false),
            (Command::Ns(NsCommand::LinkUnnamed(op)), _) => self.opens_of(op.ino, false),
            (_, CommandResult::Removed(removed)) => self.opens_of(removed.ino, false),
            // This also covers the rarer causes, such as a restore from the trash.
            (Command::Commit(file), _) => self.opens_of(file.commit.ino, false),
            _ => return,
        };
        self.assign_pools(opens, false);
    }

    /// Returns the opens that an applied rename has moved to other quotas.
    fn opens_moved_by(&self, op: &Rename) -> Vec<(SessionId, Ino)> {
        let ns = &self.state.ns;
        if ns.quotas_above(op.parent).next() == ns.quotas_above(op.new_parent).next() {
            return Vec::new();
        }
        let moved = [ns.child(op.new_parent, &op.new_name), ns.child(op.parent, &op.name)];
        moved.into_iter().flatten().flat_map(|(ino, _)| self.opens_of(ino, true)).collect()
    }
}
