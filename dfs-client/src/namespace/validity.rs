//! TODO

use std::time::Duration;

use dfs_proto::ids::Ino;

use crate::client::{CacheState, Client};
use crate::lease::Told;
use crate::mutex::lock;
use crate::net::Net;

impl<N: Net> Client<N> {
    /// For how long it may still be believed what was told of this inode: of a directory, of its names as well.
    #[must_use]
    pub fn trust(&self, ino: Ino, told: Told) -> Duration {
        self.shared.trust(ino, told)
    }

    /// The same of one name that was found or made. A change of our own just before does not shorten that: the kernel makes our
    /// changes of names in its own cache as well, and an answer of before does not undo them.
    #[must_use]
    pub fn trust_name(&self, dir: Ino, told: Told) -> Duration {
        let now = self.shared.now();
        lock(&self.shared.leases).trust_name(dir, told, now)
    }

    /// The same of those names of a listing that came with attributes, while these are believed: also when other mounts have changed other
    /// names there. Whoever takes a name from an inode changes that inode.
    #[must_use]
    pub fn trust_listed(&self, dir: Ino, told: Told) -> Duration {
        let now = self.shared.now();
        lock(&self.shared.leases).trust_listed(dir, told, now)
    }

    /// What is promised of the directory, if it is known that there is no such name. A kernel may remember it for no longer: what
    /// is known here ends with the first name that somebody else makes, and of the next ones only a promise has it hear.
    #[must_use]
    pub fn told_absent(&self, parent: Ino, name: &[u8]) -> Option<Told> {
        self.shared.told_absent(parent, name)
    }

    /// What the kernel may remember of the inode now.
    #[must_use]
    pub fn cache_state(&self, ino: Ino) -> CacheState {
        let is_suspended = self.shared.files.is_suspended(ino);
        let no_handle = if is_suspended { CacheState::Shared } else { CacheState::Unopened };
        let Some(inode) = self.shared.inode(ino) else { return no_handle };
        let state = inode.lock();
        if state.grant.is_held() {
            if state.attrs.pending().is_some() {
                // The master will say another time of change.
                return CacheState::Granted(Duration::ZERO);
            }
            let left = self.shared.session.lease_left(self.shared.now());
            CacheState::Granted(left.saturating_sub(LEASE_MARGIN))
        } else if state.handles.is_empty() {
            no_handle
        } else {
            CacheState::Shared
        }
    }

    /// Has the kernel drop the pages that it has of the file, after something was written around them.
    pub async fn forget_pages(&self, ino: Ino) {
        self.shared.invalidate(ino).await;
    }
}

/// The kernel gets this less than what is left of the lease: it may look at its watch late.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
