//! The `namespace` folder.

mod attrs;
mod namei;
mod readdir;
mod unsynced_dirs;
mod validity;
mod xattrs;

use dfs_proto::ids::{Ino, LogIndex};

pub use self::readdir::{DirHandle, DirPage};
pub(crate) use self::unsynced_dirs::DirChanges;
pub use self::xattrs::CAPABILITY;

use crate::mutex::lock;
use crate::net::Net;
use crate::shared::Shared;

impl<N: Net> Shared<N> {
    /// The directory was changed by the record at this index.
    pub(crate) fn dir_was_changed(&self, dir: Ino, index: LogIndex) {
        let durable = self.session.log_seen().1;
        if index > durable {
            lock(&self.dir_changes).note(dir, index, durable);
        }
    }
}
