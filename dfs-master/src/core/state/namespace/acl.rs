//! Access control lists: permission checks, the effects of setting an ACL, and inheritance by new inodes. The rules of
//! ACLs themselves are in [`dfs_proto::acl`] and [`dfs_proto::permission`].
//!
//! ACLs are stored as extended attributes.
//!
//! Invariant: the permission bits of an inode with an access ACL equal [`Acl::mode`]. An ACL that is equivalent to
//! those bits is not stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::acl::{ACCESS, Acl, DEFAULT};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, NewMode};
use dfs_proto::permission::{Inherited, Protection};
use dfs_proto::status::Status;

use super::xattr::Xattrs;
use super::{Caller, Inode, Namespace, S_ISGID, SEARCH, WRITE};

/// Selects one of an inode's two ACLs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AclKind {
    /// Controls access to the inode.
    Access,
    /// Is inherited by inodes created in the directory.
    Default,
}

impl Namespace {
    /// Returns one of the inode's ACLs. Only valid ACLs are stored.
    pub(super) fn acl(&self, ino: Ino, inode: &Inode, kind: AclKind) -> Option<Acl> {
        if !inode.xattrs {
            return None;
        }
        let name = match kind {
            AclKind::Access => ACCESS,
            AclKind::Default => DEFAULT,
        };
        Acl::read(self.xattrs_of(ino)?.get(name)?).ok()
    }

    /// Fails with `Access` unless the caller has all `rights`.
    pub(crate) fn may(&self, by: &Caller, ino: Ino, inode: &Inode, rights: u16) -> Result<(), Status> {
        if by.is_kernel_checked() {
            return Ok(());
        }
        let (user, protection) = (by.user(), inode.into());
        let acl = user.depends_on_acl(protection).then(|| self.acl(ino, inode, AclKind::Access)).flatten();
        if user.permits(protection, acl.as_ref(), rights)? { Ok(()) } else { Err(Status::Access) }
    }

    /// Checks that a restore or clone may add and remove the directory's entries. Its owner may whatever the mode is,
    /// since it could change the mode.
    pub(crate) fn may_populate(&self, by: &Caller, dir: Ino) -> Result<(), Status> {
        let inode = self.dir(dir)?;
        if by.owns(&inode) { Ok(()) } else { self.may(by, dir, &inode, WRITE | SEARCH) }
    }

    /// Checks that the caller may remove an entry for `victim` from the directory. That needs write and search
    /// permission. In a sticky directory, the caller must also own the directory or the victim.
    pub(crate) fn may_remove(
        &self,
        by: &Caller,
        (parent, dir): (Ino, &Inode),
        victim: &Inode,
    ) -> Result<(), Status> {
        self.may(by, parent, dir, WRITE | SEARCH)?;
        if by.user().is_stopped_by_sticky(dir.into(), victim.into()) {
            return Err(Status::NotPermitted);
        }
        Ok(())
    }

    /// Updates the inode's access ACL after a change of its mode.
    pub(crate) fn acl_follows_mode(&mut self, ino: Ino, inode: &mut Inode) {
        if let Some(mut acl) = self.acl(ino, inode, AclKind::Access) {
            acl.set_mode(inode.mode);
            self.put_xattr(ino, inode, ACCESS, &acl.to_value());
        }
    }

    /// Returns the mode to log for a new inode in `parent`, with the information that [`Namespace::inherited`] needs.
    /// `umasked` holds the bits that the umask removed from `mode`.
    pub(crate) fn new_mode(&self, parent: Ino, mode: u16, umasked: u16) -> NewMode {
        let counts = umasked != 0
            && self.inode(parent).is_ok_and(|dir| self.acl(parent, &dir, AclKind::Default).is_some());
        if counts { NewMode::new(mode | umasked, umasked) } else { NewMode::from(mode) }
    }

    /// Returns the group, the mode and the ACLs of an inode that a user with the group `gid` creates in the directory.
    pub(crate) fn inherited(
        &self,
        (parent, dir): (Ino, &Inode),
        gid: u32,
        kind: FileKind,
        mode: NewMode,
    ) -> (u32, u16, Option<Xattrs>) {
        let default = self.acl(parent, dir, AclKind::Default);
        let Inherited { gid, mode, access, default } =
            Protection::from(dir).pass_on(default, gid, kind, mode);
        let lists: BTreeMap<_, _> = [(ACCESS, access), (DEFAULT, default)]
            .into_iter()
            .filter_map(|(name, value)| Some((Arc::from(name), Arc::from(value?))))
            .collect();
        (gid, mode, (!lists.is_empty()).then(|| Arc::new(lists)))
    }
}

/// Returns the updated inode and the value to store when an ACL is set. An access ACL that is equivalent to a mode only
/// changes the mode.
pub(crate) fn set_acl(
    kind: AclKind,
    inode: Inode,
    value: &[u8],
    by: &Caller,
) -> Result<(Inode, Option<Vec<u8>>), Status> {
    let acl = Acl::read(value)?;
    if kind == AclKind::Default {
        return Ok((inode, Some(acl.to_value())));
    }
    let mut mode = inode.mode & !dfs_proto::acl::MODE | acl.mode();
    if mode & S_ISGID != 0 && !by.keeps_setgid(inode.gid)? {
        mode &= !S_ISGID;
    }
    Ok((Inode { mode, ..inode }, acl.stored_value()))
}

#[cfg(test)]
mod tests {
    use dfs_proto::acl::Named;

    use super::*;

    fn caller(uid: u32, gid: u32, groups: Option<&[u32]>) -> Caller {
        Caller { uid, gid, groups: groups.map(<[u32]>::to_vec) }
    }

