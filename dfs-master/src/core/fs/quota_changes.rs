//! Checks the namespace changes that bring existing data under a byte quota, and tells the writers of that data.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{FileKind, RenameMode};
use dfs_proto::protect::{Subject, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::Fs;
use super::context::Context;
use super::recount::{Demand, Requester};
use crate::core::engine::request::Client;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::namespace::{Growth, Namespace};
use crate::core::state::ops::{NsCommand, Rename};

/// With this much room left, a change does not wait for its files to be flushed. Clients commit every second.
const AMPLE_BYTES: u64 = 4 << 30;

/// Returns the bytes that a valid command adds to each byte quota.
///
/// # Errors
/// `Quota` if the command exceeds an inode limit, whose count is always exact. `Recovering` while staged inodes use up that limit.
fn added_bytes(ns: &Namespace, command: &NsCommand) -> Result<BTreeMap<Subject, u64>, Status> {
    limited_bytes(ns, ns.growth(command)?)
}

/// Like [`added_bytes`], for any growth.
pub(super) fn limited_bytes(ns: &Namespace, growth: Growth) -> Result<BTreeMap<Subject, u64>, Status> {
    let mut bytes = BTreeMap::new();
    for (subject, more) in growth {
        ns.check_fits([subject], Usage { bytes: 0, ..more })?;
        bytes.extend(ns.limit(subject).bytes.map(|_| (subject, more.bytes)));
    }
    Ok(bytes)
}

/// Returns the inodes whose usage a command moves.
fn moved_by(ns: &Namespace, command: &NsCommand) -> Vec<Ino> {
    let child = |parent, name: &[u8]| ns.child(parent, name).map(|(ino, _)| ino);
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
fn opens_of(cx: &Context<'_>, top: Ino, below: bool) -> Vec<(SessionId, Ino)> {
    let (ns, grants) = (&cx.state.ns, cx.coherence.grants());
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

/// Returns the opens that an applied rename has moved to other quotas.
fn opens_moved_by(cx: &Context<'_>, op: &Rename) -> Vec<(SessionId, Ino)> {
    let ns = &cx.state.ns;
    if ns.quotas_above(op.parent).next() == ns.quotas_above(op.new_parent).next() {
        return Vec::new();
    }
    let moved = [ns.child(op.new_parent, &op.new_name), ns.child(op.parent, &op.name)];
    moved.into_iter().flatten().flat_map(|(ino, _)| opens_of(cx, ino, true)).collect()
}

impl Fs {
    /// Checks a client's command. It fails with `Quota` only by exact usage, and takes no room from an allowance.
    pub(super) fn check_change(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        command: &NsCommand,
    ) -> Result<(), Status> {
        cx.state.ns.check_without_quotas(command)?;
        let bytes = added_bytes(&cx.state.ns, command);
        if bytes == Err(Status::Recovering) {
            let growth = cx.state.ns.growth(command)?;
            self.staging.contend(cx, growth.into_iter().map(|(subject, more)| (subject, more.inodes)));
        }
        let bytes = bytes?;
        let sources = if bytes.is_empty() { Vec::new() } else { moved_by(&cx.state.ns, command) };
        if sources.is_empty() {
            return Ok(());
        }
        self.allowances.inherit(cx)?;
        let demand = Demand { requester: client.into(), bytes, sources };
        let left_under =
            |(subject, bytes): (&Subject, &u64)| cx.state.ns.quota_left(*subject).saturating_sub(*bytes);
        if demand.bytes.iter().map(left_under).any(|left| left < AMPLE_BYTES) {
            // A client cannot flush a file during its own setattr, and does so before.
            let own = matches!(command, NsCommand::Setattr(_)).then_some(client.session);
            self.recounts.await_flushes(cx, &demand, |cx| {
                let opens = demand.sources.iter().flat_map(|top| opens_of(cx, *top, own.is_none()));
                let buffers = |(session, ino): &(SessionId, Ino)| {
                    Some(*session) != own && cx.coherence.grants().has_write_grant(*ino, *session)
                };
                opens.filter(buffers).collect::<BTreeSet<_>>()
            })?;
        }
        self.make_room(cx, &demand, None).map(drop)
    }

    /// Makes the usage exact for the valid publish of a file that its commit will extend to `size`.
    pub(super) fn prepare_publish(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        command: &NsCommand,
        ino: Ino,
        size: u64,
    ) -> Result<(), Status> {
        let ns = &cx.state.ns;
        // The caller reports a full inode quota.
        let Ok(mut bytes) = added_bytes(&cx.state.ns, command) else { return Ok(()) };
        if bytes.is_empty() {
            return Ok(());
        }
        let uncommitted = size.saturating_sub(ns.file(ino)?.size).div_ceil(BLOCK_SIZE.into());
        for bytes in bytes.values_mut() {
            *bytes = bytes.saturating_add(uncommitted.saturating_mul(BLOCK_SIZE.into()));
        }
        self.prepare_room(cx, &Demand { requester: client.into(), bytes, sources: vec![ino] })
    }

    /// Checks the clone of a chunk. Its client cannot flush the file meanwhile, so this never waits: after `Quota` the
    /// client copies the data, and those writes are checked exactly.
    pub(super) fn check_share(&self, cx: &Context<'_>, command: &NsCommand) -> Result<(), Status> {
        cx.state.ns.check_without_quotas(command)?;
        let demand = Demand::new(Requester::Leader, added_bytes(&cx.state.ns, command)?);
        if demand.bytes.is_empty() || self.fits_now(cx, &demand) { Ok(()) } else { Err(Status::Quota) }
    }

    /// Tells the writers of the files whose quotas an applied record may have changed.
    pub(crate) fn follow_quotas(&mut self, cx: &mut Context<'_>, command: &Command, answer: &CommandResult) {
        if cx.state.ns.quotas.is_empty() || !self.allowances.is_inherited {
            return;
        }
        let opens = match (command, answer) {
            (_, CommandResult::Failed(_)) => return,
            (Command::Ns(NsCommand::Rename(op) | NsCommand::RenameWhiteout(op)), _) => opens_moved_by(cx, op),
            (Command::Ns(NsCommand::Setattr(op)), _) => opens_of(cx, op.ino, false),
            (Command::Ns(NsCommand::LinkUnnamed(op)), _) => opens_of(cx, op.ino, false),
            (_, CommandResult::Removed(removed)) => opens_of(cx, removed.ino, false),
            // This also covers the rarer causes, such as a restore from the trash.
            (Command::Commit(file), _) => opens_of(cx, file.commit.ino, false),
            _ => return,
        };
        self.allowances.assign_pools(cx, opens, false);
    }
}
