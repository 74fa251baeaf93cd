//! A connection for many requests. A connection to a group's leader follows the leadership to another master.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{anyhow, bail};
use dfs_manage::retry::{self, Transient, cause_of};
use dfs_proto::admin::OrderReport;
use dfs_proto::conn::{CallError, MasterList, PeerAddr, Welcome};
use dfs_proto::ids::{BootId, ClusterId};
use dfs_proto::request::columns::Retry;
use dfs_proto::request::{Op, Request};
use dfs_proto::security::Authn;
use dfs_proto::status::Status;

use super::Credential;
use super::credential::RequestFailed;
use super::leader::Leader;
use super::link::Link;
use super::runtime::Runtime;
use crate::clock::Deadline;

/// How long a request is repeated after its first failure, while the leadership keeps moving.
const FAILOVER_MAX: Duration = Duration::from_secs(15);
/// How long a request is repeated while the master defers it.
const DEFERRED_MAX: Duration = Duration::from_secs(60);
/// How long chunk servers may take to register with a new leader.
const REGISTRATION: Duration = Duration::from_secs(3);

/// The leader was lost while it had a request that is not safe to repeat.
#[derive(Debug, thiserror::Error)]
#[error("the leader was lost before it replied; check whether the command took effect before repeating it")]
pub(crate) struct OutcomeUnknown;

/// An open connection to the leader or to a chunk server.
#[derive(Debug)]
pub(crate) struct Connection {
    runtime: Runtime,
    conn: RefCell<Link>,
    /// The handshake of the first connection.
    pub(crate) welcome: Welcome,
    credential: Credential,
    /// `None` for a chunk server.
    leader: Option<Leader>,
    timeout: Duration,
    reconnects: Cell<u32>,
    registered_by: Cell<Deadline>,
}

impl Connection {
    pub(super) fn new(
        runtime: Runtime,
        (conn, welcome): (Link, Welcome),
        credential: Credential,
        leader: Option<Leader>,
        timeout: Duration,
    ) -> Connection {
        let registered_by = Cell::new(Deadline::after(REGISTRATION));
        Connection {
            runtime,
            conn: RefCell::new(conn),
            welcome,
            credential,
            leader,
            timeout,
            reconnects: Cell::new(0),
            registered_by,
        }
    }

    /// Returns the address that accepted the current connection.
    ///
    /// # Panics
    /// If a mount relays it, which only happens to commands on a path.
    pub(crate) fn addr(&self) -> PeerAddr {
        self.conn.borrow().direct().expect("the command has no path").peer().addr.clone()
    }

    /// Returns the masters and the credential, for a client of the same cluster. Returns `None` if a mount relays the connection.
    pub(crate) fn route(&self) -> Option<(MasterList, Credential)> {
        let route = &self.leader.as_ref()?.route;
        route.relay.is_none().then(|| (route.masters.clone(), route.credential.clone()))
    }

    /// Returns how the peer was authenticated.
    pub(crate) fn authn(&self) -> Authn {
        self.conn.borrow().direct().map(|conn| conn.peer().authn).unwrap_or_default()
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        self.welcome.cluster
    }

    /// Returns the incarnation of the peer process.
    pub(crate) fn boot(&self) -> Option<BootId> {
        self.conn.borrow().boot()
    }

    /// Returns how often the connection was replaced. Each time, the master loses its state for this caller.
    pub(crate) fn reconnects(&self) -> u32 {
        self.reconnects.get()
    }

    /// Returns whether the leader may be so new that running chunk servers have yet to register.
    pub(crate) fn servers_may_be_registering(&self) -> bool {
        self.in_group() && !self.registered_by.get().passed()
    }

    /// Sends a request. After a failover it is sent again, unless it could then take effect twice.
    pub(crate) fn call<R: Request>(&self, request: &R) -> anyhow::Result<R::Reply> {
        Ok(self.call_with_payload(request)?.0)
    }

