//! Outgoing connections to the other masters. Messages are one-way, and are dropped if they cannot be sent.
//!
//! Each address has a task that dials while there is something to send. It pings the peer, because after a partition
//! TCP's retransmission backoff would stall an old connection for minutes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::conn::{CallError, Conn, Endpoint, Hello, port};
use dfs_proto::frame::Outgoing;
use dfs_proto::request::Op;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
const REDIAL: Duration = Duration::from_millis(100);
const PING_EVERY: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection that carried no message for this many pings is closed.
const IDLE_PINGS: u32 = 120;
/// Messages kept while dialling. The oldest are dropped.
const QUEUE_MAX: usize = 64;

#[derive(Debug, Default)]
struct Link {
    conn: Option<Conn>,
    queue: VecDeque<Bytes>,
    idle_pings: u32,
}

/// The links by address. Its lock is taken last.
#[derive(Clone, Debug)]
pub(super) struct Peers {
    hello: Hello,
    links: Arc<Mutex<HashMap<String, Link>>>,
}

impl Peers {
    pub(super) fn new(hello: Hello) -> Peers {
        Peers { hello, links: Arc::default() }
    }

    pub(super) fn send(&self, runtime: &Handle, address: String, message: Bytes) {
        let mut links = self.links.lock();
        let link = links.entry(address).or_insert_with_key(|address| {
            runtime.spawn(self.clone().maintain(address.clone()));
            Link::default()
        });
        link.idle_pings = 0;
        match &link.conn {
            Some(conn) if !conn.is_closed() => transmit(conn, message),
            Some(_) | None => {
                if link.queue.len() == QUEUE_MAX {
                    link.queue.pop_front();
                }
                link.queue.push_back(message);
            }
        }
    }

    /// Opens a separate connection to a master.
    pub(super) async fn dial(&self, address: &str) -> anyhow::Result<Conn> {
        Ok(Conn::dial(&Endpoint::parse(address, port::MASTER)?, &self.hello, DIAL_TIMEOUT).await?.0)
    }

    async fn maintain(self, address: String) {
        let mut last_failure = String::new();
        loop {
            match self.dial(&address).await {
                Ok(conn) => {
                    last_failure.clear();
                    self.with_link(&address, |link| {
                        link.queue.drain(..).for_each(|message| transmit(&conn, message));
                        link.conn = Some(conn.clone());
                    });
                    self.watch(&address, &conn).await;
                    conn.close();
                }
                Err(error) => {
                    if last_failure != error.to_string() {
                        last_failure = error.to_string();
                        log::info!("cannot reach the master at {address}: {last_failure}");
                    }
                    self.with_link(&address, |link| link.queue.clear());
                }
            }
            sleep(REDIAL).await;
            let mut links = self.links.lock();
            if links.get(&address).is_none_or(|link| link.queue.is_empty()) {
                links.remove(&address);
                return;
            }
        }
    }

    /// Returns when the connection has closed, is dead, or is unused.
    async fn watch(&self, address: &str, conn: &Conn) {
        while tokio::time::timeout(PING_EVERY, conn.wait_closed()).await.is_err() {
            let idle_pings = self.with_link(address, |link| {
                link.idle_pings += 1;
                link.idle_pings
            });
            let ping = conn.call_frame(Outgoing::new(Op::Ping), PING_TIMEOUT);
            if idle_pings > IDLE_PINGS || matches!(ping.await, Err(CallError::Deadline)) {
                return;
            }
        }
    }

    fn with_link<T>(&self, address: &str, change: impl FnOnce(&mut Link) -> T) -> T {
        change(self.links.lock().entry(address.to_owned()).or_default())
    }
}

fn transmit(conn: &Conn, message: Bytes) {
    if let Err(error) = conn.notify(Outgoing::new(Op::Replicate).with_meta(message)) {
        log::debug!("dropped a message for the master at {}: {error}", conn.peer().addr);
    }
}
