//! The additional connections that carry large requests to a busy chunk server.
//!
//! They keep a stream away from the main connection, so that small requests do not queue behind it. They also lift two limits of
//! one connection: a single task decrypts and serves it, and the kernel's buffers bound its data in flight to a few MiB.
//!
//! No request waits for a dial. Until the first connection is ready, the main one carries large requests too.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::conn::{Conn, ConnError};

/// The size from which a request or its reply is large.
pub(super) const LARGE_BYTES: usize = 256 << 10;
/// The large data after which the first connection is worth its handshake.
const FIRST_AFTER_BYTES: u64 = 2 << 20;
const CONNECTIONS_MAX: usize = 8;
/// From this round trip on, a connection's buffers limit it before its task does.
const FAR: Duration = Duration::from_millis(2);
/// The requests in flight that exceed those buffers.
const FAR_BACKLOG: usize = 4;
/// A near peer gets another connection for each multiple of this rate. At lower rates the link is the limit, and more
/// connections would only take it from other clients.
const BYTES_PER_S_EACH: u64 = 100_000_000;
/// The period over which the rate is measured.
const PERIOD: Duration = Duration::from_millis(100);
/// A connection that is unused for this long is closed, before a server at its limit would evict it.
const IDLE: Duration = Duration::from_secs(10);
/// The interval of the checks for that.
const CHECK: Duration = Duration::from_secs(1);
/// The pause after a failed dial.
const BACKOFF: Duration = Duration::from_secs(5);

/// The bulk connections that belong to one main connection. They end after it, and lead to the same process.
#[derive(Debug)]
pub(super) struct Bulk {
    pub(super) main: Conn,
    /// No other lock is taken under it.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    open: Vec<Open>,
    dialling: usize,
    dial_after: Instant,
    /// Each large request on the main connection holds a clone.
    on_main: Arc<()>,
    /// Large data since the last connection was closed.
    bytes: u64,
    /// The start of the current period, and `bytes` at that time.
    period: (Instant, u64),
    demand: Demand,
}

#[derive(Debug)]
struct Open {
    conn: Conn,
    /// Each request in flight holds a clone.
    users: Arc<()>,
    used: Instant,
}

/// The measurements of the last period.
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    bytes_per_s: u64,
    round_trip: Duration,
    workers: usize,
}

impl Demand {
    fn connections(self, in_flight: usize) -> usize {
        let by_rate = usize::try_from(1 + self.bytes_per_s / BYTES_PER_S_EACH).unwrap_or(usize::MAX);
        let near = in_flight.min(self.workers).min(by_rate);
        // All at once, because each needs many round trips to reach its speed, and holds up the stream until then.
        if self.round_trip >= FAR && in_flight >= FAR_BACKLOG {
            CONNECTIONS_MAX
        } else {
            near.clamp(1, CONNECTIONS_MAX)
        }
    }
}

/// The connection for one large request.
#[derive(Debug)]
pub(super) struct Choice {
    pub(super) conn: Conn,
    /// The caller must run [`Bulk::add`].
    pub(super) needs_another: bool,
    _user: Arc<()>,
}

fn users(token: &Arc<()>) -> usize {
    Arc::strong_count(token) - 1
}

impl Bulk {
    pub(super) fn new(main: Conn) -> Bulk {
        let now = Instant::now();
        let state = State {
            open: Vec::new(),
            dialling: 0,
            dial_after: now,
            on_main: Arc::default(),
            bytes: 0,
            period: (now, 0),
            demand: Demand { round_trip: main.round_trip(), ..Demand::default() },
        };
        Bulk { main, state: Mutex::new(state) }
    }

