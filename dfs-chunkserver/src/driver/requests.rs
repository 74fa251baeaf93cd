//! Decodes request frames into inputs, and encodes replies.
//!
//! Client and peer requests are accepted on incoming connections. The master's commands are accepted only on the
//! connection that this server opened.
//!
//! For an authenticated peer, the handshake has matched the announced role with its certificate, and the connection has
//! checked the operation against that role. The checks of announced roles here only catch mistakes of plaintext peers.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use dfs_proto::chunk::{
    Committed, CopyRange, ForwardMeta, ForwardSync, Sync, Synced, WriteMeta, durable_since, entries_to_bytes,
    flag_durable, is_durable, written_words,
};
use dfs_proto::conn::{Conn, Handler, PeerSaid, Responder, Role};
use dfs_proto::control::{Applied, Deleted, PROBES_MAX, PeerProbes, ProbePeers};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::{Load, Words};
use dfs_proto::ids::PrincipalId;
use dfs_proto::meta::Done;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::trace;

use crate::core::io::{CallToken, Input, Reply};
use crate::core::relay;
use crate::driver::headers;
use crate::driver::peers::WITH_DIGEST;
use crate::driver::server::{PendingCall, Server};

/// Serves clients and other chunk servers.
#[derive(Debug)]
pub(crate) struct Public(pub(crate) Arc<Server>);

/// Serves the master, on the connection to it.
#[derive(Debug)]
pub(crate) struct FromMaster(pub(crate) Arc<Server>);

impl Handler for Public {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let from_server = match &conn.peer().said {
            PeerSaid::Hello(hello) => hello.role == Role::ChunkServer,
            // The pool dials only chunk servers, and verifies that role in a certificate.
            PeerSaid::Welcome(_) => true,
        };
        let caller = conn.peer().authn.principal();
        match frame.header.op {
            Op::ListHeaders | Op::ListCopies | Op::ReadCopy => headers::serve(&self.0, conn, &frame, reply),
            ProbePeers::OP => self.probe_peers(conn, &frame, reply),
            Op::Read | Op::ReadHashes => self.0.read(conn, &frame, reply),
            Op::DataMap => self.0.data_map(conn, &frame, reply),
            Op::Write => self.write(caller, frame, reply),
            Op::CopyRange => self.copy_range(caller, &frame, reply),
            Op::Sync => self.sync(caller, &frame, reply),
            Op::Forward | Op::ForwardSync | Op::Committed | Op::AskMend if !from_server => {
                reply.fail(Status::WrongRole, "only chunk servers may forward writes");
            }
            Op::Forward => self.forward(frame, reply),
            Op::ForwardSync => {
                let digest = frame.header.words.word0 == WITH_DIGEST;
                let request = Message { server: &self.0, frame: &frame, reply };
                request.take(|call, ForwardSync { chunks }| Input::ForwardSync { call, chunks, digest });
            }
            Op::Committed => self.notice(&frame, reply, |Committed { chunks }| Input::Committed(chunks)),
            Op::AskMend => self.notice(&frame, reply, Input::RequestRepair),
            _ => reply.fail(
                Status::WrongRole,
                "this is not a master, but a chunk server; check the address and port",
            ),
        }
    }

    fn count_sent(&self) -> Option<Arc<AtomicU64>> {
        Some(self.0.load.sent())
    }

    fn opened(&self, conn: &Conn) {
        self.0.load.link.opened(conn);
    }

    fn closed(&self, conn: &Conn) {
        self.0.load.link.closed(conn);
    }
}

impl Public {
    fn write(&self, caller: Option<PrincipalId>, frame: Frame, reply: Responder) {
        match WriteMeta::from_bytes(&frame.meta, frame.payload.len()) {
            Ok(mut meta) => {
                self.0.unbind(&mut meta.capability, caller);
                self.0.load.begin(frame.payload.len());
                let (payload, durable) = (frame.payload, durable_since(&frame.header));
                self.0.request(reply, frame.header, |call| Input::Write { call, meta, payload, durable });
            }
            Err(error) => reply.fail(Status::Malformed, &error.to_string()),
        }
    }

