//! Changes a file's size. This takes one record if no written byte is truncated. Otherwise it takes an intent record
//! and a final record, and the boundary chunk is zeroed between them.
//!
//! Invariant: a truncation increments the inode's size epoch, so a size or write issued before it is rejected. While an
//! intent is pending, no size is committed and no chunk is added.

use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, FILE_SIZE_MAX, Timespec};
use serde::{Deserialize, Serialize};

use super::NsOutcome;
use crate::core::state::namespace::{Caller, Inode, Namespace, WRITE, check_time};

/// Sets the size in one record. The new size must be on a chunk boundary, or need no zeroing within a chunk. Otherwise
/// the command fails with `Recovering`; see [`Namespace::truncate_step`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Truncate {
    pub ino: Ino,
    pub size: u64,
    pub now: Timespec,
    pub by: TruncateBy,
}

/// The first record of a truncation that ends inside a chunk. From this record on, older writes are rejected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TruncateIntent {
    pub ino: Ino,
    pub size: u64,
    pub now: Timespec,
    pub by: TruncateBy,
}

/// The second record of a truncation, logged after the boundary chunk has been zeroed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TruncateFinal {
    pub ino: Ino,
    /// The intent's epoch. The command fails with `OldEpoch` unless that truncation is in progress.
    pub size_epoch: SizeEpoch,
    pub now: Timespec,
}

/// Ends a truncation to the file's own size that the master has begun, or is all of it if nothing must be zeroed. It changes no
/// attribute and releases no allocation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trim {
    pub ino: Ino,
    /// The command fails with `OldEpoch` unless the file has this epoch.
    pub size_epoch: SizeEpoch,
}

/// The caller of a truncation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TruncateBy {
    pub caller: Caller,
    /// The call came through a descriptor that is open for writing, so it needs no permission check.
    pub by_handle: bool,
}

/// A truncation in progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Intent {
    /// The new size.
    pub size: u64,
    pub boundary: Boundary,
}

/// The chunk in which a truncated file ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Boundary {
    pub chunk: ChunkId,
    pub index: ChunkIndex,
    /// The chunk is zeroed from this byte to its end.
    pub from: u32,
    /// The inode's epoch since the intent.
    pub size_epoch: SizeEpoch,
}

/// The steps that a truncation needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TruncateStep {
    /// [`Truncate`] alone.
    Direct,
    /// [`TruncateIntent`], zeroing this chunk from `from` on, then [`TruncateFinal`].
    Boundary { chunk: ChunkId, index: ChunkIndex, from: u32 },
}

impl Namespace {
    /// Returns the steps that setting this size would need now.
    ///
    /// # Errors
    /// `Stale`, `IsDir`, `TooBig`; `Invalid` if the inode is not a regular file; `Recovering` during another
    /// truncation.
    pub fn truncate_step(&self, ino: Ino, size: u64) -> Result<TruncateStep, Status> {
        let inode = self.file(ino)?;
        if size > FILE_SIZE_MAX {
            return Err(Status::TooBig);
        }
        self.check_no_intent(ino)?;
        let (index, from) = self.chunk_size.locate(size);
        // An unchanged size needs zeroing too, because uncommitted writes beyond it must be truncated.
        if size > inode.size || from == 0 {
            return Ok(TruncateStep::Direct);
        }
        Ok(match self.chunk_at(ino, index)? {
            Some(chunk) => TruncateStep::Boundary { chunk, index, from },
            None => TruncateStep::Direct,
        })
    }

    /// Truncates or extends the file. The caller has validated the change.
    fn set_size(&mut self, ino: Ino, mut inode: Inode, size: u64, now: Timespec) -> NsOutcome {
        let mut dropped = Vec::new();
        // When a file grows, keep the chunks beyond its end. They belong to uncommitted writes.
        let shrinks = size <= inode.size;
        inode.size = size;
        if shrinks {
            dropped = self.take_chunks(ino, &mut inode, ChunkIndex(self.chunk_size.chunks_for(size)));
            self.trim_allocation(ino, &mut inode);
        }
        inode.modify(now);
        inode.ctime = now;
        self.take_capability(ino, &mut inode);
        self.inodes.set(ino, &inode);
        NsOutcome::Truncated { attr: self.attr(ino, &inode), dropped }
    }

    /// Returns whether setting the size drops chunks or bytes, so that older writes must be rejected.
    fn discards_data(&self, ino: Ino, inode: &Inode, size: u64) -> bool {
        let first = ChunkIndex(self.chunk_size.chunks_for(size));
        size < inode.size || (size == inode.size && self.chunks_from(ino, inode, first).next().is_some())
    }
}

