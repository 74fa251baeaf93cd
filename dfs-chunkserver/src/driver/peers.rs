//! The addresses of the other chunk servers, and the connections to them.
//!
//! The master supplies the addresses. They are fetched again when a server is unknown or unreachable at its address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::chunk::{
    AskMend, Committed, ForwardKind, ForwardMeta, ForwardSync, ForwardSyncChunk, Member, Synced,
    entries_from_bytes, flag_durable, is_durable,
};
use dfs_proto::conn::{CallError, Conn, Handler, Hello, PeerAddr, Pool, Timeouts, resolver};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::Words;
use dfs_proto::ids::{BootId, OsBootId, ServerNum};
use dfs_proto::meta::{GetServers, Servers};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::clock;
use crate::core::io::PeerReply;
use crate::core::relay::SOURCE_LIMIT_MS;

/// The deadline for one attempt of a sync, and the longest stall of a FORWARD.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Time limit for a FORWARD that makes progress. Its blocks are locked meanwhile, so a member with a failing link must be reported.
const SLOW_FORWARD_LIMIT: Duration = Duration::from_secs(30);
/// Time limit for a learner to fetch a part. It is only a backstop: the learner replies once its sources stop making
/// progress, and no write waits for it.
const PULL_LIMIT: Duration = Duration::from_secs(120);
const DIAL_LIMIT: Duration = Duration::from_secs(2);
/// How long to wait for a new table that lists a recently joined server.
const TABLE_LIMIT: Duration = Duration::from_secs(1);
const REFETCH_PAUSE_US: u64 = 1_000_000;
/// `word0` of a FORWARD_SYNC whose reply must carry the chunk's digest in its first two words.
pub(crate) const WITH_DIGEST: u64 = 1;

/// The table of server addresses, and the connection pool.
#[derive(Debug)]
pub(crate) struct Peers {
    pool: Pool,
    os_boot: OsBootId,
    addrs: watch::Sender<BTreeMap<ServerNum, Addrs>>,
    digest: Mutex<Option<u64>>,
    /// Requests a new table, because a server was unknown or unreachable.
    pub(crate) stale: Notify,
    /// When a reply last caused such a request.
    suspected: AtomicU64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Addrs {
    /// Set only for a server under the same kernel.
    unix: Option<PeerAddr>,
    /// The advertised address, which may be a host name.
    tcp: Arc<str>,
}

/// Why a peer could not be dialled.
struct Unreachable {
    /// Its Unix socket refused the connection, which proves that the process is dead.
    dead: bool,
    why: String,
}

/// Decodes the reply to a fetch, and checks that it is complete.
fn repair_data_of(frame: &Frame) -> PeerReply {
    match entries_from_bytes(&frame.meta, frame.payload.len()) {
        Some(entries) => PeerReply::RepairData { entries, data: frame.payload.clone() },
        None => PeerReply::Refused(Status::Malformed),
    }
}

impl Peers {
    /// Creates an empty table.
    #[must_use]
    pub(crate) fn new(hello: Hello, handler: Arc<dyn Handler>, os_boot: OsBootId) -> Peers {
        Peers {
            pool: Pool::new(hello, handler, DIAL_LIMIT),
            os_boot,
            addrs: watch::Sender::default(),
            digest: Mutex::default(),
            stale: Notify::new(),
            suspected: AtomicU64::new(0),
        }
    }

    /// Sets the hello for future connections.
    pub(crate) fn set_hello(&self, hello: Hello) {
        self.pool.set_hello(hello);
    }

    /// Returns the request for the changes of the master's table.
    pub(crate) fn request(&self) -> GetServers {
        GetServers { known: *self.digest.lock() }
    }

    /// Applies the reply to the last [`Peers::request`].
    pub(crate) fn set_servers(&self, servers: &Servers) {
        resolver::prefetch(servers.list.iter().map(|server| server.tcp.as_str()));
        let table = servers.list.iter().map(|server| {
            let same_kernel = server.os_boot == self.os_boot;
            let unix = server.unix.as_ref().filter(|_| same_kernel);
            let addrs =
                Addrs { unix: unix.map(|path| PeerAddr::Unix(path.into())), tcp: server.tcp.as_str().into() };
            (server.num, addrs)
        });
        self.addrs.send_modify(|addrs| {
            if servers.base.is_none() {
                addrs.clear();
            }
            addrs.extend(table);
        });
        *self.digest.lock() = servers.digest;
    }

    fn addrs(&self, server: ServerNum) -> Option<Addrs> {
        self.addrs.borrow().get(&server).cloned()
    }

