//! Namespace mutations: the logged commands and their results.
//!
//! Each kind of change has one file with its commands' fields, validation and effect. A command carries every input
//! that its effect depends on (the time, the caller), so applying it to equal namespaces gives equal namespaces.
//!
//! Invariant: no command panics, and a rejected command changes nothing.
//!
//! The log encodes commands with postcard, so variants and fields are append-only and never reordered.
//! `tests/fixtures/ns-command.v1` pins the bytes.

mod bind;
mod chunk;
mod commit;
mod copy;
mod create;
mod flags;
mod free;
mod goal;
mod link;
mod node;
mod publish;
mod removal;
mod rename;
mod setattr;
mod share;
mod truncate;
mod undelete;
mod unlink;
mod whiteout;
mod xattr;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{Attr, Removed, Renamed};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

pub use bind::Bind;
pub use chunk::{ClearChunk, SetChunk};
pub use commit::Commit;
pub use copy::{CopyStep, Owner, RESTORE_HEADROOM};
pub use create::{Create, CreateUnnamed, Mkdir, Mknod, Symlink};
pub use free::FreeInodes;
pub use goal::SetGoal;
pub use link::Link;
pub use publish::{Condition, Publish, Stage};
pub use rename::Rename;
pub use setattr::Setattr;
pub use share::Share;
pub use truncate::{
    Boundary, Intent, Trim, Truncate, TruncateBy, TruncateFinal, TruncateIntent, TruncateStep,
};
pub use unlink::{Rmdir, Unlink, UnlinkIf};
pub use xattr::{Removexattr, Setxattr};

use super::namespace::Namespace;

/// A namespace mutation. Variants are append-only.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NsCommand {
    Create(Create),
    Mkdir(Mkdir),
    Mknod(Mknod),
    Symlink(Symlink),
    Link(Link),
    Unlink(Unlink),
    Rmdir(Rmdir),
    Rename(Rename),
    Setattr(Setattr),
    Truncate(Truncate),
    TruncateIntent(TruncateIntent),
    TruncateFinal(TruncateFinal),
    Commit(Commit),
    SetChunk(SetChunk),
    ClearChunk(ClearChunk),
    Setxattr(Setxattr),
    Removexattr(Removexattr),
    FreeInodes(FreeInodes),
    Share(Share),
    CreateUnnamed(CreateUnnamed),
    LinkUnnamed(Link),
    RenameWhiteout(Rename),
    Stage(Stage),
    Publish(Box<Publish>),
    Bind(Bind),
    UnlinkIf(Unlink, UnlinkIf),
    Trim(Trim),
}

/// The result of a namespace command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NsOutcome {
    /// Setxattr, Removexattr, SetChunk.
    Done,
    /// Create, Mkdir, Mknod, Symlink, Link, Setattr, Commit: the inode's new attributes.
    Attr(Attr),
    /// Unlink, Rmdir. At 0 links the inode is in the trash or an orphan.
    Removed(Removed),
    /// Rename, Publish. A replaced inode with 0 links is in the trash or an orphan.
    Renamed(Renamed),
    /// Truncate, TruncateFinal, Trim, Share: the chunks that no longer belong to the file.
    Truncated { attr: Attr, dropped: Vec<ChunkId> },
    /// TruncateIntent: the range that must be zeroed before TruncateFinal.
    Intended(Boundary),
    /// ClearChunk, FreeInodes: the inodes that are gone and the chunks that no longer belong to any.
    Freed { inos: Vec<Ino>, dropped: Vec<ChunkId> },
}

impl NsOutcome {
    /// Returns the attributes from a command that always results in them.
    pub(super) fn into_attr(self) -> Attr {
        let NsOutcome::Attr(attr) = self else { unreachable!("expected attributes, but got {self:?}") };
        attr
    }
}

