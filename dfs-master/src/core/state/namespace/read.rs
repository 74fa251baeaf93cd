//! Read-only queries of the namespace: lookups, attributes, listings and paths.

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{
    Attr, DirEntry, FileKind, InodeFlags, LinkTarget, Listing, Name, READDIR_MAX, XattrNames, XattrValue,
};
use dfs_proto::protect::{SNAPSHOTS_DIR, USAGE_XATTR, Usage};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, NAME_MAX};

use super::xattr::Space;
use super::{Caller, Directory, Inode, Namespace, SEARCH, snapshots_dir};

/// The size that a directory reports, as ext4 does for a small one. It is nominal, because entries occupy no blocks.
const DIR_SIZE: u64 = 4096;
/// Unit of [`Attr::blocks`].
const STAT_BLOCK: u64 = 512;

/// Checks that `name` is a valid name for a directory entry.
pub(crate) fn check_name(name: &[u8]) -> Result<(), Status> {
    if name.len() > NAME_MAX {
        return Err(Status::NameTooLong);
    }
    let special = matches!(name, b"" | b"." | b"..");
    if special || name.iter().any(|byte| matches!(byte, 0 | b'/')) {
        return Err(Status::Invalid);
    }
    Ok(())
}

impl Namespace {
    /// Looks up a name and returns its inode's attributes.
    ///
    /// # Errors
    /// `NotFound`, `NotDir`, `Access`, `NeedGroups`, `Stale`; `NameTooLong` or `Invalid` for an invalid name.
    pub fn lookup(&self, parent: Ino, name: &[u8], by: &Caller) -> Result<Attr, Status> {
        check_name(name)?;
        self.may(by, parent, &self.dir(parent)?, SEARCH)?;
        let has_snapshots = || self.snapshots.listed(parent).next().is_some();
        match self.child(parent, name) {
            Some((ino, _)) => self.getattr(ino),
            None if name == SNAPSHOTS_DIR && has_snapshots() => self.getattr(snapshots_dir(parent)),
            None => Err(Status::NotFound),
        }
    }

    /// Looks up a name without checking permissions.
    #[must_use]
    pub fn child(&self, parent: Ino, name: &[u8]) -> Option<(Ino, FileKind)> {
        let entry = if parent.is_in_snapshot() {
            self.snapshot_child(parent, name)
        } else {
            self.directories.get(parent.0)?.find(name)
        };
        entry.map(|entry| (entry.ino, entry.kind))
    }

    /// Returns an inode's attributes.
    ///
    /// # Errors
    /// `Stale` when there is no such inode.
    pub fn getattr(&self, ino: Ino) -> Result<Attr, Status> {
        Ok(self.attr(ino, &self.inode(ino)?))
    }

    pub(crate) fn attr(&self, ino: Ino, inode: &Inode) -> Attr {
        let (size, blocks) = match inode.kind {
            FileKind::Dir => (DIR_SIZE, DIR_SIZE / STAT_BLOCK),
            FileKind::File => {
                // A truncation is visible as soon as its intent has raised the size epoch. Reporting the old size under
                // the new epoch would expose the bytes being zeroed beyond the new size.
                let size = self.intents.get(&ino).map_or(inode.size, |intent| intent.size);
                (size, self.allocated_bytes(ino, inode) / STAT_BLOCK)
            }
            _ => (inode.size, 0),
        };
        Attr {
            ino,
            kind: inode.kind,
            mode: inode.mode,
            nlink: inode.nlink,
            uid: inode.uid,
            gid: inode.gid,
            rdev: inode.rdev(),
            stored_version: if inode.kind == FileKind::File { inode.data_version } else { 0 },
            size,
            blocks,
            atime: inode.atime,
            mtime: inode.mtime,
            ctime: inode.ctime,
            btime: inode.btime,
            size_epoch: inode.size_epoch,
            xattrs: inode.xattrs,
        }
    }

    /// Checks that the caller has `rights` on the inode: any combination of [`super::READ`], [`super::WRITE`] and
    /// [`SEARCH`].
    ///
    /// # Errors
    /// `Access`, `NeedGroups`, `Stale`.
    pub fn access(&self, ino: Ino, rights: u16, by: &Caller) -> Result<(), Status> {
        self.may(by, ino, &self.inode(ino)?, rights)
    }

    /// Returns a symlink's target.
    ///
    /// # Errors
    /// `Stale`; `Invalid` if the inode is not a symlink.
    pub fn readlink(&self, ino: Ino) -> Result<LinkTarget, Status> {
        self.inode(ino)?;
        let target = self.target_of(ino).ok_or(Status::Invalid)?;
        Ok(LinkTarget { target: Name::from(&target[..]) })
    }

