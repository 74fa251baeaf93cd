//! Tells the embedding program how long it may cache names, attributes and pages.

use std::time::Duration;

use dfs_proto::ids::Ino;

use crate::client::{CacheState, Client};
use crate::lease::{Found, LeaseStamp};
use crate::net::Net;

impl<N: Net> Client<N> {
    /// Returns how much longer this inode's cached attributes are valid. For a directory, the same limit applies to its
    /// cached entries.
    #[must_use]
    pub fn trust(&self, ino: Ino, told: LeaseStamp) -> Duration {
        self.shared.cache.trust(ino, told)
    }

    /// Like [`Client::trust`], but zero if this client has had the file open for writing since. For a cache that, unlike a
    /// kernel, does not apply this client's writes to the attributes.
    #[must_use]
    pub fn trust_unwritten(&self, ino: Ino, told: LeaseStamp) -> Duration {
        self.shared.cache.trust_unwritten(ino, told)
    }

    /// Returns how much longer a name that was found or created in `dir` is valid. A recent change by this client does
    /// not shorten that time: the kernel applies such changes to its own cache, and an earlier reply does not undo
    /// them.
    #[must_use]
    pub fn trust_name(&self, dir: Ino, told: LeaseStamp) -> Duration {
        let now = self.shared.env.now();
        self.shared.leases.lock().trust_name(dir, told, now)
    }

    /// Returns how much longer the names of a listing are valid, provided that their inodes' attributes are. Changes to
    /// other names in `dir` do not end this, because removing a name also changes its inode.
    #[must_use]
    pub fn trust_listed(&self, dir: Ino, told: LeaseStamp) -> Duration {
        let now = self.shared.env.now();
        self.shared.leases.lock().trust_listed(dir, told, now)
    }

    /// Returns the directory's lease if it shows that `name` does not exist. The caller has checked the permission to search.
    #[must_use]
    pub fn told_absent(&self, parent: Ino, name: &[u8]) -> Option<LeaseStamp> {
        let Found::Nothing(told) = self.shared.dirs.find(parent, name, None)? else { return None };
        Some(told)
    }

    /// Returns the extent to which a kernel may cache the inode now.
    #[must_use]
    pub fn cache_state(&self, ino: Ino) -> CacheState {
        let is_suspended = self.shared.files.is_suspended(ino);
        let no_handle = if is_suspended { CacheState::Shared } else { CacheState::Unopened };
        let Some(inode) = self.shared.inodes.get(ino) else { return no_handle };
        let state = inode.lock();
        if state.is_granted() {
            if state.attrs.pending().is_some() {
                // The commit of the deferred change will set a different ctime.
                return CacheState::Granted(Duration::ZERO);
            }
            let (session, now) = (&self.shared.session, self.shared.env.now());
            let lease_left = session.lease_left(now).saturating_sub(LEASE_MARGIN);
            CacheState::Granted(lease_left.min(session.cache_left(now)))
        } else if state.handles.is_empty() {
            no_handle
        } else {
            CacheState::Shared
        }
    }

    /// Invalidates the kernel's pages of the file, after a write that bypassed them.
    pub async fn forget_pages(&self, ino: Ino) {
        self.shared.cache.invalidate(ino).await;
    }
}

/// Subtracted from the lease time that the kernel gets, because it may check the expiry late.
const LEASE_MARGIN: Duration = Duration::from_secs(2);
