//! A connection to one master, subscribed to its view of the group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::watch;

use super::LeaderDial;
use crate::conn::{CallError, Conn, ConnError, GROUPS, Handler, PeerAddr, Responder, Welcome};
use crate::frame::Frame;
use crate::group::{FindLeader, GroupChanged, GroupView};
use crate::request::Op;

/// Dropping it closes the connection, unless [`Probe::keep`] was called.
pub(super) struct Probe {
    conn: Conn,
    welcome: Welcome,
    filter: Arc<Filter>,
    views: watch::Receiver<Option<GroupView>>,
}

/// Takes [`GroupChanged`] out of the master's messages. The caller's handler sees only the connection that is kept.
struct Filter {
    handler: Arc<dyn Handler>,
    views: watch::Sender<Option<GroupView>>,
    kept: AtomicBool,
}

impl Probe {
    pub(super) async fn connect(addr: PeerAddr, dial: LeaderDial) -> Result<Probe, ConnError> {
        let LeaderDial { mut hello, handler, limit, near, .. } = dial;
        hello.features |= GROUPS;
        let (sender, views) = watch::channel(None);
        let filter = Arc::new(Filter { handler, views: sender, kept: AtomicBool::new(false) });
        let (conn, welcome) = if near {
            Conn::connect_near(&addr, hello, filter.clone(), limit).await?
        } else {
            Conn::connect(&addr, hello, filter.clone(), limit).await?
        };
        let probe = Probe { conn, welcome, filter, views };
        if probe.welcome.features & GROUPS != 0 {
            let view = probe.conn.call(&FindLeader {}, limit).await.map_err(|error| match error {
                CallError::Deadline => ConnError::TimedOut { addr },
                CallError::Status(status, detail) => ConnError::Handshake { addr, status, detail },
                _ => ConnError::Closed { addr },
            })?;
            // A notification that arrived meanwhile is newer than the reply.
            probe.filter.views.send_modify(|known| {
                known.get_or_insert(view.body);
            });
        }
        Ok(probe)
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
        if frame.header.op != Op::GroupChanged {
            return self.handler.handle(conn, frame, reply);
        }
        match frame.decode::<GroupChanged>() {
            Ok(changed) => drop(self.views.send_replace(Some(changed.view))),
            Err(error) => log::warn!("invalid message from a master: {error}"),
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
