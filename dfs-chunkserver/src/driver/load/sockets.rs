//! Reads the kernel's TCP statistics for connections to other hosts.
//!
//! Acknowledged bytes give the link's real throughput, which socket buffers hide from the process. Round-trip times
//! show queueing even when replies are too small to fill a buffer.
//!
//! A busy peer has several connections. They count as one, because its own link may be what limits them all.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use dfs_proto::conn::{Conn, PeerAddr, PeerSaid, Role};
use rustix::net::sockopt;

/// A round trip that exceeds the connection's minimum by less than this is jitter.
const QUEUEING_US: u32 = 1_000;
/// A connection that moves less in a period is idle. Delayed ACKs dominate its round-trip time.
const ACTIVE_BYTES: u64 = 64 << 10;
/// Unsent bytes from which a connection is waiting for the network.
const BACKLOG_BYTES: u32 = 32 << 10;

/// The bulk data that this server sends on a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Traffic {
    Reads,
    /// Replies to another server's fetches.
    Backfill,
    /// Writes forwarded to another server.
    Writes,
}

/// Network activity during one period.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Activity {
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    /// Peers that were sent data, and those of them whose data queued in the network.
    pub(crate) active: usize,
    pub(crate) queued: usize,
    /// Total time for which the queued peers had unacknowledged data that the peer was ready to receive.
    pub(crate) queued_us: u64,
    /// Median queueing delay of the queued peers.
    pub(crate) delay_us: u32,
}

#[derive(Debug)]
struct Socket {
    conn: Conn,
    peer: IpAddr,
    traffic: Traffic,
    last: Counters,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    received: u64,
    acked: u64,
    busy_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Sockets {
    open: BTreeMap<u64, Socket>,
}

impl Sockets {
    pub(crate) fn add(&mut self, conn: &Conn) {
        let traffic = match &conn.peer().said {
            PeerSaid::Hello(hello) if hello.role == Role::ChunkServer => Traffic::Backfill,
            PeerSaid::Hello(_) => Traffic::Reads,
            PeerSaid::Welcome(_) => Traffic::Writes,
        };
        if let (Some(_), PeerAddr::Tcp(peer)) = (link_address(conn), &conn.peer().addr) {
            if traffic != Traffic::Reads {
                avoid_bbr(conn);
            }
            let socket = Socket { conn: conn.clone(), peer: peer.ip(), traffic, last: Counters::default() };
            self.open.insert(conn.id(), socket);
        }
    }

    pub(crate) fn remove(&mut self, conn: &Conn) {
        self.open.remove(&conn.id());
    }

    /// Returns whether the connection crosses the network link.
    pub(crate) fn contains(&self, conn_id: u64) -> bool {
        self.open.contains_key(&conn_id)
    }

    /// Counts the peers for which traffic of a kind is waiting for the network now.
    pub(crate) fn backlogged(&self, traffic: Traffic) -> usize {
        let waits = |socket: &&Socket| {
            let info = socket.conn.tcp_info();
            info.is_some_and(|info| info.tcpi_notsent_bytes >= BACKLOG_BYTES && info.tcpi_snd_wnd > 0)
        };
        let sockets = self.open.values().filter(|socket| socket.traffic == traffic);
        sockets.filter(waits).map(|socket| socket.peer).collect::<BTreeSet<_>>().len()
    }

    /// Returns the activity since the previous call.
    pub(crate) fn sample(&mut self) -> Activity {
        // For each active peer, the busy time and the delay of its busiest connection whose data queued.
        let (mut activity, mut peers) = (Activity::default(), BTreeMap::<IpAddr, Option<(u64, u32)>>::new());
        for socket in self.open.values_mut() {
            let Some(info) = socket.conn.tcp_info() else { continue };
            let busy_us = info.tcpi_busy_time.saturating_sub(info.tcpi_rwnd_limited);
            let now = Counters { received: info.tcpi_bytes_received, acked: info.tcpi_bytes_acked, busy_us };
            let last = std::mem::replace(&mut socket.last, now);
            let sent = now.acked.saturating_sub(last.acked);
            activity.bytes_in += now.received.saturating_sub(last.received);
            activity.bytes_out += sent;
            if sent < ACTIVE_BYTES {
                continue;
            }
            let queued = peers.entry(socket.peer).or_default();
            let delay_us = info.tcpi_rtt.saturating_sub(info.tcpi_min_rtt);
            // A policer drops packets instead of delaying them, and the queue forms in the socket.
            if delay_us >= QUEUEING_US || info.tcpi_notsent_bytes >= BACKLOG_BYTES {
                *queued = (*queued).max(Some((busy_us.saturating_sub(last.busy_us), delay_us)));
            }
        }
        let mut delays: Vec<u32> = peers.values().flatten().map(|(_, delay_us)| *delay_us).collect();
        delays.sort_unstable();
        Activity {
            active: peers.len(),
            queued: delays.len(),
            queued_us: peers.values().flatten().map(|(busy_us, _)| busy_us).sum(),
            delay_us: delays.get(delays.len() / 2).copied().unwrap_or(0),
            ..activity
        }
    }
}

/// Returns the local address of a connection to another host.
pub(crate) fn link_address(conn: &Conn) -> Option<IpAddr> {
    let PeerAddr::Tcp(peer) = &conn.peer().addr else { return None };
    let local = SocketAddr::try_from(rustix::net::getsockname(conn.socket()).ok()?).ok()?.ip().to_canonical();
    (!local.is_loopback() && local != peer.ip().to_canonical()).then_some(local)
}

/// Switches a connection between servers from BBR to a loss-based algorithm.
///
/// BBR sizes its window by the minimum round trip, which is microseconds on a LAN. Once readers build a queue in either
/// direction, a replication stream collapses to a few packets per round trip and its writes time out.
fn avoid_bbr(conn: &Conn) {
    let socket = conn.socket();
    if sockopt::tcp_congestion(socket).is_ok_and(|name| name.starts_with("bbr")) {
        // An unprivileged process may be limited to reno.
        let set = sockopt::set_tcp_congestion(socket, "cubic")
            .or_else(|_| sockopt::set_tcp_congestion(socket, "reno"));
        if let Err(error) = set {
            log::debug!("cannot change the congestion control towards {}: {error}", conn.peer().addr);
        }
    }
}
