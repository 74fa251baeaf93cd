//! Adds background slots to the mount when one user's requests could take them all.
//!
//! The kernel sends at most `max_background` requests for read-ahead and direct I/O, and queues the rest in order. Every other user's
//! reads would wait there, behind a backlog or behind calls that sleep for a rate limit.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::mount::write_setting;

/// The slots grow in steps of this many, up to the maximum. A waiting write holds up to 1 MiB.
const STEP: usize = 64;
const ADDED_MAX: usize = 2048;

#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// The connection's directory in fusectl, and its configured slots.
    connection: OnceLock<(PathBuf, usize)>,
    added: AtomicUsize,
    first_reader: OnceLock<u32>,
    /// Two users have read from the servers.
    is_shared: AtomicBool,
}

impl Slots {
    pub(crate) fn attach(&self, dir: PathBuf, max_background: u16) {
        self.connection.get_or_init(|| (dir, max_background.into()));
    }

    /// Notes a user's read that must wait, with the number of calls that are in progress.
    pub(crate) fn note_read(&self, uid: u32, in_progress: usize) {
        if *self.first_reader.get_or_init(|| uid) != uid {
            self.is_shared.store(true, Ordering::Relaxed);
        }
        if self.is_shared.load(Ordering::Relaxed) {
            self.keep_half_free(in_progress);
        }
    }

    /// Keeps half of the configured slots free beside this many calls.
    pub(crate) fn keep_half_free(&self, in_progress: usize) {
        self.make_room(in_progress.saturating_sub(self.connection.get().map_or(0, |(_, slots)| slots / 2)));
    }

    /// Keeps the configured slots free beside this many waiting calls. The slots never shrink.
    pub(crate) fn make_room(&self, waiting: usize) {
        let added = waiting.next_multiple_of(STEP).min(ADDED_MAX);
        let Some((dir, configured)) = self.connection.get() else { return };
        let before = self.added.fetch_max(added, Ordering::Relaxed);
        if added <= before {
            return;
        }
        for (name, value) in [("max_background", *configured), ("congestion_threshold", configured * 3 / 4)] {
            let path = dir.join(name);
            if let (Err(error), 0) = (write_setting(&path, &(value + added).to_string()), before) {
                let path = path.display();
                return log::warn!(
                    "cannot raise {path}: {error}; a user with many readers can delay other users. \
                     Mount fusectl, or raise the option max_background"
                );
            }
        }
    }
}