/// Returns the next size epoch. After 4 billion truncations of one file the epochs run out, and truncation fails.
pub(super) fn next_epoch(epoch: SizeEpoch) -> Result<SizeEpoch, Status> {
    epoch.0.checked_add(1).map(SizeEpoch).ok_or(Status::NoSpace)
}

/// Checks the caller's permission. Returns the inode with setuid and setgid cleared as the change requires.
fn check_caller(ns: &Namespace, ino: Ino, by: &TruncateBy) -> Result<Inode, Status> {
    let inode = ns.file(ino)?;
    if !by.by_handle {
        ns.may(&by.caller, ino, &inode, WRITE)?;
    }
    Ok(Inode { mode: by.caller.mode_after_change(&inode)?, ..inode })
}

impl Truncate {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        check_time(self.now)?;
        let inode = check_caller(ns, self.ino, &self.by)?;
        match ns.truncate_step(self.ino, self.size)? {
            TruncateStep::Boundary { .. } => Err(Status::Recovering),
            TruncateStep::Direct if ns.discards_data(self.ino, &inode, self.size) => {
                Ok(Inode { size_epoch: next_epoch(inode.size_epoch)?, ..inode })
            }
            TruncateStep::Direct => Ok(inode),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<NsOutcome, Status> {
        let (inode, old) = (self.check(ns)?, ns.file(self.ino)?);
        let keeps_data = self.size >= old.size && inode.size_epoch == old.size_epoch;
        let is_new_epoch = inode.size_epoch > old.size_epoch;
        assert!(keeps_data || is_new_epoch, "I21: {} shrinks within a size epoch", self.ino);
        if self.size == 0 {
            ns.keep_contents(self.ino, self.now, self.by.caller.uid);
        }
        let outcome = ns.set_size(self.ino, inode, self.size, self.now);
        let drops = matches!(&outcome, NsOutcome::Truncated { dropped, .. } if !dropped.is_empty());
        assert!(!(keeps_data && drops), "I21: {} loses chunks within a size epoch", self.ino);
        Ok(outcome)
    }
}

impl TruncateIntent {
    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Boundary), Status> {
        check_time(self.now)?;
        let inode = check_caller(ns, self.ino, &self.by)?;
        match ns.truncate_step(self.ino, self.size)? {
            TruncateStep::Direct => Err(Status::Recovering),
            TruncateStep::Boundary { chunk, index, from } => {
                let size_epoch = next_epoch(inode.size_epoch)?;
                let boundary = Boundary { chunk, index, from, size_epoch };
                Ok((Inode { size_epoch, ..inode }, boundary))
            }
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Boundary, Status> {
        let (inode, boundary) = self.check(ns)?;
        ns.inodes.set(self.ino, &inode);
        assert!(self.size <= inode.size, "I21: {} is zeroed for an extension", self.ino);
        let earlier = ns.intents.insert(self.ino, Intent { size: self.size, boundary });
        assert!(earlier.is_none(), "I21: {} has two truncations in progress", self.ino);
        Ok(boundary)
    }
}

impl TruncateFinal {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Intent, Status> {
        check_time(self.now)?;
        ns.file(self.ino)?;
        match ns.intent(self.ino) {
            Some(intent) if intent.boundary.size_epoch == self.size_epoch => Ok(*intent),
            Some(_) | None => Err(Status::OldEpoch),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<NsOutcome, Status> {
        let intent = self.check(ns)?;
        let inode = ns.file(self.ino)?;
        ns.intents.remove(&self.ino);
        Ok(ns.set_size(self.ino, inode, intent.size, self.now))
    }
}

impl Trim {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        let inode = ns.file(self.ino)?;
        match ns.intent(self.ino) {
            _ if inode.size_epoch != self.size_epoch => Err(Status::OldEpoch),
            Some(intent) if intent.size == inode.size => Ok(inode),
            None if ns.truncate_step(self.ino, inode.size)? == TruncateStep::Direct => {
                Ok(Inode { size_epoch: next_epoch(inode.size_epoch)?, ..inode })
            }
            Some(_) | None => Err(Status::Recovering),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<NsOutcome, Status> {
        let mut inode = self.check(ns)?;
        ns.intents.remove(&self.ino);
        let first = ChunkIndex(ns.chunk_size.chunks_for(inode.size));
        let dropped = ns.take_chunks(self.ino, &mut inode, first);
        ns.inodes.set(self.ino, &inode);
        Ok(NsOutcome::Truncated { attr: ns.attr(self.ino, &inode), dropped })
    }
}
