//! Connects to the leader, and remembers the group's members until the command ends.
//!
//! A command that was given only the leader's address thus still finds the next leader.

use std::fmt;
use std::rc::Rc;

use anyhow::anyhow;
use dfs_manage::leader::Dialer;
use dfs_proto::conn::{ConnError, DialError, Welcome};
use dfs_proto::status::Status;

use super::link::Link;
use super::relay::Way;
use super::{Route, Runtime};

/// Masters responded, but none of them leads.
#[derive(Debug, thiserror::Error)]
#[error("cannot find the leader: {0}")]
pub(crate) struct NoLeader(pub(super) String);

/// A process responded, but it refused this command's credential, or could not be authenticated with it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refused(pub(super) String);

/// The way to one cluster's leader. Clones share the members that they discover.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) route: Route,
    /// Pinned once a leader has named other members.
    dialer: Dialer,
}

impl Leader {
    pub(super) fn new(route: Route) -> Leader {
        Leader { dialer: Dialer::new(route.masters.clone()), route }
    }

    /// Returns whether the cluster has been seen with several masters.
    pub(super) fn has_group(&self) -> bool {
        self.dialer.is_pinned()
    }

    pub(super) fn connect(&self, runtime: &Runtime) -> anyhow::Result<(Link, Welcome)> {
        if let Some((relay, welcome)) = self.route.relay.as_ref().map(Way::connect).transpose()? {
            if relay.is_group {
                self.dialer.pin(welcome.cluster);
            }
            return Ok((Link::Relayed(Rc::new(relay)), welcome));
        }
        match runtime.block_on(self.dialer.connect(self.route.credential.hello(None))) {
            Ok((conn, welcome)) => {
                if self.dialer.knows_group() {
                    self.dialer.pin(welcome.cluster);
                }
                Ok((Link::Direct(conn), welcome))
            }
            Err(DialError::NoLeader(why)) => Err(anyhow!(NoLeader(why))),
            Err(error) => Err(unreachable(&self.route, &error, is_refusal(&error))),
        }
    }
}

/// Returns whether authentication failed. Such errors include their remedy.
pub(super) fn is_refusal(error: &DialError) -> bool {
    matches!(
        error,
        DialError::Connect(ConnError::Handshake { status: Status::Access, .. } | ConnError::Untrusted { .. })
    )
}

/// Returns the error for a route on which no master accepts a connection.
pub(super) fn unreachable(route: &Route, why: &dyn fmt::Display, is_refusal: bool) -> anyhow::Error {
    if is_refusal {
        // The master advises to join, which is for the machine's administrator.
        let is_ordinary_user = route.credential.role().is_none() && !rustix::process::geteuid().is_root();
        return anyhow!(Refused(if is_ordinary_user {
            "this command requires a credential, and you have none; ask an administrator to run it, or name one with --credential. \
             Commands such as `dfs du` and `dfs quota show` need none on a mount"
                .to_owned()
        } else {
            format!("cannot connect to the master: {why}{}", route.credential.note())
        }));
    }
    let list = &route.masters;
    let tried = if list.endpoints().len() > 1 { format!(" (tried {list})") } else { String::new() };
    anyhow!("cannot connect to the master: {why}{tried}; check that dfs-master is running")
}
