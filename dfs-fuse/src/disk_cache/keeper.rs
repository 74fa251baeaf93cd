//! The thread that opens the store, changes it, and opens it again after its directory was deleted or its disk has changed.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use bytes::Bytes;
use dfs_cache::{Priority, Writer};
use dfs_disk::real::RealDisk;
use dfs_proto::ids::ContentId;

use super::State;
use super::directory::{self, Directory};

/// The interval at which the disk's free space is checked, a closed store is opened, and writes are tried again after an error.
const REVIEW_MS: u64 = 2_000;
/// The pause between two attempts to take the lock that a predecessor may still hold.
const LOCK_PAUSE: Duration = Duration::from_millis(50);

pub(super) enum Job {
    Offer { content: ContentId, offset: u32, data: Bytes, charged: u64 },
    Run(Box<dyn FnOnce(&mut Keeper) + Send>),
}

#[derive(Debug)]
pub(super) struct Keeper {
    state: Arc<State>,
    writer: Option<Writer<RealDisk>>,
    /// Present with the writer.
    directory: Option<Directory>,
    /// The mount point of the store's last disk. The filesystem under it must not take its place.
    mount_point: Option<PathBuf>,
    /// A change has failed since the last review.
    has_failed: bool,
    next_review: u64,
}

impl Keeper {
    pub(super) fn new(state: Arc<State>) -> Keeper {
        Keeper { state, writer: None, directory: None, mount_point: None, has_failed: false, next_review: 0 }
    }

    pub(super) fn run(mut self, jobs: &Receiver<Job>) {
        let state = Arc::clone(&self.state);
        loop {
            if state.health.now() >= self.next_review {
                state.health.note_keeper(true);
                self.review();
                self.next_review = state.health.now() + REVIEW_MS;
                state.is_starting.send_if_modified(std::mem::take);
            }
            state.health.note_keeper(false);
            let until_review = Duration::from_millis(self.next_review.saturating_sub(state.health.now()));
            match jobs.recv_timeout(until_review) {
                Ok(job) => {
                    state.health.note_keeper(true);
                    self.serve(job);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn serve(&mut self, job: Job) {
        match job {
            Job::Offer { content, offset, data, charged } => {
                self.change(|writer| writer.insert(content, offset, &data, Priority::Miss));
                self.state.queued_bytes.fetch_sub(charged, Ordering::Relaxed);
            }
            Job::Run(job) => job(self),
        }
    }

    /// Changes the store, if that is possible. Returns false if not.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Writer<RealDisk>) -> io::Result<bool>) -> bool {
        let Some(writer) = self.writer.as_mut().filter(|_| !self.has_failed) else { return false };
        change(writer).unwrap_or_else(|error| {
            self.has_failed = true;
            self.state.health.set_problem(Some(format!("cannot write to it: {error}")));
            if error.kind() == ErrorKind::NotFound {
                self.close();
            }
            false
        })
    }

    pub(super) fn close(&mut self) {
        self.writer = None;
        // Dropped outside the lock: closing the last descriptor may wait for the disk.
        let reader = self.state.reader.write().take();
        drop(reader);
        let is_covered =
            self.directory.take().is_some_and(|old| old.is_displaced() && old.clear_if_covered());
        let problem = if is_covered {
            "it was emptied, because its path now leads to another disk"
        } else {
            "its files were deleted, moved or unmounted"
        };
        self.state.health.set_problem(Some(problem.to_owned()));
    }

    fn review(&mut self) {
        let had_failed = std::mem::take(&mut self.has_failed);
        if self.directory.as_ref().is_some_and(Directory::is_displaced) {
            self.close();
        }
        if self.writer.is_none()
            && let Err(error) = self.open()
        {
            return self.state.health.set_problem(Some(match error.kind() {
                ErrorKind::WouldBlock => "another mount uses it; give each mount its own cachedir".to_owned(),
                _ => format!("cannot open it: {error}"),
            }));
        }
        if self.change(|writer| writer.trim().map(|()| true)) {
            let state = &self.state;
            let capacity = self.writer.as_ref().map_or(0, Writer::capacity);
            state.capacity.store(capacity, Ordering::Relaxed);
            let is_short =
                capacity < state.limits.bytes && self.writer.as_ref().is_some_and(Writer::is_nearly_full);
            if !had_failed {
                let problem = "it cannot grow, because a tenth of its disk must stay free";
                state.health.set_problem(is_short.then(|| problem.to_owned()));
            }
        }
    }

    fn open(&mut self) -> io::Result<()> {
        let state = &self.state;
        let directory = directory::open(&state.dir, self.mount_point.as_deref(), state.encryption)?;
        let disk = directory.disk()?;
        let (reader, writer) = loop {
            match dfs_cache::open(disk.clone(), state.limits, || state.health.note_keeper(true)) {
                Err(error)
                    if error.kind() == ErrorKind::WouldBlock && !state.health.start_left().is_zero() =>
                {
                    state.health.note_keeper(true);
                    std::thread::sleep(LOCK_PAUSE);
                }
                opened => break opened?,
            }
        };
        state.capacity.store(writer.capacity(), Ordering::Relaxed);
        (*state.reader.write(), self.writer) = (Some(reader), Some(writer));
        (self.mount_point, self.directory) = (directory.mount_point(), Some(directory));
        Ok(())
    }
}
