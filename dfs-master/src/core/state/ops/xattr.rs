//! Sets and removes extended attributes.

use std::borrow::Cow;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{InodeFlags, Name, SetxattrMode};
use dfs_proto::status::Status;
use dfs_proto::units::{Timespec, XATTR_VALUE_MAX};
use serde::{Deserialize, Serialize};

use crate::core::state::namespace::{Caller, Inode, Namespace, Space, check_time, fits, set_acl};

/// The value to store, if any.
type StoredValue<'a> = Option<Cow<'a, [u8]>>;

/// Sets an extended attribute. Setting an access ACL also changes the mode.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setxattr {
    pub ino: Ino,
    pub name: Name,
    pub value: Name,
    pub mode: SetxattrMode,
    pub now: Timespec,
    pub by: Caller,
}

/// Removes an extended attribute. Removing an ACL leaves the mode unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removexattr {
    pub ino: Ino,
    pub name: Name,
    pub now: Timespec,
    pub by: Caller,
}

impl Setxattr {
    /// Validates the command. Returns the updated inode and the value to store, if any.
    pub(super) fn check(&self, ns: &Namespace) -> Result<(Inode, StoredValue<'_>), Status> {
        check_time(self.now)?;
        let inode = ns.inode(self.ino)?;
        let space = Space::of(&self.name)?;
        if self.value.len() > XATTR_VALUE_MAX {
            return Err(Status::ValueTooBig);
        }
        space.may_write(ns, self.ino, &inode, &self.by)?;
        let all = ns.xattrs.get(self.ino.0);
        let exists = all.is_some_and(|all| all.contains_key(self.name.as_slice()));
        match self.mode {
            SetxattrMode::Create if exists => return Err(Status::Exists),
            SetxattrMode::Replace if !exists => return Err(Status::NoData),
            SetxattrMode::Any | SetxattrMode::Create | SetxattrMode::Replace => {}
        }
        if !fits(all, &self.name, self.value.len()) {
            return Err(Status::NoSpace);
        }
        match space {
            Space::User | Space::Trusted | Space::Security => {
                Ok((inode, Some(Cow::from(self.value.as_slice()))))
            }
            Space::Flags => {
                let flags = InodeFlags::from_value(&self.value).ok_or(Status::NotSupported)?;
                let changed = flags.bits() ^ ns.flags(self.ino).bits();
                if changed & InodeFlags::PROTECTED.bits() != 0 && !self.by.is_capable() {
                    return Err(Status::NotPermitted);
                }
                Ok((inode, (flags.bits() != 0).then(|| Cow::from(self.value.as_slice()))))
            }
            Space::Allocation => {
                let length = ns.allocated_after(self)?;
                Ok((inode, (length > 0).then(|| Cow::from(length.to_le_bytes().to_vec()))))
            }
            Space::Acl(kind) => {
                let (inode, value) = set_acl(kind, inode, &self.value, &self.by)?;
                Ok((inode, value.map(Cow::from)))
            }
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<(), Status> {
        let (mut inode, value) = self.check(ns)?;
        match value {
            Some(value) => ns.put_xattr(self.ino, &mut inode, &self.name, &value),
            None => ns.take_xattr(self.ino, &mut inode, &self.name),
        }
        inode.ctime = self.now;
        ns.inodes.set(self.ino, &inode);
        Ok(())
    }
}

impl Removexattr {
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        check_time(self.now)?;
        let inode = ns.inode(self.ino)?;
        let space = Space::of(&self.name)?;
        space.may_write(ns, self.ino, &inode, &self.by)?;
        let exists = self.exists(ns);
        // Applications remove ACLs without checking that one exists.
        if exists || matches!(space, Space::Acl(_)) { Ok(inode) } else { Err(Status::NoData) }
    }

    fn exists(&self, ns: &Namespace) -> bool {
        ns.xattrs.get(self.ino.0).is_some_and(|all| all.contains_key(self.name.as_slice()))
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<(), Status> {
        let mut inode = self.check(ns)?;
        if self.exists(ns) {
            ns.take_xattr(self.ino, &mut inode, &self.name);
            inode.ctime = self.now;
            ns.inodes.set(self.ino, &inode);
        }
        Ok(())
    }
}
