//! Permission checks for copies. A user other than root has the same rights as with `rm` and `cp`.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, InodeFlags};
use dfs_proto::status::Status;

use crate::core::state::namespace::{Caller, Inode, Namespace, READ, SEARCH};
use crate::core::state::ops::Owner;

#[derive(Clone, Copy)]
pub(super) struct Rights<'a> {
    pub(super) ns: &'a Namespace,
    pub(super) user: &'a Caller,
}

impl Rights<'_> {
    /// Returns the owner of the user's copy.
    pub(super) fn owner(self, source: &Inode) -> Owner {
        let gid = if self.user.in_group(source.gid) == Ok(true) { source.gid } else { self.user.gid };
        (!self.user.is_root()).then_some((self.user.uid, gid))
    }

    /// Like [`Rights::owner`], but with the source's owner in place of `None`.
    pub(super) fn charged_owner(self, source: &Inode) -> (u32, u32) {
        self.owner(source).unwrap_or((source.uid, source.gid))
    }

    /// Returns whether the live inode equals the source, or the user's copy of it.
    pub(super) fn is_equal(self, from: Ino, live: Ino) -> Result<bool, Status> {
        let (source, live, size) = (self.ns.node(from)?, self.ns.node(live)?, self.ns.chunk_size());
        let owner = self.owner(&source.inode);
        Ok(source.is_like(&live, size) || (owner.is_some() && source.owned_by(owner).is_like(&live, size)))
    }

    pub(super) fn may_read(self, ino: Ino, inode: &Inode) -> bool {
        match inode.kind {
            // A copy would let its new owner open the device.
            FileKind::BlockDev | FileKind::CharDev => self.user.is_root(),
            _ if self.user.owns(inode) => true,
            FileKind::Dir => self.ns.may(self.user, ino, inode, READ | SEARCH).is_ok(),
            _ => self.ns.may(self.user, ino, inode, READ).is_ok(),
        }
    }

    /// Checks that the user may add an entry to `parent`, after removing `live`.
    pub(super) fn check_change(self, parent: Ino, live: Option<Ino>) -> Result<(), Status> {
        let (ns, dir) = (self.ns, self.ns.dir(parent)?);
        ns.may_populate(self.user, parent)?;
        ns.forbid(parent, InodeFlags::IMMUTABLE)?;
        let Some(ino) = live else { return Ok(()) };
        [parent, ino].into_iter().try_for_each(|ino| ns.forbid(ino, InodeFlags::PROTECTED))?;
        if ns.snapshots().listed(ino).next().is_some() {
            return Err(Status::NotEmpty);
        }
        if self.user.owns(&dir) { Ok(()) } else { ns.may_remove(self.user, (parent, &dir), &ns.inode(ino)?) }
    }
}
