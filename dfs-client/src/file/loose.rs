//! Tracks the handles that the master considers open although no inode in the table has them: those of staged directories and
//! symlinks, and unregistered opens that a resume has claimed.

use std::collections::BTreeMap;

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::meta::OpenClaim;

use crate::file::Files;
use crate::net::Net;

/// Each handle with whether it is open for writing.
pub(super) type Loose = BTreeMap<(Ino, Handle), bool>;

pub(crate) fn claim_without_grant(ino: Ino, handle: Handle, write: bool) -> OpenClaim {
    OpenClaim { ino, handle, write, ..OpenClaim::default() }
}

impl<N: Net> Files<N> {
    /// Returns the claims for a resume. They keep unregistered opens from being freed until they are registered.
    pub(super) fn loose_claims(&self) -> Vec<OpenClaim> {
        let leased = self.leased.lock();
        let mut loose = self.loose.lock();
        loose.extend(leased.handles.keys().map(|key| (*key, false)));
        loose.iter().map(|(&(ino, handle), &write)| claim_without_grant(ino, handle, write)).collect()
    }

    pub(super) fn release_loose(&self, ino: Ino, handle: Handle) {
        if self.loose.lock().remove(&(ino, handle)).is_some() {
            self.report_closed(ino, handle, None);
        }
    }

    pub(crate) fn release_all_loose(&self, ino: Ino) {
        let of_inode = (ino, Handle(0))..=(ino, Handle(u64::MAX));
        let handles: Vec<_> = self.loose.lock().extract_if(of_inode, |_, _| true).collect();
        for ((ino, handle), writes) in handles {
            // The record that names a staged directory or symlink closes its handle at the master.
            if !(writes && self.release_lazily(ino, handle)) {
                self.report_closed(ino, handle, None);
            }
        }
    }
}
