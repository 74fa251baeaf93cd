//! Linux's permission rules. The master enforces them, and a client applies the same ones to the calls that it completes without
//! a request.

use crate::acl::{self, Acl};
use crate::meta::{Attr, FileKind, NewMode};
use crate::status::Status;

/// Rights as the three low bits of a mode.
pub const READ: u16 = 4;
pub const WRITE: u16 = 2;
/// The execute bit. For a directory, it permits name lookups.
pub const SEARCH: u16 = 1;

pub const SETGID: u16 = 0o2000;
pub const STICKY: u16 = 0o1000;
/// The group bits of a mode, which are also the mask of an ACL.
const GROUP_BITS: u16 = 0o070;

/// The fields of an inode that decide who may use it.
#[derive(Clone, Copy, Debug)]
pub struct Protection {
    pub kind: FileKind,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

impl From<&Attr> for Protection {
    fn from(&Attr { kind, mode, uid, gid, .. }: &Attr) -> Protection {
        Protection { kind, mode, uid, gid }
    }
}

/// A caller.
#[derive(Clone, Copy, Debug)]
pub struct User<'a> {
    pub uid: u32,
    pub gid: u32,
    /// The supplementary groups, if they are known.
    pub groups: Option<&'a [u32]>,
}

impl User<'_> {
    /// Returns whether the user is in the group.
    ///
    /// # Errors
    /// `NeedGroups` if that depends on the unknown groups.
    pub fn in_group(self, gid: u32) -> Result<bool, Status> {
        if self.gid == gid {
            return Ok(true);
        }
        self.groups.map(|groups| groups.contains(&gid)).ok_or(Status::NeedGroups)
    }

    /// Returns whether the user is the owner or root.
    #[must_use]
    pub fn owns(self, inode: Protection) -> bool {
        self.uid == 0 || self.uid == inode.uid
    }

    /// Returns whether the inode's access ACL applies to the user. The owner's rights come from the mode. An ACL with an empty
    /// mask is ignored, so the users that it names get the rights of `other`.
    #[must_use]
    pub fn depends_on_acl(self, inode: Protection) -> bool {
        inode.mode & GROUP_BITS != 0 && !self.owns(inode)
    }

    /// Returns whether the user has all `rights`. `acl` is the access ACL, and is needed only if [`User::depends_on_acl`].
    ///
    /// # Errors
    /// `NeedGroups` if the result depends on the unknown groups.
    pub fn permits(self, inode: Protection, acl: Option<&Acl>, rights: u16) -> Result<bool, Status> {
        let grants = |bits: u16| bits & rights == rights;
        if self.uid == 0 {
            return Ok(rights & SEARCH == 0 || inode.kind == FileKind::Dir || inode.mode & 0o111 != 0);
        }
        if let Some(acl) = acl.filter(|_| self.depends_on_acl(inode)) {
            return self.is_listed(acl, inode.gid, grants);
        }
        Ok(if self.uid == inode.uid {
            grants(inode.mode >> 6)
        } else if grants(inode.mode >> 3) == grants(inode.mode) {
            // The group makes no difference, so it need not be known.
            grants(inode.mode)
        } else {
            grants(if self.in_group(inode.gid)? { inode.mode >> 3 } else { inode.mode })
        })
    }

    /// Evaluates an ACL as acl(5) specifies. `gid` is the inode's group.
    fn is_listed(self, acl: &Acl, gid: u32, grants: impl Fn(u16) -> bool) -> Result<bool, Status> {
        let mask = acl.mask.unwrap_or(acl::ALL);
        if let Some(user) = acl.users.iter().find(|user| user.id == self.uid) {
            return Ok(grants(user.rights & mask));
        }
        // Any of the user's groups can grant the rights, subject to the mask. The `other` entry does not apply to a
        // member of a listed group.
        let (mut is_member, mut perhaps) = (false, Vec::new());
        let named = acl.groups.iter().map(|group| (group.id, group.rights));
        for (group, bits) in std::iter::once((gid, acl.group)).chain(named) {
            match self.in_group(group) {
                Ok(true) if grants(bits) => return Ok(grants(mask)),
                Ok(true) => is_member = true,
                Ok(false) => {}
                Err(_unknown) => perhaps.push(grants(bits) && grants(mask)),
            }
        }
        let otherwise = !is_member && grants(acl.other);
        if perhaps.iter().all(|result| *result == otherwise) {
            Ok(otherwise)
        } else {
            Err(Status::NeedGroups)
        }
    }

    /// Returns whether the directory's sticky bit keeps the user from removing or renaming an entry for `victim`.
    #[must_use]
    pub fn is_stopped_by_sticky(self, dir: Protection, victim: Protection) -> bool {
        dir.mode & STICKY != 0 && !self.owns(victim) && !self.owns(dir)
    }
}

/// The group, the mode and the encoded ACLs of a new inode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inherited {
    pub gid: u32,
    pub mode: u16,
    pub access: Option<Vec<u8>>,
    pub default: Option<Vec<u8>>,
}

impl Protection {
    /// Returns the group of the inodes that a user with this primary group creates in this directory.
    #[must_use]
    pub fn group_of_new(self, gid: u32) -> u32 {
        if self.mode & SETGID == 0 { gid } else { self.gid }
    }

    /// Returns what a new inode inherits from this directory. A `default` ACL replaces the umask.
    #[must_use]
    pub fn pass_on(self, default: Option<Acl>, gid: u32, kind: FileKind, mode: NewMode) -> Inherited {
        let (gid, is_dir) = (self.group_of_new(gid), kind == FileKind::Dir);
        let setgid = if is_dir { self.mode & SETGID } else { 0 };
        let Some(default) = default.filter(|_| kind != FileKind::Symlink) else {
            return Inherited { gid, mode: mode.masked() | setgid, access: None, default: None };
        };
        let (mode, passed_on) = (mode.unmasked(), is_dir.then(|| default.to_value()));
        let access = default.inherited(mode);
        Inherited {
            gid,
            mode: mode & !acl::MODE | access.mode() | setgid,
            access: access.stored_value(),
            default: passed_on,
        }
    }
}
