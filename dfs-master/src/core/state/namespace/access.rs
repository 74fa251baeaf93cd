//! Caller credentials and Linux permission checks, based on an inode's owner, group and mode. The checks are read-only.
//!
//! If the caller's supplementary groups are unknown, a check returns `NeedGroups` when the result depends on them, and
//! a definite result otherwise.

use dfs_proto::meta::{Creds, FileKind};
use dfs_proto::permission::{Protection, User};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::inode::{Inode, S_ISGID, S_ISUID, S_IXGRP};

/// The caller's [`Creds`] in the form that the log stores.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups, if known.
    pub groups: Option<Vec<u32>>,
}

impl From<&Creds> for Caller {
    fn from(creds: &Creds) -> Caller {
        Caller { uid: creds.uid, gid: creds.gid, groups: creds.groups.clone() }
    }
}

impl From<&Inode> for Protection {
    fn from(&Inode { kind, mode, uid, gid, .. }: &Inode) -> Protection {
        Protection { kind, mode, uid, gid }
    }
}

impl Caller {
    pub(crate) fn user(&self) -> User<'_> {
        User { uid: self.uid, gid: self.gid, groups: self.groups.as_deref() }
    }

    /// Returns whether the uid is 0. The kernel checks capabilities instead, but those do not cross the network.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Returns whether the client's kernel has authorized the call.
    ///
    /// This waives every check except ownership. The kernel refreshes attributes before it checks a mode or an ACL,
    /// but compares the caller with a cached owner that another client may have changed.
    pub(crate) fn is_kernel_checked(&self) -> bool {
        self.groups.as_ref().is_some_and(|groups| groups.contains(&Creds::KERNEL_CHECKED))
    }

    /// Returns the same caller for an inode that its kernel has not seen.
    pub(crate) fn unchecked(&self) -> Caller {
        let mut caller = self.clone();
        if let Some(groups) = &mut caller.groups {
            groups.retain(|group| *group != Creds::KERNEL_CHECKED);
        }
        caller
    }

    /// Returns whether the caller passes a check that requires a capability on Linux.
    pub(crate) fn is_capable(&self) -> bool {
        self.is_root() || self.is_kernel_checked()
    }

    /// Returns whether the caller may request a setgid bit for that group. A kernel clears a forbidden bit itself.
    pub(crate) fn may_set_setgid(&self, gid: u32) -> Result<bool, Status> {
        Ok(self.is_capable() || self.in_group(gid)?)
    }

    pub(crate) fn owns(&self, inode: &Inode) -> bool {
        self.user().owns(inode.into())
    }

    /// Returns whether the caller is in the group.
    pub(crate) fn in_group(&self, gid: u32) -> Result<bool, Status> {
        self.user().in_group(gid)
    }

    /// Returns whether the caller may keep a setgid bit for that group.
    pub(crate) fn keeps_setgid(&self, gid: u32) -> Result<bool, Status> {
        if self.is_root() { Ok(true) } else { self.in_group(gid) }
    }

    /// Returns a file's mode after the caller has changed its data. Unless the caller is root, that clears setuid. It
    /// also clears setgid if the file is group-executable or the caller is not in its group.
    pub(crate) fn mode_after_change(&self, inode: &Inode) -> Result<u16, Status> {
        if self.is_root() || inode.kind != FileKind::File {
            return Ok(inode.mode);
        }
        self.without_privileges(inode)
    }

    /// Returns the mode with setuid and setgid cleared by the same rules. A change of owner or group does this even for
    /// root.
    pub(crate) fn without_privileges(&self, inode: &Inode) -> Result<u16, Status> {
        let mode = inode.mode & !S_ISUID;
        if mode & S_ISGID != 0 && (mode & S_IXGRP != 0 || !self.keeps_setgid(inode.gid)?) {
            return Ok(mode & !S_ISGID);
        }
        Ok(mode)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::permission::{READ, SEARCH, WRITE};

    use super::*;

    fn inode(mode: u16, uid: u32, gid: u32) -> Inode {
        Inode { mode, uid, gid, ..Inode::new(FileKind::File) }
    }

    fn caller(uid: u32, gid: u32, groups: Option<&[u32]>) -> Caller {
        Caller { uid, gid, groups: groups.map(<[u32]>::to_vec) }
    }

    #[test]
    fn first_matching_permission_class_applies() {
        let cases = [
            // mode, caller, rights, expected result
            (0o077, caller(5, 5, None), READ, Err(Status::Access)),
            (0o707, caller(6, 5, None), READ, Err(Status::Access)),
            (0o770, caller(6, 5, None), READ, Ok(())),
            (0o770, caller(6, 6, Some(&[7, 5])), WRITE, Ok(())),
            (0o770, caller(6, 6, Some(&[7])), WRITE, Err(Status::Access)),
            (0o770, caller(6, 6, None), WRITE, Err(Status::NeedGroups)),
            (0o700, caller(6, 6, None), WRITE, Err(Status::Access)),
            (0o777, caller(6, 6, None), WRITE, Ok(())),
            (0o707, caller(6, 6, None), WRITE, Err(Status::NeedGroups)),
            (0o000, caller(0, 0, None), READ | WRITE, Ok(())),
            (0o000, caller(0, 0, None), SEARCH, Err(Status::Access)),
            (0o001, caller(0, 0, None), SEARCH, Ok(())),
        ];
        for (mode, caller, rights, expected) in cases {
            let permitted = caller.user().permits((&inode(mode, 5, 5)).into(), None, rights);
            assert_eq!(
                permitted.and_then(|it| it.then_some(()).ok_or(Status::Access)),
                expected,
                "{mode:o} {caller:?} {rights}"
            );
        }
    }

    #[test]
    fn data_changes_clear_privileges() {
        let cases = [
            (0o4755, caller(5, 5, None), Ok(0o755)),
            (0o4755, caller(0, 0, None), Ok(0o4755)),
            (0o2755, caller(5, 5, None), Ok(0o755)),
            (0o2745, caller(5, 5, None), Ok(0o2745)),
            (0o2745, caller(6, 6, None), Err(Status::NeedGroups)),
            (0o2745, caller(6, 6, Some(&[])), Ok(0o745)),
            (0o6777, caller(6, 6, None), Ok(0o777)),
        ];
        for (mode, caller, expected) in cases {
            assert_eq!(caller.mode_after_change(&inode(mode, 5, 5)), expected, "{mode:o} {caller:?}");
        }
        assert_eq!(caller(0, 0, None).without_privileges(&inode(0o6755, 5, 5)), Ok(0o755));
    }
}
