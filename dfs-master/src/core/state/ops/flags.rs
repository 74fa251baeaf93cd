//! Enforces the immutable and append-only inode flags on namespace changes, for every caller including root.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{InodeFlags, SetTime};
use dfs_proto::status::Status;

use super::{NsCommand, Setattr};
use crate::core::state::namespace::Namespace;

const IMMUTABLE: InodeFlags = InodeFlags::IMMUTABLE;
const PROTECTED: InodeFlags = InodeFlags::PROTECTED;

impl Namespace {
    pub(crate) fn flags(&self, ino: Ino) -> InodeFlags {
        let value = self.xattrs_of(ino).and_then(|all| all.get(InodeFlags::XATTR));
        value.and_then(|value| InodeFlags::from_value(value)).unwrap_or_default()
    }

    /// Fails with `NotPermitted` if the inode has any of `flags`.
    pub(crate) fn forbid(&self, ino: Ino, flags: InodeFlags) -> Result<(), Status> {
        if self.flags(ino).intersects(flags) { Err(Status::NotPermitted) } else { Ok(()) }
    }

    /// Fails with `NotPermitted` if an inode flag forbids the command.
    pub(crate) fn check_flags(&self, command: &NsCommand) -> Result<(), Status> {
        match command {
            NsCommand::Create(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::CreateUnnamed(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::Mkdir(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::Bind(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::Mknod(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::Symlink(op) => self.forbid(op.parent, IMMUTABLE),
            NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => {
                self.forbid(op.parent, IMMUTABLE)?;
                self.forbid(op.ino, PROTECTED)
            }
            NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _) | NsCommand::Rmdir(op) => {
                self.check_removal_flags(op.parent, &op.name)
            }
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                self.check_removal_flags(op.parent, &op.name)?;
                self.check_removal_flags(op.new_parent, &op.new_name)?;
                self.forbid(op.new_parent, IMMUTABLE)
            }
            NsCommand::Setattr(op) => {
                self.forbid(op.ino, if only_touches(op) { IMMUTABLE } else { PROTECTED })
            }
            NsCommand::Truncate(op) => self.forbid(op.ino, PROTECTED),
            NsCommand::TruncateIntent(op) => self.forbid(op.ino, PROTECTED),
            NsCommand::Share(op) => self.forbid(op.ino, PROTECTED),
            NsCommand::Setxattr(op) if op.name.as_slice() == InodeFlags::XATTR => Ok(()),
            NsCommand::Setxattr(op) => self.forbid(op.ino, PROTECTED),
            NsCommand::Removexattr(op) => self.forbid(op.ino, PROTECTED),
            // These check the flags themselves, together with the name.
            NsCommand::Stage(_) | NsCommand::Publish(_) => Ok(()),
            // These complete calls that were acknowledged before the flag was set.
            NsCommand::TruncateFinal(_)
            | NsCommand::Trim(_)
            | NsCommand::Commit(_)
            | NsCommand::SetChunk(_)
            | NsCommand::ClearChunk(_)
            | NsCommand::FreeInodes(_) => Ok(()),
        }
    }

    fn check_removal_flags(&self, parent: Ino, name: &[u8]) -> Result<(), Status> {
        let Some((ino, _)) = self.child(parent, name) else { return Ok(()) };
        self.forbid(parent, PROTECTED)?;
        self.forbid(ino, PROTECTED)
    }
}

/// Returns whether the change at most sets times to now, which an append-only inode allows.
fn only_touches(op: &Setattr) -> bool {
    let explicit_time = [op.atime, op.mtime].iter().any(|time| matches!(time, Some(SetTime::At(_))));
    op.mode.is_none() && op.uid.is_none() && op.gid.is_none() && !explicit_time
}
