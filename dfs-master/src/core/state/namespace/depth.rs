//! Bounds the depth of the tree, because every change costs a step for each directory above it.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, RenameMode};
use dfs_proto::status::Status;

use super::Namespace;
use crate::core::state::ops::NsCommand;

/// The most directories below the root on one path. Deeper trees of earlier releases stay valid.
pub const DEPTH_MAX: usize = 4096;

impl Namespace {
    /// Returns the number of directories above this one.
    pub(crate) fn depth(&self, dir: Ino) -> usize {
        self.charged_dirs(dir).count().saturating_sub(1)
    }

    /// Returns whether a directory may be created in this one.
    pub(crate) fn may_deepen(&self, dir: Ino) -> bool {
        self.depth(dir) < DEPTH_MAX
    }

    /// Returns an upper bound of the levels of directories below this one. It falls only when the totals are recounted.
    pub(crate) fn height(&self, dir: Ino) -> usize {
        self.totals.heights.get(dir.0).copied().unwrap_or(0)
    }

    /// Updates the heights above a directory that was created or moved.
    pub(super) fn raise_heights(&mut self, dir: Ino) {
        let mut heights = std::mem::take(&mut self.totals.heights);
        let own = heights.get(dir.0).copied().unwrap_or(0);
        for (above, height) in self.charged_dirs(dir).zip(own..).skip(1) {
            if heights.get(above.0).is_some_and(|known| *known >= height) {
                break;
            }
            heights.insert(above.0, height);
        }
        self.totals.heights = heights;
    }

    /// Fails with `NameTooLong` if moving the directory from `from` to `to` could deepen the tree beyond the limit.
    pub(crate) fn check_move_depth(&self, dir: Ino, from: Ino, to: Ino) -> Result<(), Status> {
        let depth = if from == to { return Ok(()) } else { self.depth(to) };
        let is_too_deep = depth + 1 + self.height(dir) > DEPTH_MAX && depth > self.depth(from);
        if is_too_deep { Err(Status::NameTooLong) } else { Ok(()) }
    }

    /// Fails with `NameTooLong` if the command could deepen the tree beyond the limit.
    pub(crate) fn check_depth(&self, command: &NsCommand) -> Result<(), Status> {
        let check_move = |from, name: &[u8], to| match self.child(from, name) {
            Some((dir, FileKind::Dir)) => self.check_move_depth(dir, from, to),
            _ => Ok(()),
        };
        match command {
            NsCommand::Mkdir(op) if !self.may_deepen(op.parent) => Err(Status::NameTooLong),
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                check_move(op.parent, &op.name, op.new_parent)?;
                if op.mode == RenameMode::Exchange {
                    check_move(op.new_parent, &op.new_name, op.parent)
                } else {
                    Ok(())
                }
            }
            _ => Ok(()),
        }
    }
}
