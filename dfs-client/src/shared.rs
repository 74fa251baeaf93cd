//! What all parts of a client share: settings, network, session, the table of inodes, and memory.
//!
//! Lock order: the table, then an inode's state, then a handle's binding, then any of the others, which are leaves: held for a
//! look-up and never together.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::units::Micros;
use tokio::sync::Notify;

use crate::cache::{Absent, Listings};
use crate::config::{Config, Patience, SharedUpcalls};
use crate::error::{Error, Result};
use crate::file::{Kept, Releases, Returns, Suspended};
use crate::inode::Inode;
use crate::io::Owed;
use crate::lease::{CallbackAcks, Leases};
use crate::metrics::Counters;
use crate::namespace::{AttrCache, DirChanges};
use crate::net::Net;
use crate::prefetch::{Early, Walks};
use crate::rng::Rng;
use crate::rpc::{Backoff, Directory, Timed};
use crate::session::Session;

/// See the module.
pub(crate) struct Shared<N: Net> {
    pub(crate) config: Config,
    pub(crate) net: N,
    pub(crate) upcalls: SharedUpcalls,
    /// Threads outside the runtime start tasks too.
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) session: Session,
    pub(crate) inodes: Mutex<BTreeMap<Ino, Arc<Inode>>>,
    /// Inodes with bytes to write or sizes to commit.
    pub(crate) dirty: Mutex<BTreeMap<Ino, Arc<Inode>>>,
    pub(crate) attrs: Mutex<AttrCache>,
    pub(crate) memory: Memory,
    pub(crate) servers: Mutex<Directory>,
    /// Wakes the reads that wait for a server's window.
    pub(crate) window_changed: Notify,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) counts: Counters,
    pub(crate) releases: Releases,
    /// Grants going back that an open under way may be about to bring.
    pub(crate) returns: Mutex<Returns>,
    /// Inodes without open handles whose grant is kept, oldest first by number.
    pub(crate) idle: Mutex<BTreeMap<u64, Arc<Inode>>>,
    pub(crate) counter: AtomicU64,
    /// What is owed for inodes that were forgotten. Taken after `inodes` and an inode's state.
    pub(crate) owed: Mutex<Owed>,
    pub(crate) dir_changes: Mutex<DirChanges>,
    /// Names known not to be there. A leaf, but for a look at the link.
    pub(crate) absent: Mutex<Absent>,
    pub(crate) leases: Mutex<Leases>,
    pub(crate) early_opens: Mutex<Early>,
    pub(crate) kept: Mutex<Kept>,
    pub(crate) suspended: Mutex<Suspended>,
    pub(crate) listings: Mutex<Listings>,
    pub(crate) walks: Mutex<Walks>,
    pub(crate) acks: Mutex<CallbackAcks>,
    /// When a chunk was last found to have moved off an unresponsive server.
    pub(crate) moved: Mutex<Option<Micros>>,
    pub(crate) timed: Mutex<Timed>,
}

impl<N: Net> std::fmt::Debug for Shared<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<N: Net> Shared<N> {
    pub(crate) fn now(&self) -> Micros {
        self.net.now()
    }

    /// Whether the session's lease is certainly not over. A grant counts only then.
    pub(crate) fn lease_stands(&self) -> bool {
        !self.session.lease_left(self.now()).is_zero()
    }

    /// Goes on beside whoever asks, and for the same program.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // In a box, as it would be held twice else: before its first step, and from then on.
        drop(self.runtime.spawn(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// A number that was never given before.
    pub(crate) fn number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn patience(&self) -> Until {
        Until(match self.config.patience {
            Patience::Hard => None,
            Patience::Soft(limit) => Some(tokio::time::Instant::now() + limit),
        })
    }

    /// Sleeps before another try, unless patience ends first.
    pub(crate) async fn pause(&self, backoff: &mut Backoff, until: Until) -> Result<()> {
        self.counts.retries.one_more();
        let wait = backoff.next(&mut lock(&self.rng));
        until.check()?;
        tokio::time::sleep(wait).await;
        until.check()
    }

    pub(crate) fn inode(&self, ino: Ino) -> Option<Arc<Inode>> {
        lock(&self.inodes).get(&ino).cloned()
    }
}

/// When an operation gives up; never, on a `hard` mount.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Until(Option<tokio::time::Instant>);

impl Until {
    pub(crate) const NEVER: Until = Until(None);

    pub(crate) fn within(limit: Duration) -> Until {
        Until(Some(tokio::time::Instant::now() + limit))
    }

    pub(crate) fn check(self) -> Result<()> {
        match self.0 {
            Some(at) if tokio::time::Instant::now() >= at => Err(Error::TimedOut),
            Some(_) | None => Ok(()),
        }
    }

    /// One try's deadline: no longer than what is left.
    pub(crate) fn cap(self, limit: Duration) -> Duration {
        match self.0 {
            // A try of no length could never succeed.
            Some(at) => limit.min(at - tokio::time::Instant::now()).max(Duration::from_millis(1)),
            None => limit,
        }
    }

    pub(crate) async fn bound<T>(self, work: impl Future<Output = T>) -> Result<T> {
        match self.0 {
            Some(at) => tokio::time::timeout_at(at, work).await.map_err(|_elapsed| Error::TimedOut),
            None => Ok(work.await),
        }
    }
}

/// The budget of dirty data and read-ahead.
#[derive(Debug)]
pub(crate) struct Memory {
    limit: u64,
    used: AtomicU64,
    /// The part of `used` that was prefetched from later chunks.
    far: Arc<AtomicU64>,
    pub(crate) freed: Notify,
}

impl Memory {
    pub(crate) fn new(limit: usize) -> Memory {
        // Below a few requests' worth nothing could move at all.
        let limit = u64::try_from(limit).unwrap_or(u64::MAX).max(4 << 20);
        Memory { limit, used: AtomicU64::new(0), far: Arc::default(), freed: Notify::new() }
    }

    /// Whether a writer may buffer so much more.
    pub(crate) fn has_room(&self, bytes: u64) -> bool {
        self.used.load(Ordering::Relaxed).saturating_add(bytes) <= self.limit
    }

    /// Returns whether `bytes` can be used without pressure on writers: up to half of the budget, not counting data
    /// prefetched from later chunks, and up to seven eighths in total.
    pub(crate) fn has_spare(&self, bytes: u64) -> bool {
        let used = self.used().saturating_add(bytes);
        used.saturating_sub(self.far.load(Ordering::Relaxed)) <= self.limit / 2 && used <= self.limit / 8 * 7
    }

    /// Marks `bytes` as prefetched from a later chunk, if usage stays within three quarters of the budget.
    pub(crate) fn reserve_far(&self, bytes: u64) -> Option<FarBytes> {
        (self.used().saturating_add(bytes) <= self.limit / 4 * 3).then(|| {
            self.far.fetch_add(bytes, Ordering::Relaxed);
            FarBytes { total: Arc::clone(&self.far), bytes }
        })
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn free(&self, bytes: u64) {
        if bytes > 0 {
            self.used.fetch_sub(bytes, Ordering::Relaxed);
            self.freed.notify_waiters();
        }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }
}

/// A reservation by [`Memory::reserve_far`], which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct FarBytes {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for FarBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A poisoned lock means that another thread panicked between two assignments; its data is still the best
/// there is, and a mount that stops answering helps nobody.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
