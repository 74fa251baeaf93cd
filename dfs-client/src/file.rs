//! The life cycle of open files and their grants: open, release, recall, eviction, and reopening in a new session.
//!
//! Owns the release queue, the idle list, deferred closes, returned grants and suspended handles. Only this folder adds
//! inodes to the table or removes them. May use `io` and the folders below it.

mod deferred_close;
mod grant_returns;
mod idle;
mod open;
mod recall;
mod release;
mod reopen;
mod resume;
mod setattr;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use dfs_proto::ids::Ino;

pub(crate) use self::open::{Installed, OpenMode, OpenTurn, Opening, Truncate};

use self::deferred_close::Kept;
use self::grant_returns::Returns;
use self::release::Releases;
use self::reopen::Suspended;
use crate::inode::Inode;
use crate::mutex::lock;

/// The state of this folder.
#[derive(Debug, Default)]
pub(crate) struct Files {
    releases: Releases,
    returns: Mutex<Returns>,
    /// The idle list: inodes that keep their grant without an open handle, oldest first.
    idle: Mutex<BTreeMap<u64, Arc<Inode>>>,
    kept: Mutex<Kept>,
    suspended: Mutex<Suspended>,
}

impl Files {
    /// Returns whether a handle of the file waits to be reopened.
    pub(crate) fn is_suspended(&self, ino: Ino) -> bool {
        lock(&self.suspended).contains(ino)
    }

    /// Wakes the task that sends releases, so that it notices the shutdown.
    pub(crate) fn stop(&self) {
        self.releases.stop();
    }
}