    pub(super) fn acl(group: u16, mask: u16, other: u16) -> Acl {
        let named = |id, rights| Named { id, rights };
        // Equivalent to `setfacl -m u:10:rwx,u:11:r,g:20:rw,g:21:x`.
        let (users, groups) = (vec![named(10, 7), named(11, 4)], vec![named(20, 6), named(21, 1)]);
        Acl { owner: 7, users, group, groups, mask: Some(mask), other }
    }

    /// Evaluates the ACL on a file of another owner.
    fn permits(acl: &Acl, gid: u32, by: &Caller, rights: u16) -> Result<bool, Status> {
        by.user().permits(Protection { kind: FileKind::File, mode: 0o070, uid: 99, gid }, Some(acl), rights)
    }

    /// The table of acl(5), "access check algorithm".
    #[test]
    fn most_specific_acl_entry_applies() {
        let cases = [
            // A named user gets the entry's rights, subject to the mask, and none from groups.
            ((0, 7, 0), caller(10, 1, None), 7, Ok(true)),
            ((0, 5, 7), caller(10, 1, None), 2, Ok(false)),
            ((7, 7, 7), caller(11, 20, None), 2, Ok(false)),
            // One of several groups is enough, but it has to have all of the rights.
            ((0, 7, 0), caller(12, 20, Some(&[21])), 6, Ok(true)),
            ((0, 7, 0), caller(12, 21, Some(&[20])), 1, Ok(true)),
            ((0, 7, 0), caller(12, 21, Some(&[20])), 7, Ok(false)),
            ((4, 7, 0), caller(12, 1, Some(&[5])), 4, Ok(true)),
            ((4, 3, 0), caller(12, 1, Some(&[5])), 4, Ok(false)),
            // The `other` entry does not apply to a member of a listed group.
            ((0, 7, 7), caller(12, 1, Some(&[5])), 4, Ok(false)),
            ((0, 7, 7), caller(12, 1, Some(&[6])), 7, Ok(true)),
            ((0, 7, 4), caller(12, 1, Some(&[6])), 2, Ok(false)),
            // Groups are requested only if the result depends on them.
            ((0, 7, 0), caller(12, 1, None), 7, Ok(false)),
            ((0, 7, 0), caller(12, 1, None), 6, Err(Status::NeedGroups)),
            ((0, 3, 0), caller(12, 1, None), 6, Ok(false)),
            ((0, 7, 7), caller(12, 1, None), 7, Err(Status::NeedGroups)),
            ((0, 7, 7), caller(12, 20, None), 4, Ok(true)),
            ((0, 7, 0), caller(12, 21, None), 4, Err(Status::NeedGroups)),
            ((0, 7, 0), caller(12, 21, None), 7, Ok(false)),
        ];
        for ((group, mask, other), by, rights, expected) in cases {
            let permitted = permits(&acl(group, mask, other), 5, &by, rights);
            assert_eq!(permitted, expected, "{group} {mask} {other} {by:?} {rights}");
        }
    }

    /// Without the caller's groups, the check returns a result exactly if all possible groups would give that result.
    #[test]
    fn groups_are_requested_only_if_result_depends_on_them() {
        let sets: Vec<Vec<u32>> = (0..8_u32)
            .map(|bits| [5, 20, 21].into_iter().enumerate().filter(move |(at, _)| bits >> at & 1 == 1))
            .map(|set| set.map(|(_, gid)| gid).collect())
            .collect();
        let mut needed = 0;
        for digits in 0..512_u16 {
            let acl = acl(digits >> 6, digits >> 3 & 7, digits & 7);
            for (uid, gid, rights) in [10, 12]
                .into_iter()
                .flat_map(|u| [1, 5, 20, 21].into_iter().flat_map(move |g| (0..8).map(move |r| (u, g, r))))
            {
                let results: Vec<bool> = sets
                    .iter()
                    .map(|set| permits(&acl, 5, &caller(uid, gid, Some(set)), rights).unwrap())
                    .collect();
                let same = results.iter().all(|result| *result == results[0]);
                let expected = if same { Ok(results[0]) } else { Err(Status::NeedGroups) };
                assert_eq!(
                    permits(&acl, 5, &caller(uid, gid, None), rights),
                    expected,
                    "{acl:?} {uid} {gid} {rights}"
                );
                needed += usize::from(!same);
            }
        }
        assert!(needed > 1000, "{needed}");
    }

    #[test]
    fn minimal_access_acl_is_stored_as_mode() {
        let file = Inode { mode: 0o2644, uid: 5, gid: 5, ..Inode::new(FileKind::File) };
        let set = |kind, acl: &Acl, by| set_acl(kind, file, &acl.to_value(), &by);
        let minimal = Acl { users: Vec::new(), groups: Vec::new(), mask: None, ..acl(5, 0, 1) };
        let owner = || caller(5, 5, None);
        assert_eq!(set(AclKind::Access, &minimal, owner()), Ok((Inode { mode: 0o2751, ..file }, None)));
        assert_eq!(set(AclKind::Default, &minimal, owner()), Ok((file, Some(minimal.to_value()))));
        let full = acl(5, 6, 1);
        let kept = Some(full.to_value());
        assert_eq!(set(AclKind::Access, &full, owner()), Ok((Inode { mode: 0o2761, ..file }, kept.clone())));
        // A caller outside the file's group cannot keep its setgid bit.
        assert_eq!(set(AclKind::Access, &full, caller(5, 6, None)), Err(Status::NeedGroups));
        let stranger = caller(5, 6, Some(&[]));
        assert_eq!(set(AclKind::Access, &full, stranger), Ok((Inode { mode: 0o761, ..file }, kept)));
    }
}