    /// Chooses the connection with the fewest requests. Ties go to the oldest, so that surplus connections become idle.
    pub(super) fn choose(&self, bytes: usize) -> Choice {
        let (now, mut state) = (Instant::now(), self.state.lock());
        state.bytes += bytes as u64;
        let (began, before) = state.period;
        if now >= began + PERIOD {
            let ms = u64::try_from((now - began).as_millis()).unwrap_or(u64::MAX);
            state.demand = Demand {
                bytes_per_s: state.bytes.saturating_sub(before).saturating_mul(1000) / ms,
                round_trip: self.main.round_trip(),
                workers: tokio::runtime::Handle::current().metrics().num_workers(),
            };
            state.period = (now, state.bytes);
        }
        let live = state.open.iter_mut().filter(|open| !open.conn.is_closed());
        let chosen = live.min_by_key(|open| users(&open.users)).map(|open| {
            open.used = now;
            (open.conn.clone(), Arc::clone(&open.users))
        });
        let (conn, user) = chosen.unwrap_or_else(|| (self.main.clone(), Arc::clone(&state.on_main)));
        let in_flight =
            users(&state.on_main) + state.open.iter().map(|open| users(&open.users)).sum::<usize>();
        let needs_another = state.bytes > FIRST_AFTER_BYTES
            && now >= state.dial_after
            && state.open.len() + state.dialling < state.demand.connections(in_flight);
        state.dialling += usize::from(needs_another);
        Choice { conn, needs_another, _user: user }
    }

    /// Adds the connection that `dial` makes, and closes it once it is no longer needed.
    pub(super) async fn add(self: Arc<Self>, dial: impl Future<Output = Result<Conn, ConnError>>) {
        let dialled = dial.await.inspect_err(|error| log::debug!("cannot open a bulk connection: {error}"));
        let (ours, now) = (self.main.peer(), Instant::now());
        let is_same = |conn: &&Conn| conn.peer().boot() == ours.boot() && conn.peer().authn == ours.authn;
        let added = {
            let mut state = self.state.lock();
            state.dialling -= 1;
            let added = dialled.as_ref().ok().filter(is_same).filter(|_| !self.main.is_closed());
            match added {
                Some(conn) => state.open.push(Open { conn: conn.clone(), users: Arc::default(), used: now }),
                None => state.dial_after = now + BACKOFF,
            }
            added
        };
        if let Some(conn) = added {
            while !self.remove_if_unneeded(conn) {
                _ = timeout(CHECK, conn.wait_closed()).await;
            }
        }
        dialled.iter().for_each(Conn::close);
    }

    /// Returns whether it has removed the connection. Requests in flight may finish even after the main connection has closed,
    /// because a server may evict that one for being idle.
    fn remove_if_unneeded(&self, conn: &Conn) -> bool {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let Some(at) = state.open.iter().position(|open| open.conn.id() == conn.id()) else { return true };
        let open = &mut state.open[at];
        if users(&open.users) > 0 {
            open.used = now;
        }
        let is_idle = users(&open.users) == 0 && (now >= open.used + IDLE || self.main.is_closed());
        if !is_idle && !conn.is_closed() {
            return false;
        }
        state.open.remove(at);
        if state.open.is_empty() {
            (state.bytes, state.period) = (0, (now, 0));
        }
        true
    }

    /// Closes all connections, including the main one.
    pub(super) fn close(&self) {
        self.main.close();
        let open = std::mem::take(&mut self.state.lock().open);
        open.iter().for_each(|open| open.conn.close());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_follow_workers_and_rate_nearby_and_the_backlog_far_away() {
        let connections = |workers, mb_per_s: u64, round_trip_us, in_flight| {
            let round_trip = Duration::from_micros(round_trip_us);
            Demand { bytes_per_s: mb_per_s * 1_000_000, round_trip, workers }.connections(in_flight)
        };
        assert_eq!(connections(1, 1000, 100, 64), 1, "a small machine");
        assert_eq!(connections(16, 60, 100, 64), 1, "a slow link");
        assert_eq!(connections(16, 1000, 100, 1), 1, "one request at a time");
        assert_eq!(connections(16, 350, 100, 64), 4);
        assert_eq!(connections(16, 5000, 100, 64), CONNECTIONS_MAX);
        assert_eq!([1999, 2000].map(|us| connections(1, 10, us, 4)), [1, CONNECTIONS_MAX]);
        assert_eq!(connections(1, 10, 100_000, 3), 1);
    }
}
