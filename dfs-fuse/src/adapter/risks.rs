//! Keeps the flags of each handle's record up to date, so that a successor knows what a crash has lost.
//!
//! A flag is set before the reply that makes it true. It is cleared by the call that makes it false, or else by a sweep. A flag
//! that is set too long fails a descriptor needlessly, and is never unsafe.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use dfs_client::Error;
use dfs_proto::ids::Ino;
use parking_lot::{Mutex, MutexGuard};

use super::Shared;
use super::files::Opened;
use super::tasks::caller_waits;
use crate::saved::flag::{BUFFERED, CLOSED, IN_DOUBT, LOCKED, UNSYNCED, those};
use crate::saved::{Saved, UnsyncedRecords};

/// The interval at which the flags follow the background writeback.
const SWEEP: Duration = Duration::from_millis(100);
/// The most records of a file that each write compares. A sweep reviews larger files.
const REVIEWED_PER_WRITE: usize = 64;

/// The state of the sweep, and the records that outlive a handle.
#[derive(Debug)]
pub(super) struct Risks {
    is_due: AtomicBool,
    /// Files that were released with buffered writes.
    closed: Mutex<Vec<Opened>>,
    pub(super) unsynced: Mutex<UnsyncedRecords>,
}

impl Risks {
    pub(super) fn new(saved: Saved) -> Risks {
        let unsynced = Mutex::new(UnsyncedRecords::new(saved));
        Risks { is_due: AtomicBool::new(false), closed: Mutex::default(), unsynced }
    }
}

impl Shared {
    /// Clears a handle's flags that are no longer true. Returns whether writes may still be buffered.
    pub(super) fn review(&self, file: &Opened) -> bool {
        let seen = file.record.flags();
        if !seen.any(BUFFERED | LOCKED) {
            return false;
        }
        let at_risk = file.at_risk();
        // Writes that have left this process can still be lost, so the file's records must cover them first.
        let is_flushed = seen.any(BUFFERED) && !at_risk.writes && self.save_unsynced(file.ino());
        file.record.clear_unless_marked(those(&[(BUFFERED, is_flushed), (LOCKED, !at_risk.locks)]), seen);
        file.record.flags().any(BUFFERED)
    }

    /// Reviews a handle after a write that may not have been buffered.
    pub(super) fn review_write(&self, file: &Opened) {
        if self.risks.unsynced.lock().count(file.ino()) <= REVIEWED_PER_WRITE {
            self.review(file);
        }
    }

    /// Records what a file's next fsync must check or report. Returns false if the table is full.
    pub(super) fn save_unsynced(&self, ino: Ino) -> bool {
        !self.saved.survives_crash() || self.follow_term().update(ino, |ino| self.client.sync_risks(ino))
    }

    fn follow_term(&self) -> MutexGuard<'_, UnsyncedRecords> {
        let mut records = self.risks.unsynced.lock();
        records.follow(self.client.term(), |ino| self.client.sync_risks(ino));
        records
    }

    /// Removes the record of a file's loss if a call has reported it.
    pub(super) fn review_loss(&self, ino: Ino) {
        if self.risks.unsynced.lock().has_loss(ino) {
            self.save_unsynced(ino);
        }
    }

    /// Records a change of a file's data, before its reply.
    pub(super) fn note_write(&self, file: &Opened) {
        if !file.record.mark(BUFFERED | UNSYNCED).any(BUFFERED) {
            self.review_soon();
        }
    }

    /// Records a change of attributes that the client has queued or deferred, before its reply. Its request names no handle.
    pub(super) fn note_unsent_attrs(&self, ino: Ino) {
        if self.saved.survives_crash() {
            self.files.of_inode(ino).iter().for_each(|file| _ = file.record.mark(UNSYNCED));
        }
    }

    /// Makes the next sweep review all handles.
    pub(super) fn review_soon(&self) {
        self.risks.is_due.store(true, Ordering::Release);
    }

    /// Syncs a file.
    pub(super) async fn fsync(&self, file: &Opened, datasync: bool) -> Result<(), Error> {
        let seen = file.record.flags();
        let synced = self.client.fsync(file, datasync).await;
        if synced.is_err() {
            // After a crash before the reply, the repeated call must fail too.
            file.record.mark(UNSYNCED);
        }
        self.note_sync(file);
        self.save_unsynced(file.ino());
        if synced.is_ok() && caller_waits() {
            file.record.clear_unless_marked(UNSYNCED, seen);
        }
        if caller_waits() && file.record.take(IN_DOUBT) {
            log::warn!(ino:% = file.ino(); "fsync fails once: a client that crashed had unsynced writes to this file");
            return Err(Error::Io);
        }
        synced
    }

    /// Keeps the record of a released handle until its writes have left this process.
    pub(super) fn note_release(&self, file: &Opened) {
        file.record.mark(CLOSED);
        if file.is_stale() {
            self.save_unsynced(file.ino());
        } else if self.review(file) {
            self.risks.closed.lock().push(file.clone());
            self.review_soon();
        }
    }

    /// Runs the sweep until the runtime shuts down.
    pub(crate) async fn sweep_risks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP).await;
            drop(self.follow_term());
            if !self.risks.is_due.swap(false, Ordering::AcqRel) {
                continue;
            }
            let flagged = self.files.select(|file| file.record.flags().any(BUFFERED | LOCKED));
            let buffered = flagged.iter().filter(|(_, file)| self.review(file) && !file.is_stale()).count();
            let mut closed = self.risks.closed.lock();
            closed.retain(|file| self.review(file));
            if buffered + closed.len() > 0 {
                self.review_soon();
            }
        }
    }
}
