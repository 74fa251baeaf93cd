//! Applies [`LinkShare`] to the server's sockets. Without recent backfills or forwarded writes, a read costs three atomic
//! loads here.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use dfs_proto::conn::Conn;
use dfs_proto::units::Micros;
use parking_lot::Mutex;

use super::share::{LinkShare, ReadId};
use super::sockets::{Activity, Sockets, Traffic};

/// Sockets are checked for a backlog for this long after priority data was queued on one.
const WATCH_MS: u64 = 5_000;
/// Shortest interval between two checks.
const CHECK_MS: u64 = 20;

#[derive(Debug, Default)]
pub(crate) struct NetworkLink {
    backfill_until: AtomicU64,
    backfill_sources: AtomicUsize,
    writes_until: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    sockets: Sockets,
    share: LinkShare,
    next_check: Micros,
}

impl NetworkLink {
    pub(crate) fn opened(&self, conn: &Conn) {
        self.state.lock().sockets.add(conn);
    }

    pub(crate) fn closed(&self, conn: &Conn) {
        self.state.lock().sockets.remove(conn);
    }

    pub(super) fn sample(&self) -> Activity {
        self.state.lock().sockets.sample()
    }

    pub(super) fn backfill_queued(&self, now: Micros, sources: usize) {
        self.backfill_sources.store(sources, Ordering::Relaxed);
        self.backfill_until.store(now.plus_ms(WATCH_MS).0, Ordering::Relaxed);
    }

    pub(super) fn write_queued(&self, now: Micros) {
        self.writes_until.store(now.plus_ms(WATCH_MS).0, Ordering::Relaxed);
    }

    pub(super) fn read_delay(
        &self,
        now: Micros,
        conn_id: u64,
        bytes: usize,
        bytes_per_s: u64,
    ) -> Option<Duration> {
        if now.0 >= self.backfill_until.load(Ordering::Relaxed).max(self.writes_until.load(Ordering::Relaxed))
        {
            return None;
        }
        self.with_share(now, conn_id, |share| share.read_delay(now, bytes, bytes_per_s))?
    }

    /// Returns whether a read should go to another replica. `is_raised` is only evaluated while writes are forwarded.
    pub(crate) fn deflects(
        &self,
        now: Micros,
        conn_id: u64,
        read: ReadId,
        is_raised: impl FnOnce() -> bool,
    ) -> bool {
        now.0 < self.writes_until.load(Ordering::Relaxed)
            && is_raised()
            && self.with_share(now, conn_id, |share| share.deflects(now, read)) == Some(true)
    }

    /// Runs `decide` with current backlogs. Returns `None` for a local connection, which does not use the link.
    fn with_share<T>(
        &self,
        now: Micros,
        conn_id: u64,
        decide: impl FnOnce(&mut LinkShare) -> T,
    ) -> Option<T> {
        let State { sockets, share, next_check } = &mut *self.state.lock();
        if now >= *next_check {
            *next_check = now.plus_ms(CHECK_MS);
            let learners = sockets.backlogged(Traffic::Backfill);
            if learners > 0 && now.0 < self.backfill_until.load(Ordering::Relaxed) {
                share.backfill_waits(now, learners, self.backfill_sources.load(Ordering::Relaxed));
            }
            share.check_writes(now, sockets.backlogged(Traffic::Writes) > 0);
        }
        sockets.contains(conn_id).then(|| decide(share))
    }
}
