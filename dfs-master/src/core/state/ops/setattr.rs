//! Changes mode, owner, group and times.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, SetTime};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use crate::core::state::namespace::{
    Caller, Inode, MODE_MASK, Namespace, S_ISGID, WRITE, check_times, resolve_time,
};

/// Changes the attributes that are not `None`. The size has its own commands.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setattr {
    pub ino: Ino,
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    pub now: Timespec,
    pub by: Caller,
}

/// The id that means "unchanged" to chown, so no user or group can have it.
const NOBODY: u32 = u32::MAX;

impl Setattr {
    /// Validates the command and returns the updated inode.
    pub(super) fn check(&self, ns: &Namespace) -> Result<Inode, Status> {
        let inode = ns.inode(self.ino)?;
        check_times(&[self.atime, self.mtime], self.now)?;
        self.check_owner(&inode)?;
        let mode = self.new_mode(&inode)?;
        self.may_set_times(ns, &inode)?;
        if let Setattr { mode: None, uid: None, gid: None, atime: None, mtime: None, .. } = self {
            return Ok(inode);
        }
        let pins_version = self.mtime.is_some() && ns.keeps_data_versions;
        Ok(Inode {
            mode,
            data_version: if pins_version { inode.pinned_data_version() } else { inode.data_version },
            uid: self.uid.unwrap_or(inode.uid),
            gid: self.gid.unwrap_or(inode.gid),
            atime: self.atime.map_or(inode.atime, |time| resolve_time(time, self.now)),
            mtime: self.mtime.map_or(inode.mtime, |time| resolve_time(time, self.now)),
            ctime: self.now,
            ..inode
        })
    }

    /// Checks a change of owner or group. Without a capability, an owner may only choose among its own groups.
    fn check_owner(&self, inode: &Inode) -> Result<(), Status> {
        if self.uid == Some(NOBODY) || self.gid == Some(NOBODY) {
            return Err(Status::Invalid);
        }
        let owns = self.by.owns(inode);
        if owns && self.by.is_capable() {
            return Ok(());
        }
        if self.uid.is_some_and(|uid| !owns || uid != inode.uid) {
            return Err(Status::NotPermitted);
        }
        if let Some(gid) = self.gid
            && !(owns && (gid == inode.gid || self.by.in_group(gid)?))
        {
            return Err(Status::NotPermitted);
        }
        Ok(())
    }

    /// Returns the new mode. A requested mode loses setgid if the caller is not in the group. Without a requested mode,
    /// a change of owner or group clears a non-directory's setuid and setgid.
    fn new_mode(&self, inode: &Inode) -> Result<u16, Status> {
        if let Some(mode) = self.mode {
            if inode.kind == FileKind::Symlink {
                return Err(Status::NotSupported);
            }
            if !self.by.owns(inode) {
                return Err(Status::NotPermitted);
            }
            let mode = mode & MODE_MASK;
            let drops = mode & S_ISGID != 0 && !self.by.may_set_setgid(self.gid.unwrap_or(inode.gid))?;
            return Ok(if drops { mode & !S_ISGID } else { mode });
        }
        let owner_changes = self.uid.is_some() || self.gid.is_some();
        if owner_changes && inode.kind != FileKind::Dir {
            return self.by.without_privileges(inode);
        }
        Ok(inode.mode)
    }

    /// Checks a change of times. Setting both to now needs only write permission. Any other change needs ownership.
    fn may_set_times(&self, ns: &Namespace, inode: &Inode) -> Result<(), Status> {
        match (self.atime, self.mtime) {
            (None, None) => Ok(()),
            _ if self.by.owns(inode) => Ok(()),
            (Some(SetTime::Now), Some(SetTime::Now)) => ns.may(&self.by, self.ino, inode, WRITE),
            _ => Err(Status::NotPermitted),
        }
    }

    pub(super) fn apply(&self, ns: &mut Namespace) -> Result<Attr, Status> {
        let mut inode = self.check(ns)?;
        if self.uid.is_some() || self.gid.is_some() {
            ns.take_capability(self.ino, &mut inode);
        }
        if self.mode.is_some() {
            ns.acl_follows_mode(self.ino, &mut inode);
        }
        ns.inodes.set(self.ino, &inode);
        Ok(ns.attr(self.ino, &inode))
    }
}
