//! The attributes and the type of a file, with the accessors of [`std::fs::Metadata`].

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::SystemTime;

use dfs_proto::meta::{Attr, FileKind, data_version_at};

use super::common::{to_system_time, to_timespec};

/// The attributes of a file, directory or symlink at one point in time.
#[derive(Clone, Debug)]
pub struct Metadata(pub(super) Attr);

impl Metadata {
    /// Returns the type.
    #[must_use]
    pub fn file_type(&self) -> FileType {
        FileType(self.0.kind)
    }

    /// Returns whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.file_type().is_dir()
    }

    /// Returns whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.file_type().is_file()
    }

    /// Returns whether this is a symlink.
    #[must_use]
    pub fn is_symlink(&self) -> bool {
        self.file_type().is_symlink()
    }

    /// Returns the size in bytes.
    #[must_use]
    #[allow(clippy::len_without_is_empty, reason = "as in std::fs::Metadata")]
    pub fn len(&self) -> u64 {
        self.0.size
    }

    /// Returns the allocated space of one replica, in units of 512 bytes.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.0.blocks
    }

    /// Returns [`Metadata::mode`] as [`Permissions`].
    #[must_use]
    pub fn permissions(&self) -> Permissions {
        Permissions::from_mode(self.mode())
    }

    /// Returns the type and the permission bits, as in `st_mode`.
    #[must_use]
    pub fn mode(&self) -> u32 {
        let kind = match self.0.kind {
            FileKind::File => libc::S_IFREG,
            FileKind::Dir => libc::S_IFDIR,
            FileKind::Symlink => libc::S_IFLNK,
            FileKind::Fifo => libc::S_IFIFO,
            FileKind::Socket => libc::S_IFSOCK,
            FileKind::BlockDev => libc::S_IFBLK,
            FileKind::CharDev => libc::S_IFCHR,
        };
        kind | u32::from(self.0.mode)
    }

    /// Returns the owner.
    #[must_use]
    pub fn uid(&self) -> u32 {
        self.0.uid
    }

    /// Returns the group.
    #[must_use]
    pub fn gid(&self) -> u32 {
        self.0.gid
    }

    /// Returns the inode number.
    #[must_use]
    pub fn ino(&self) -> u64 {
        self.0.ino.0
    }

    /// Returns the number of hard links.
    #[must_use]
    pub fn nlink(&self) -> u64 {
        u64::from(self.0.nlink)
    }

    /// Returns the time of the last change of the data.
    #[must_use]
    pub fn modified(&self) -> SystemTime {
        to_system_time(self.0.mtime)
    }

    /// Returns a number that, together with [`Metadata::len`], changes with each change of a file's contents. Unlike the
    /// modification time, no user can set it. Two versions are equal by chance with a probability of 2^-32.
    #[must_use]
    pub fn data_version(&self) -> u32 {
        self.0.data_version()
    }

    /// Returns whether the contents are from the write or the [`File::publish`](super::File::publish) that gave the file this
    /// modification time, whatever time was set since.
    #[must_use]
    pub fn has_contents_of(&self, modified: SystemTime) -> bool {
        self.data_version() == data_version_at(to_timespec(modified))
    }

    /// Returns a counter that rises whenever the file is shortened, or gets shared chunks from a copy.
    #[must_use]
    pub fn truncations(&self) -> u32 {
        self.0.size_epoch.0
    }

    /// Returns the time of the last change of the data or the attributes (`ctime`).
    #[must_use]
    pub fn changed(&self) -> SystemTime {
        to_system_time(self.0.ctime)
    }

    /// Returns the access time. Reads through this library do not update it.
    #[must_use]
    pub fn accessed(&self) -> SystemTime {
        to_system_time(self.0.atime)
    }

    /// Returns the time of creation.
    #[must_use]
    pub fn created(&self) -> SystemTime {
        to_system_time(self.0.btime)
    }
}

/// The type of a file. [`Metadata::mode`] distinguishes devices, FIFOs and sockets.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FileType(pub(super) FileKind);

impl FileType {
    /// Returns whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.0 == FileKind::Dir
    }

    /// Returns whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.0 == FileKind::File
    }

    /// Returns whether this is a symlink.
    #[must_use]
    pub fn is_symlink(&self) -> bool {
        self.0 == FileKind::Symlink
    }
}