    /// Returns the entries after a cookie; see [`dfs_proto::meta::Readdir`].
    ///
    /// # Errors
    /// `NotDir`, `Stale`.
    pub fn readdir(&self, dir: Ino, cookie: u64, max: u32, plus: bool) -> Result<Listing, Status> {
        let inode = self.dir(dir)?;
        // An orphan's parent may have been freed already.
        let parent = if self.inode(inode.parent).is_ok() { inode.parent } else { Ino::ROOT };
        let mut listing = Listing { parent, entries: Vec::new(), end: true };
        let Some(from) = cookie.checked_add(1) else { return Ok(listing) };
        let max = max.clamp(1, READDIR_MAX) as usize;
        listing.entries.reserve(usize::try_from(self.entry_count(dir)?).map_or(max, |len| len.min(max)));
        for entry in self.entries(dir, from) {
            if listing.entries.len() == max {
                listing.end = false;
                break;
            }
            listing.entries.push(DirEntry {
                name: Name::from(entry.name),
                ino: entry.ino,
                kind: entry.kind,
                cookie: entry.cookie,
                attr: if plus { Some(self.getattr(entry.ino)?) } else { None },
            });
        }
        Ok(listing)
    }

    /// Returns how many entries a live directory has.
    ///
    /// # Errors
    /// `NotDir`, `Stale`.
    pub fn entry_count(&self, dir: Ino) -> Result<u64, Status> {
        self.dir(dir)?;
        Ok(self.directories.get(dir.0).map_or(0, Directory::len))
    }

    /// Returns an extended attribute's value. The caller is responsible for checking permissions.
    ///
    /// # Errors
    /// `NoData`, `Stale`; `NotSupported`, `Range` or `Invalid` for an invalid attribute name.
    pub fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<XattrValue, Status> {
        let inode = self.inode(ino)?;
        if name == USAGE_XATTR {
            let Usage { inodes, length, bytes, trash_inodes, trash_bytes } = self.usage(ino)?;
            let live = format!("bytes={bytes} length={length} inodes={inodes}");
            let value = format!("{live} trash_bytes={trash_bytes} trash_inodes={trash_inodes}");
            return Ok(XattrValue { value: value.into() });
        }
        Space::of(name)?;
        if !inode.xattrs {
            return Err(Status::NoData);
        }
        let value = self.xattrs_of(ino).and_then(|all| all.get(name)).ok_or(Status::NoData)?;
        Ok(XattrValue { value: Name::from(&value[..]) })
    }

    /// Returns the names of all extended attributes, sorted.
    ///
    /// # Errors
    /// `Stale`.
    pub fn listxattr(&self, ino: Ino) -> Result<XattrNames, Status> {
        self.inode(ino)?;
        let names = self.xattrs_of(ino).into_iter().flat_map(|all| all.keys()).map(|name| &name[..]);
        let is_listed = |name: &&[u8]| ![InodeFlags::XATTR, dfs_proto::meta::ALLOCATED_XATTR].contains(name);
        let names = names.filter(is_listed).map(Name::from).collect();
        Ok(XattrNames { names, summary: self.xattr_summary(ino) })
    }

    /// Returns the path from the root, beginning with `/`; `None` for an inode without a name. It searches each
    /// directory on the way, so only tools use it.
    #[must_use]
    pub fn path_of(&self, ino: Ino) -> Option<Vec<u8>> {
        let mut parts: Vec<&[u8]> = Vec::new();
        let mut at = ino;
        while at != Ino::ROOT {
            // A depth above the number of directories would mean a cycle, which no command creates.
            if parts.len() as u64 > self.directory_count + self.saved_versions() + 2 {
                return None;
            }
            let parent = self.inode(at).ok()?.parent;
            let is_virtual = at == snapshots_dir(parent);
            let entry = || self.entries(parent, 0).find(|entry| entry.ino == at);
            parts.push(if is_virtual { SNAPSHOTS_DIR } else { entry()?.name });
            at = parent;
        }
        if parts.is_empty() {
            return Some(b"/".to_vec());
        }
        Some(parts.iter().rev().flat_map(|part| [b"/", *part].concat()).collect())
    }

    /// Returns the chunk at `index`, or `None` for a hole.
    ///
    /// # Errors
    /// `Stale`, `IsDir`; `Invalid` if the inode is not a regular file.
    pub fn chunk_at(&self, ino: Ino, index: ChunkIndex) -> Result<Option<ChunkId>, Status> {
        let inode = self.file(ino)?;
        Ok(self.chunks_from(ino, &inode, index).next().filter(|found| found.0 == index).map(|found| found.1))
    }

    /// Returns the chunks at the `count` indices from `first` on, and skips holes.
    ///
    /// # Errors
    /// `Stale`, `IsDir`; `Invalid` if the inode is not a regular file.
    pub fn chunks(
        &self,
        ino: Ino,
        first: ChunkIndex,
        count: u64,
    ) -> Result<Vec<(ChunkIndex, ChunkId)>, Status> {
        let inode = self.file(ino)?;
        let in_range = |(index, _): &(ChunkIndex, ChunkId)| index.0 - first.0 < count && !index.is_spare();
        Ok(self.chunks_from(ino, &inode, first).take_while(in_range).collect())
    }

    /// Returns up to `most` of the file's chunks from `first` on. Like [`Namespace::chunks`], it skips spare indices.
    ///
    /// # Errors
    /// `Stale`, `IsDir`; `Invalid` if the inode is not a regular file.
    pub fn chunks_after(
        &self,
        ino: Ino,
        first: ChunkIndex,
        most: usize,
    ) -> Result<Vec<(ChunkIndex, ChunkId)>, Status> {
        let inode = self.file(ino)?;
        let chunks = self.chunks_from(ino, &inode, first).take_while(|(index, _)| !index.is_spare());
        Ok(chunks.take(most).collect())
    }
}
