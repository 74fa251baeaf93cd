//! Identifies an incoming request and its sender, and decodes its body.

use bytes::Bytes;
use dfs_proto::actor::Via;
use dfs_proto::frame::decode_message;
use dfs_proto::ids::{Ino, RequestId, SessionId};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use serde::de::DeserializeOwned;

use crate::core::Core;
use crate::core::io::{ConnId, ReqId};
use crate::core::state::command::Origin;

/// The destination of a reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) conn: ConnId,
    pub(crate) req: ReqId,
    pub(crate) op: Op,
    /// 0 if the request is not a mutation.
    pub(crate) rid: RequestId,
    /// Directories that the request changes, or 0 for none. The reply carries their attributes.
    pub(crate) dirs: [Ino; 2],
    pub(crate) via: Via,
}

impl Caller {
    pub(crate) fn new(conn: ConnId, req: ReqId, op: Op, rid: RequestId) -> Caller {
        Caller { conn, req, op, rid, dirs: [Ino(0); 2], via: Via::default() }
    }
}

/// A client's request that has passed the session checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Client {
    pub(crate) caller: Caller,
    pub(crate) session: SessionId,
    /// Set for mutations that carry a request id.
    pub(crate) origin: Option<Origin>,
}

/// Decodes a request's body.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    decode_message(body).map_err(|_bad| Status::Malformed)
}

/// An unparsed request, to be served later.
#[derive(Clone, Debug)]
pub(crate) struct Deferred {
    pub(crate) caller: Caller,
    pub(crate) rid: RequestId,
    pub(crate) done: RequestId,
    pub(crate) body: Bytes,
}

impl Deferred {
    pub(crate) fn new(caller: Caller, done: RequestId, body: &[u8]) -> Deferred {
        Deferred { caller, rid: caller.rid, done, body: Bytes::copy_from_slice(body) }
    }

    /// Returns a request that only needs its reply later.
    pub(crate) fn reply_to(caller: Caller) -> Deferred {
        Deferred::new(caller, RequestId(0), &[])
    }
}

/// Identifies a client's mutation across retries.
pub(crate) type RequestKey = (SessionId, RequestId);

impl Core {
    /// Returns the key of the caller's request, if it is a mutation or a tool's change of names.
    pub(crate) fn request_key_of(&self, caller: &Caller) -> Option<RequestKey> {
        if matches!(caller.op, Op::RestoreTrash | Op::CreateSnapshot | Op::DeleteSnapshot | Op::CopyTree) {
            // A tool has no session. No session has an id this high.
            return Some((SessionId(u64::MAX - caller.conn.0), RequestId(caller.req.0)));
        }
        let session = self.engine.link(caller.conn)?.session?;
        (caller.rid.0 != 0).then_some((session, caller.rid))
    }
}
