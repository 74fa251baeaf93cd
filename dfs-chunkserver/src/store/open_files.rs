//! Limits the number of open chunk files. The least recently used synced file is closed first.
//!
//! A file with unsynced writes keeps its descriptor, because only that descriptor is sure to receive a writeback error.
//! If all open files have unsynced writes, one sync of the whole disk allows them to be closed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use dfs_disk::Disk;
use parking_lot::Mutex;

use super::Store;
use super::chunk::{Shared, State};

#[derive(Debug)]
pub(super) struct OpenFiles<F> {
    /// Ordered by the time of opening or of the last second chance. `add` takes this lock after a chunk's state, so
    /// `close_some` must only try the state's lock.
    ring: Mutex<VecDeque<Shared<F>>>,
    count: AtomicUsize,
    limit: usize,
    /// Allows one thread at a time to evict files.
    closing: Mutex<()>,
    /// No more files can be closed without a sync.
    must_sync: AtomicBool,
}

impl<F> OpenFiles<F> {
    pub(super) fn new(limit: usize) -> OpenFiles<F> {
        OpenFiles {
            ring: Mutex::new(VecDeque::new()),
            count: AtomicUsize::new(0),
            limit,
            closing: Mutex::new(()),
            must_sync: AtomicBool::new(false),
        }
    }

    /// Adds a chunk whose file was just opened.
    pub(super) fn add(&self, chunk: &Shared<F>) {
        let mut ring = self.ring.lock();
        ring.push_back(chunk.clone());
        self.count.store(ring.len(), Ordering::Relaxed);
    }

    fn over(&self, times: usize) -> bool {
        self.count.load(Ordering::Relaxed) > self.limit.saturating_mul(times)
    }

    pub(super) fn all(&self) -> Vec<Shared<F>> {
        self.ring.lock().iter().cloned().collect()
    }

    /// Closes packed replicas that were unused since the previous call, and drops entries of closed ones.
    pub(super) fn close_unused_packed(&self) -> u64 {
        let mut closed = 0;
        let mut ring = self.ring.lock();
        ring.retain(|chunk| {
            let Some(mut state) = chunk.state.try_write() else { return true };
            if state.packed.is_some() && !chunk.used.swap(false, Ordering::Relaxed) {
                closed += u64::from(state.body.take().is_some());
            }
            state.body.is_some()
        });
        self.count.store(ring.len(), Ordering::Relaxed);
        closed
    }

    /// Closes files until at most `limit` are open, in at most two sweeps. The first gives recently used files a second
    /// chance. Returns the number closed.
    fn close_some(&self, limit: usize) -> u64 {
        let mut closed = 0;
        let mut left = 2 * self.count.load(Ordering::Relaxed);
        while left > 0 {
            left -= 1;
            let mut ring = self.ring.lock();
            if ring.len() <= limit {
                break;
            }
            let Some(chunk) = ring.pop_front() else { break };
            if chunk.used.swap(false, Ordering::Relaxed) {
                ring.push_back(chunk);
                continue;
            }
            // A pack keeps its own descriptor until it is synced.
            let can_close =
                |state: &State<F>| !state.dirty() || state.packed.is_some() || state.body.is_none();
            if let Some(mut state) = chunk.state.try_write().filter(|state| can_close(state)) {
                state.closed_with = state.known_digest();
                state.body = None;
                closed += 1;
            } else {
                ring.push_back(Arc::clone(&chunk));
            }
            self.count.store(ring.len(), Ordering::Relaxed);
        }
        closed
    }
}

impl<D: Disk> Store<D> {
    /// Closes files while too many are open. The caller holds no lock. A failure here concerns other chunks, which
    /// report it at their next use.
    ///
    /// Up to twice the limit, only synced files are closed, and [`Store::sync_and_evict`] syncs the rest in the background: a
    /// sync of the whole disk can take seconds, and the caller is serving a connection. Above that, the caller waits
    /// for the sync.
    pub(super) fn limit_open_files(&self) {
        if !self.open.over(1) {
            return;
        }
        if self.open.over(2) {
            return self.sync_and_evict();
        }
        if let Some(_closing) = self.open.closing.try_lock()
            && !self.open.must_sync.load(Ordering::Relaxed)
        {
            self.counters.closed.add(self.open.close_some(self.open.limit));
            self.open.must_sync.store(self.open.over(1), Ordering::Relaxed);
        }
    }

    /// Closes all files that are synced and not in use. The caller may hold chunk locks.
    pub fn close_synced_files(&self) {
        self.counters.closed.add(self.open.close_some(0));
    }

    /// Returns whether [`Store::sync_and_evict`] is due.
    #[must_use]
    pub fn needs_sync_and_evict(&self) -> bool {
        self.open.must_sync.load(Ordering::Relaxed)
    }

    /// Syncs the open files and closes enough of them to meet the limit. May block until the disk has written all its
    /// dirty data.
    pub fn sync_and_evict(&self) {
        let _closing = self.open.closing.lock();
        if self.open.over(1) {
            if let Err(err) = self.sync_open_files() {
                log::error!("{err}; the disk is now read-only");
            }
            self.counters.closed.add(self.open.close_some(self.open.limit));
        }
        self.open.must_sync.store(false, Ordering::Relaxed);
    }
}
