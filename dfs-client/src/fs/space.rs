//! The capacity and free space that `df` shows for a path.

use dfs_proto::protect::SpaceReport;

/// The capacity and free space at a path: those of the cluster, limited by the directory quotas on and above the path.
#[derive(Clone, Copy, Debug)]
pub struct Space(pub(super) SpaceReport);

impl Space {
    /// Returns the capacity in bytes.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.0.stats().total_bytes
    }

    /// Returns the bytes in use. Under a quota, they and the available bytes can add up to less than the capacity.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.0.used_bytes()
    }

    /// Returns the bytes that can still be written.
    #[must_use]
    pub fn available_bytes(&self) -> u64 {
        self.0.free_bytes
    }

    /// Returns the number of inodes in use.
    #[must_use]
    pub fn used_inodes(&self) -> u64 {
        self.0.inodes
    }

    /// Returns the number of inodes that can still be created.
    #[must_use]
    pub fn available_inodes(&self) -> u64 {
        self.0.free_inodes
    }
}