    fn sync(&self, caller: Option<PrincipalId>, frame: &Frame, reply: Responder) {
        match frame.decode() {
            Ok(Sync { mut chunks }) => {
                chunks.iter_mut().for_each(|chunk| self.0.unbind(&mut chunk.capability, caller));
                self.0.load.begin(frame.meta.len());
                self.0.request(reply, frame.header, |call| Input::Sync { call, chunks });
            }
            Err(error) => reply.fail(Status::Malformed, &error.to_string()),
        }
    }

    fn copy_range(&self, caller: Option<PrincipalId>, frame: &Frame, reply: Responder) {
        let copy = match frame.decode::<CopyRange>() {
            Ok(copy) => copy,
            Err(error) => return reply.fail(Status::Malformed, &error.to_string()),
        };
        let (server, header) = (Arc::clone(&self.0), frame.header);
        self.0.runtime.spawn(trace::carry(async move {
            let read = server.peers().read(copy.from.server, relay::read_of(&copy, caller)).await;
            let Some((mut meta, payload)) = read.and_then(|read| relay::write_of(&copy, &read)) else {
                return reply.fail(Status::NoSource, "");
            };
            server.unbind(&mut meta.capability, caller);
            server.load.begin(payload.len());
            server.request(reply, header, |call| Input::Write { call, meta, payload, durable: None });
        }));
    }

    fn probe_peers(&self, conn: &Conn, frame: &Frame, reply: Responder) {
        if !matches!(&conn.peer().said, PeerSaid::Hello(hello) if hello.role == Role::Tool) {
            return reply.fail(Status::WrongRole, "only administrative tools may probe peers");
        }
        let servers = match frame.decode() {
            Ok(ProbePeers { servers }) if servers.len() <= PROBES_MAX => servers,
            Ok(_) => return reply.fail(Status::TooLarge, "too many servers in one probe"),
            Err(error) => return reply.fail(Status::Malformed, &error.to_string()),
        };
        let (server, header) = (Arc::clone(&self.0), frame.header);
        self.0.runtime.spawn(async move {
            let results = server.peers().probe(&servers).await;
            reply.send(Outgoing::reply(&header, &PeerProbes { results }));
        });
    }

    fn forward(&self, frame: Frame, reply: Responder) {
        match ForwardMeta::from_bytes(&frame.meta, frame.payload.len()) {
            Ok(meta) => {
                self.0.load.begin(frame.payload.len());
                let (payload, durable) = (frame.payload, is_durable(&frame.header));
                self.0.request(reply, frame.header, |call| Input::Forward { call, meta, payload, durable });
            }
            Err(error) => reply.fail(Status::Malformed, &error.to_string()),
        }
    }

    /// Passes a message to the core that does not await its reply.
    fn notice<R: Request>(&self, frame: &Frame, reply: Responder, input: impl FnOnce(R) -> Input) {
        match frame.decode() {
            Ok(body) => {
                self.0.input(input(body));
                reply.send(Outgoing::reply(&frame.header, &Done {}));
            }
            Err(error) => reply.fail(Status::Malformed, &error.to_string()),
        }
    }
}

