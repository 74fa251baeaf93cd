//! Tracks what the kernel caches of a directory, so that an invalidation does not hide its new mode or owner.
//!
//! The kernel discards a reply if it is notified after the request, and then checks permissions against its old copy. A new mount's
//! root starts with the mode 0. Two rules prevent that:
//! - The kernel is not notified while it caches nothing of the directory.
//! - It may not cache the first replies with new permissions.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};

use super::Inodes;

/// The kernel does not report that it has applied a reply. Several threads may be waiting for a processor with theirs.
const UNCACHED_REPLIES: u8 = 8;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CachedDir {
    /// The kernel has got nothing but uncached replies since its last invalidation.
    is_invalid: bool,
    uncached_replies: u8,
    /// The open handles. A rewind can read the kernel's listing without a request.
    handles: u32,
}

impl CachedDir {
    pub(super) fn record_reply(&mut self, old: Option<&Attr>, new: &Attr) {
        let is_changed = old.is_some_and(|old| (old.mode, old.uid, old.gid) != (new.mode, new.uid, new.gid));
        self.uncached_replies =
            if is_changed { UNCACHED_REPLIES } else { self.uncached_replies.saturating_sub(1) };
        self.is_invalid &= self.uncached_replies > 0;
    }
}

impl Inodes {
    /// Records the root of a new mount.
    pub(crate) fn mounted(&self, root: Ino) {
        self.state.lock().held(root).dir =
            CachedDir { is_invalid: true, uncached_replies: UNCACHED_REPLIES, handles: 0 };
    }

    pub(crate) fn dir_opened(&self, ino: Ino) {
        self.state.lock().held(ino).dir.handles += 1;
    }

    pub(crate) fn dir_released(&self, ino: Ino) {
        self.with_known(ino, |known| known.dir.handles = known.dir.handles.saturating_sub(1));
    }

    /// Records a request for an ACL, which the kernel may cache.
    pub(crate) fn acl_requested(&self, ino: Ino) {
        self.with_known(ino, |known| known.dir.is_invalid = false);
    }

    /// Returns whether the kernel may cache the directory's attributes in the last reply.
    pub(crate) fn may_cache_dir(&self, ino: Ino) -> bool {
        self.with_known(ino, |known| known.dir.uncached_replies == 0).unwrap_or(true)
    }

    /// Returns whether an invalidation of the inode needs a notification, and if so assumes that it follows.
    pub(crate) fn begin_invalidation(&self, ino: Ino, has_new_names: bool) -> bool {
        let mut state = self.state.lock();
        let Some(known) = state.known.get_mut(&ino) else { return true };
        let is_dir = known.last_attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir);
        let was_invalid = known.dir.is_invalid;
        known.dir.is_invalid |= is_dir;
        !was_invalid || has_new_names && known.dir.handles > 0
    }
}
