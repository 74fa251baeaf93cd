//! Adds background slots to the mount while calls wait for a rate limit.
//!
//! The kernel sends at most `max_background` requests for read-ahead and asynchronous I/O. A limited user's requests would otherwise
//! sleep in all of those slots, and stop the reads of every other user.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::mount::write_setting;

/// The slots grow in steps of this many, up to the maximum. A waiting write holds up to 1 MiB.
const STEP: usize = 64;
const ADDED_MAX: usize = 2048;

#[derive(Debug, Default)]
pub(crate) struct Slots {
    /// The connection's directory in fusectl, and its configured slots.
    connection: OnceLock<(PathBuf, usize)>,
    added: AtomicUsize,
}

impl Slots {
    pub(crate) fn attach(&self, dir: PathBuf, max_background: u16) {
        self.connection.get_or_init(|| (dir, max_background.into()));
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
                    "cannot raise {path}: {error}; a user with a rate limit and many readers can delay other users. \
                     Mount fusectl, or raise the option max_background"
                );
            }
        }
    }
}
