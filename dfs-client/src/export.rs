//! The client's side of an export: its root, and the mapping of users.
//!
//! The master enforces the export. Decisions that the client takes without the master must use the mapped user.

use dfs_proto::meta::Attr;
use dfs_proto::security::Squash;

use crate::config::Caller;
use crate::env::Env;
use crate::net::Net;

impl<N: Net> Env<N> {
    pub(crate) fn squashes(&self) -> bool {
        self.net.export().squash != Squash::None
    }

    /// Returns whether a kernel authorizes every call, and the master accepts that. It does not if it maps users.
    pub(crate) fn is_kernel_checked(&self) -> bool {
        self.upcalls.kernel_checks_permissions() && !self.squashes()
    }

    /// Returns the caller as the master sees it.
    pub(crate) fn mapped(&self, caller: Caller) -> Caller {
        let mut creds = caller.creds();
        self.net.export().squash.apply(&mut creds);
        Caller { uid: creds.uid, gid: creds.gid, ..caller }
    }

    /// Returns the caller with the most rights to an inode: root, or the inode's owner if the export squashes root.
    pub(crate) fn privileged(&self, attr: &Attr) -> Caller {
        if self.squashes() { Caller { uid: attr.uid, gid: attr.gid, pid: 0 } } else { Caller::default() }
    }
}
