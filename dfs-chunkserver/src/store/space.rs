//! Free-space accounting. Writes stop at a reserve that only headers, repair and the filesystem itself may use.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_disk::{Disk, Space};
use dfs_proto::units::RESERVE_PARTS;

use super::error::{Result, StoreError};

/// A disk is short of space if less than this many reserves are free, which is 10 % of it.
pub(crate) const SHORT_RESERVES: u64 = 2;
/// The most bytes written between two queries of the free space. This bounds how late the store notices that another
/// process has filled the disk.
const BUDGET_MAX: u64 = 256 << 20;

/// The bytes that may be written before the free space must be queried again.
#[derive(Debug, Default)]
pub(super) struct SpaceBudget(AtomicU64);

pub(crate) fn reserve_of(space: Space) -> u64 {
    space.total / RESERVE_PARTS
}

impl SpaceBudget {
    /// Accounts for `bytes` that are about to be written, or returns `NoSpace`.
    pub(super) fn take<D: Disk>(&self, disk: &D, bytes: u64) -> Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let taken = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(bytes));
        if taken.is_ok() {
            return Ok(());
        }
        let space = disk.space().map_err(StoreError::io("cannot query free space"))?;
        let above = space.free.saturating_sub(reserve_of(space));
        if above < bytes {
            return Err(StoreError::NoSpace);
        }
        // Grants only an eighth, so that queries become more frequent as the disk fills.
        self.0.store((above / 8).min(BUDGET_MAX).saturating_sub(bytes), Ordering::Relaxed);
        Ok(())
    }
}
