//! Queries the kernel's mount table. Reading it touches no filesystem, so it is safe for the process that serves one.

use std::fmt;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

pub(super) use dfs_daemon::mountinfo::PATH;
use dfs_daemon::mountinfo::{Entry, parse};
use serde::{Deserialize, Serialize};

use crate::config::Flags;

/// The device number of a mounted filesystem. It is unique among current mounts, and reused after an unmount.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Device {
    major: u32,
    minor: u32,
}

impl Device {
    fn of(entry: &Entry) -> Device {
        Device { major: entry.device.0, minor: entry.device.1 }
    }

    /// Returns the device of the topmost mount at exactly `path`.
    pub(crate) fn at(path: &Path) -> Option<Device> {
        top_at(path).ok().flatten()
    }

    /// Returns whether no other filesystem covers this entry of the table.
    pub(crate) fn is_visible(table: &[u8], entry: &Entry) -> bool {
        find(table, Path::new(&entry.at)).is_some_and(|top| top.device == entry.device)
    }

    /// Returns the flags of this device's mount at `path`, or of its first mount if that one was moved or detached.
    pub(crate) fn flags(self, path: &Path) -> Option<Flags> {
        let table = std::fs::read(PATH).ok()?;
        let ours = parse(&table).filter(|entry| Device::of(entry) == self);
        Some(Flags::from_mount_table(&ours.min_by_key(|entry| entry.at != path.as_os_str())?.options))
    }

    /// Returns whether the mount has the type `fuseblk`.
    pub(crate) fn is_block_device(self) -> bool {
        self.major != 0
    }

    /// Returns the name of this device's FUSE connection under `/sys/fs/fuse/connections`. It is the kernel's internal
    /// device number: 12 bits of major above 20 bits of minor.
    fn connection(self) -> u32 {
        (self.major << 20) | self.minor
    }

    /// Returns the connection's directory in fusectl. Root mounts that filesystem for itself, because a container lacks it.
    pub(crate) fn control_dir(self) -> PathBuf {
        static OWN: LazyLock<io::Result<OwnedFd>> = LazyLock::new(|| super::block::detached("fusectl", &[]));
        match &*OWN {
            Ok(own) => format!("/proc/self/fd/{}/{}", own.as_raw_fd(), self.connection()).into(),
            Err(_) => format!("/sys/fs/fuse/connections/{}", self.connection()).into(),
        }
    }
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.major, self.minor)
    }
}

/// Like [`Device::at`], but fails if the table cannot be read.
pub(crate) fn top_at(path: &Path) -> io::Result<Option<Device>> {
    let table = std::fs::read(PATH)?;
    Ok(find(&table, path).as_ref().map(Device::of))
}

/// Returns whether the topmost mount at exactly `path` covers an automount, which mounts again on the next access.
pub(crate) fn is_automounted(path: &Path) -> bool {
    std::fs::read(PATH).is_ok_and(|table| covers_automount(&table, path))
}

/// The type of an automount point, which exists to be mounted over.
const AUTOFS: &str = "autofs";

pub(super) fn find(table: &[u8], path: &Path) -> Option<Entry> {
    parse(table).rev().find(|entry| entry.fs_type != AUTOFS && entry.at == path.as_os_str())
}

fn covers_automount(table: &[u8], path: &Path) -> bool {
    let parent = find(table, path).map(|entry| entry.parent);
    parse(table).any(|entry| entry.fs_type == AUTOFS && Some(entry.id) == parent)
}

/// Returns whether any mount of the device has a submount. A mount over the filesystem's root does not count, because
/// the root is no directory entry.
pub(super) fn has_inside(table: &[u8], device: Device) -> bool {
    let all: Vec<Entry> = parse(table).collect();
    let is_in =
        |other: &Entry, ours: &Entry| other.parent == ours.id && !(ours.root == "/" && other.at == ours.at);
    all.iter()
        .filter(|ours| Device::of(ours) == device)
        .any(|ours| all.iter().any(|other| is_in(other, ours)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &[u8] = b"22 1 0:20 / / rw - ext4 /dev/vda rw\n\
        40 22 0:51 / /mnt/a rw,nosuid shared:1 - fuse.dfs m:1 rw\n\
        41 40 0:52 / /mnt/a rw - tmpfs none rw\n\
        43 22 0:54 / /mnt/auto rw - autofs systemd-1 rw,fd=49\n\
        44 43 0:55 / /mnt/auto rw - fuse.dfs m:1 rw\n\
        45 22 0:56 / /mnt/bare rw - autofs systemd-1 rw,fd=50\n\
        42 22 0:53 / /mnt/with\\040blank\\134 rw - fuse.dfs m:1 rw\n";

    #[test]
    fn finds_the_topmost() {
        let minor = |table, path| find(table, Path::new(path)).map(|entry| entry.device.1);
        assert_eq!(minor(TABLE, "/mnt/a"), Some(52));
        assert_eq!(minor(TABLE, "/mnt"), None);
        assert_eq!(minor(TABLE, "/mnt/with blank\\"), Some(53));
        assert_eq!(minor(TABLE, "/mnt/auto"), Some(55));
        assert_eq!(minor(TABLE, "/mnt/bare"), None);
        assert_eq!(minor(b"garbage\n\n1 2 x:y / /mnt/a\n", "/mnt/a"), None);
    }

    #[test]
    fn automount_is_detected_below_its_mount() {
        let covers = |path| covers_automount(TABLE, Path::new(path));
        assert_eq!(["/mnt/auto", "/mnt/a", "/mnt/bare", "/mnt"].map(covers), [true, false, false, false]);
    }

    #[test]
    fn overmount_is_not_a_submount() {
        let ours = Device { major: 0, minor: 51 };
        let with = |more: &str| has_inside(&[TABLE, more.as_bytes()].concat(), ours);
        assert!(!with("") && !with("50 41 0:60 / /mnt/a/x rw - tmpfs none rw\n"));
        assert!(with("50 40 0:60 / /mnt/a/x rw - tmpfs none rw\n"));
        assert!(with("50 22 0:51 /d /srv rw - fuse.dfs m:1 rw\n51 50 0:60 / /srv rw - tmpfs none rw\n"));
    }

    #[test]
    fn live_table_has_a_root() {
        assert!(top_at(Path::new("/")).unwrap().is_some());
        assert_eq!(Device { major: 0, minor: 52 }.to_string(), "0:52");
        assert_eq!(Device { major: 0, minor: 52 }.connection(), 52);
    }
}
