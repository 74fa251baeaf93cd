//! Creates an inode of any kind except directory and symlink.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::NewNode;
use crate::core::state::namespace::{Caller, Namespace, Payload};

/// Creates a regular file, fifo, socket or device node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mknod {
    pub parent: Ino,
    pub name: Name,
    pub kind: FileKind,
    /// As in [`Create`](super::Create).
    pub mode: NewMode,
    /// The device number. It is ignored for other kinds.
    pub rdev: u32,
    pub now: Timespec,
    pub by: Caller,
}

impl Mknod {
    fn node(&self) -> Result<NewNode<'_>, Status> {
        let payload = match self.kind {
            FileKind::File | FileKind::Fifo | FileKind::Socket => Payload::Nothing,
            FileKind::BlockDev | FileKind::CharDev if self.by.is_capable() => Payload::Device(self.rdev),
            FileKind::BlockDev | FileKind::CharDev => return Err(Status::NotPermitted),
            FileKind::Dir | FileKind::Symlink => return Err(Status::Invalid),
        };
        Ok(NewNode {
            parent: self.parent,
            name: &self.name,
            kind: self.kind,
            mode: self.mode,
            payload,
            size: 0,
            now: self.now,
            by: &self.by,
        })
    }

    pub(super) fn check(&self, ns: &Namespace) -> Result<(), Status> {
        self.node()?.check(ns).map(drop)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        self.node()?.apply(ns)
    }
}
