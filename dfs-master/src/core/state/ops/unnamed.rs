//! Creates a regular file without a name (O_TMPFILE). It starts as an orphan.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::node::NewNode;
use crate::core::state::namespace::{Caller, Inode, Namespace, Payload, SEARCH, WRITE, Xattrs, check_time};

/// Creates a file that inherits from `parent` but has no entry there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateUnnamed {
    pub parent: Ino,
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

impl CreateUnnamed {
    fn node(&self) -> NewNode<'_> {
        let CreateUnnamed { parent, mode, now, ref by } = *self;
        NewNode { parent, name: b"", kind: FileKind::File, mode, payload: Payload::Nothing, size: 0, now, by }
    }

    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Option<Xattrs>), Status> {
        check_time(self.now)?;
        let dir = ns.dir(self.parent)?;
        if dir.nlink == 0 {
            return Err(Status::NotFound);
        }
        ns.may(&self.by, self.parent, &dir, WRITE | SEARCH)?;
        let (inode, acls) = self.node().inode_in(ns, &dir)?;
        Ok((Inode { nlink: 0, ..inode }, acls))
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (inode, acls) = self.check(ns)?;
        let ino = self.node().store(ns, &inode, acls);
        ns.orphans.insert(ino.0, ());
        Ok(ns.attr(ino, &inode))
    }
}
