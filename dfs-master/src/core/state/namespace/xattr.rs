//! The storage of extended attributes, and the access rules that their names imply.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::acl;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{ALLOCATED_XATTR, CAPABILITY, FileKind, InodeFlags, XattrSummary};
use dfs_proto::status::Status;

use super::{AclKind, Caller, Inode, Namespace, S_ISVTX, WRITE};

/// The maximum length of a name (Linux's XATTR_NAME_MAX).
const XATTR_NAME_MAX: usize = 255;
/// The maximum total length of an inode's names, including terminators. It is the most that listxattr can return
/// (Linux's XATTR_LIST_MAX).
const XATTR_LIST_MAX: usize = 65_536;
/// The maximum total length of an inode's values: sixteen of the largest. It bounds the master's memory per inode.
const XATTR_VALUES_MAX: usize = 1 << 20;

/// Extended attributes of one inode by name.
pub(crate) type Xattrs = Arc<BTreeMap<Arc<[u8]>, Arc<[u8]>>>;

/// Recently stored attribute sets. Sets that whole trees have in common, such as ACLs, are thus in memory only once.
#[derive(Clone, Debug, Default)]
pub(crate) struct XattrCache {
    /// Eight sets cover two directories: each one's own set, and those of its new inodes with a few different modes.
    last: [Xattrs; 8],
    next: usize,
}

impl XattrCache {
    /// Returns an equal set from the cache if there is one. Otherwise caches and returns `all`.
    pub(crate) fn share(&mut self, all: Xattrs) -> Xattrs {
        if let Some(same) = self.last.iter().find(|last| **last == all) {
            return Arc::clone(same);
        }
        self.last[self.next] = Arc::clone(&all);
        self.next = (self.next + 1) % self.last.len();
        all
    }
}

/// An attribute's namespace, which determines the permission needed to change it. It is the prefix of the name up to
/// the first dot. Of the kernel's `system.` namespace, only specific names are supported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Space {
    /// Governed by the file's read and write permissions.
    User,
    /// Restricted to root.
    Trusted,
    /// Restricted to root, in place of the kernel's security modules.
    Security,
    /// Restricted to the file's owner.
    Acl(AclKind),
    /// The inode flags. Restricted to the owner, and the protecting flags also need a capability.
    Flags,
    /// The length that fallocate(2) has reserved. Restricted to the owner and to those who may write the file.
    Allocation,
}

impl Space {
    pub(crate) fn of(name: &[u8]) -> Result<Space, Status> {
        if name.is_empty() || name.len() > XATTR_NAME_MAX {
            return Err(Status::Range);
        }
        match name {
            acl::ACCESS => return Ok(Space::Acl(AclKind::Access)),
            acl::DEFAULT => return Ok(Space::Acl(AclKind::Default)),
            InodeFlags::XATTR => return Ok(Space::Flags),
            ALLOCATED_XATTR => return Ok(Space::Allocation),
            _ => {}
        }
        let spaces: [(&[u8], Space); 3] =
            [(b"user.", Space::User), (b"trusted.", Space::Trusted), (b"security.", Space::Security)];
        for (prefix, space) in spaces {
            if let Some(rest) = name.strip_prefix(prefix) {
                return if rest.is_empty() || rest.contains(&0) { Err(Status::Invalid) } else { Ok(space) };
            }
        }
        Err(Status::NotSupported)
    }

    /// Checks that the caller may set or remove an attribute in this namespace.
    pub(crate) fn may_write(
        self,
        ns: &Namespace,
        ino: Ino,
        inode: &Inode,
        by: &Caller,
    ) -> Result<(), Status> {
        match self {
            Space::Trusted | Space::Security if by.is_capable() => Ok(()),
            Space::Trusted | Space::Security => Err(Status::NotPermitted),
            Space::User => {
                let sticky = inode.kind == FileKind::Dir && inode.mode & S_ISVTX != 0;
                let plain = matches!(inode.kind, FileKind::File | FileKind::Dir);
                if !plain || (sticky && !by.owns(inode)) {
                    return Err(Status::NotPermitted);
                }
                ns.may(by, ino, inode, WRITE)
            }
            Space::Acl(_) if inode.kind == FileKind::Symlink => Err(Status::NotSupported),
            Space::Acl(AclKind::Default) if inode.kind != FileKind::Dir => Err(Status::Access),
            Space::Acl(_) | Space::Flags | Space::Allocation if by.owns(inode) => Ok(()),
            Space::Allocation => ns.may(by, ino, inode, WRITE),
            Space::Acl(_) | Space::Flags => Err(Status::NotPermitted),
        }
    }
}

