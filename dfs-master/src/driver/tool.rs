//! An in-process admin client. It sends the core the same requests that `dfs` sends over the network, under the same
//! rules. For example, a report that depends on the log waits until the log is durable.

use std::sync::Arc;

use bytes::Bytes;
use dfs_master::core::{ConnId, Input, Peer};
use dfs_proto::conn::Role;
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::RequestId;
use dfs_proto::request::Request;
use dfs_proto::security::Authn;
use dfs_proto::status::Status;
use tokio::sync::oneshot;

use crate::driver::{Driver, Inner, Stats, Waiting};

/// No connection of the network has this number.
pub(super) const CONN: ConnId = ConnId(0);

/// What a question came to.
type Answer = Result<Bytes, (Status, String)>;

/// Where the answer goes.
#[derive(Debug)]
pub(super) struct Tool(oneshot::Sender<Answer>);

impl Tool {
    pub(super) fn answer(self, out: Outgoing, detail: String) {
        let answer = if out.status == Status::Ok { Ok(out.meta) } else { Err((out.status, detail)) };
        // Whoever asked has given up.
        let _late = self.0.send(answer);
    }
}

fn connected() -> Input {
    let peer = Peer {
        role: Role::Tool,
        name: "admin port".to_owned(),
        server: None,
        boot: None,
        authn: Authn::LocalAdmin,
        user: None,
    };
    Input::Connected { conn: CONN, peer }
}

impl Inner {
    /// Fails the open requests, which a leader that steps down never answers.
    pub(super) fn reopen_tool(&mut self) {
        self.waiting.retain(|(conn, _), _| *conn != CONN);
        self.inputs.push_front(connected());
    }
}

impl Driver {
    /// Lets [`Driver::ask`] be used.
    pub(crate) fn open_tool(self: &Arc<Driver>) {
        self.input(connected());
    }

    /// Asks what a tool may ask.
    ///
    /// # Errors
    /// What the master answers instead, in words.
    pub(crate) async fn ask<R: Request>(self: &Arc<Driver>, request: &R) -> Result<R::Reply, String> {
        if let Some(why) = self.failure() {
            return Err(why);
        }
        self.ask_core(request).await.map_err(|(status, detail)| match status {
            Status::NotLeader => detail,
            other => other.describe(&detail),
        })
    }

    /// Like [`Driver::ask`], but keeps the status of a failure.
    pub(super) async fn ask_core<R: Request>(
        self: &Arc<Driver>,
        request: &R,
    ) -> Result<R::Reply, (Status, String)> {
        let body = Outgoing::request(request).map_err(|error| (Status::Malformed, error.to_string()))?.meta;
        let (tell, told) = oneshot::channel();
        {
            let mut inner = self.lock();
            let req = inner.number();
            inner.waiting.insert((CONN, req), Waiting::Here(Tool(tell)));
            let (rid, done) = (RequestId(0), RequestId(0));
            inner.inputs.push_back(Input::Request { conn: CONN, req, op: R::OP, rid, done, body });
            self.drive(&mut inner);
        }
        match told.await {
            Ok(answer) => {
                rmp_serde::from_slice(&answer?).map_err(|error| (Status::Malformed, error.to_string()))
            }
            Err(_dropped) => {
                Err((Status::NotLeader, "the master is no longer the leader, or is shutting down".to_owned()))
            }
        }
    }

    pub(crate) fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Requests that are not answered.
    pub(crate) fn queue(&self) -> usize {
        self.lock().waiting.len()
    }
}
