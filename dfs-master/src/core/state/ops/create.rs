//! Creates a regular file. The session layer opens it, and handles the case that it already exists.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::NewNode;
use crate::core::state::namespace::{Caller, Namespace, Payload};

/// Makes a regular file.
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
    fn node(&self) -> NewNode<'_> {
        NewNode {
            parent: self.parent,
            name: &self.name,
            kind: FileKind::File,
            mode: self.mode,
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