/// Returns whether the attributes stay within the limits if `name` is set to `len` bytes.
pub(crate) fn fits(all: Option<&Xattrs>, name: &[u8], len: usize) -> bool {
    let others = all.into_iter().flat_map(|all| all.iter()).filter(|(other, _)| other.as_ref() != name);
    let (names, values) = others.fold((name.len() + 1, len), |(names, values), (name, value)| {
        (names + name.len() + 1, values + value.len())
    });
    names <= XATTR_LIST_MAX && values <= XATTR_VALUES_MAX
}

impl Namespace {
    pub(crate) fn xattr_summary(&self, ino: Ino) -> XattrSummary {
        let all = self.xattrs_of(ino).into_iter().flat_map(|all| all.iter());
        XattrSummary::of(all.map(|(name, value)| (&name[..], &value[..])))
    }

    /// Sets an attribute; the caller stores the inode.
    pub(crate) fn put_xattr(&mut self, ino: Ino, inode: &mut Inode, name: &[u8], value: &[u8]) {
        self.keep_xattr(ino, name, value);
        inode.xattrs = true;
    }

    /// Stores an attribute without updating the inode's `xattrs` flag.
    pub(super) fn keep_xattr(&mut self, ino: Ino, name: &[u8], value: &[u8]) {
        let all = self.xattrs.get_or_default(ino.0);
        Arc::make_mut(all).insert(Arc::from(name), Arc::from(value));
        if matches!(name, acl::ACCESS | acl::DEFAULT) {
            *all = self.xattr_cache.share(std::mem::take(all));
        }
    }

    /// Removes an attribute if it exists. The caller stores the inode.
    pub(crate) fn take_xattr(&mut self, ino: Ino, inode: &mut Inode, name: &[u8]) {
        if !inode.xattrs {
            return;
        }
        let Some(all) = self.xattrs.get_mut(ino.0) else { return };
        Arc::make_mut(all).remove(name);
        if all.is_empty() {
            self.xattrs.remove(ino.0);
            inode.xattrs = false;
        }
    }

    /// Removes the file capabilities. The caller stores the inode.
    pub(crate) fn take_capability(&mut self, ino: Ino, inode: &mut Inode) {
        self.take_xattr(ino, inode, CAPABILITY);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::units::ChunkSize;

    use super::*;

    #[test]
    fn name_prefix_selects_namespace() {
        let cases: [(&[u8], _); 12] = [
            (b"user.a", Ok(Space::User)),
            (b"trusted.overlay.opaque", Ok(Space::Trusted)),
            (b"security.capability", Ok(Space::Security)),
            (b"user.", Err(Status::Invalid)),
            (b"user.a\0b", Err(Status::Invalid)),
            (b"user", Err(Status::NotSupported)),
            (b"system.posix_acl_access", Ok(Space::Acl(AclKind::Access))),
            (b"system.posix_acl_default", Ok(Space::Acl(AclKind::Default))),
            (b"system.posix_acl_other", Err(Status::NotSupported)),
            (b"other.a", Err(Status::NotSupported)),
            (b"", Err(Status::Range)),
            (&[b'u'; 256], Err(Status::Range)),
        ];
        for (name, expected) in cases {
            assert_eq!(Space::of(name), expected, "{name:?}");
        }
    }

    #[test]
    fn user_attributes_follow_the_mode() {
        let of = |kind, mode| Inode { mode, uid: 5, gid: 5, ..Inode::new(kind) };
        let stranger = Caller { uid: 6, gid: 6, groups: Some(Vec::new()) };
        let root = Caller::default();
        let ns = Namespace::empty(ChunkSize::DEFAULT);
        let cases = [
            (of(FileKind::File, 0o666), &stranger, Ok(())),
            (of(FileKind::File, 0o644), &stranger, Err(Status::Access)),
            (of(FileKind::Dir, 0o777), &stranger, Ok(())),
            (of(FileKind::Dir, 0o1777), &stranger, Err(Status::NotPermitted)),
            (of(FileKind::Dir, 0o1777), &root, Ok(())),
            (of(FileKind::Symlink, 0o777), &root, Err(Status::NotPermitted)),
            (of(FileKind::Fifo, 0o777), &stranger, Err(Status::NotPermitted)),
        ];
        for (inode, by, expected) in cases {
            assert_eq!(Space::User.may_write(&ns, Ino(2), &inode, by), expected, "{inode:?}");
        }
        let file = of(FileKind::File, 0o666);
        assert_eq!(Space::Trusted.may_write(&ns, Ino(2), &file, &stranger), Err(Status::NotPermitted));
    }
}
