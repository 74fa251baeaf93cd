//! Bounds the number of accepted connections, for RPC listeners and the admin port.
//!
//! At the limit, a new connection evicts the least recently used one, so idle connections cannot lock callers out.
//! A connection with a request in flight is never evicted.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

/// Time for a new connection to send its first request before it can be evicted.
const GRACE: Duration = Duration::from_millis(25);
/// Minimum interval between warnings about a full table.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the process's current limit of open files.
#[must_use]
pub fn descriptor_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// Records when a connection was last used.
#[derive(Debug)]
pub struct Activity {
    accepted: Instant,
    /// Microseconds after `accepted`, or 0 if never used.
    used_us: AtomicU64,
    in_flight: AtomicUsize,
    evicted: Notify,
}

impl Activity {
    /// Restarts the idle time.
    pub fn touch(&self) {
        let elapsed = u64::try_from(self.accepted.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.used_us.store(elapsed.max(1), Relaxed);
    }

    /// Protects the connection until the matching [`Activity::end_request`].
    pub fn begin_request(&self) {
        self.in_flight.fetch_add(1, Relaxed);
    }

    /// Records a reply.
    pub fn end_request(&self) {
        self.touch();
        self.in_flight.fetch_sub(1, Relaxed);
    }

    /// Returns when the owner must close the connection.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Returns once the connection has been idle for `limit`, counting from this call at the earliest.
    pub async fn idle_for(&self, limit: Duration) {
        let mut left = limit;
        while !left.is_zero() {
            sleep(left).await;
            left = self.idle_since().map_or(limit, |since| limit.saturating_sub(since.elapsed()));
        }
    }

    fn idle_since(&self) -> Option<Instant> {
        let is_idle = self.in_flight.load(Relaxed) == 0;
        is_idle.then(|| self.accepted + Duration::from_micros(self.used_us.load(Relaxed)))
    }

    fn evictable_at(&self, keep_used: Duration) -> Option<Instant> {
        let keep = if self.used_us.load(Relaxed) == 0 { GRACE } else { keep_used.max(GRACE) };
        Some(self.idle_since()? + keep)
    }
}

/// A bounded table of accepted connections.
#[derive(Debug)]
pub struct ConnLimit {
    name: &'static str,
    max: usize,
    keep_used: Duration,
    permits: Arc<Semaphore>,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    next_id: u64,
    open: HashMap<u64, Arc<Activity>>,
    warned: Option<Instant>,
}

/// One connection's entry in a [`ConnLimit`]. Drop it after closing the socket.
#[derive(Debug)]
pub struct Admission {
    /// Updated by the connection's owner.
    pub activity: Arc<Activity>,
    id: u64,
    limit: Arc<ConnLimit>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl ConnLimit {
    /// Creates a table of `max` connections. Each is safe from eviction for `keep_used` after a request.
    #[must_use]
    pub fn new(name: &'static str, max: usize, keep_used: Duration) -> Arc<ConnLimit> {
        let permits = Arc::new(Semaphore::new(max));
        Arc::new(ConnLimit { name, max, keep_used, permits, table: Mutex::default() })
    }

    /// Admits a connection, evicting another if necessary. Waits while all are in use.
    pub async fn admit(self: &Arc<Self>) -> Admission {
        let permit = loop {
            if self.permits.available_permits() == 0 {
                self.warn_full();
                self.evict_one();
            }
            if let Ok(permit) = timeout(GRACE, Arc::clone(&self.permits).acquire_owned()).await {
                break permit.ok();
            }
        };
        let activity = Arc::new(Activity {
            accepted: Instant::now(),
            used_us: AtomicU64::new(0),
            in_flight: AtomicUsize::new(0),
            evicted: Notify::new(),
        });
        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.open.insert(id, Arc::clone(&activity));
        Admission { activity, id, limit: Arc::clone(self), _permit: permit }
    }

    /// Evicts the least recently used idle connection, if there is one.
    pub fn evict_one(&self) {
        let mut table = self.table.lock();
        let idle = table.open.iter().filter_map(|(id, open)| Some((open.evictable_at(self.keep_used)?, *id)));
        let oldest = idle.min().filter(|(at, _)| *at <= Instant::now());
        if let Some(victim) = oldest.and_then(|(_, id)| table.open.remove(&id)) {
            victim.evicted.notify_one();
        }
    }

    fn warn_full(&self) {
        let mut table = self.table.lock();
        if table.warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            table.warned = Some(Instant::now());
            drop(table);
            log::warn!("reached the limit of {} {} connections; closing idle ones", self.max, self.name);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.limit.table.lock().open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn eviction_spares_busy_and_recently_used_connections() {
        let limit = ConnLimit::new("test", 3, Duration::from_secs(3600));
        let (busy, used, idle) = (limit.admit().await, limit.admit().await, limit.admit().await);
        busy.activity.begin_request();
        used.activity.touch();
        let close = async move {
            idle.activity.evicted().await;
            drop(idle);
        };
        let (new, ()) = tokio::join!(limit.admit(), close);
        new.activity.touch();
        assert!(timeout(GRACE * 4, limit.admit()).await.is_err());
        for kept in [busy, used, new] {
            assert!(kept.activity.evicted().now_or_never().is_none());
        }
    }

    #[tokio::test]
    async fn request_in_flight_prevents_expiry() {
        let open = ConnLimit::new("test", 1, GRACE).admit().await;
        open.activity.begin_request();
        assert!(timeout(GRACE * 4, open.activity.idle_for(GRACE)).await.is_err());
        open.activity.end_request();
        open.activity.idle_for(GRACE).await;
    }
}
