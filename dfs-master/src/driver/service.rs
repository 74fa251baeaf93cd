//! The driver's connection handler: converts incoming frames to core inputs.

use std::sync::Arc;

use dfs_master::core::{ConnId, Input, Peer};
use dfs_proto::actor::{Sender, Via};
use dfs_proto::conn::{Conn, Handler, PeerAddr, PeerSaid, Responder, Role};
use dfs_proto::frame::Frame;
use dfs_proto::ids::RequestId;
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::driver::Driver;

/// The most characters of a peer's version that reports show.
const VERSION_MAX: usize = 32;

/// Serves every connection of the master.
#[derive(Debug)]
pub(crate) struct Service {
    pub(crate) driver: Arc<Driver>,
}

impl Handler for Service {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        if matches!(
            frame.header.op,
            Op::Ops
                | Op::ListLog
                | Op::ReadLog
                | Op::ExportAuthority
                | Op::GetSealingKeys
                | Op::IssueTicket
                | Op::JoinMaster
        ) && let Err((status, why)) = self.driver.lock().core.admit_driver_request(ConnId(conn.id()))
        {
            return reply.fail(status, &why);
        }
        if frame.header.op == Op::Ops {
            // Served even after a log failure, when the list of stuck operations is most useful.
            self.driver.ops_request(&frame, reply);
            return;
        }
        if frame.header.op == Op::Replicate {
            return self.driver.peer_request(conn, &frame, reply);
        }
        if self.driver.failure().is_some() {
            // A member of a group is replaced by another, so its peers should look for the leader again.
            if self.driver.lock().core.state().group.is_replicated() {
                return conn.close();
            }
            return reply.fail(Status::Io, "the master cannot write its metadata log");
        }
        match frame.header.op {
            Op::Join | Op::Renew | Op::GetSealingKeys | Op::ExportAuthority => {
                return self.driver.key_request(conn, frame, reply);
            }
            Op::IssueTicket => return self.driver.ticket_request(conn, &frame, reply),
            _ => {}
        }
        if frame.header.op == Op::JoinMaster
            && let Err(error) = self.driver.become_member()
        {
            return reply.fail(Status::Io, &error.to_string());
        }
        if matches!(frame.header.op, Op::ListLog | Op::ReadLog) {
            self.driver.mirror_request(conn, &frame, reply);
            return;
        }
        let words = frame.header.words;
        let id = ConnId(conn.id());
        let op = frame.header.op;
        self.driver.request(id, (op, reply), |req| Input::Request {
            conn: id,
            req,
            op,
            rid: RequestId(words.word0),
            done: RequestId(words.word1),
            sender: Sender::from_words(&words),
            via: Via::new(&frame.payload),
            body: frame.meta,
        });
    }

    fn opened(&self, conn: &Conn) {
        let PeerSaid::Hello(hello) = &conn.peer().said else { return };
        // A tool's name appears in the event log as the caller.
        let authn = conn.peer().authn;
        let credential = authn.principal().map(|id| format!(", credential {id}")).unwrap_or_default();
        let name = match (hello.role, &conn.peer().addr) {
            (Role::Tool, PeerAddr::Tcp(addr)) => {
                format!("{} ({}{credential})", hello.name, addr.ip().to_canonical())
            }
            (Role::Tool, PeerAddr::Unix(_)) => format!("{} (local{credential})", hello.name),
            _ => hello.name.clone(),
        };
        let peer = Peer {
            role: hello.role,
            name,
            server: hello.server,
            boot: hello.boot,
            authn,
            version: hello.version.as_ref().map(|version| version.chars().take(VERSION_MAX).collect()),
            user: hello.user.clone(),
            relayed: hello.relayed,
        };
        // The handshake may have found a new credential. The periodic check reports a failure.
        let _ = self.driver.follow_credential();
        let id = ConnId(conn.id());
        self.driver.lock().conns.insert(id, conn.clone());
        self.driver.input(Input::Connected { conn: id, peer });
    }

    fn closed(&self, conn: &Conn) {
        let id = ConnId(conn.id());
        {
            let mut inner = self.driver.lock();
            inner.conns.remove(&id);
            inner.pending.retain(|(of, _), _| *of != id);
        }
        self.driver.input(Input::Disconnected { conn: id });
    }
}
