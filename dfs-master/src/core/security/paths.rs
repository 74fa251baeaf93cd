//! Checks the requests of tools whose role alone does not decide: commands on a path, and a monitor's requests that can
//! both read and change.

use dfs_proto::admin::{
    ConflictId, ExplainChunk, FileInfo, GOAL_BATCH, Heat, Policy, ReadConflict, Recover, RepairChunk,
    ResolveConflict, SetGoal, SetStorage, ShowGoal,
};
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::request::columns::Retry;
use dfs_proto::request::{Op, PathOp};
use dfs_proto::security::PrincipalRole;
use dfs_proto::status::Status;

use super::exports::Confinement;
use super::{Denial, unexplained};
use crate::core::Core;
use crate::core::engine::request::{Caller, decode};
use crate::core::io::Peer;
use crate::core::state::State;
use crate::core::state::namespace::{Caller as User, READ, WRITE, has_goal};
use crate::core::state::security::Limits;

/// Returns the role that decides a tool's rights. A relayed user never gets those of an admin mount.
fn role_of(peer: &Peer) -> Option<PrincipalRole> {
    if peer.relayed.is_some() { Some(PrincipalRole::Client) } else { peer.authn.role() }
}

/// Returns the user whose rights a tool has. Administrators and monitors count as root.
pub(super) fn user_of(peer: Option<&Peer>, limits: Limits) -> User {
    let peer =
        peer.filter(|peer| !matches!(role_of(peer), Some(PrincipalRole::Admin | PrincipalRole::Monitor)));
    // An older tool names no user, and has the rights that it always had.
    let mut creds = peer.and_then(|peer| peer.user.clone()).unwrap_or_default();
    creds.groups.get_or_insert_default();
    limits.squash.apply_with(&limits.groups, &mut creds);
    User::from(&creds).unchecked()
}

impl Core {
    pub(crate) fn tool_user(&self, caller: Caller, limits: Limits) -> User {
        user_of(self.engine.link(caller.conn).map(|link| &link.peer), limits)
    }

    pub(crate) fn check_tool(&self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Denial> {
        let Some(peer) = self.engine.link(caller.conn).map(|link| &link.peer) else { return Ok(()) };
        let role = role_of(peer);
        let is_master = role == Some(PrincipalRole::Master);
        if role == Some(PrincipalRole::Monitor) || (is_master && caller.op == Op::Policy) {
            return check_monitor(caller.op, body);
        }
        if role == Some(PrincipalRole::Admin) || is_master {
            return Ok(());
        }
        let (user, export) = (self.tool_user(caller, limits), self.tool_confinement(caller, limits));
        if role.is_none() && user.is_root() {
            return Ok(());
        }
        let tool = Tool { state: &self.state, user, export, is_client: role.is_some() };
        let Err(status) = tool.check(caller.op, body) else { return Ok(()) };
        let (status, why) = match status {
            Status::Stale => (Status::NotFound, "it is gone, or outside the export of this credential"),
            Status::NotPermitted => (status, "only the owner of a file or directory may change its goal"),
            Status::WrongRole => (status, "a client credential may only ask about a path in its export"),
            _ => (status, status.text()),
        };
        Err((status, why.to_owned()))
    }
}

fn check_monitor(op: Op, body: &[u8]) -> Result<(), Denial> {
    let changes = match op {
        Op::Policy => decode::<Policy>(body).map_err(unexplained)? != Policy::default(),
        Op::Recover => decode::<Recover>(body).map_err(unexplained)?.accept.is_some(),
        // A monitor renews its own credential.
        Op::Renew => false,
        _ => op.row().retry != Retry::Reads,
    };
    let why = "a monitor credential is read-only; name an admin credential with --credential";
    if changes { Err((Status::WrongRole, why.to_owned())) } else { Ok(()) }
}

struct Tool<'a> {
    state: &'a State,
    user: User,
    export: Confinement<'a>,
    is_client: bool,
}

impl Tool<'_> {
    fn check(&self, op: Op, body: &[u8]) -> Result<(), Status> {
        let Some(op) = PathOp::of(op) else { return Ok(()) };
        match op {
            PathOp::ShowGoal => self.export.visible(decode::<ShowGoal>(body)?.ino),
            PathOp::FileInfo => self.may(decode::<FileInfo>(body)?.ino, READ),
            PathOp::Heat => match decode::<Heat>(body)?.ino {
                Some(ino) => self.may(ino, READ),
                None if self.is_client => Err(Status::WrongRole),
                None => Ok(()),
            },
            PathOp::ExplainChunk => match decode(body)? {
                ExplainChunk::At(ino, _) => self.may(ino, READ),
                ExplainChunk::Chunk(_) if self.is_client => Err(Status::WrongRole),
                ExplainChunk::Chunk(_) => Ok(()),
            },
            PathOp::ReadConflict => self.may_use_conflict(decode::<ReadConflict>(body)?.id, READ),
            PathOp::ResolveConflict => self.may_use_conflict(decode::<ResolveConflict>(body)?.id, WRITE),
            PathOp::RepairChunk => self.may_discard(decode::<RepairChunk>(body)?.chunk),
            PathOp::SetGoal => self.may_set_goal(&decode::<SetGoal>(body)?.into()),
            PathOp::SetStorage => self.may_set_goal(&decode(body)?),
        }
    }

    fn owns(&self, ino: Ino) -> Result<(), Status> {
        if self.user.owns(&self.state.ns.inode(ino)?) { Ok(()) } else { Err(Status::NotPermitted) }
    }

    fn may(&self, ino: Ino, right: u16) -> Result<(), Status> {
        self.export.data(ino, right)?;
        self.owns(ino).or_else(|_| self.state.ns.access(ino, right, &self.user))
    }

    fn may_discard(&self, chunk: ChunkId) -> Result<(), Status> {
        let Some(meta) = self.state.chunks.get(chunk) else { return Ok(()) };
        meta.slots().try_for_each(|at| self.may(at.ino, WRITE))
    }

    fn may_use_conflict(&self, id: ConflictId, right: u16) -> Result<(), Status> {
        self.state.comparison.conflicts.get(&id).map_or(Ok(()), |conflict| self.may(conflict.slot.ino, right))
    }

    fn may_set_goal(&self, request: &SetStorage) -> Result<(), Status> {
        let (ns, &SetStorage { ino, below, .. }) = (&self.state.ns, request);
        self.export.change(&[ino])?;
        let Some(cookie) = below else { return self.owns(ino) };
        self.may(ino, READ)?;
        let entries = ns.readdir(ino, cookie, GOAL_BATCH, false)?.entries;
        let mut changed =
            entries.iter().filter(|it| has_goal(it.kind) && self.state.is_changed_by(it.ino, request));
        changed.try_for_each(|entry| self.owns(entry.ino))
    }
}