impl Handler for FromMaster {
    fn handle(&self, _conn: &Conn, frame: Frame, reply: Responder) {
        let command = Message { server: &self.0, frame: &frame, reply };
        match frame.header.op {
            Op::Apply => command.take(|call, body| Input::Apply { call, body }),
            Op::Fence => command.take(|call, body| Input::Fence { call, body }),
            Op::Reconcile => command.take(|call, body| Input::Reconcile { call, body }),
            Op::AddLearner => command.take(|call, body| Input::AddLearner { call, body }),
            Op::Zero => command.take(|call, body| Input::Zero { call, body }),
            Op::Delete => command.take(|call, body| Input::Delete { call, body }),
            Op::Close => command.take(|call, body| Input::Close { call, body }),
            Op::CloneChunk => command.take(|call, body| Input::CloneChunk { call, body }),
            Op::BuildChunk => command.take(|call, body| Input::BuildChunk { call, body: Box::new(body) }),
            Op::Withdraw => command.take(|call, body| Input::Withdraw { call, body }),
            Op::StartScrub => command.take(|call, body| Input::StartScrub { call, body }),
            Op::ReportReplicas => command.take(|call, body| Input::ReportReplicas { call, body }),
            Op::Look => command.take(|call, body| Input::Look { call, body }),
            Op::Examine => command.take(|call, body| Input::Examine { call, body }),
            Op::HashReplicas => command.take(|call, body| Input::HashReplicas { call, body }),
            Op::ReplicaBlocks => command.take(|call, body| Input::ReplicaBlocks { call, body }),
            _ => command.reply.fail(Status::UnknownOp, "unsupported command from the master"),
        }
    }
}

/// A request whose frame holds nothing but an encoded body.
struct Message<'a> {
    server: &'a Arc<Server>,
    frame: &'a Frame,
    reply: Responder,
}

impl Message<'_> {
    /// Decodes the body, and passes it to the core.
    fn take<R: Request>(self, input: impl FnOnce(CallToken, R) -> Input) {
        match self.frame.decode() {
            Ok(body) => {
                self.server.load.begin(self.frame.meta.len());
                self.server.request(self.reply, self.frame.header, |call| input(call, body));
            }
            Err(error) => self.reply.fail(Status::Malformed, &error.to_string()),
        }
    }
}

/// Encodes and sends the core's reply to a call.
pub(crate) fn send_reply(call: PendingCall, reply: &Reply, load: Load) {
    let header = &call.header;
    let out = match reply {
        Reply::Failed(status) => Outgoing::error(header, *status, ""),
        Reply::Written { chunk, seq, truncated } => {
            Outgoing::reply_to(header).with_words(written_words(*chunk, *seq, *truncated))
        }
        Reply::WrittenDurably { chunk, seq } => {
            flag_durable(Outgoing::reply_to(header).with_words(written_words(*chunk, *seq, None)), true)
        }
        Reply::Durable => flag_durable(Outgoing::reply_to(header), true),
        Reply::Compared(bits) => Outgoing::reply_to(header).with_payload(bits.clone()),
        Reply::RepairData { entries, data, .. } => {
            let meta = Bytes::from(entries_to_bytes(entries));
            Outgoing::reply_to(header).with_meta(meta).with_payload(data.clone())
        }
        Reply::Done if header.op == Op::Forward => Outgoing::reply_to(header),
        Reply::Done => Outgoing::reply(header, &Done {}),
        Reply::Synced { results, digest } => {
            let out = Outgoing::reply(header, &Synced { results: results.clone() });
            match digest {
                Some(digest) => out.with_words(digest_words(*digest)),
                None => out,
            }
        }
        Reply::Applied { applied } => Outgoing::reply(header, &Applied { applied: *applied }),
        Reply::Fenced(body) => Outgoing::reply(header, body),
        Reply::Reconciled(body) => Outgoing::reply(header, body),
        Reply::Closed(body) => Outgoing::reply(header, body),
        Reply::Withdrawn(body) => Outgoing::reply(header, body),
        Reply::Deleted(results) => Outgoing::reply(header, &Deleted { results: results.clone() }),
        Reply::Reported(body) => Outgoing::reply(header, body),
        Reply::Built(body) => Outgoing::reply(header, body),
        Reply::Held(body) => Outgoing::reply(header, body),
        Reply::Examined(body) => Outgoing::reply(header, body),
        Reply::Hashes(body) => Outgoing::reply(header, body),
        Reply::Blocks(body) => Outgoing::reply(header, body),
    };
    call.reply.send(out.with_load(load));
}

/// Encodes a digest in the first two words, low half first.
fn digest_words(digest: u128) -> Words {
    let half = |shift: u32| u64::try_from((digest >> shift) & u128::from(u64::MAX)).unwrap_or(0);
    Words { word0: half(0), word1: half(64), ..Words::default() }
}
