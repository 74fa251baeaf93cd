//! The commands that create an inode. [`NewNode`] does the checks and the work that they share.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::{SYMLINK_MAX, Timespec};
use serde::{Deserialize, Serialize};

use super::node::NewNode;
use crate::core::state::namespace::{Caller, Inode, Namespace, Payload, SEARCH, WRITE, Xattrs, check_time};

/// Makes a regular file. The session layer opens it, and handles the case that it already exists.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Create {
    pub parent: Ino,
    pub name: Name,
    /// Omits the bits that the umask removed, unless a default ACL can restore them, so that older builds can read the
    /// record.
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

impl Create {
    pub(super) fn node(&self) -> NewNode<'_> {
        NewNode::new(self.parent, &self.name, FileKind::File, self.mode, self.now, &self.by)
    }
}

/// Makes a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mkdir {
    pub parent: Ino,
    pub name: Name,
    /// As in [`Create`], except that setuid and setgid are ignored.
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

/// The bits of mkdir's mode that Linux honours.
pub(super) const MKDIR_MODE: u16 = 0o1777;

impl Mkdir {
    pub(super) fn node(&self) -> NewNode<'_> {
        NewNode::new(self.parent, &self.name, FileKind::Dir, self.mode & MKDIR_MODE, self.now, &self.by)
    }
}

/// Creates a regular file, fifo, socket or device node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mknod {
    pub parent: Ino,
    pub name: Name,
    pub kind: FileKind,
    /// As in [`Create`].
    pub mode: NewMode,
    /// The device number. It is ignored for other kinds.
    pub rdev: u32,
    pub now: Timespec,
    pub by: Caller,
}

impl Mknod {
    pub(super) fn node(&self) -> Result<NewNode<'_>, Status> {
        let payload = match self.kind {
            FileKind::File | FileKind::Fifo | FileKind::Socket => Payload::Nothing,
            FileKind::BlockDev | FileKind::CharDev if self.by.is_capable() => Payload::Device(self.rdev),
            FileKind::BlockDev | FileKind::CharDev => return Err(Status::NotPermitted),
            FileKind::Dir | FileKind::Symlink => return Err(Status::Invalid),
        };
        let node = NewNode::new(self.parent, &self.name, self.kind, self.mode, self.now, &self.by);
        Ok(NewNode { payload, ..node })
    }
}

/// Makes a symlink. Its target is opaque bytes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Symlink {
    pub parent: Ino,
    pub name: Name,
    pub target: Name,
    pub now: Timespec,
    pub by: Caller,
}

/// Checks a symlink's target.
pub(super) fn check_target(target: &[u8]) -> Result<(), Status> {
    if target.is_empty() {
        return Err(Status::NotFound);
    }
    if target.len() > SYMLINK_MAX {
        return Err(Status::NameTooLong);
    }
    if target.contains(&0) { Err(Status::Invalid) } else { Ok(()) }
}

impl Symlink {
    pub(super) fn node(&self) -> Result<NewNode<'_>, Status> {
        check_target(&self.target)?;
        let node = NewNode::new(self.parent, &self.name, FileKind::Symlink, 0o777.into(), self.now, &self.by);
        Ok(NewNode { size: self.target.len() as u64, ..node })
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let attr = self.node()?.apply(ns)?;
        ns.symlinks.insert(attr.ino.0, Arc::from(self.target.as_slice()));
        Ok(attr)
    }
}

/// Creates a regular file that inherits from `parent` but has no entry there (O_TMPFILE). It starts as an orphan.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateUnnamed {
    pub parent: Ino,
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

impl CreateUnnamed {
    fn node(&self) -> NewNode<'_> {
        NewNode::new(self.parent, b"", FileKind::File, self.mode, self.now, &self.by)
    }

    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Option<Xattrs>), Status> {
        check_time(self.now)?;
        let dir = ns.dir(self.parent)?;
        if dir.nlink == 0 {
            return Err(Status::NotFound);
        }
        ns.may(&self.by, self.parent, &dir, WRITE | SEARCH)?;
        self.node().inode_in(ns, &dir)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (inode, acls) = self.check(ns)?;
        Ok(self.node().store_orphan(ns, inode, acls))
    }
}
