//! Limits the large reads in flight per server, so that they queue in the client instead of on a saturated server.
//!
//! A read that waits here can still go to a replica that is added or becomes free, and its deadline has not started.
//! Each window is sized to keep the server's latency near [`TARGET_US`], plus what a long path adds. A fast server's window never fills.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::ids::ServerNum;
use dfs_proto::units::Micros;

const TARGET_US: u64 = 250_000;
/// The round trips that a large reply can take on a new connection, without any queue at the server.
pub(crate) const SLOW_START_TRIPS: u32 = 12;
const INITIAL_BYTES: u64 = 2 << 20;
/// A measured latency is valid for this long.
const LATENCY_VALID_MS: u64 = 5_000;

#[derive(Debug, Default)]
pub(crate) struct ReadWindows {
    servers: BTreeMap<ServerNum, Window>,
    /// The servers that each waiting read can use, in order of arrival.
    waiting: BTreeMap<u64, Vec<ServerNum>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Window {
    in_flight: u64,
    /// `None` until the first reply.
    limit: Option<u64>,
    latency_us: u64,
    replied: Micros,
    /// When `in_flight` last rose from zero.
    busy_since: Micros,
}

/// A read that occupies part of a window.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) server: ServerNum,
    bytes: u64,
    /// Bytes in flight when it was sent, including its own.
    queued: u64,
    at: Micros,
}

impl Sent {
    /// Returns whether the read has taken long enough for the network's round trip to affect the window.
    pub(crate) fn is_slow(&self, now: Micros) -> bool {
        now.0.saturating_sub(self.at.0) >= TARGET_US / 4
    }
}

impl ReadWindows {
    /// Returns whether the server's window has space that no earlier read is waiting for.
    pub(crate) fn admits(&self, server: ServerNum, ticket: u64) -> bool {
        let has_space = |window: &Window| window.in_flight < window.limit.unwrap_or(INITIAL_BYTES);
        self.servers.get(&server).is_none_or(has_space)
            && !self.waiting.range(..ticket).any(|(_, servers)| servers.contains(&server))
    }

    pub(crate) fn enqueue(&mut self, ticket: u64, servers: Vec<ServerNum>) {
        self.waiting.insert(ticket, servers);
    }

    pub(crate) fn dequeue(&mut self, ticket: u64) {
        self.waiting.remove(&ticket);
    }

    pub(crate) fn start(&mut self, server: ServerNum, bytes: u64, now: Micros) -> Sent {
        let window = self.servers.entry(server).or_default();
        if window.in_flight == 0 {
            window.busy_since = now;
        }
        window.in_flight += bytes;
        Sent { server, bytes, queued: window.in_flight, at: now }
    }

    /// Ends a read. `replied` is when its data arrived, if it did.
    pub(crate) fn finish(&mut self, sent: Sent, replied: Option<Micros>, round_trip: Duration) {
        let window = self.servers.entry(sent.server).or_default();
        window.in_flight = window.in_flight.saturating_sub(sent.bytes);
        if let Some(now) = replied {
            (window.latency_us, window.replied) = (now.0.saturating_sub(sent.at.0), now);
            let target_us =
                TARGET_US + u64::try_from((round_trip * SLOW_START_TRIPS).as_micros()).unwrap_or(0);
            window.limit = Some((sent.queued.saturating_mul(target_us) / window.latency_us.max(1)).max(1));
        }
    }

    /// Returns the latency that queueing explains for a read at `server`: its own recent latency, or that of the
    /// fastest alternative if that is higher.
    pub(crate) fn expected_us(
        &self,
        server: ServerNum,
        others: impl Iterator<Item = ServerNum>,
        now: Micros,
    ) -> u64 {
        let recent = |window: &Window| {
            if now.ms_since(window.replied) < LATENCY_VALID_MS { window.latency_us } else { 0 }
        };
        let current = |window: &Window| {
            let since = if window.in_flight > 0 { window.busy_since.max(window.replied) } else { now };
            recent(window).max(now.0.saturating_sub(since.0))
        };
        let fastest = others.map(|other| self.servers.get(&other).map_or(0, current)).min();
        self.servers.get(&server).map_or(0, recent).max(fastest.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: ServerNum = ServerNum(1);
    const B: ServerNum = ServerNum(2);
    const MIB: u64 = 1 << 20;

    #[test]
    fn window_follows_latency_and_always_admits_one_read() {
        for (latency_ms, round_trip_ms, reads) in [(10, 0, 25), (100, 0, 3), (4_000, 0, 1), (300, 300, 13)] {
            let mut windows = ReadWindows::default();
            let sent = windows.start(A, MIB, Micros(0));
            windows.finish(sent, Some(Micros(latency_ms * 1000)), Duration::from_millis(round_trip_ms));
            let admitted =
                std::iter::from_fn(|| windows.admits(A, 0).then(|| windows.start(A, MIB, Micros(0))));
            assert_eq!(admitted.count(), reads);
        }
    }

    #[test]
    fn earlier_reads_go_first_on_their_own_servers() {
        let mut windows = ReadWindows::default();
        windows.enqueue(5, vec![A]);
        assert_eq!(
            [(A, 5), (A, 6), (B, 6)].map(|(at, ticket)| windows.admits(at, ticket)),
            [true, false, true]
        );
        windows.dequeue(5);
        assert!(windows.admits(A, 6));
    }

    #[test]
    fn delay_is_expected_only_if_the_alternative_is_slow_too() {
        let mut windows = ReadWindows::default();
        windows.start(A, MIB, Micros(0));
        assert_eq!(windows.expected_us(A, [B].into_iter(), Micros(900_000)), 0);
        windows.start(B, MIB, Micros(0));
        assert_eq!(windows.expected_us(A, [B].into_iter(), Micros(900_000)), 900_000);
    }
}
