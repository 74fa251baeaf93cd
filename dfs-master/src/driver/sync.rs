//! The sync thread. Runs one `fdatasync` at a time while the next batch accumulates (group commit), and preallocates
//! the spare segment.

use std::sync::Arc;
use std::time::Duration;

use dfs_master::wal::{LogWriter, SyncHandle};
use dfs_proto::units::Micros;

use super::clock;
use crate::driver::{Driver, Inner};

/// In `interval` mode, how long a sync may be delayed after a reply that followed only write(2).
const INTERVAL: Duration = Duration::from_millis(10);
/// The delay after a failure to create the spare segment. A full disk is usually still full at the next sync.
const SPARE_RETRY_MS: u64 = 60_000;

/// How soon the log must be synced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Urgency {
    Idle,
    /// Within [`INTERVAL`].
    Soon,
    /// A request or an effect is waiting for the sync.
    Now,
}

impl Driver {
    pub(super) fn request_sync(&self, inner: &mut Inner, urgency: Urgency) {
        if urgency > inner.sync {
            inner.sync = urgency;
            self.dirty.notify_one();
        }
    }

    /// Starts the thread. It ends when the driver stops or fails.
    pub(crate) fn start_sync(self: &Arc<Driver>) -> std::io::Result<std::thread::JoinHandle<()>> {
        let driver = Arc::clone(self);
        std::thread::Builder::new().name("log-sync".into()).spawn(move || driver.sync_loop())
    }

    fn sync_loop(self: Arc<Driver>) {
        let mut spare_due = Micros(0);
        loop {
            let Some(handle) = self.wait_for_work() else { return };
            let began = clock::mono();
            match handle.run() {
                Ok(synced) => {
                    self.stats.log_syncs.took_us(clock::mono().0.saturating_sub(began.0));
                    let mut inner = self.lock();
                    let position = inner.log.synced(synced);
                    self.durable(&mut inner, position.record, position.entry.index);
                }
                Err(error) => {
                    let mut inner = self.lock();
                    self.fail(&mut inner, &format!("cannot sync the log: {error}; replace the disk"));
                    return;
                }
            }
            if clock::mono() >= spare_due && !self.make_spare() {
                spare_due = clock::mono().plus_ms(SPARE_RETRY_MS);
            }
        }
    }

    fn wait_for_work(&self) -> Option<SyncHandle<dfs_disk::real::RealDisk>> {
        let mut inner = self.lock();
        loop {
            if inner.failed.is_some() {
                return None;
            }
            match inner.sync {
                Urgency::Now => break,
                Urgency::Soon => {
                    let waited = self.dirty.wait_timeout(inner, INTERVAL);
                    let (woken, timeout) = waited.unwrap_or_else(std::sync::PoisonError::into_inner);
                    inner = woken;
                    if timeout.timed_out() {
                        break;
                    }
                }
                Urgency::Idle if inner.stopping => return None,
                Urgency::Idle => {
                    inner = self.dirty.wait(inner).unwrap_or_else(std::sync::PoisonError::into_inner);
                }
            }
        }
        inner.sync = Urgency::Idle;
        Some(inner.log.begin_sync())
    }

    /// Creates the next segment's file outside the lock, unless it exists. Returns whether a spare is ready.
    fn make_spare(&self) -> bool {
        let Some(plan) = self.lock().log.wants_spare() else { return true };
        match plan.run_ahead() {
            Ok(spare) => {
                LogWriter::give_spare(&mut self.lock().log, spare);
                true
            }
            Err(error) => {
                // The append that needs the segment tries once more. If that fails too, the master halts.
                log::warn!("cannot create the next log segment: {error}; free space on the master's disk");
                false
            }
        }
    }

    /// Syncs the log and ends the sync thread. No request is served afterwards.
    pub(crate) fn stop(&self) {
        let mut inner = self.lock();
        inner.stopping = true;
        inner.sync = Urgency::Now;
        self.dirty.notify_all();
        for conn in inner.conns.values() {
            conn.close();
        }
    }
}
