//! Notices a slow or hanging cache disk, and reports the cache's problems without flooding the log.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use dfs_admin::Count;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::READERS;

/// A disk that takes this long for one read is slower than the network.
const SLOW_MS: u64 = 1_000;
/// How long reads bypass the cache after its disk was too slow.
const BYPASS_MS: u64 = 10_000;
/// A write may wait for the writeback of many others, and no application waits for it.
const KEEPER_STUCK_MS: u64 = 10_000;
/// Reads wait for the index until the cache has this age.
const START_WAIT: Duration = Duration::from_secs(3);
const WARNING_INTERVAL_MS: u64 = 3_600_000;
const SLOW: &str = "its disk is too slow, so reads bypass it";

/// Times count milliseconds from 1, and 0 means none.
#[derive(Debug)]
pub(super) struct Health {
    dir: String,
    started: Instant,
    /// When each reader began its current operation.
    readers: [AtomicU64; READERS],
    /// When the keeper, the thread that writes the cache, began its current operation.
    keeper: AtomicU64,
    bypass_until: AtomicU64,
    next_warning: AtomicU64,
    pub(super) errors: Count,
    /// Why the store is closed or takes no data.
    problem: Mutex<Option<String>>,
}

impl Health {
    pub(super) fn new(dir: &Path) -> Health {
        Health {
            dir: dir.display().to_string(),
            started: Instant::now(),
            readers: Default::default(),
            keeper: AtomicU64::new(0),
            bypass_until: AtomicU64::new(0),
            next_warning: AtomicU64::new(0),
            errors: Count::default(),
            problem: Mutex::new(None),
        }
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).map_or(u64::MAX, |ms| ms + 1)
    }

    /// Returns how much longer reads wait for the index.
    pub(super) fn start_left(&self) -> Duration {
        START_WAIT.saturating_sub(self.started.elapsed())
    }

    /// Times a read of the reader with this number.
    pub(super) fn reading<T>(&self, number: usize, read: impl FnOnce() -> T) -> T {
        let since = &self.readers[number];
        since.store(self.now(), Relaxed);
        let result = read();
        if is_older(since, SLOW_MS, self.now()) {
            self.bypass();
        }
        since.store(0, Relaxed);
        result
    }

    /// Records that the keeper begins a disk operation, or is idle.
    pub(super) fn note_keeper(&self, is_busy: bool) {
        self.keeper.store(if is_busy { self.now() } else { 0 }, Relaxed);
    }

    /// Returns whether reads should bypass the disk.
    pub(super) fn is_slow(&self) -> bool {
        let now = self.now();
        if self.readers.iter().any(|since| is_older(since, SLOW_MS, now)) {
            self.bypass();
        }
        now < self.bypass_until.load(Relaxed)
    }

    fn bypass(&self) {
        let now = self.now();
        if self.bypass_until.swap(now + BYPASS_MS, Relaxed) <= now {
            self.report(SLOW);
        }
    }

    pub(super) fn is_keeper_stuck(&self) -> bool {
        let is_stuck = is_older(&self.keeper, KEEPER_STUCK_MS, self.now());
        if is_stuck {
            self.warn("its disk does not respond");
        }
        is_stuck
    }

    pub(super) fn is_any_stuck(&self) -> bool {
        let now = self.now();
        self.readers.iter().chain([&self.keeper]).any(|since| is_older(since, SLOW_MS, now))
    }

    /// Counts and logs an error.
    pub(super) fn report(&self, error: &str) {
        self.errors.add(1);
        self.warn(error);
    }

    fn warn(&self, problem: &str) {
        let now = self.now();
        let postpone = |next| (now >= next).then_some(now + WARNING_INTERVAL_MS);
        let is_due = self.next_warning.try_update(Relaxed, Relaxed, postpone).is_ok();
        let level = if is_due { log::Level::Warn } else { log::Level::Debug };
        log::log!(level, "cache in {}: {problem}; reads fall back to the servers; see `dfs cache`", self.dir);
    }

    /// Sets or clears a lasting problem.
    pub(super) fn set_problem(&self, problem: Option<String>) {
        let mut current = self.problem.lock();
        if let Some(new) = problem.as_ref().filter(|_| problem != *current) {
            self.report(new);
        }
        *current = problem;
    }

    pub(super) fn problem(&self) -> Option<String> {
        let is_slow = self.is_slow() || self.is_keeper_stuck();
        is_slow.then(|| SLOW.to_owned()).or_else(|| self.problem.lock().clone())
    }
}

fn is_older(since: &AtomicU64, limit_ms: u64, now: u64) -> bool {
    let since = since.load(Relaxed);
    since != 0 && now.saturating_sub(since) >= limit_ms
}
