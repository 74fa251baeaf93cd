//! Keeps the flags of each handle's record up to date, so that a successor knows what a crash has lost.
//!
//! A flag is set before the reply that makes it true. It is cleared by the call that makes it false, or else by a sweep. A flag
//! that is set too long fails a descriptor needlessly, and is never unsafe.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dfs_client::Error;
use dfs_proto::ids::Ino;
use dfs_proto::units::Timespec;

use super::Shared;
use super::files::Opened;
use crate::saved::flag::{BUFFERED, CLOSED, IN_DOUBT, LOCKED, LOST, UNSYNCED, those};
use crate::saved::{Entry, Record};

/// The interval at which the flags follow the background writeback.
const SWEEP: Duration = Duration::from_millis(100);

/// The state of the sweep.
#[derive(Debug, Default)]
pub(super) struct Risks {
    is_due: AtomicBool,
    /// Files that were released with buffered writes.
    closed: Mutex<Vec<Opened>>,
    /// The [`LOST`] records, by which an unreported loss survives another crash.
    lost: Mutex<HashMap<Ino, Record>>,
}

impl Risks {
    fn lost(&self) -> MutexGuard<'_, HashMap<Ino, Record>> {
        self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Opened {
    /// Clears the flags that are no longer true. Returns whether writes may still be buffered.
    pub(super) fn review(&self) -> bool {
        let seen = self.record.flags();
        if !seen.any(BUFFERED | LOCKED) {
            return false;
        }
        let at_risk = self.at_risk();
        let over = those(&[(BUFFERED, !at_risk.writes), (LOCKED, !at_risk.locks)]);
        self.record.clear_unless_marked(over, seen);
        self.record.flags().any(BUFFERED)
    }
}

impl Shared {
    /// Records a change of a file's data, before its reply.
    pub(super) fn note_write(&self, file: &Opened) {
        if !file.record.mark(BUFFERED | UNSYNCED).any(BUFFERED) {
            self.review_soon();
        }
    }

    /// Records a change of attributes that the client has queued or deferred, before its reply. Its request names no handle.
    pub(super) fn note_unsent_attrs(&self, ino: Ino) {
        if self.saved.survives_crash() && self.inodes.is_open(ino) {
            self.files
                .select(|file| file.ino() == ino)
                .iter()
                .for_each(|(_, file)| _ = file.record.mark(UNSYNCED));
        }
    }

    /// Makes the next sweep review all handles.
    pub(super) fn review_soon(&self) {
        self.risks.is_due.store(true, Ordering::Release);
    }

    /// Keeps an inherited [`LOST`] record, or adds one, until a call has reported the file's loss.
    pub(super) fn keep_loss(&self, ino: Ino, inherited: Option<Record>) {
        let mut lost = self.risks.lost();
        if !lost.contains_key(&ino) {
            let entry = Entry::File { handle: 0, request: 0, ino, btime: Timespec::default() };
            let record = inherited.or_else(|| self.saved.add(entry, CLOSED | LOST));
            lost.extend(record.map(|record| (ino, record)));
        }
    }

    pub(super) fn note_loss_reported(&self, ino: Ino) {
        self.risks.lost().remove(&ino);
    }

    /// Syncs a file.
    pub(super) async fn fsync(&self, file: &Opened, datasync: bool) -> Result<(), Error> {
        let seen = file.record.flags();
        let synced = self.client.fsync(file, datasync).await;
        self.note_sync(file);
        self.note_loss_reported(file.ino());
        if synced.is_ok() {
            file.record.clear_unless_marked(UNSYNCED, seen);
        }
        if file.record.take(IN_DOUBT) {
            log::warn!(ino:% = file.ino(); "fsync fails once: a client that crashed had unsynced writes to this file");
            return Err(Error::Io);
        }
        synced
    }

    /// Keeps the record of a released handle until its writes have left this process.
    pub(super) fn note_release(&self, file: &Opened) {
        file.record.mark(CLOSED);
        if file.review() && !file.is_stale() {
            self.risks.closed.lock().unwrap_or_else(PoisonError::into_inner).push(file.clone());
            self.review_soon();
        }
    }

    /// Runs the sweep until the runtime shuts down.
    pub(crate) async fn sweep_risks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SWEEP).await;
            if !self.risks.is_due.swap(false, Ordering::AcqRel) {
                continue;
            }
            let flagged = self.files.select(|file| file.record.flags().any(BUFFERED | LOCKED));
            let buffered = flagged.iter().filter(|(_, file)| file.review() && !file.is_stale()).count();
            let mut closed = self.risks.closed.lock().unwrap_or_else(PoisonError::into_inner);
            closed.retain(Opened::review);
            if buffered + closed.len() > 0 {
                self.review_soon();
            }
        }
    }
}
