//! Removes a directory entry. Shared by `unlink`, `rmdir` and `rename`.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Removed};
use dfs_proto::protect::{Cause, TRASH_KEEP_DEFAULT_S};
use dfs_proto::status::Status;

use crate::core::state::namespace::{
    Caller, Directory, Inode, Label, Namespace, Removal, SEARCH, check_name,
};

/// A directory entry to remove, with its directory and its inode.
#[derive(Clone, Copy)]
pub(super) struct Victim {
    pub(super) dir: Inode,
    pub(super) ino: Ino,
    pub(super) inode: Inode,
}

impl Victim {
    pub(super) fn is_dir(&self) -> bool {
        self.inode.kind == FileKind::Dir
    }

    /// Finds the entry and checks that the caller may remove it.
    pub(super) fn find(ns: &Namespace, parent: Ino, name: &[u8], by: &Caller) -> Result<Victim, Status> {
        check_name(name)?;
        let dir = ns.dir(parent)?;
        ns.may(by, parent, &dir, SEARCH)?;
        let (ino, _) = ns.child(parent, name).ok_or(Status::NotFound)?;
        let inode = ns.inode(ino)?;
        ns.may_remove(by, (parent, &dir), &inode)?;
        Ok(Victim { dir, ino, inode })
    }

    /// Checks that a directory has neither entries nor snapshots.
    pub(super) fn check_empty(&self, ns: &Namespace) -> Result<(), Status> {
        let is_empty = ns.directories.get(self.ino.0).is_none_or(Directory::is_empty);
        (is_empty && ns.snapshots.listed(self.ino).next().is_none()).ok_or(Status::NotEmpty)
    }
}

/// Removes the victim's entry from its directory.
pub(super) fn remove_name(ns: &mut Namespace, victim: Victim, name: &[u8], removal: Removal) -> Removed {
    ns.edit_entry(removal.parent, name, |entries| entries.remove(name));
    ns.touch_dir(removal.parent, removal.now, false, victim.is_dir());
    lose_name(ns, victim, name, removal)
}

/// Updates an inode that has lost a name, and puts the name in the trash. If the trash is off, an inode without names
/// becomes an orphan. The caller changes the directory.
pub(super) fn lose_name(ns: &mut Namespace, victim: Victim, name: &[u8], removal: Removal) -> Removed {
    let Victim { ino, mut inode, .. } = victim;
    if victim.is_dir() {
        inode.nlink = 0;
    } else {
        ns.drop_link(ino, &mut inode, removal.parent);
    }
    inode.ctime = removal.now;
    ns.inodes.set(ino, &inode);
    let keep_s = match ns.retention(removal.parent) {
        0 if removal.cause == Cause::SnapshotRestore => TRASH_KEEP_DEFAULT_S,
        keep_s => keep_s,
    };
    if keep_s > 0 {
        ns.put_in_trash(ino, Label::Name(name.into()), removal, keep_s);
    } else if inode.nlink == 0 && !ns.trash.holds(ino) {
        ns.orphans.insert(ino.0, ());
    }
    Removed { ino, nlink: inode.nlink }
}