impl NsCommand {
    /// Returns the directories whose entries the command changes. Inode 0 stands for none.
    #[must_use]
    pub fn parents(&self) -> [Ino; 2] {
        let one = |dir| [dir, Ino(0)];
        match self {
            NsCommand::Create(op) => one(op.parent),
            NsCommand::Mkdir(op) => one(op.parent),
            NsCommand::Mknod(op) => one(op.parent),
            NsCommand::Symlink(op) => one(op.parent),
            NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => one(op.parent),
            NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _) => one(op.parent),
            NsCommand::Rmdir(op) => one(op.parent),
            NsCommand::Publish(op) => one(op.parent),
            NsCommand::Bind(op) => one(op.parent),
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) if op.parent == op.new_parent => {
                one(op.parent)
            }
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => [op.parent, op.new_parent],
            _ => [Ino(0); 2],
        }
    }

    /// Returns the inode that it acts on by number.
    pub(crate) fn inode(&self) -> Option<Ino> {
        match self {
            NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => Some(op.ino),
            NsCommand::Setattr(op) => Some(op.ino),
            NsCommand::Truncate(op) => Some(op.ino),
            NsCommand::TruncateIntent(op) => Some(op.ino),
            NsCommand::TruncateFinal(op) => Some(op.ino),
            NsCommand::Trim(op) => Some(op.ino),
            NsCommand::Commit(op) => Some(op.ino),
            NsCommand::SetChunk(op) => Some(op.ino),
            NsCommand::ClearChunk(op) => Some(op.ino),
            NsCommand::Setxattr(op) => Some(op.ino),
            NsCommand::Removexattr(op) => Some(op.ino),
            NsCommand::Share(op) => Some(op.ino),
            NsCommand::CreateUnnamed(op) => Some(op.parent),
            NsCommand::Stage(op) => Some(op.parent),
            NsCommand::Publish(op) => Some(op.ino),
            NsCommand::Bind(op) => Some(op.ino),
            NsCommand::Create(_)
            | NsCommand::Mkdir(_)
            | NsCommand::Mknod(_)
            | NsCommand::Symlink(_)
            | NsCommand::Unlink(_)
            | NsCommand::UnlinkIf(..)
            | NsCommand::Rmdir(_)
            | NsCommand::Rename(_)
            | NsCommand::RenameWhiteout(_)
            | NsCommand::FreeInodes(_) => None,
        }
    }
}

impl Namespace {
    /// Checks that the command would be accepted now. The leader calls this before it logs the command.
    ///
    /// # Errors
    /// The status for the caller. It is `NeedGroups` if the result depends on groups that the command does not include.
    pub fn check(&self, command: &NsCommand) -> Result<(), Status> {
        self.check_without_quotas(command)?;
        self.check_quotas(command)
    }

    /// Like [`Namespace::check`], for a change that a client has already acknowledged to its caller.
    pub(crate) fn check_without_quotas(&self, command: &NsCommand) -> Result<(), Status> {
        self.check_boundaries(command)?;
        match command {
            NsCommand::Create(op) => op.node().check(self).map(drop),
            NsCommand::Mkdir(op) => op.node().check(self).map(drop),
            NsCommand::Mknod(op) => op.node()?.check(self).map(drop),
            NsCommand::Symlink(op) => op.node()?.check(self).map(drop),
            NsCommand::CreateUnnamed(op) => op.check(self).map(drop),
            NsCommand::Stage(op) => op.check(self).map(drop),
            NsCommand::Publish(op) => op.check(self).map(drop),
            NsCommand::Bind(op) => op.check(self).map(drop),
            NsCommand::Link(op) => op.check(self, false),
            NsCommand::LinkUnnamed(op) => op.check(self, true),
            NsCommand::RenameWhiteout(op) => whiteout::check(op, self).map(drop),
            NsCommand::Unlink(op) => op.check(self).map(drop),
            NsCommand::UnlinkIf(op, condition) => condition.check(op, self),
            NsCommand::Rmdir(op) => op.check_dir(self).map(drop),
            NsCommand::Rename(op) => op.check(self).map(drop),
            NsCommand::Setattr(op) => op.check(self).map(drop),
            NsCommand::Truncate(op) => op.check(self).map(drop),
            NsCommand::TruncateIntent(op) => op.check(self).map(drop),
            NsCommand::TruncateFinal(op) => op.check(self).map(drop),
            NsCommand::Trim(op) => op.check(self).map(drop),
            NsCommand::Commit(op) => op.check(self).map(drop),
            NsCommand::SetChunk(op) => op.check(self).map(drop),
            NsCommand::ClearChunk(op) => op.check(self).map(drop),
            NsCommand::Setxattr(op) => op.check(self).map(drop),
            NsCommand::Removexattr(op) => op.check(self).map(drop),
            NsCommand::FreeInodes(_) => Ok(()),
            NsCommand::Share(op) => op.check(self).map(drop),
        }
    }

