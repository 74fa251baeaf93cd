//! Access times with `relatime` and `strictatime`. The kernel leaves them to the filesystem and does not report cached
//! reads. With `relatime`, an open drops the cache if an update is due. With `strictatime`, reads bypass the cache.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use dfs_client::fs::common::to_system_time;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;

use super::Shared;
use crate::clock;
use crate::config::Atime;

/// An atime of this age is updated even if the file is unchanged, as on local Linux filesystems.
const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long a read waits for the master to update the atime. After a timeout, the update shows later.
const WAIT: Duration = Duration::from_secs(1);

fn is_due(attr: &Attr, now: SystemTime) -> bool {
    let atime = to_system_time(attr.atime);
    // Every change updates ctime. Comparing with an mtime in the future would make each read write a log record.
    atime <= to_system_time(attr.ctime) || now.duration_since(atime).is_ok_and(|age| age >= DAY)
}

impl Shared {
    pub(super) fn is_strictatime(&self) -> bool {
        self.mount_flags.get().atime == Atime::Strict
    }

    /// Returns whether a read through a descriptor with these flags of open(2) can update the inode's atime.
    pub(super) fn notes_access(&self, ino: Ino, flags: i32) -> bool {
        let mount = self.mount_flags.get();
        mount.atime != Atime::Never
            && !mount.read_only
            && !ino.is_in_snapshot()
            && flags & libc::O_NOATIME == 0
            && flags & libc::O_ACCMODE != libc::O_WRONLY
    }

    /// Returns whether a read may update the atime, judging only by cached attributes.
    pub(super) fn atime_may_be_due(&self, ino: Ino) -> bool {
        self.is_strictatime() || self.client.try_getattr(ino).is_none_or(|attr| is_due(&attr, clock::wall()))
    }

    /// Updates the atime if it is due, and never fails the read. Call it before the reply, after which the kernel
    /// refetches the atime.
    pub(super) async fn access(self: &Arc<Self>, ino: Ino) {
        if self.notes_access(ino, libc::O_RDONLY) && self.atime_may_be_due(ino) {
            drop(tokio::time::timeout(WAIT, tokio::spawn(Arc::clone(self).move_atime(ino))).await);
        }
    }

    async fn move_atime(self: Arc<Self>, ino: Ino) {
        let moved = match self.client.getattr(ino).await {
            Ok(attr) if self.is_strictatime() || is_due(&attr, clock::wall()) => {
                self.client.accessed(ino).await
            }
            Ok(_) => return,
            Err(error) => Err(error),
        };
        self.inodes.changed(ino);
        if let Err(error) = moved {
            log::debug!("inode {ino}: cannot update atime: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::meta::FileKind;
    use dfs_proto::units::Timespec;

    use super::*;

    #[test]
    fn atime_is_due_after_a_change_or_a_day() {
        let due = |times: [i64; 4]| {
            let [atime, mtime, ctime, now] = times.map(|sec| Timespec { sec, nsec: 0 });
            is_due(&Attr { atime, mtime, ctime, ..Attr::new(Ino(2), FileKind::File) }, to_system_time(now))
        };
        assert!(due([5, 5, 5, 6]) && due([5, 1, 7, 8]) && due([5, 1, 1, 86_405]));
        assert!(!due([5, 4, 4, 86_404]) && !due([5, 4, 4, 0]) && !due([5, 99, 4, 6]));
    }
}