    /// Sends an order, and returns its notes. Fails if it is refused.
    pub(crate) fn order(&self, request: &impl Request<Reply = OrderReport>) -> anyhow::Result<Vec<String>> {
        match self.call(request)? {
            OrderReport { refused: Some(why), .. } => bail!(why),
            OrderReport { refused: None, notes } => Ok(notes),
        }
    }

    /// Sends a request of [`dfs_proto::protect`], and repeats it while the master defers it.
    pub(crate) fn call_protect<R: Request>(&self, request: &R) -> anyhow::Result<R::Reply> {
        let deadline = Deadline::after(DEFERRED_MAX);
        let is_deferred =
            |error: &anyhow::Error| cause_of(error).and_then(Transient::of) == Some(Transient::Deferred);
        loop {
            match self.call(request) {
                Err(error) if is_deferred(&error) && !deadline.passed() => std::thread::sleep(retry::PAUSE),
                // The caller adds the context.
                Err(error) if error.is::<RequestFailed>() => {
                    return Err(error.downcast::<CallError>()?.into());
                }
                result => return result,
            }
        }
    }

    /// Like [`Connection::call`], and also returns the reply's unverified payload.
    pub(crate) fn call_with_payload<R: Request>(
        &self,
        request: &R,
    ) -> anyhow::Result<(R::Reply, bytes::Bytes)> {
        let mut deadline = None;
        let mut is_in_doubt = false;
        let timeout = retry::timeout(R::OP, self.timeout);
        loop {
            let conn = self.current().map_err(|error| with_doubt(error, is_in_doubt))?;
            let error = match conn.call(&self.runtime, request, timeout) {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            // A restored master defers most requests until most chunk servers have registered.
            if matches!(error, CallError::Status(Status::Recovering, _)) && !self.registered_by.get().passed()
            {
                std::thread::sleep(retry::PAUSE);
                continue;
            }
            let was_refused = Transient::of(&error) == Some(Transient::NotLeader);
            let was_lost = Transient::of(&error) == Some(Transient::Lost);
            // A single master that does not reply has no successor, but one that closed may have restarted.
            let may_be_back = matches!(error, CallError::Closed) && is_idempotent(R::OP);
            let is_failover = was_refused || (was_lost && self.in_group());
            if self.leader.is_none() || !(is_failover || may_be_back) {
                // A relayed request does not use this command's credential.
                let used = if conn.direct().is_some() { &self.credential } else { &Credential::default() };
                return Err(used.explain(error));
            }
            conn.close();
            if was_lost && !is_idempotent(R::OP) {
                return Err(anyhow!(OutcomeUnknown));
            }
            is_in_doubt |= was_lost && R::OP.row().retry != Retry::Reads;
            if deadline.get_or_insert_with(|| Deadline::after(FAILOVER_MAX)).passed() {
                let error = anyhow!(error).context("request failed repeatedly; see `dfs master list`");
                return Err(with_doubt(error, is_in_doubt));
            }
            std::thread::sleep(retry::PAUSE);
        }
    }

    /// Makes the next request search for the leader again.
    pub(crate) fn reconnect(&self) {
        if self.leader.is_some() {
            self.conn.borrow().close();
        }
    }

    fn in_group(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::has_group)
    }

    /// Returns the connection, after replacing it if it led to a former leader.
    fn current(&self) -> anyhow::Result<Link> {
        let is_closed = self.conn.borrow().is_closed();
        if let Some(leader) = self.leader.as_ref().filter(|_| is_closed) {
            self.conn.replace(leader.connect(&self.runtime)?.0);
            self.reconnects.set(self.reconnects.get() + 1);
            self.registered_by.set(Deadline::after(REGISTRATION));
        }
        Ok(self.conn.borrow().clone())
    }
}

/// Marks the error's outcome as unknown if a reply was lost: that change may still be committed, even if no leader is found now.
fn with_doubt(error: anyhow::Error, is_in_doubt: bool) -> anyhow::Error {
    if is_in_doubt { error.context(OutcomeUnknown) } else { error }
}

/// Returns whether sending the request twice has the same effect as sending it once.
fn is_idempotent(op: Op) -> bool {
    matches!(op.row().retry, Retry::Reads | Retry::Safe)
}
