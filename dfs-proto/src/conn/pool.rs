//! Keeps one main connection per chunk server address, and [bulk connections](super::bulk) while it is busy.
//!
//! Concurrent callers for an address share one dial. After a failed dial, the address has an exponential backoff.
//! Callers fail at once during the backoff, because they may have another address to try.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::conn::bulk::{Bulk, LARGE_BYTES};
use crate::conn::{CallError, Conn, ConnError, Handler, Hello, PeerAddr, Target, Timeouts};
use crate::frame::{Frame, Outgoing};

/// The backoff after the first failed dial.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest backoff. A restarted server is found within this time.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Dials on demand and caches live connections.
#[derive(Debug)]
pub struct Pool {
    handler: Arc<dyn Handler>,
    limit: Duration,
    hello: Mutex<Hello>,
    /// One entry per address in the cluster. Locked only for lookups, and never together with another lock.
    peers: Mutex<HashMap<PeerAddr, Arc<Peer>>>,
}

#[derive(Debug)]
struct Peer {
    link: Mutex<Link>,
    /// Held while dialling.
    dial: Arc<tokio::sync::Mutex<Failures>>,
}

#[derive(Debug)]
enum Link {
    None,
    /// The connection may have broken since.
    Connected(Arc<Bulk>),
    /// The pool has removed the address. A dial in progress must discard its connection.
    Removed,
}

/// The recent failed dials of an address.
#[derive(Debug, Default)]
struct Failures {
    consecutive: u32,
    last: Option<Failure>,
}

#[derive(Debug)]
struct Failure {
    at: Instant,
    backoff: Duration,
    error: ConnError,
}

impl Pool {
    /// Creates a pool whose connections send `hello` and serve requests with `handler`. `limit` is the timeout of each
    /// dial.
    #[must_use]
    pub fn new(hello: Hello, handler: Arc<dyn Handler>, limit: Duration) -> Pool {
        Pool { handler, limit, hello: Mutex::new(hello), peers: Mutex::new(HashMap::new()) }
    }

    /// Replaces the HELLO for future dials.
    pub fn set_hello(&self, hello: Hello) {
        *self.hello.lock() = hello;
    }

    /// Returns the live connection to `addr`, or dials a new one.
    pub async fn get(&self, addr: &PeerAddr) -> Result<Conn, ConnError> {
        let peer = self.peer(addr);
        if let Some(conn) = peer.live() {
            return Ok(conn);
        }
        let arrived = Instant::now();
        let failures = Arc::clone(&peer.dial).lock_owned().await;
        if let Some(conn) = peer.live() {
            return Ok(conn);
        }
        if let Some(error) = failures.cached_error(arrived) {
            return Err(error);
        }
        // Dial in a separate task, so that a cancelled caller does not cancel the dial. The next caller can use its
        // result.
        let dialling = tokio::spawn(peer.dial(failures, addr.clone(), self.introduction(), self.limit));
        dialling.await.unwrap_or_else(|_ended| Err(ConnError::Closed { addr: addr.clone() }))
    }

    /// Sends a request that moves `bytes` of file data in either direction, to the peer of a connection from this pool. A large
    /// request takes a bulk connection, so it may overtake others or be overtaken.
    pub async fn transfer(
        &self,
        main: &Conn,
        (out, bytes): (Outgoing, usize),
        timeouts: Timeouts,
    ) -> Result<Frame, CallError> {
        let choice = (bytes >= LARGE_BYTES).then(|| self.bulk_of(main)).flatten().map(|bulk| {
            let choice = bulk.choose(bytes);
            if choice.needs_another {
                let ((hello, handler), addr, limit) =
                    (self.introduction(), main.peer().addr.clone(), self.limit);
                tokio::spawn(
                    bulk.add(async move { Ok(Conn::connect(&addr, hello, handler, limit).await?.0) }),
                );
            }
            choice
        });
        choice.as_ref().map_or(main, |choice| &choice.conn).transfer(out, timeouts).await
    }

