//! Applies a writer's commit: the size reached, `mtime` and `atime`.
//!
//! Invariant: a size or time from before the latest truncation is rejected. `mtime` strictly increases, so a stale
//! cached copy is always detected.

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{Attr, SetTime};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::{FILE_SIZE_MAX, Timespec};
use serde::{Deserialize, Serialize};

use crate::core::state::namespace::{Inode, Namespace, S_ISGID, S_ISUID, S_IXGRP, check_times, resolve_time};

/// A writer's update of a file's size and times.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Commit {
    pub ino: Ino,
    /// The size epoch under which the writes were made. It is ignored if only `atime` is set.
    pub size_epoch: SizeEpoch,
    /// The minimum size of the file.
    pub size_at_least: Option<u64>,
    /// Raised if necessary to one nanosecond after the old `mtime`.
    pub mtime: Option<SetTime>,
    /// May be set on an inode of any kind.
    pub atime: Option<SetTime>,
    /// A non-root user wrote data, so setuid, setgid and file capabilities are cleared.
    pub clear_privileges: bool,
    pub now: Timespec,
}

/// Checks that writes under `epoch` are still valid: no truncation has happened since or is in progress.
pub(super) fn check_epoch(ns: &Namespace, ino: Ino, inode: &Inode, epoch: SizeEpoch) -> Result<(), Status> {
    match epoch.cmp(&inode.size_epoch) {
        std::cmp::Ordering::Less if planted!(OldEpochCommit) => Ok(()),
        // A higher epoch comes from a truncation that was lost with the log's tail in a power failure of the master.
        std::cmp::Ordering::Less | std::cmp::Ordering::Greater => Err(Status::OldEpoch),
        std::cmp::Ordering::Equal => ns.check_no_intent(ino),
    }
}

impl Commit {
    /// Returns a commit that sets no mtime or atime, and keeps the privileges.
    pub(crate) fn of_size(
        ino: Ino,
        size_epoch: SizeEpoch,
        size_at_least: Option<u64>,
        now: Timespec,
    ) -> Commit {
        Commit { ino, size_epoch, size_at_least, mtime: None, atime: None, clear_privileges: false, now }
    }

    /// Returns whether it changes more than atime.
    pub(super) fn writes(&self) -> bool {
        self.size_at_least.is_some() || self.mtime.is_some() || self.clear_privileges
    }

    /// Validates the command and returns the updated inode.
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        check_times(&[self.atime, self.mtime], self.now)?;
        let writes = self.writes();
        let mut inode = if writes { ns.file(self.ino)? } else { ns.inode(self.ino)? };
        if let Some(atime) = self.atime {
            inode.atime = resolve_time(atime, self.now);
        }
        if !writes {
            return Ok(inode);
        }
        check_epoch(ns, self.ino, &inode, self.size_epoch)?;
        if let Some(size) = self.size_at_least {
            if size > FILE_SIZE_MAX {
                return Err(Status::TooBig);
            }
            inode.size = inode.size.max(size);
        }
        if let Some(mtime) = self.mtime {
            inode.modify(resolve_time(mtime, self.now));
        }
        if self.clear_privileges {
            inode.mode &= !S_ISUID;
            if inode.mode & S_IXGRP != 0 {
                inode.mode &= !S_ISGID;
            }
        }
        inode.ctime = self.now;
        Ok(inode)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (mut inode, old) = (self.check(ns)?, ns.inode(self.ino)?);
        assert!(inode.size >= old.size, "I9: a commit shrinks {}", self.ino);
        assert_eq!(inode.size_epoch, old.size_epoch, "I21: a commit changes the size epoch of {}", self.ino);
        if self.clear_privileges {
            ns.take_capability(self.ino, &mut inode);
        }
        ns.inodes.set(self.ino, &inode);
        Ok(ns.attr(self.ino, &inode))
    }
}