    /// Returns a server's addresses. For an unknown server, waits for a new table, so that a new server does not count
    /// as unresponsive.
    async fn find(&self, server: ServerNum) -> Option<Addrs> {
        if self.addrs(server).is_none() {
            self.stale.notify_one();
            let mut tables = self.addrs.subscribe();
            let listed = tables.wait_for(|table| table.contains_key(&server));
            tokio::time::timeout(TABLE_LIMIT, listed).await.ok()?.ok()?;
        }
        self.addrs(server)
    }

    /// Returns the existing connection, without dialling.
    fn live(&self, server: ServerNum) -> Option<Conn> {
        let addrs = self.addrs(server)?;
        let local = addrs.unix.and_then(|unix| self.pool.live(&unix));
        local.or_else(|| resolver::live(&self.pool, &addrs.tcp))
    }

    /// Returns a connection, or the failure in the form that the core takes.
    async fn conn(&self, server: ServerNum) -> Result<Conn, PeerReply> {
        if let Some(conn) = self.live(server) {
            return Ok(conn);
        }
        self.dial(server).await.map_err(|Unreachable { dead, why }| {
            log::debug!(server:%; "{why}");
            self.stale.notify_one();
            if dead { PeerReply::Dead } else { PeerReply::Unresponsive }
        })
    }

    async fn dial(&self, server: ServerNum) -> Result<Conn, Unreachable> {
        let unknown = || Unreachable { dead: false, why: "the master has not sent its address".to_owned() };
        let addrs = self.find(server).await.ok_or_else(unknown)?;
        if let Some(unix) = &addrs.unix {
            match self.pool.get(unix).await {
                Ok(conn) => return Ok(conn),
                Err(error) if error.proves_death() => {
                    return Err(Unreachable { dead: true, why: error.to_string() });
                }
                Err(error) => log::debug!("{error}"),
            }
        }
        let conn = resolver::get(&self.pool, &addrs.tcp).await;
        conn.map_err(|error| Unreachable { dead: false, why: error.to_string() })
    }

    /// Resolves the server's name again in the background.
    fn refresh(&self, server: ServerNum) {
        if let Some(addrs) = self.addrs(server) {
            resolver::refresh(&addrs.tcp);
        }
    }

    /// Pings the servers concurrently, for `dfs doctor`. Returns the incarnation that replied for each.
    pub(crate) async fn probe(&self, servers: &[ServerNum]) -> Vec<Result<BootId, String>> {
        // Fetch the table first, or a server that has just moved would be reported as unreachable.
        let mut tables = self.addrs.subscribe();
        self.stale.notify_one();
        _ = tokio::time::timeout(TABLE_LIMIT, tables.changed()).await;
        futures_util::future::join_all(servers.iter().map(|server| self.ping(*server))).await
    }

    async fn ping(&self, server: ServerNum) -> Result<BootId, String> {
        self.refresh(server);
        let conn = self.dial(server).await.map_err(|error| error.why)?;
        conn.call_frame(Outgoing::new(Op::Ping), CALL_LIMIT).await.map_err(|error| error.to_string())?;
        conn.peer().boot().ok_or_else(|| "the peer did not identify itself".to_owned())
    }

    /// Sends a FORWARD and waits for its reply.
    pub(crate) async fn forward(
        &self,
        to: Member,
        meta: ForwardMeta,
        payload: Bytes,
        durable: bool,
    ) -> PeerReply {
        let words = Words {
            word0: meta.chunk.0,
            word1: dfs_proto::chunk::version_word(meta.version, meta.config),
            word2: meta.ranges.first().map_or(0, |range| range.offset),
            word3: 0,
        };
        let out = flag_durable(Outgoing::new(Op::Forward).with_words(words), durable);
        let out = out.with_meta(Bytes::from(meta.to_bytes())).with_payload(payload);
        let timeouts = match meta.kind {
            ForwardKind::Pull => Timeouts::fixed(PULL_LIMIT),
            ForwardKind::Fetch => Timeouts::while_moving(CALL_LIMIT),
            // It opens a backfill with a seed, which the learner may have to copy. No write waits for that.
            ForwardKind::Zero if meta.create == [to] && meta.op.0 == 0 && meta.session.0 != 0 => {
                Timeouts::fixed(SLOW_FORWARD_LIMIT)
            }
            _ => Timeouts { stall: CALL_LIMIT, total: SLOW_FORWARD_LIMIT },
        };
        let bytes = match meta.kind {
            ForwardKind::Fetch => meta.ranges.iter().map(|range| range.len as usize).sum(),
            _ => out.payload.len(),
        };
        match self.call(to.server, (out, bytes), timeouts).await {
            Ok(frame) if !frame.meta.is_empty() => repair_data_of(&frame),
            Ok(frame) if !frame.payload.is_empty() => PeerReply::Compared(frame.payload),
            Ok(frame) if is_durable(&frame.header) => PeerReply::Durable,
            Ok(_) => PeerReply::Ok,
            Err(reply) => reply,
        }
    }

