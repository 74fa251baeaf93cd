//! Creates a hard link to an inode.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name};
use dfs_proto::status::Status;
use dfs_proto::units::{LINK_MAX, Timespec};
use serde::{Deserialize, Serialize};

use super::node::{add_name, check_new_name};
use crate::core::state::namespace::{Caller, Namespace, check_time};

/// Gives an inode another name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Link {
    pub ino: Ino,
    pub parent: Ino,
    pub name: Name,
    pub now: Timespec,
    pub by: Caller,
}

impl Link {
    /// Checks that the link can be created. With `unnamed`, the inode may have no links yet.
    pub(super) fn check(&self, ns: &Namespace, unnamed: bool) -> Result<(), Status> {
        check_time(self.now)?;
        let inode = ns.inode(self.ino)?;
        check_new_name(ns, self.parent, &self.name, &self.by)?;
        if inode.kind == FileKind::Dir {
            return Err(Status::NotPermitted);
        }
        match inode.nlink {
            0 if !unnamed => Err(Status::NotFound),
            LINK_MAX.. => Err(Status::TooManyLinks),
            _ => Ok(()),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace, unnamed: bool) -> Result<Attr, Status> {
        self.check(ns, unnamed)?;
        add_name(ns, self.ino, self.parent, &self.name, self.now);
        ns.getattr(self.ino)
    }
}
