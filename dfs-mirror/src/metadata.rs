//! Reads, compares and copies an inode's owner, mode, mtime, extended attributes, ACLs and flags.

use std::collections::BTreeMap;

use dfs_client::SetAttrs;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, InodeFlags, SetTime};
use dfs_proto::protect::MIRROR_XATTR;
use dfs_proto::units::Timespec;

use crate::failure::Result;
use crate::fs::Fs;

/// The attribute in which a partly copied file records its progress.
pub(crate) const PROGRESS_XATTR: &[u8] = b"trusted.dfs.mirror-progress";

pub(crate) struct Metadata {
    pub(crate) attr: Attr,
    /// Includes the ACLs.
    pub(crate) xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) flags: InodeFlags,
}

impl Metadata {
    pub(crate) async fn read(fs: &Fs, attr: Attr) -> Result<Metadata> {
        let mut read = Metadata { attr, xattrs: BTreeMap::new(), flags: InodeFlags::default() };
        if attr.xattrs {
            let (names, flags) = tokio::join!(fs.xattr_names(attr.ino), fs.flags(attr.ino));
            read.flags = flags?;
            for name in names? {
                let value = fs.xattr(attr.ino, &name).await?;
                read.xattrs.extend(value.map(|value| (name, value)));
            }
        }
        Ok(read)
    }

    /// Reads a mirrored directory or its snapshot, without the mirror's own attributes.
    pub(crate) async fn of_root(fs: &Fs, ino: Ino) -> Result<Metadata> {
        let mut read = Metadata::read(fs, fs.getattr(ino).await?).await?;
        read.xattrs.retain(|name, _| !name.starts_with(MIRROR_XATTR.as_bytes()));
        Ok(read)
    }

    /// Names the first difference.
    pub(crate) fn difference(&self, other: &Metadata) -> Option<&'static str> {
        let (a, b) = (&self.attr, &other.attr);
        let all = [
            ((a.uid, a.gid) != (b.uid, b.gid), "owner"),
            (a.mode != b.mode, "mode"),
            (self.xattrs != other.xattrs, "extended attributes or ACL"),
            (self.flags != other.flags, "flags"),
            (a.mtime != b.mtime, "mtime"),
        ];
        all.into_iter().find_map(|(differs, what)| differs.then_some(what))
    }

    /// Gives this metadata to the inode that has `old`. With `atime`, sets that too, together with the mtime and after all else
    /// but the flags.
    pub(crate) async fn apply(&self, fs: &Fs, mut old: Metadata, atime: Option<Timespec>) -> Result<()> {
        let (ino, Attr { uid, gid, mode, mtime, kind, .. }) = (old.attr.ino, self.attr);
        if self.difference(&old).is_none() && atime.is_none_or(|atime| atime == old.attr.atime) {
            return Ok(());
        }
        if old.flags.intersects(InodeFlags::PROTECTED) {
            old.flags = InodeFlags::default();
            fs.set_flags(ino, old.flags).await?;
        }
        let mut set = SetAttrs::default();
        if (uid, gid) != (old.attr.uid, old.attr.gid) {
            (set.uid, set.gid) = (Some(uid), Some(gid));
            if !self.xattrs.is_empty() {
                // A change of owner removes the file capabilities, so it must come first.
                fs.setattr(ino, std::mem::take(&mut set)).await?;
                old.xattrs.remove(dfs_client::CAPABILITY);
            }
        }
        // The values that shrink go first too, or those that grow could exceed the inode's limit.
        for (name, value) in &old.xattrs {
            if self.xattrs.get(name).is_none_or(|new| new.len() < value.len()) {
                fs.remove_xattr(ino, name).await?;
            }
        }
        for (name, value) in self.xattrs.iter().filter(|(name, value)| old.xattrs.get(*name) != Some(value)) {
            fs.set_xattr(ino, name, value).await?;
        }
        set.mode = (kind != FileKind::Symlink).then_some(mode);
        (set.mtime, set.atime) = (Some(SetTime::At(mtime)), Some(SetTime::At(atime.unwrap_or(mtime))));
        fs.setattr(ino, set).await?;
        if self.flags != old.flags {
            fs.set_flags(ino, self.flags).await?;
        }
        Ok(())
    }
}
