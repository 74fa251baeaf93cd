//! An in-process admin client. It sends the core the same requests that `dfs` sends over the network, under the same
//! rules. For example, a report that depends on the log waits until the log is durable.

use std::sync::Arc;

use bytes::Bytes;
use dfs_master::core::{ConnId, Input, Peer};
use dfs_proto::actor::{Sender, Via};
use dfs_proto::conn::Role;
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::RequestId;
use dfs_proto::request::Request;
use dfs_proto::security::Authn;
use dfs_proto::status::Status;
use tokio::sync::oneshot;

use crate::driver::{Driver, Inner, PendingReply, Stats};

/// No network connection has this ID.
pub(super) const CONN: ConnId = ConnId(0);

/// The body of a reply, or its error.
pub(super) type Outcome = Result<Bytes, (Status, String)>;

fn connected() -> Input {
    let version = Some(env!("CARGO_PKG_VERSION").to_owned());
    let peer = Peer { authn: Authn::LocalAdmin, version, ..Peer::new(Role::Tool, "admin port") };
    Input::Connected { conn: CONN, peer }
}

impl Inner {
    /// Fails the open requests, which a leader that steps down never answers.
    pub(super) fn reopen_tool(&mut self) {
        self.pending.retain(|(conn, _), _| *conn != CONN);
        self.inputs.push_front(connected());
    }
}

impl Driver {
    /// Connects the in-process client. It must precede [`Driver::call`].
    pub(crate) fn open_tool(self: &Arc<Driver>) {
        self.input(connected());
    }

    /// Sends an admin request to the core.
    ///
    /// # Errors
    /// The master's error message.
    pub(crate) async fn call<R: Request>(self: &Arc<Driver>, request: &R) -> Result<R::Reply, String> {
        if let Some(why) = self.failure() {
            return Err(why);
        }
        self.call_core(request).await.map_err(|(status, detail)| match status {
            Status::NotLeader => detail,
            other => other.describe(&detail),
        })
    }

    /// Like [`Driver::call`], but keeps the status of a failure.
    pub(super) async fn call_core<R: Request>(
        self: &Arc<Driver>,
        request: &R,
    ) -> Result<R::Reply, (Status, String)> {
        let body = Outgoing::request(request).map_err(|error| (Status::Malformed, error.to_string()))?.meta;
        let (sender, receiver) = oneshot::channel();
        {
            let mut inner = self.lock();
            let req = self.number();
            inner.pending.insert((CONN, req), PendingReply::Local(sender));
            let (rid, done, sender, via) = (RequestId(0), RequestId(0), Sender::default(), Via::default());
            inner.inputs.push_back(Input::Request {
                conn: CONN,
                req,
                op: R::OP,
                rid,
                done,
                sender,
                via,
                body,
            });
            self.drive(&mut inner);
        }
        let dropped =
            |_| (Status::NotLeader, "the master is no longer the leader, or is shutting down".to_owned());
        let reply = receiver.await.map_err(dropped)??;
        rmp_serde::from_slice(&reply).map_err(|error| (Status::Malformed, error.to_string()))
    }

    pub(crate) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the number of requests that await a reply.
    pub(crate) fn queue(&self) -> usize {
        self.lock().pending.len()
    }

    pub(crate) fn dir_leases_and_grants(&self) -> (usize, usize) {
        self.lock().core.dir_leases_and_grants()
    }
}
