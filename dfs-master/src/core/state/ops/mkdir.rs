//! Makes a directory.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::NewNode;
use crate::core::state::namespace::{Caller, Namespace, Payload};

/// Makes a directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mkdir {
    pub parent: Ino,
    pub name: Name,
    /// As in [`Create`](super::Create), except that setuid and setgid are ignored.
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

/// The bits of mkdir's mode that Linux honours.
pub(super) const MKDIR_MODE: u16 = 0o1777;

impl Mkdir {
    fn node(&self) -> NewNode<'_> {
        NewNode {
            parent: self.parent,
            name: &self.name,
            kind: FileKind::Dir,
            mode: self.mode & MKDIR_MODE,
            payload: Payload::Nothing,
            size: 0,
            now: self.now,
            by: &self.by,
        }
    }

    pub(super) fn check(&self, ns: &Namespace) -> Result<(), Status> {
        self.node().check(ns).map(drop)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        self.node().apply(ns)
    }
}