    /// Sends a FORWARD_SYNC and waits for its reply.
    pub(crate) async fn sync(&self, to: Member, chunks: Vec<ForwardSyncChunk>, digest: bool) -> PeerReply {
        let Ok(out) = Outgoing::request(&ForwardSync { chunks }) else {
            return PeerReply::Refused(Status::Malformed);
        };
        let words = Words { word0: if digest { WITH_DIGEST } else { 0 }, ..Words::default() };
        let frame = match self.call(to.server, (out.with_words(words), 0), Timeouts::fixed(CALL_LIMIT)).await
        {
            Ok(frame) => frame,
            Err(reply) => return reply,
        };
        match frame.decode::<Synced>() {
            Ok(Synced { results }) => {
                let Words { word0, word1, .. } = frame.header.words;
                let digest = digest.then_some(u128::from(word1) << 64 | u128::from(word0));
                PeerReply::Synced { results, digest }
            }
            Err(error) => {
                log::warn!("{error}");
                PeerReply::Refused(Status::Malformed)
            }
        }
    }

    /// Reads the source of a range copy, which may be this server. Returns `None` on a refusal or timeout.
    pub(crate) async fn read(&self, from: ServerNum, out: Outgoing) -> Option<Frame> {
        let limit = Duration::from_millis(SOURCE_LIMIT_MS);
        let bytes = out.words.word3 as usize;
        tokio::time::timeout(limit, self.call(from, (out, bytes), Timeouts::fixed(limit))).await.ok()?.ok()
    }

    async fn call(
        &self,
        to: ServerNum,
        (out, bytes): (Outgoing, usize),
        timeouts: Timeouts,
    ) -> Result<Frame, PeerReply> {
        let conn = self.conn(to).await?;
        let reply = self.pool.transfer(&conn, (out, bytes), timeouts).await;
        reply.inspect_err(|_| self.refresh(to)).map_err(|error| match error {
            CallError::Status(status, _) => {
                if status == Status::NotServing {
                    self.suspect_stale_table();
                }
                PeerReply::Refused(status)
            }
            CallError::Deadline | CallError::Closed | CallError::Connect(_) => PeerReply::Unresponsive,
            CallError::Decode(_) | CallError::Encode(_) | CallError::TooLong(_) => {
                PeerReply::Refused(Status::Malformed)
            }
        })
    }

    /// Requests a new table, because the member may have moved and another process may have its address. This is
    /// rate-limited, because usually the member is only starting.
    fn suspect_stale_table(&self) {
        let now_us = clock::now().0;
        let last = self.suspected.load(Ordering::Relaxed);
        if now_us.saturating_sub(last) >= REFETCH_PAUSE_US {
            self.suspected.store(now_us, Ordering::Relaxed);
            self.stale.notify_one();
        }
    }

    /// Sends a commit notice, if a connection exists. A member that misses it gets the commit with the next write.
    pub(crate) fn committed(&self, to: Member, message: Committed) {
        let Some(conn) = self.live(to.server) else { return };
        match Outgoing::request(&message).map(|out| conn.notify(out)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => log::debug!("cannot send a commit notice to {}: {error}", to.server),
            Err(error) => log::error!("{error}"),
        }
    }

    /// Requests block repair from a primary. The core repeats a request that is lost.
    pub(crate) async fn request_repair(&self, to: Member, request: AskMend) {
        let Ok(conn) = self.conn(to.server).await else { return };
        match Outgoing::request(&request).map(|out| conn.notify(out)) {
            Ok(Ok(())) => {}
            Ok(Err(error)) => log::debug!("cannot request block repair from {}: {error}", to.server),
            Err(error) => log::error!("{error}"),
        }
    }

    /// Closes all connections.
    pub(crate) fn close(&self) {
        self.pool.close_all();
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::conn::{CallsOnly, Role};
    use dfs_proto::ids::ServerId;
    use dfs_proto::meta::ServerAddr;

    use super::*;

    #[tokio::test]
    async fn new_server_is_dialled_after_the_table_is_refetched() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (num, os_boot, tcp) = (ServerNum(3), OsBootId(1), listener.local_addr().unwrap().to_string());
        let list = vec![ServerAddr { num, id: ServerId(3), tcp, unix: None, os_boot }];
        let peers = Peers::new(Hello::new(Role::ChunkServer, "cs", None), Arc::new(CallsOnly), os_boot);
        let master = async {
            peers.stale.notified().await;
            peers.set_servers(&Servers { epoch: 2, list, base: None, digest: None });
            listener.accept().await.unwrap()
        };
        tokio::select! {
            biased;
            found = peers.conn(num) => panic!("the dial ended early: {:?}", found.err()),
            _ = master => {}
        }
    }
}
