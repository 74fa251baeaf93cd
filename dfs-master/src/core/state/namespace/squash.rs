//! Permission checks for requests of a squashed client that name no caller.
//!
//! A client can claim any user that its mapping lets through, so a right counts if one of those users has it or owns the
//! inode, and could grant it.

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::security::{NOBODY, Squash, SquashGroups};

use super::{AclKind, Caller, Namespace, SEARCH};

/// A user and group that no file can name.
const STRANGER: u32 = u32::MAX - 1;

/// How a client's users are mapped, and the groups that they keep.
type Mapping<'a> = (Squash, &'a SquashGroups);

impl Namespace {
    /// Returns whether some user of the client has `rights` on the inode.
    #[must_use]
    pub fn allows_squashed(&self, (squash, kept): Mapping<'_>, ino: Ino, rights: u16) -> bool {
        let Ok(inode) = self.inode(ino) else { return false };
        let may =
            |uid, gid| self.may(&Caller { uid, gid, groups: Some(Vec::new()) }, ino, &inode, rights).is_ok();
        match squash {
            Squash::None => true,
            Squash::All { uid, gid } => {
                let user = Caller { uid, gid, groups: Some(kept.as_slice().to_vec()) };
                uid == inode.uid || self.may(&user, ino, &inode, rights).is_ok()
            }
            Squash::Root if inode.uid != 0 || may(STRANGER, STRANGER) => true,
            Squash::Root => {
                let acl = self.acl(ino, &inode, AclKind::Access);
                let (users, groups) = acl.map(|acl| (acl.users, acl.groups)).unwrap_or_default();
                let mut groups = groups.iter().map(|group| group.id).chain([inode.gid]);
                users.iter().any(|user| user.id != 0 && may(user.id, NOBODY))
                    || groups.any(|gid| gid != 0 && may(STRANGER, gid))
            }
        }
    }

    /// Returns whether some user of the client can search the directories from `top` down to the inode. A file with hard
    /// links counts as reachable, because only one of its directories is checked.
    #[must_use]
    pub fn reaches_squashed(&self, mapping: Mapping<'_>, top: Ino, ino: Ino) -> bool {
        if mapping.0 == Squash::None || ino == top {
            return true;
        }
        let mut is_above = false;
        let mut ancestors =
            self.ancestors(ino).take_while(|dir| !std::mem::replace(&mut is_above, *dir == top));
        ancestors.all(|dir| self.allows_squashed(mapping, dir, SEARCH))
            || self.inode(ino).is_ok_and(|inode| inode.kind != FileKind::Dir && inode.nlink > 1)
    }
}
