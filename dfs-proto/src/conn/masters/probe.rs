//! A connection to one master, subscribed to its view of the group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::watch;

use super::LeaderDial;
use crate::conn::{CallError, Conn, ConnError, Handler, Hello, Keyring, PeerAddr, Responder, Welcome};
use crate::frame::Frame;
use crate::group::{FindLeader, GroupChanged, GroupView};
use crate::ids::NodeId;
use crate::request::Op;
use crate::security::{Identity, TrustChanged};
use crate::status::Status;

/// Dropping the last clone closes the connection, unless [`Probe::keep`] was called.
#[derive(Clone)]
pub(super) struct Probe {
    link: Arc<Link>,
    views: watch::Receiver<Option<GroupView>>,
}

struct Link {
    conn: Conn,
    welcome: Welcome,
    filter: Arc<Filter>,
    addr: PeerAddr,
    caller: Caller,
}

/// The parts of a dial that a connection keeps.
#[derive(PartialEq)]
struct Caller {
    hello: Hello,
    identity: Option<Identity>,
    near: bool,
}

impl Caller {
    fn of(dial: &LeaderDial) -> Caller {
        // A process learns these two from its first leader.
        let hello = Hello { cluster: None, server: None, ..dial.hello.clone() };
        Caller { identity: hello.keyring.identity(), hello, near: dial.near }
    }
}

/// Takes [`GroupChanged`] and [`TrustChanged`] out of the master's messages. The caller's handler sees only the connection that is kept.
struct Filter {
    /// Replaced when another search takes the connection over.
    handler: Mutex<Arc<dyn Handler>>,
    views: watch::Sender<Option<GroupView>>,
    kept: AtomicBool,
    keyring: Keyring,
}

impl Probe {
    pub(super) async fn connect(addr: PeerAddr, dial: LeaderDial) -> Result<Probe, ConnError> {
        let caller = Caller::of(&dial);
        let LeaderDial { hello, handler, limit, near, .. } = dial;
        let (sender, views) = watch::channel(None);
        let filter = Arc::new(Filter {
            handler: Mutex::new(handler),
            views: sender,
            kept: AtomicBool::new(false),
            keyring: hello.keyring.clone(),
        });
        let (conn, welcome) = if near {
            Conn::connect_near(&addr, hello, filter.clone(), limit).await?
        } else {
            Conn::connect(&addr, hello, filter.clone(), limit).await?
        };
        let probe = Probe { link: Arc::new(Link { conn, welcome, filter, addr, caller }), views };
        let view = probe.link.conn.call(&FindLeader {}, limit).await.map_err(|error| probe.failed(error))?;
        // A notification that arrived meanwhile is newer than the reply.
        probe.link.filter.views.send_modify(|known| {
            known.get_or_insert(view.body);
        });
        Ok(probe)
    }

    /// Takes an idle connection over for `dial`, if it fits and its master still replies.
    pub(super) async fn reuse(self, dial: &LeaderDial) -> Option<Probe> {
        dial.hello.keyring.reload();
        if self.link.caller != Caller::of(dial)
            || dial.hello.cluster.is_some_and(|it| it != self.link.welcome.cluster)
        {
            return None;
        }
        // Notifications keep the view current. The request tells a follower that this peer cannot reach the leader.
        self.link.conn.call(&FindLeader {}, dial.limit / 2).await.ok()?;
        *self.link.filter.handler.lock() = Arc::clone(&dial.handler);
        Some(self)
    }

    /// Returns the address that was dialled.
    pub(super) fn addr(&self) -> &PeerAddr {
        &self.link.addr
    }

    /// Returns the master's id.
    pub(super) fn master(&self) -> Option<NodeId> {
        self.views.borrow().as_ref().map(|view| view.me)
    }

    /// Converts the failure of a request that is part of connecting.
    pub(super) fn failed(&self, error: CallError) -> ConnError {
        let addr = self.link.conn.peer().addr.clone();
        match error {
            CallError::Deadline => ConnError::TimedOut { addr },
            CallError::Status(Status::NotLeader | Status::Overloaded, _) => ConnError::Closed { addr },
            CallError::Status(status, detail) => ConnError::Handshake { addr, status, detail },
            _ => ConnError::Closed { addr },
        }
    }

    pub(super) fn conn(&self) -> &Conn {
        &self.link.conn
    }

    pub(super) fn welcome(&self) -> &Welcome {
        &self.link.welcome
    }

    /// Returns the newest view. There is one from the end of [`Probe::connect`] on.
    pub(super) fn view(&mut self) -> Option<GroupView> {
        self.views.borrow_and_update().clone()
    }

    /// Waits for the next view. Returns `None` once the connection has closed.
    pub(super) async fn changed(&mut self) -> Option<GroupView> {
        tokio::select! {
            biased;
            () = self.link.conn.wait_closed() => None,
            _ = self.views.changed() => self.view(),
        }
    }

    /// Hands the connection to the caller.
    pub(super) fn keep(&self) -> (Conn, Welcome) {
        self.link.filter.kept.store(true, Ordering::Release);
        (self.link.conn.clone(), self.link.welcome.clone())
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        if !self.filter.kept.load(Ordering::Acquire) {
            self.conn.close();
        }
    }
}

impl Filter {
    fn handler(&self) -> Arc<dyn Handler> {
        Arc::clone(&self.handler.lock())
    }
}

impl Handler for Filter {
    fn handle(&self, conn: &Conn, frame: Frame, reply: Responder) {
        let taken = match frame.header.op {
            Op::GroupChanged => {
                frame.decode().map(|GroupChanged { view }| drop(self.views.send_replace(Some(view))))
            }
            Op::TrustChanged => frame.decode().map(|TrustChanged { trust }| self.keyring.set_trust(trust)),
            _ => return self.handler().handle(conn, frame, reply),
        };
        if let Err(error) = taken {
            log::warn!("invalid message from a master: {error}");
        }
    }

    fn closed(&self, conn: &Conn) {
        if self.kept.load(Ordering::Acquire) {
            self.handler().closed(conn);
        }
    }

    fn count_sent(&self) -> Option<Arc<AtomicU64>> {
        self.handler().count_sent()
    }

    fn blocked(&self, conn: &Conn) {
        self.handler().blocked(conn);
    }

    fn unblocked(&self, conn: &Conn) {
        self.handler().unblocked(conn);
    }
}
