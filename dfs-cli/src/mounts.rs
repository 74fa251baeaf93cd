//! Finds this machine's dfs mounts, and asks their clients for the masters, credential and inode numbers.

use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_daemon::mount_status::{self, STATUS_XATTR};
use dfs_daemon::mountinfo::{self, Entry};
use dfs_proto::ids::Ino;
use rustix::io::Errno;

use crate::output::shown;

/// The extended attribute in which a client reports its master addresses.
const MASTER_XATTR: &str = "system.dfs.master";
/// The extended attribute with the path of the client's credential, or `none`.
const CREDENTIAL_XATTR: &str = "system.dfs.credential";
/// The extended attribute with the cluster's inode number of the mount's root.
const ROOT_XATTR: &str = "system.dfs.root";
/// The extended attribute with the cluster's number of any inode.
const INODE_XATTR: &str = "system.dfs.inode";
const XATTR_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for reading `MASTER_XATTR` if the mount table already has an address to fall back on.
const XATTR_TIMEOUT_SHORT: Duration = Duration::from_millis(250);

/// Returns the cluster's number of a path in a snapshot. `stat` is that of the path, or of its target if it is followed.
pub(crate) fn snapshot_inode(path: &Path, stat: &Metadata) -> anyhow::Result<Ino> {
    let mut value = [0; 20];
    let result = if stat.is_symlink() {
        rustix::fs::lgetxattr(path, INODE_XATTR, &mut value[..])
    } else {
        rustix::fs::getxattr(path, INODE_XATTR, &mut value[..])
    };
    let len = result.with_context(|| shown(path))?;
    Ok(Ino(String::from_utf8_lossy(&value[..len]).parse()?))
}

/// One entry of the mount table.
#[derive(Clone, Debug)]
pub(crate) struct Mount {
    pub(crate) at: PathBuf,
    /// The `st_dev` of its files.
    pub(crate) device: u64,
    pub(crate) fs_type: String,
    source: String,
}

impl Mount {
    /// Returns the comma-separated master addresses of a dfs mount.
    pub(crate) fn master(&self) -> String {
        let source = without_subdirectory(&self.source);
        let has_port = source.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        // The `fsname` option may have replaced the source, and the client may know further masters of a group.
        let timeout = if has_port { XATTR_TIMEOUT_SHORT } else { XATTR_TIMEOUT };
        let value = self.xattr(MASTER_XATTR, timeout);
        value.map_or_else(|| source.to_owned(), |value| String::from_utf8_lossy(&value).into_owned())
    }

    /// Returns the `credential` option that is in effect for a dfs mount.
    pub(crate) fn credential(&self) -> Option<PathBuf> {
        self.xattr(CREDENTIAL_XATTR, XATTR_TIMEOUT).map(|value| OsString::from_vec(value).into())
    }

    /// Returns the cluster's inode for one of this mount's. A mount of a subdirectory or an export shows its root as inode 1.
    pub(crate) fn cluster_inode(&self, ino: Ino) -> anyhow::Result<Ino> {
        if ino != Ino::ROOT {
            return Ok(ino);
        }
        if let Some(value) = self.xattr(ROOT_XATTR, XATTR_TIMEOUT) {
            return Ok(Ino(String::from_utf8_lossy(&value).parse()?));
        }
        // Without a reply, only a mount of the whole filesystem is known to show the cluster's root.
        ensure!(
            self.credential().is_none()
                && without_subdirectory(&self.source) == self.source.trim_end_matches([':', '/']),
            "cannot identify the directory that is mounted at {}; use its path on a mount of the whole filesystem",
            shown(&self.at)
        );
        Ok(ino)
    }

    /// Reads an attribute on another thread, because a hung client must not block the command.
    fn xattr(&self, name: &'static str, timeout: Duration) -> Option<Vec<u8>> {
        let at = self.at.clone();
        crate::clock::within(timeout, move || {
            let mut value = [0; 4096];
            let len = rustix::fs::getxattr(at, name, &mut value[..]).ok()?;
            Some(value[..len].to_vec())
        })?
    }

    /// Returns whether both mounts use the same masters.
    pub(crate) fn has_masters_of(&self, other: &Mount) -> bool {
        self.device == other.device || self.master() == other.master()
    }
}

/// Removes `:/SUBDIRECTORY` or a trailing slash from a mount source.
pub(crate) fn without_subdirectory(source: &str) -> &str {
    if source.starts_with("unix:/") || source.contains(",unix:/") || source.contains("://") {
        return source;
    }
    source.split_once(":/").map_or(source, |(masters, _)| masters).trim_end_matches(['/', ':'])
}

/// Returns the mounts of all filesystems.
pub(crate) fn all() -> anyhow::Result<Vec<Mount>> {
    let table = std::fs::read(mountinfo::PATH).with_context(|| format!("cannot read {}", mountinfo::PATH))?;
    Ok(mountinfo::parse(&table).map(from_entry).collect())
}

/// Returns the dfs mounts.
pub(crate) fn of_dfs() -> anyhow::Result<Vec<Mount>> {
    Ok(all()?.into_iter().filter(|mount| mountinfo::FS_TYPES.contains(&mount.fs_type.as_str())).collect())
}

/// Returns one mount point of each dfs filesystem, except those that refuse this user.
pub(crate) fn accessible() -> anyhow::Result<Vec<PathBuf>> {
    let mut devices = std::collections::BTreeSet::new();
    let is_wanted = |mount: &Mount| {
        mount_status::read(&mount.at, STATUS_XATTR) != Err(Errno::ACCESS) && devices.insert(mount.device)
    };
    Ok(of_dfs()?.into_iter().filter(is_wanted).map(|mount| mount.at).collect())
}

/// Returns the last mounted of the deepest mounts above an absolute path, without resolving the path.
pub(crate) fn innermost<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts.iter().filter(|mount| path.starts_with(&mount.at)).max_by_key(|mount| mount.at.as_os_str().len())
}

/// Returns the innermost dfs mount that contains `path`.
pub(crate) fn containing(path: &Path) -> anyhow::Result<Mount> {
    let mounts = of_dfs()?;
    // Compare the text first: resolving a path blocks while its master is down.
    let absolute = std::path::absolute(path).with_context(|| shown(path))?;
    if !absolute.components().any(|part| part == Component::ParentDir)
        && let Some(mount) = innermost(&mounts, &absolute)
    {
        return Ok(mount.clone());
    }
    let resolved = std::fs::canonicalize(path).with_context(|| shown(path))?;
    innermost(&mounts, &resolved).cloned().with_context(|| format!("{} is not on a dfs mount", shown(path)))
}

/// Returns whether `path` may be on a dfs mount that the table lacks, such as one of another namespace.
pub(crate) fn is_fuse(path: &Path) -> bool {
    rustix::fs::statfs(path).is_ok_and(|stats| stats.f_type == libc::FUSE_SUPER_MAGIC)
}

fn from_entry(Entry { at, device: (major, minor), fs_type, source, .. }: Entry) -> Mount {
    Mount { at: at.into(), device: rustix::fs::makedev(major, minor), fs_type, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_bytes() {
        let table = b"9 1 0:52 / /a\\040b\\012\xff rw shared:1 - fuse.dfs m:1:/x:/y rw";
        let mount = from_entry(mountinfo::parse(table).next().unwrap());
        assert_eq!(shown(&mount.at), r"/a b\n\xff");
        assert_eq!((mount.master().as_str(), mount.fs_type.as_str(), mount.device), ("m:1", "fuse.dfs", 52));
    }
}
