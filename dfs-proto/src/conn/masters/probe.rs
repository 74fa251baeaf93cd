//! A connection to one master, subscribed to its view of the group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::watch;

use super::LeaderDial;
use crate::conn::{CallError, Conn, ConnError, GROUPS, Handler, Keyring, PeerAddr, Responder, Welcome};
use crate::frame::Frame;
use crate::group::{FindLeader, GroupChanged, GroupView};
use crate::request::Op;
use crate::security::TrustChanged;
use crate::status::Status;

/// Dropping it closes the connection, unless [`Probe::keep`] was called.
pub(super) struct Probe {
    conn: Conn,
    welcome: Welcome,
    filter: Arc<Filter>,
    views: watch::Receiver<Option<GroupView>>,
}

/// Takes [`GroupChanged`] and [`TrustChanged`] out of the master's messages. The caller's handler sees only the connection that is kept.
struct Filter {
    handler: Arc<dyn Handler>,
    views: watch::Sender<Option<GroupView>>,
    kept: AtomicBool,
    keyring: Keyring,
}

impl Probe {
    pub(super) async fn connect(addr: PeerAddr, dial: LeaderDial) -> Result<Probe, ConnError> {
        let LeaderDial { mut hello, handler, limit, near, .. } = dial;
        hello.features |= GROUPS;
        let (sender, views) = watch::channel(None);
        let filter = Arc::new(Filter {
            handler,
            views: sender,
            kept: AtomicBool::new(false),
            keyring: hello.keyring.clone(),
        });
        let (conn, welcome) = if near {
            Conn::connect_near(&addr, hello, filter.clone(), limit).await?
        } else {
            Conn::connect(&addr, hello, filter.clone(), limit).await?
        };
        let probe = Probe { conn, welcome, filter, views };
        if probe.welcome.features & GROUPS != 0 {
            let view = probe.conn.call(&FindLeader {}, limit).await.map_err(|error| probe.failed(error))?;
            // A notification that arrived meanwhile is newer than the reply.
            probe.filter.views.send_modify(|known| {
                known.get_or_insert(view.body);
            });
        }
        Ok(probe)
    }

    /// Converts the failure of a request that is part of connecting.
    pub(super) fn failed(&self, error: CallError) -> ConnError {
        let addr = self.conn.peer().addr.clone();
        match error {
            CallError::Deadline => ConnError::TimedOut { addr },
            CallError::Status(Status::NotLeader | Status::Overloaded, _) => ConnError::Closed { addr },
            CallError::Status(status, detail) => ConnError::Handshake { addr, status, detail },
            _ => ConnError::Closed { addr },
        }
    }

    pub(super) fn conn(&self) -> &Conn {
        &self.conn
    }

    pub(super) fn welcome(&self) -> &Welcome {
        &self.welcome
    }

    /// Returns the newest view, or `None` if the master's build predates groups.
    pub(super) fn view(&mut self) -> Option<GroupView> {
        self.views.borrow_and_update().clone()
    }

    /// Waits for the next view. Returns `None` once the connection has closed.
    pub(super) async fn changed(&mut self) -> Option<GroupView> {
        tokio::select! {
            biased;
            () = self.conn.wait_closed() => None,
            _ = self.views.changed() => self.view(),
        }
    }

    /// Hands the connection to the caller.
    pub(super) fn keep(&self) -> (Conn, Welcome) {
        self.filter.kept.store(true, Ordering::Release);
        (self.conn.clone(), self.welcome.clone())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        if !self.filter.kept.load(Ordering::Acquire) {
            self.conn.close();
        }
    }
}

impl Handler for Filter {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let taken = match frame.header.op {
            Op::GroupChanged => {
                frame.decode().map(|GroupChanged { view }| drop(self.views.send_replace(Some(view))))
            }
            Op::TrustChanged => frame.decode().map(|TrustChanged { trust }| self.keyring.set_trust(trust)),
            _ => return self.handler.handle(conn, frame, reply),
        };
        if let Err(error) = taken {
            log::warn!("invalid message from a master: {error}");
        }
    }

    fn closed(&self, conn: &Conn) {
        if self.kept.load(Ordering::Acquire) {
            self.handler.closed(conn);
        }
    }

    fn count_sent(&self) -> Option<Arc<AtomicU64>> {
        self.handler.count_sent()
    }

    fn blocked(&self, conn: &Conn) {
        self.handler.blocked(conn);
    }

    fn unblocked(&self, conn: &Conn) {
        self.handler.unblocked(conn);
    }
}
