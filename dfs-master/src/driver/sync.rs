//! The sync thread. Runs one `fdatasync` at a time while the next batch accumulates (group commit), and starts the
//! preallocation of the spare segment.

use std::sync::Arc;
use std::time::Duration;

use dfs_disk::Disk;
use dfs_disk::real::RealDisk;
use dfs_master::wal::SyncHandle;
use dfs_master::wal::segment::Spare;
use dfs_proto::conn::Conn;
use dfs_proto::units::Micros;

use super::clock;
use crate::driver::{Driver, Inner};

/// In `interval` mode, how long a sync may be delayed after a reply that followed only write(2).
const INTERVAL: Duration = Duration::from_millis(10);
/// The delay after a failure to create the spare segment. A full disk is usually still full at the next sync.
const SPARE_RETRY_MS: u64 = 60_000;

/// How soon the log must be synced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Urgency {
    #[default]
    Idle,
    /// Within [`INTERVAL`].
    Soon,
    /// A request or an effect is waiting for the sync.
    Now,
}

/// The work that is due for the sync thread.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    urgency: Urgency,
    /// The thread waits on [`Driver::dirty`]. Otherwise it finds new work by itself, and a wake-up would be a wasted
    /// system call.
    is_waiting: bool,
    needs_wake: bool,
    spare: SpareState,
    /// The disk had no space for a spare when it was last measured.
    lacks_space: bool,
}

#[derive(Clone, Copy, Debug, Default)]
enum SpareState {
    #[default]
    Idle,
    Writing,
    Failed {
        retry_at: Micros,
    },
}

impl Schedule {
    /// Asks for a sync. The thread is woken when the driver's lock is released.
    pub(super) fn request(&mut self, urgency: Urgency) {
        if urgency > self.urgency {
            self.urgency = urgency;
            self.needs_wake = self.is_waiting;
        }
    }

    /// Ends the pause after a failed spare once space has been freed.
    pub(super) fn note_space(&mut self, has_space: bool) {
        if has_space && self.lacks_space && matches!(self.spare, SpareState::Failed { .. }) {
            self.spare = SpareState::Idle;
        }
        self.lacks_space = !has_space;
    }

    pub(super) fn is_writing_spare(&self) -> bool {
        matches!(self.spare, SpareState::Writing) && !self.lacks_space
    }

    /// Returns whether the thread must be woken for a request since the last call.
    pub(super) fn take_wake(&mut self) -> bool {
        std::mem::take(&mut self.needs_wake)
    }
}

impl Driver {
    /// Starts the thread. It ends when the driver stops or fails.
    pub(crate) fn start_sync(self: &Arc<Driver>) -> std::io::Result<std::thread::JoinHandle<()>> {
        let driver = Arc::clone(self);
        std::thread::Builder::new().name("log-sync".into()).spawn(move || driver.sync_loop())
    }

    fn sync_loop(self: Arc<Driver>) {
        while let Some(handle) = self.wait_for_work() {
            let began = clock::mono();
            let result = handle.run();
            let ended = clock::mono();
            let mut inner = self.lock();
            match result {
                Ok(synced) => {
                    self.stats.log_syncs.took_us(ended.0.saturating_sub(began.0));
                    let position = inner.log.synced(synced);
                    self.durable(&mut inner, position.record, position.entry.index);
                    self.start_spare(&mut inner, ended);
                }
                Err(error) => {
                    self.fail(&mut inner, &format!("cannot sync the log: {error}; replace the disk"))
                }
            }
        }
    }

    /// Waits until a sync is due. Returns `None` when the thread must end.
    fn wait_for_work(&self) -> Option<SyncHandle<RealDisk>> {
        let mut inner = self.lock_plain();
        inner.sync.is_waiting = true;
        loop {
            if inner.failed.is_some() {
                return None;
            }
            match inner.sync.urgency {
                Urgency::Now => break,
                Urgency::Soon => {
                    if self.dirty.wait_for(&mut inner, INTERVAL).timed_out() {
                        break;
                    }
                }
                Urgency::Idle if inner.stopping => return None,
                Urgency::Idle => self.dirty.wait(&mut inner),
            }
        }
        (inner.sync.urgency, inner.sync.is_waiting) = (Urgency::Idle, false);
        Some(inner.log.begin_sync())
    }

    /// Starts creating the next segment's file, unless it exists. That takes a thread of its own, because no change
    /// commits while the sync threads of a majority write zeros, and members fill their segments at the same time.
    pub(super) fn start_spare(self: &Arc<Driver>, inner: &mut Inner, now: Micros) {
        let is_due = match inner.sync.spare {
            SpareState::Idle => true,
            SpareState::Writing => false,
            SpareState::Failed { retry_at } => now >= retry_at,
        };
        if is_due
            && !inner.stopping
            && let Some(plan) = inner.log.wants_spare()
        {
            inner.sync.spare = SpareState::Writing;
            let driver = Arc::clone(self);
            self.runtime.spawn_blocking(move || driver.finish_spare(plan.run_ahead()));
        }
    }

    fn finish_spare(&self, result: std::io::Result<Spare<<RealDisk as Disk>::File>>) {
        match result {
            Ok(spare) => {
                let mut inner = self.lock();
                inner.log.give_spare(spare);
                inner.sync.spare = SpareState::Idle;
            }
            Err(error) => {
                // The core refuses changes before the current segment is used up.
                log::warn!("cannot create the next log segment: {error}; free space on the master's disk");
                let retry_at = clock::mono().plus_ms(SPARE_RETRY_MS);
                self.lock().sync.spare = SpareState::Failed { retry_at };
            }
        }
    }

    /// Syncs the log and ends the sync thread. No request is served afterwards.
    pub(crate) fn stop(&self) {
        let mut inner = self.lock();
        inner.stopping = true;
        inner.sync.urgency = Urgency::Now;
        self.dirty.notify_all();
        inner.conns.values().for_each(Conn::flush_and_close);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of wake-ups that the requests cause.
    fn wakes(is_waiting: bool, requests: &[Urgency]) -> usize {
        let mut schedule = Schedule { is_waiting, ..Schedule::default() };
        let wakes = requests.iter().filter(|urgency| {
            schedule.request(**urgency);
            schedule.take_wake()
        });
        let wakes = wakes.count();
        assert_eq!(Some(&schedule.urgency), requests.iter().max());
        wakes
    }

    #[test]
    fn only_a_waiting_thread_is_woken_and_only_for_more_urgent_work() {
        assert_eq!(wakes(true, &[Urgency::Now; 16]), 1);
        assert_eq!(wakes(true, &[Urgency::Soon, Urgency::Soon, Urgency::Now, Urgency::Soon]), 2);
        assert_eq!(wakes(false, &[Urgency::Soon, Urgency::Now]), 0);
    }
}
