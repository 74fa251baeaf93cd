//! Replaces a file atomically in two steps: [`Stage`] creates a file without a name, and [`Publish`] names it.
//!
//! Both check the rights that `open(O_CREAT | O_TRUNC)` needs. The result looks like that of an overwrite, except for the
//! inode number: the new file takes the old one's owner, group, mode, access ACL and goal.

use dfs_proto::acl::ACCESS;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{
    Attr, FileKind, FileVersion, InodeFlags, Name, NewMode, Precondition, Renamed, SetTime,
};
use dfs_proto::protect::Cause;
use dfs_proto::status::Status;
use dfs_proto::units::{Timespec, XATTR_VALUE_MAX};
use serde::{Deserialize, Serialize};

use super::node::{NewNode, may_add};
use super::removal::{Victim, lose_name};
use crate::core::state::namespace::{
    Caller, Inode, Namespace, Removal, S_ISGID, S_ISUID, SEARCH, Space, WRITE, Xattrs, check_name,
    check_time, check_times, fits, resolve_time,
};

/// Creates an orphan that inherits from `parent`, and takes the goal of the file that it is going to replace.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stage {
    pub parent: Ino,
    /// The intended name, if it is directly in `parent`.
    pub name: Option<Name>,
    pub mode: NewMode,
    pub now: Timespec,
    pub by: Caller,
}

/// The log's form of a [`Precondition`], whose variants come first. Variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    Any,
    Absent,
    Unchanged {
        ino: Ino,
        size: u64,
        mtime: Timespec,
    },
    /// Like `Unchanged`, with the data version.
    SameVersion {
        ino: Ino,
        version: FileVersion,
    },
}

impl Condition {
    pub(crate) fn new(condition: Precondition, data_version: Option<u32>) -> Condition {
        match (condition, data_version) {
            (Precondition::Any, _) => Condition::Any,
            (Precondition::Absent, _) => Condition::Absent,
            (Precondition::Unchanged { ino, size, mtime }, None) => Condition::Unchanged { ino, size, mtime },
            (Precondition::Unchanged { ino, size, mtime }, Some(data)) => {
                Condition::SameVersion { ino, version: FileVersion { size, mtime, data } }
            }
        }
    }

    /// Returns whether it requires another file than the one that has the name.
    fn conflicts_with(self, found: Option<Attr>) -> bool {
        match self {
            Condition::Any | Condition::Absent => false,
            Condition::Unchanged { ino, size, mtime } => {
                found.is_none_or(|attr| (attr.ino, attr.size, attr.mtime) != (ino, size, mtime))
            }
            Condition::SameVersion { ino, version } => {
                found.is_none_or(|attr| (attr.ino, attr.version()) != (ino, version))
            }
        }
    }
}

/// Gives an orphan its first name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Publish {
    pub ino: Ino,
    pub parent: Ino,
    pub name: Name,
    pub condition: Condition,
    /// The size that the file must have.
    pub size: u64,
    pub mtime: Option<SetTime>,
    pub xattr: Option<(Name, Name)>,
    pub now: Timespec,
    pub by: Caller,
}

/// Checks that `by` may put a file under the name. Returns the file that has the name now.
fn check_target(
    ns: &Namespace,
    (parent, name): (Ino, &[u8]),
    condition: Condition,
    by: &Caller,
) -> Result<Option<Victim>, Status> {
    check_name(name)?;
    let dir = ns.dir(parent)?;
    ns.may(by, parent, &dir, SEARCH)?;
    let Some((ino, kind)) = ns.child(parent, name) else {
        if condition.conflicts_with(None) {
            return Err(Status::Busy);
        }
        ns.forbid(parent, InodeFlags::IMMUTABLE)?;
        return may_add(ns, parent, &dir, name, by).map(|()| None);
    };
    let inode = ns.inode(ino)?;
    match (kind, condition) {
        (FileKind::Dir, _) => return Err(Status::IsDir),
        (FileKind::Symlink, _) => return Err(Status::Loop),
        (_, Condition::Absent) => return Err(Status::Exists),
        _ if condition.conflicts_with(Some(ns.attr(ino, &inode))) => return Err(Status::Busy),
        (FileKind::File, _) => {}
        _ => return Err(Status::Invalid),
    }
    ns.forbid(parent, InodeFlags::PROTECTED)?;
    ns.forbid(ino, InodeFlags::PROTECTED)?;
    ns.may(by, ino, &inode, WRITE)?;
    Ok(Some(Victim { dir, ino, inode }))
}