    /// Checks the command and applies it.
    ///
    /// # Errors
    /// As [`Namespace::check`]; nothing has changed then.
    pub fn apply(&mut self, command: &NsCommand) -> Result<NsOutcome, Status> {
        if let Err(status) = self.check_quotas(command) {
            // Any other error takes precedence.
            return self.check_without_quotas(command).and(Err(status));
        }
        self.apply_without_quotas(command)
    }

    /// See [`Namespace::check_without_quotas`].
    pub(crate) fn apply_without_quotas(&mut self, command: &NsCommand) -> Result<NsOutcome, Status> {
        if self.snapshots.is_empty() {
            self.check_boundaries(command)?;
        } else {
            // A rejected command must not save a version.
            self.check_without_quotas(command)?;
        }
        let outcome = self.tracked(self.changed_by(command), command.parents(), |ns| ns.execute(command))?;
        self.audit(|ns| ns.describe_command(command, &outcome));
        Ok(outcome)
    }

    /// Checks the rules that all commands share: snapshots are read-only, and exports and inode flags limit changes.
    fn check_boundaries(&self, command: &NsCommand) -> Result<(), Status> {
        if command.parents().into_iter().chain(command.inode()).any(Ino::is_in_snapshot) {
            return Err(Status::ReadOnly);
        }
        self.check_subtrees(command)?;
        self.check_flags(command)
    }

    /// Returns the existing inodes that a command changes, apart from the directories whose entries it changes.
    fn changed_by(&self, command: &NsCommand) -> [Ino; 2] {
        let child = |parent, name: &[u8]| self.child(parent, name).map_or(Ino(0), |(ino, _)| ino);
        match command {
            NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _) => [child(op.parent, &op.name), Ino(0)],
            NsCommand::Rmdir(op) => [child(op.parent, &op.name), Ino(0)],
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => {
                [child(op.parent, &op.name), child(op.new_parent, &op.new_name)]
            }
            NsCommand::Publish(op) => [op.ino, child(op.parent, &op.name)],
            NsCommand::CreateUnnamed(_) | NsCommand::Stage(_) => [Ino(0); 2],
            // Snapshots do not record atime.
            NsCommand::Commit(op) if !op.writes() => [Ino(0); 2],
            _ => [command.inode().unwrap_or_default(), Ino(0)],
        }
    }

    fn execute(&mut self, command: &NsCommand) -> Result<NsOutcome, Status> {
        match command {
            NsCommand::Create(op) => op.node().apply(self).map(NsOutcome::Attr),
            NsCommand::Mkdir(op) => op.node().apply(self).map(NsOutcome::Attr),
            NsCommand::Mknod(op) => op.node()?.apply(self).map(NsOutcome::Attr),
            NsCommand::Symlink(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::CreateUnnamed(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::Stage(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::Bind(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::Publish(op) => op.apply(self).map(NsOutcome::Renamed),
            NsCommand::Link(op) => op.apply(self, false).map(NsOutcome::Attr),
            NsCommand::LinkUnnamed(op) => op.apply(self, true).map(NsOutcome::Attr),
            NsCommand::RenameWhiteout(op) => whiteout::apply(op, self).map(NsOutcome::Renamed),
            NsCommand::Unlink(op) => Ok(op.remove(op.check(self)?, self)),
            NsCommand::UnlinkIf(op, condition) => {
                condition.check(op, self)?;
                Ok(op.remove(op.check(self)?, self))
            }
            NsCommand::Rmdir(op) => Ok(op.remove(op.check_dir(self)?, self)),
            NsCommand::Rename(op) => op.apply(self).map(NsOutcome::Renamed),
            NsCommand::Setattr(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::Truncate(op) => op.apply(self),
            NsCommand::TruncateIntent(op) => op.apply(self).map(NsOutcome::Intended),
            NsCommand::TruncateFinal(op) => op.apply(self),
            NsCommand::Trim(op) => op.apply(self),
            NsCommand::Commit(op) => op.apply(self).map(NsOutcome::Attr),
            NsCommand::SetChunk(op) => op.apply(self).map(|()| NsOutcome::Done),
            NsCommand::ClearChunk(op) => op.apply(self),
            NsCommand::Setxattr(op) => op.apply(self).map(|()| NsOutcome::Done),
            NsCommand::Removexattr(op) => op.apply(self).map(|()| NsOutcome::Done),
            NsCommand::FreeInodes(op) => Ok(op.apply(self)),
            NsCommand::Share(op) => op.apply(self),
        }
    }
}
