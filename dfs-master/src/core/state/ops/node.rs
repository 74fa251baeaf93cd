//! Creates an inode with its first name. Shared by `create`, `mkdir`, `mknod` and `symlink`.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, InodeFlags, NewMode};
use dfs_proto::status::Status;
use dfs_proto::units::{LINK_MAX, Timespec};

use crate::core::state::namespace::{
    Caller, INO_END, Inode, MODE_MASK, Namespace, Payload, S_ISGID, S_IXGRP, SEARCH, WRITE, Xattrs,
    check_name, check_time, has_goal,
};

/// The inode to create.
pub(super) struct NewNode<'a> {
    pub(super) parent: Ino,
    pub(super) name: &'a [u8],
    pub(super) kind: FileKind,
    pub(super) mode: NewMode,
    pub(super) payload: Payload,
    /// Length of a symlink's target.
    pub(super) size: u64,
    pub(super) now: Timespec,
    pub(super) by: &'a Caller,
}

/// Checks that a name may be added to a directory, and returns the directory. As in the kernel, an existing name is
/// reported before missing write permission.
pub(super) fn check_new_name(ns: &Namespace, parent: Ino, name: &[u8], by: &Caller) -> Result<Inode, Status> {
    check_name(name)?;
    let dir = ns.dir(parent)?;
    ns.may(by, parent, &dir, SEARCH)?;
    if ns.child(parent, name).is_some() {
        return Err(Status::Exists);
    }
    may_add(ns, parent, &dir, name, by)?;
    Ok(dir)
}

/// Checks that the caller may add a name that is known not to exist.
pub(super) fn may_add(
    ns: &Namespace,
    parent: Ino,
    dir: &Inode,
    name: &[u8],
    by: &Caller,
) -> Result<(), Status> {
    if dir.nlink == 0 {
        return Err(Status::NotFound);
    }
    ns.may(by, parent, dir, WRITE | SEARCH)?;
    match ns.directories.get(parent.0) {
        Some(entries) if entries.free_cookie(name).is_none() => Err(Status::NoSpace),
        Some(_) | None => Ok(()),
    }
}

/// Checks that `inode` can get this name, apart from the caller's permissions and quotas.
pub(super) fn check_placement(ns: &Namespace, parent: Ino, name: &[u8], inode: &Inode) -> Result<(), Status> {
    ns.live_dir(parent).map_err(|status| if status == Status::Stale { Status::NotFound } else { status })?;
    let dir = check_new_name(ns, parent, name, &Caller::default())?;
    ns.forbid(parent, InodeFlags::IMMUTABLE)?;
    let is_full = if inode.kind == FileKind::Dir { dir.nlink == u32::MAX } else { inode.nlink >= LINK_MAX };
    if is_full { Err(Status::TooManyLinks) } else { Ok(()) }
}

/// Gives an existing inode a name. A directory must not have one yet.
pub(super) fn add_name(ns: &mut Namespace, ino: Ino, parent: Ino, name: &[u8], now: Timespec) {
    let Some(mut inode) = ns.inodes.get(ino) else { return };
    let is_dir = inode.kind == FileKind::Dir;
    if is_dir {
        (inode.nlink, inode.parent) = (2, parent);
    } else {
        ns.add_link(ino, &mut inode, parent);
    }
    inode.ctime = now;
    ns.orphans.remove(ino.0);
    ns.inodes.set(ino, &inode);
    add_entry(ns, parent, name, (ino, inode.kind), now);
}

/// Adds an entry to a directory, and updates the directory's times and link count.
pub(super) fn add_entry(
    ns: &mut Namespace,
    dir: Ino,
    name: &[u8],
    (ino, kind): (Ino, FileKind),
    now: Timespec,
) {
    ns.edit_entry(dir, name, |entries| entries.insert(name, ino, kind));
    ns.touch_dir(dir, now, kind == FileKind::Dir, false);
}

impl<'a> NewNode<'a> {
    /// Describes an empty inode.
    pub(super) fn new(
        parent: Ino,
        name: &'a [u8],
        kind: FileKind,
        mode: NewMode,
        now: Timespec,
        by: &'a Caller,
    ) -> NewNode<'a> {
        NewNode { parent, name, kind, mode, payload: Payload::Nothing, size: 0, now, by }
    }

    /// Validates the creation. Returns the new inode and the ACLs that it inherits.
    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Option<Xattrs>), Status> {
        check_time(self.now)?;
        let dir = check_new_name(ns, self.parent, self.name, self.by)?;
        self.inode_in(ns, &dir)
    }

    /// Returns the new inode and the ACLs that it inherits from `dir`. Ignores the name.
    pub(super) fn inode_in(&self, ns: &Namespace, dir: &Inode) -> Result<(Inode, Option<Xattrs>), Status> {
        if ns.next_ino >= INO_END {
            return Err(Status::NoSpace);
        }
        let is_dir = self.kind == FileKind::Dir;
        if is_dir && dir.nlink == u32::MAX {
            return Err(Status::TooManyLinks);
        }
        let (gid, mut mode, lists) =
            ns.inherited((self.parent, dir), self.by.gid, self.kind, self.mode & MODE_MASK);
        let runs_as_group = !is_dir && mode & (S_ISGID | S_IXGRP) == S_ISGID | S_IXGRP;
        if runs_as_group && dir.mode & S_ISGID != 0 && !self.by.may_set_setgid(gid)? {
            mode &= !S_ISGID;
        }
        let inode = Inode {
            mode,
            nlink: if is_dir { 2 } else { 1 },
            uid: self.by.uid,
            gid,
            size: self.size,
            parent: self.parent,
            payload: self.payload,
            xattrs: lists.is_some(),
            ..Inode::new(self.kind).born(self.now)
        };
        Ok((inode, lists))
    }

    /// Stores the inode under the next number, without a directory entry.
    pub(super) fn store(&self, ns: &mut Namespace, inode: &Inode, lists: Option<Xattrs>) -> Ino {
        let ino = Ino(ns.next_ino);
        ns.next_ino += 1;
        if let Some(lists) = lists {
            ns.xattrs.insert(ino.0, ns.xattr_cache.share(lists));
        }
        ns.inodes.set(ino, inode);
        ns.subtrees.inherit(ino, self.parent);
        if has_goal(self.kind) {
            ns.inherit_settings(ino, self.parent);
        }
        ino
    }

    /// Stores the inode as an orphan.
    pub(super) fn store_orphan(&self, ns: &mut Namespace, inode: Inode, lists: Option<Xattrs>) -> Attr {
        let inode = Inode { nlink: 0, ..inode };
        let ino = self.store(ns, &inode, lists);
        ns.orphans.insert(ino.0, ());
        ns.attr(ino, &inode)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (inode, lists) = self.check(ns)?;
        let ino = self.store(ns, &inode, lists);
        add_entry(ns, self.parent, self.name, (ino, self.kind), self.now);
        ns.directory_count += u64::from(self.kind == FileKind::Dir);
        Ok(ns.attr(ino, &inode))
    }
}
