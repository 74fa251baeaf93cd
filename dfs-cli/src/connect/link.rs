//! One connection to a master or a chunk server: the command's own, or that of a mount which relays for it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::conn::{CallError, Conn};
use dfs_proto::ids::BootId;
use dfs_proto::request::Request;

use super::Runtime;
use super::relay::Relay;

#[derive(Clone, Debug)]
pub(super) enum Link {
    Direct(Conn),
    Relayed(Rc<Relay>),
}

impl Link {
    /// Returns the reply and its unverified payload.
    pub(super) fn call<R: Request>(
        &self,
        runtime: &Runtime,
        request: &R,
        timeout: Duration,
    ) -> Result<(R::Reply, Bytes), CallError> {
        match self {
            Link::Direct(conn) => {
                runtime.block_on(conn.call(request, timeout)).map(|it| (it.body, it.payload))
            }
            Link::Relayed(relay) => relay.call(request, timeout).map(|body| (body, Bytes::new())),
        }
    }

    pub(super) fn direct(&self) -> Option<&Conn> {
        if let Link::Direct(conn) = self { Some(conn) } else { None }
    }

    pub(super) fn boot(&self) -> Option<BootId> {
        match self {
            Link::Direct(conn) => conn.peer().boot(),
            Link::Relayed(relay) => Some(relay.boot),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        match self {
            Link::Direct(conn) => conn.is_closed(),
            Link::Relayed(relay) => relay.is_closed.get(),
        }
    }

    pub(super) fn close(&self) {
        match self {
            Link::Direct(conn) => conn.close(),
            Link::Relayed(relay) => relay.is_closed.set(true),
        }
    }
}
