//! The public methods on names, directories and attributes.
//!
//! Owns the list of directories with unsynced changes, and the recent activity of processes. May use `prefetch` and the folders below it.

mod attrs;
mod inspect;
mod namei;
mod readdir;
mod removers;
mod statfs;
mod unsynced_dirs;
mod validity;
mod xattrs;

use std::sync::Mutex;

use dfs_proto::ids::{Ino, LogIndex};

pub use self::readdir::{DirHandle, DirPage};
pub use self::xattrs::CAPABILITY;

use self::removers::Removers;
use self::unsynced_dirs::DirChanges;
use crate::mutex::lock;
use crate::net::{LinkId, Net};
use crate::shared::Shared;

/// The state of this folder.
#[derive(Debug, Default)]
pub(crate) struct Namespace {
    dir_changes: Mutex<DirChanges>,
    removers: Mutex<Removers>,
    /// Whether the master on this link knows quotas.
    has_quotas: Mutex<Option<(LinkId, bool)>>,
}

impl Namespace {
    /// Marks the directory changes after `durable` as lost.
    pub(crate) fn tail_lost(&self, durable: LogIndex) {
        lock(&self.dir_changes).tail_lost(durable);
    }
}

impl<N: Net> Shared<N> {
    /// The directory was changed by the record at this index.
    pub(crate) fn dir_was_changed(&self, dir: Ino, index: LogIndex) {
        let durable = self.session.log_seen().1;
        if index > durable {
            lock(&self.namespace.dir_changes).note(dir, index, durable);
        }
    }
}
