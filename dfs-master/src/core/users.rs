//! Shares the master among its users: accounting, the fair queue and rate limits.
//!
//! Owns the leader's accounts and queues, none of which is logged. May use `security` and the folders below it.

mod accounts;
mod limits;
mod turns;

use dfs_proto::actor::{Actor, Sender};
use dfs_proto::ids::{PrincipalId, SessionId};
use dfs_proto::meta::Creds;
use dfs_proto::request::columns::{Audit, Confine};
use dfs_proto::request::{InodeOp, Op};
use dfs_proto::security::Squash;

use self::accounts::Accounts;
use self::limits::Limiter;
pub(crate) use self::turns::Arrival;
use self::turns::Turns;
use crate::core::Core;
use crate::core::engine::request::Caller;

/// The leader's state.
#[derive(Debug, Default)]
pub(crate) struct Sharing {
    accounts: Accounts,
    turns: Turns,
    limiter: Limiter,
    /// The request whose handler is running.
    serving: Option<Work>,
    /// The units that its handler has added to its cost.
    further_units: u64,
}

/// The kinds of operation that reports tell apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Lookup,
    Listing,
    Open,
    Change,
}

/// How a request is scheduled and counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Class {
    /// The request counts as one operation, and waits for its turn and for rate limits.
    Operation(Kind),
    /// It waits only for its turn: it prepares changes, or carries some that the client has already limited.
    Preparation,
    /// An operator's command on a path. It waits for its turn, and a change also while an audit log is nearly full.
    Command,
    /// The request never waits, because written data, a lock or a recall may depend on it.
    Support,
}

impl Class {
    /// Returns `None` for the requests that belong to no user, such as heartbeats.
    fn of(op: Op) -> Option<Class> {
        use InodeOp as O;
        let Some(op) = InodeOp::of(op) else {
            let is_scheduled = op.row().export == Confine::Handler || op.row().audit != Audit::No;
            return (dfs_proto::relay::is_relayed(op) && is_scheduled).then_some(Class::Command);
        };
        Some(match op {
            O::Lookup | O::Getattr | O::Readlink | O::Getxattr | O::Listxattr | O::PathOf => {
                Class::Operation(Kind::Lookup)
            }
            O::Readdir | O::ReaddirXattr | O::ListKeys | O::LeaseDir => Class::Operation(Kind::Listing),
            O::Open => Class::Operation(Kind::Open),
            O::Create | O::Mkdir | O::Mknod | O::Symlink | O::Link => Class::Operation(Kind::Change),
            O::LinkUnnamed | O::Publish | O::Rename | O::RenameWhiteout => Class::Operation(Kind::Change),
            O::Unlink | O::UnlinkIf | O::Rmdir => Class::Operation(Kind::Change),
            O::Setattr | O::Setxattr | O::Removexattr => Class::Operation(Kind::Change),
            O::ApplyChanges | O::GrantDir | O::CreateStaged | O::CreateUnnamed => Class::Preparation,
            O::ChargeUpload | O::JoinUpload => Class::Preparation,
            O::MapRead | O::MapWrite | O::Commit | O::OpenChunks | O::DropHoles => Class::Support,
            O::ShareChunk | O::FinalizeWritten | O::Reserve | O::TellSize | O::StatfsAt => Class::Support,
            O::Release | O::GrantBack | O::SetLock | O::TestLock | O::CancelLock => Class::Support,
        })
    }
}

/// A request's class, and whom it is charged to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work {
    class: Class,
    /// With the user ID after the export's mapping.
    sender: Sender,
    /// `None` for a tool.
    session: Option<SessionId>,
    credential: Option<PrincipalId>,
}

fn mapped(squash: Squash, uid: u32) -> u32 {
    let mut creds = Creds { uid, gid: 0, groups: None };
    squash.apply(&mut creds);
    creds.uid
}

impl Core {
    /// Classifies a request of a client or a tool.
    pub(crate) fn work_of(&self, caller: Caller, sender: Sender) -> Option<Work> {
        let (class, link) = (Class::of(caller.op)?, self.engine.link(caller.conn)?);
        let (sender, session) = if class == Class::Command {
            let user = self.tool_user(caller, self.admit_peer(caller.conn).ok()?);
            (Sender { actor: Actor::user(user.uid), is_urgent: false }, None)
        } else {
            let actor = Actor { uid: sender.actor.uid.map(|uid| mapped(link.squash, uid)), ..sender.actor };
            (Sender { actor, ..sender }, Some(link.session?))
        };
        Some(Work { class, sender, session, credential: link.peer.authn.principal() })
    }

    pub(crate) fn sharing_tick(&mut self) {
        self.refuse_overdue_turns();
        if self.sharing.accounts.advance(self.now.mono) {
            self.review_limits();
        }
    }
}
