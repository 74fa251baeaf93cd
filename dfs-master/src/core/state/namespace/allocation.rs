//! Accounts for the space that fallocate(2) has reserved, which counts as used before it is written. See [`ALLOCATED_XATTR`].

use dfs_proto::ids::Ino;
use dfs_proto::meta::{ALLOCATED_XATTR, SetxattrMode, allocated_length};
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::{Inode, Namespace};
use crate::core::state::ops::Setxattr;

impl Namespace {
    /// Returns the length up to which fallocate(2) has reserved space for the file.
    pub(crate) fn allocated_length(&self, ino: Ino, inode: &Inode) -> u64 {
        let value = inode.xattrs.then(|| self.xattrs_of(ino)?.get(ALLOCATED_XATTR)).flatten();
        value.and_then(|value| allocated_length(value)).unwrap_or(0)
    }

    /// Returns the bytes that count for `st_blocks` and quotas.
    pub(crate) fn allocated_bytes(&self, ino: Ino, inode: &Inode) -> u64 {
        self.stored_bytes(ino, inode).max(self.allocated_length(ino, inode))
    }

    /// Returns the bytes that fallocate(2) has reserved for the file and that are not written yet.
    pub(super) fn unwritten_bytes(&self, ino: Ino, inode: &Inode) -> u64 {
        let length = self.allocated_length(ino, inode);
        if length == 0 {
            return 0;
        }
        match length.saturating_sub(self.stored_bytes(ino, inode)) {
            0 => 0,
            // The chunk that is being written counts as stored before it is full.
            rest => length.min(rest.saturating_add(self.chunk_size.bytes().into())),
        }
    }

    /// Returns the sum of [`Namespace::unwritten_bytes`] over the files that have a name.
    #[must_use]
    pub fn promised_bytes(&self) -> u64 {
        self.totals.promised
    }

    /// Returns the length that a change of [`ALLOCATED_XATTR`] leaves.
    pub(crate) fn allocated_after(&self, op: &Setxattr) -> Result<u64, Status> {
        let old = self.allocated_length(op.ino, &self.file(op.ino)?);
        let new = allocated_length(&op.value).ok_or(Status::Invalid)?;
        Ok(if op.mode == SetxattrMode::Replace { old.min(new) } else { old.max(new) })
    }

    /// Returns the bytes by which a change of an extended attribute raises its file's usage.
    pub(crate) fn newly_allocated(&self, op: &Setxattr) -> Result<u64, Status> {
        if op.name.as_slice() != ALLOCATED_XATTR {
            return Ok(0);
        }
        let (inode, length) = (self.file(op.ino)?, self.allocated_after(op)?);
        let more = length.saturating_sub(self.allocated_bytes(op.ino, &inode));
        // Nothing counts a file without a name, so it must fit as a whole.
        Ok(if inode.nlink == 0 && more > 0 { length } else { more })
    }

    /// Releases the reserved space beyond the end of a truncated file. The caller stores the inode.
    pub(crate) fn trim_allocation(&mut self, ino: Ino, inode: &mut Inode) {
        let length = inode.size.div_ceil(BLOCK_SIZE.into()).saturating_mul(BLOCK_SIZE.into());
        if length == 0 {
            self.take_xattr(ino, inode, ALLOCATED_XATTR);
        } else if length < self.allocated_length(ino, inode) {
            self.put_xattr(ino, inode, ALLOCATED_XATTR, &length.to_le_bytes());
        }
    }
}
