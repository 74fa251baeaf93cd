//! The master's memory that byte and inode quotas do not count, per directory, user and group. Like the usage totals, it is
//! derived data. Only the leader's admission of requests depends on it, so the estimates can change between releases.

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Subject;

use super::{Inode, Namespace, Xattrs};
use crate::core::state::table::CowTable;

/// An inode with its first name and chunk. This much of its attributes is free too, which covers usual ACLs.
pub const INODE_BYTES: u64 = 512;
pub const TRASH_ENTRY_BYTES: u64 = 512;
/// A further name, chunk or extended attribute, without the latter's name and value.
pub(crate) const ROW_BYTES: u64 = 128;
/// The bytes by which each kind of metadata may exceed a byte quota.
pub const QUOTA_MARGIN: u64 = 32 << 20;

/// Estimated bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    /// Extended attributes, symlink targets and further hard links of live or open inodes.
    pub attributes: u64,
    /// Trash entries, and the attributes and chunk lists that only they keep.
    pub trash: u64,
}

impl Footprint {
    pub(super) fn plus(self, other: Footprint) -> Footprint {
        let attributes = self.attributes.wrapping_add(other.attributes);
        Footprint { attributes, trash: self.trash.wrapping_add(other.trash) }
    }

    pub(super) fn negated(self) -> Footprint {
        Footprint { attributes: self.attributes.wrapping_neg(), trash: self.trash.wrapping_neg() }
    }
}

/// No table has an entry of zeros.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprints {
    pub(crate) dirs: CowTable<Footprint>,
    pub(crate) users: CowTable<Footprint>,
    pub(crate) groups: CowTable<Footprint>,
}

pub(super) fn add(table: &mut CowTable<Footprint>, key: u64, delta: Footprint) {
    if delta == Footprint::default() {
        return;
    }
    let sum = table.get(key).copied().unwrap_or_default().plus(delta);
    table.set(key, (sum != Footprint::default()).then_some(sum));
}

pub(super) fn xattr_bytes(xattrs: Option<&Xattrs>) -> u64 {
    let all = xattrs.into_iter().flat_map(|all| all.iter());
    all.map(|(name, value)| ROW_BYTES + (name.len() + value.len()) as u64).sum()
}

impl Namespace {
    #[must_use]
    pub fn footprint(&self, subject: Subject) -> Footprint {
        let all = &self.totals.footprints;
        let total = match subject {
            Subject::Directory(dir) => all.dirs.get(dir.0),
            Subject::User(uid) => all.users.get(u64::from(uid)),
            Subject::Group(gid) => all.groups.get(u64::from(gid)),
        };
        total.copied().unwrap_or_default()
    }

    /// Returns the users that have a footprint.
    pub(crate) fn user_footprints(&self) -> impl Iterator<Item = (u32, Footprint)> + '_ {
        let users = self.totals.footprints.users.iter();
        users.filter_map(|(uid, total)| Some((u32::try_from(uid).ok()?, *total)))
    }

    /// Returns the most bytes of each kind of metadata under the subject's byte quota, if it has one.
    #[must_use]
    pub fn metadata_limit(&self, subject: Subject) -> Option<u64> {
        Some(self.limit(subject).bytes?.saturating_add(QUOTA_MARGIN))
    }

    /// Returns the footprint of the attributes that a copy of the inode gets.
    pub(crate) fn attribute_bytes(&self, ino: Ino) -> u64 {
        self.inode(ino).map_or(0, |inode| self.attributes_of(ino, &Inode { nlink: 1, ..inode }))
    }

    fn attributes_of(&self, ino: Ino, inode: &Inode) -> u64 {
        let xattrs = if inode.xattrs { xattr_bytes(self.xattrs_of(ino)) } else { 0 };
        let target = if inode.kind == FileKind::Symlink { inode.size } else { 0 };
        let links = if inode.kind == FileKind::Dir { 0 } else { u64::from(inode.nlink.saturating_sub(1)) };
        (xattrs + target + links * ROW_BYTES).saturating_sub(INODE_BYTES)
    }

    /// Returns the footprint of a live inode alone.
    pub(crate) fn footprint_of(&self, ino: Ino, inode: &Inode) -> Footprint {
        let attributes = self.attributes_of(ino, inode);
        let entries = self.trash.holders.get(ino.0).map_or(0, |ids| ids.len() as u64) * TRASH_ENTRY_BYTES;
        if inode.nlink > 0 || entries == 0 {
            return Footprint { attributes, trash: entries };
        }
        let chunks = self.allocated_chunks(ino, inode).saturating_sub(1) * ROW_BYTES;
        Footprint { attributes: 0, trash: entries + attributes + chunks }
    }
}
