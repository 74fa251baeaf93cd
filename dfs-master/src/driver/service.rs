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

impl Service {
    /// Serves a request that needs the driver's files, keys or connections, after the earlier ones of its connection.
    fn serve_in_driver(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let (driver, id, op) = (&self.driver, ConnId(conn.id()), frame.header.op);
        let inner = driver.catch_up();
        if !matches!(op, Op::Join | Op::Renew)
            && let Err((status, why)) = inner.core.admit_driver_request(id)
        {
            return reply.fail(status, &why);
        }
        // The list of stuck operations is most useful after a log failure.
        if op != Op::Ops && inner.failed.is_some() {
            return inner.refuse(id, reply);
        }
        if op == Op::JoinMaster
            && let Err(error) = driver.become_member(&inner)
        {
            return reply.fail(Status::Io, &error.to_string());
        }
        drop(inner);
        match op {
            Op::Ops => driver.ops_request(&frame, reply),
            Op::IssueTicket => driver.ticket_request(conn, &frame, reply),
            Op::ListLog | Op::ReadLog => driver.mirror_request(conn, &frame, reply),
            Op::JoinMaster => self.serve_in_core(conn, frame, reply),
            _ => driver.key_request(conn, frame, reply),
        }
    }

    fn serve_in_core(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let (words, bytes) = (frame.header.words, frame.meta.len());
        let request = Input::Request {
            conn: ConnId(conn.id()),
            req: self.driver.number(),
            op: frame.header.op,
            rid: RequestId(words.word0),
            done: RequestId(words.word1),
            sender: Sender::from_words(&words),
            via: Via::new(&frame.payload),
            body: frame.meta,
        };
        self.driver.submit(request, bytes, Some(reply));
    }
}

impl Handler for Service {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        match frame.header.op {
            Op::Replicate => self.driver.peer_request(conn, &frame, reply),
            Op::Ops
            | Op::ListLog
            | Op::ReadLog
            | Op::IssueTicket
            | Op::JoinMaster
            | Op::Join
            | Op::Renew
            | Op::GetSealingKeys
            | Op::ExportAuthority => self.serve_in_driver(conn, frame, reply),
            _ => self.serve_in_core(conn, frame, reply),
        }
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
        let mut inner = self.driver.catch_up();
        inner.conns.remove(&id);
        inner.pending.retain(|(of, _), _| *of != id);
        inner.inputs.push_back(Input::Disconnected { conn: id });
        self.driver.drive(&mut inner);
    }
}