    fn bulk_of(&self, main: &Conn) -> Option<Arc<Bulk>> {
        let peer = self.peers.lock().get(&main.peer().addr).map(Arc::clone)?;
        match &*peer.link.lock() {
            Link::Connected(bulk) if bulk.main.id() == main.id() => Some(Arc::clone(bulk)),
            Link::None | Link::Connected(_) | Link::Removed => None,
        }
    }

    fn introduction(&self) -> (Hello, Arc<dyn Handler>) {
        (self.hello.lock().clone().with_target(Target::DataPath), Arc::clone(&self.handler))
    }

    /// Returns the live connection to `addr`, without dialling.
    #[must_use]
    pub fn live(&self, addr: &PeerAddr) -> Option<Conn> {
        let peer = self.peers.lock().get(addr).map(Arc::clone);
        peer.and_then(|peer| peer.live())
    }

    /// Closes and removes the connection to `addr`, and resets its backoff.
    pub fn forget(&self, addr: &PeerAddr) {
        let peer = self.peers.lock().remove(addr);
        if let Some(peer) = peer {
            peer.close();
        }
    }

    /// Closes and removes all connections.
    pub fn close_all(&self) {
        let peers = std::mem::take(&mut *self.peers.lock());
        for peer in peers.values() {
            peer.close();
        }
    }

    fn peer(&self, addr: &PeerAddr) -> Arc<Peer> {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get(addr) {
            return Arc::clone(peer);
        }
        let peer = Arc::new(Peer { link: Mutex::new(Link::None), dial: Arc::default() });
        peers.insert(addr.clone(), Arc::clone(&peer));
        peer
    }
}

impl Peer {
    fn live(&self) -> Option<Conn> {
        match &*self.link.lock() {
            Link::Connected(bulk) if !bulk.main.is_closed() => Some(bulk.main.clone()),
            Link::None | Link::Connected(_) | Link::Removed => None,
        }
    }

    fn close(&self) {
        let link = std::mem::replace(&mut *self.link.lock(), Link::Removed);
        if let Link::Connected(bulk) = link {
            bulk.close();
        }
    }

    /// Dials and records the outcome.
    async fn dial(
        self: Arc<Self>,
        mut failures: OwnedMutexGuard<Failures>,
        addr: PeerAddr,
        (hello, handler): (Hello, Arc<dyn Handler>),
        limit: Duration,
    ) -> Result<Conn, ConnError> {
        match Conn::connect(&addr, hello, handler, limit).await {
            Ok((conn, _welcome)) => {
                *failures = Failures::default();
                self.store(conn.clone()).map(|()| conn).ok_or(ConnError::Closed { addr })
            }
            Err(error) => {
                failures.add(error.clone());
                Err(error)
            }
        }
    }

    /// Stores the connection, or closes it if the address was removed from the pool.
    fn store(&self, conn: Conn) -> Option<()> {
        let mut link = self.link.lock();
        if matches!(*link, Link::Removed) {
            drop(link);
            conn.close();
            return None;
        }
        *link = Link::Connected(Arc::new(Bulk::new(conn)));
        Some(())
    }
}

impl Failures {
    fn add(&mut self, error: ConnError) {
        let backoff = BACKOFF_MIN.saturating_mul(1 << self.consecutive.min(16)).min(BACKOFF_MAX);
        self.consecutive = self.consecutive.saturating_add(1);
        self.last = Some(Failure { at: Instant::now(), backoff, error });
    }

    /// Returns the error for a caller that arrived at `arrived`, or `None` if a new dial is due. A failure after the
    /// caller's arrival is returned unwrapped.
    fn cached_error(&self, arrived: Instant) -> Option<ConnError> {
        let last = self.last.as_ref()?;
        if last.at >= arrived {
            return Some(last.error.clone());
        }
        let retry_in = last.backoff.saturating_sub(last.at.elapsed());
        (!retry_in.is_zero()).then(|| ConnError::BackedOff { retry_in, last: Box::new(last.error.clone()) })
    }
}