impl Stage {
    fn node(&self) -> NewNode<'_> {
        NewNode::new(self.parent, b"", FileKind::File, self.mode, self.now, &self.by)
    }

    /// Returns the inode that the new file would replace now.
    pub(crate) fn replaces(&self, ns: &Namespace) -> Option<Ino> {
        Some(ns.child(self.parent, self.name.as_ref()?)?.0)
    }

    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, Option<Xattrs>), Status> {
        check_time(self.now)?;
        let dir = ns.dir(self.parent)?;
        match &self.name {
            Some(name) => _ = check_target(ns, (self.parent, name), Condition::Any, &self.by)?,
            None if dir.nlink == 0 => return Err(Status::NotFound),
            None => {
                ns.forbid(self.parent, InodeFlags::IMMUTABLE)?;
                ns.may(&self.by, self.parent, &dir, WRITE | SEARCH)?;
            }
        }
        self.node().inode_in(ns, &dir)
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let (inode, acls) = self.check(ns)?;
        let attr = self.node().store_orphan(ns, inode, acls);
        if let Some(old) = self.replaces(ns) {
            ns.inherit_settings(attr.ino, old);
        }
        Ok(attr)
    }
}

impl Publish {
    /// Returns the file that will be replaced.
    pub(super) fn check(&self, ns: &Namespace) -> Result<Option<Victim>, Status> {
        check_times(&[self.mtime], self.now)?;
        let inode = ns.file(self.ino)?;
        if inode.nlink > 0 || ns.trash.holds(self.ino) {
            return Err(Status::Invalid);
        }
        if !self.by.owns(&inode) {
            return Err(Status::NotPermitted);
        }
        ns.forbid(self.ino, InodeFlags::PROTECTED)?;
        ns.check_no_intent(self.ino)?;
        self.check_xattr(ns)?;
        let old = check_target(ns, (self.parent, &self.name), self.condition, &self.by)?;
        if inode.size == self.size { Ok(old) } else { Err(Status::Io) }
    }

    /// Checks the extended attribute to set. The file's mode does not matter, because the caller has written the whole file.
    fn check_xattr(&self, ns: &Namespace) -> Result<(), Status> {
        let Some((name, value)) = &self.xattr else { return Ok(()) };
        match Space::of(name)? {
            Space::Acl(_) | Space::Flags | Space::Allocation => Err(Status::NotSupported),
            Space::Trusted | Space::Security if !self.by.is_capable() => Err(Status::NotPermitted),
            _ if value.len() > XATTR_VALUE_MAX => Err(Status::ValueTooBig),
            _ if !fits(ns.xattrs_of(self.ino), name, value.len()) => Err(Status::NoSpace),
            _ => Ok(()),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Renamed, Status> {
        let old = self.check(ns)?;
        let mut inode = ns.inode(self.ino)?;
        if let Some((name, value)) = &self.xattr {
            ns.put_xattr(self.ino, &mut inode, name, value);
        }
        if let Some(mtime) = self.mtime {
            // The publisher knows the data version in advance, and can put it into the extended attribute.
            (inode.mtime, inode.data_version) = (resolve_time(mtime, self.now), 0);
        }
        if let Some(old) = &old {
            self.inherit(ns, &mut inode, old);
        }
        inode.ctime = self.now;
        ns.add_link(self.ino, &mut inode, self.parent);
        ns.orphans.remove(self.ino.0);
        ns.inodes.set(self.ino, &inode);
        ns.complete_upload(self.ino);
        // A replaced entry keeps its cookie, so a concurrent listing returns the name once.
        ns.edit_entry(self.parent, &self.name, |entries| match old {
            Some(_) => entries.replace(&self.name, self.ino, FileKind::File),
            None => entries.insert(&self.name, self.ino, FileKind::File),
        });
        ns.touch_dir(self.parent, self.now, false, false);
        let removal =
            Removal { parent: self.parent, cause: Cause::Replaced, now: self.now, uid: self.by.uid };
        let replaced = old.map(|old| lose_name(ns, old, &self.name, removal));
        ns.tracked_files.pass_on(replaced, self.ino);
        Ok(Renamed { ino: self.ino, replaced })
    }

    fn inherit(&self, ns: &mut Namespace, inode: &mut Inode, old: &Victim) {
        (inode.uid, inode.gid) = (old.inode.uid, old.inode.gid);
        inode.mode = old.inode.mode & !(S_ISUID | S_ISGID);
        match ns.xattrs_of(old.ino).and_then(|all| all.get(ACCESS)).cloned() {
            Some(acl) => ns.put_xattr(self.ino, inode, ACCESS, &acl),
            None => ns.take_xattr(self.ino, inode, ACCESS),
        }
        ns.inherit_settings(self.ino, old.ino);
    }
}
