//! Turns a staged file into a new file, directory or symlink. A client with a directory grant stages files ahead, so that it
//! knows the inode number of a creation before the master does.

use std::sync::Arc;

use dfs_proto::ids::{Ino, SizeEpoch};
use dfs_proto::meta::{Attr, FileKind, Name, QUEUED_TARGET_MAX};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use super::create::{MKDIR_MODE, check_target};
use super::node::{NewNode, add_entry};
use crate::core::state::namespace::{Caller, Inode, Namespace, Payload, Xattrs, has_goal};

/// Has the effect of `Create`, `Mkdir` or `Symlink`, but under the number of an empty orphan, whose chunks it keeps.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Bind {
    pub ino: Ino,
    pub parent: Ino,
    pub name: Name,
    pub kind: FileKind,
    /// With the umask applied, unless the directory has a default ACL.
    pub mode: u16,
    /// Present for a symlink.
    pub target: Option<Name>,
    pub now: Timespec,
    pub by: Caller,
}

impl Bind {
    /// Validates the command and returns the new inode with its ACLs.
    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Option<Xattrs>), Status> {
        let (staged, allows_acls) = (ns.file(self.ino)?, ns.reservations.is_used);
        let is_unused =
            staged.size == 0 && staged.size_epoch == SizeEpoch(0) && (allows_acls || !staged.xattrs);
        // A snapshot may still show a deleted file under this number.
        if !ns.is_orphan(self.ino) || !is_unused || ns.history.pasts.contains(self.ino.0) {
            return Err(Status::Invalid);
        }
        let has_chunks = staged.payload != Payload::Nothing;
        let (mode, size) = match (self.kind, &self.target) {
            (FileKind::File, None) => (self.mode, 0),
            (FileKind::Dir, None) if !has_chunks => (self.mode & MKDIR_MODE, 0),
            (FileKind::Symlink, Some(target)) if !has_chunks && target.len() <= QUEUED_TARGET_MAX => {
                check_target(target)?;
                (0o777, target.len() as u64)
            }
            _ => return Err(Status::Invalid),
        };
        let Bind { parent, kind, now, ref name, ref by, .. } = *self;
        let node = NewNode { parent, name, kind, mode: mode.into(), payload: staged.payload, size, now, by };
        match node.check(ns)? {
            (_, Some(_)) if !allows_acls => Err(Status::Invalid),
            new => Ok(new),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (inode, acls) = self.check(ns)?;
        let ino = self.ino;
        ns.orphans.remove(ino.0);
        ns.inodes.set(ino, &inode);
        ns.xattrs.set(ino.0, acls.map(|acls| ns.xattr_cache.share(acls)));
        ns.goals.remove(ino);
        ns.set_settings(ino, None);
        if has_goal(self.kind) {
            ns.inherit_settings(ino, self.parent);
        }
        if let Some(target) = &self.target {
            ns.symlinks.insert(ino.0, Arc::from(target.as_slice()));
        }
        add_entry(ns, self.parent, &self.name, (ino, self.kind), self.now);
        ns.directory_count += u64::from(self.kind == FileKind::Dir);
        Ok(ns.attr(ino, &inode))
    }
}
