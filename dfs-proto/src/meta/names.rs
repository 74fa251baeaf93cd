//! Namespace requests: directory entries, attributes and extended attributes.

use serde::{Deserialize, Serialize};

use super::Name;
use crate::ids::{Handle, Ino};
use crate::meta::{Access, Attr, Creds, Done, FileKind, NewMode, Opened, SetTime, request};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Lookup {
    pub parent: Ino,
    pub name: Name,
    pub creds: Creds,
}
request!(Lookup => Attr);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Getattr {
    pub ino: Ino,
}
request!(Getattr => Attr);

/// Changes attributes; `None` leaves one unchanged. A new `size` goes through the truncation protocol.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setattr {
    pub ino: Ino,
    /// Set if the change comes through an open descriptor. Its access mode then authorizes a change of `size`.
    pub handle: Option<Handle>,
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    pub creds: Creds,
}
request!(Setattr => Attr);

/// Creates and opens a regular file, or opens the existing one. The same round trip returns the grant and, for a
/// writer, the location and capability of the first chunk.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Create {
    pub parent: Ino,
    pub name: Name,
    /// Permission bits, with the umask applied.
    pub mode: u16,
    /// The bits that the umask cleared from `mode`. They are restored if the directory has a default ACL.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub umasked: u16,
    pub handle: Handle,
    pub access: Access,
    /// O_EXCL: fail with `Exists` when the name is taken.
    pub exclusive: bool,
    /// O_TRUNC
    pub truncate: bool,
    pub creds: Creds,
}
request!(Create => Created);

/// Creates and opens a file without a name (O_TMPFILE). It is freed at its last close unless [`LinkUnnamed`] names it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateUnnamed {
    /// The directory from which the file inherits its group, default ACL and goal.
    pub parent: Ino,
    pub mode: NewMode,
    pub handle: Handle,
    pub access: Access,
    pub creds: Creds,
}
request!(CreateUnnamed => Opened);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Created {
    pub opened: Opened,
    /// False if the file already existed.
    pub new: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mkdir {
    pub parent: Ino,
    pub name: Name,
    pub mode: u16,
    /// See [`Create::umasked`].
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub umasked: u16,
    pub creds: Creds,
}
request!(Mkdir => MadeDir);

/// The reply to [`Mkdir`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MadeDir {
    pub attr: Attr,
    /// Always false. A client of 0.5.0 would otherwise answer lookups in the new directory by itself.
    #[serde(default)]
    pub watched: bool,
}

/// Creates an inode of any type except a directory or a symlink.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mknod {
    pub parent: Ino,
    pub name: Name,
    pub kind: FileKind,
    pub mode: u16,
    /// See [`Create::umasked`].
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub umasked: u16,
    pub rdev: u32,
    pub creds: Creds,
}
request!(Mknod => Attr);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Symlink {
    pub parent: Ino,
    pub name: Name,
    pub target: Name,
    pub creds: Creds,
}
request!(Symlink => Attr);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Readlink {
    pub ino: Ino,
}
request!(Readlink => LinkTarget);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LinkTarget {
    pub target: Name,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Link {
    pub ino: Ino,
    pub parent: Ino,
    pub name: Name,
    pub creds: Creds,
}
request!(Link => Attr);

/// A [`Link`] that also accepts a file with no links, if the session has it open.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LinkUnnamed(pub Link);
request!(LinkUnnamed => Attr);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unlink {
    pub parent: Ino,
    pub name: Name,
    pub creds: Creds,
}
request!(Unlink => Removed);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rmdir {
    pub parent: Ino,
    pub name: Name,
    pub creds: Creds,
}
request!(Rmdir => Removed);

/// The inode of a removed entry, and its remaining link count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removed {
    pub ino: Ino,
    pub nlink: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RenameMode {
    Replace,
    /// RENAME_NOREPLACE
    NoReplace,
    /// RENAME_EXCHANGE
    Exchange,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rename {
    pub parent: Ino,
    pub name: Name,
    pub new_parent: Ino,
    pub new_name: Name,
    pub mode: RenameMode,
    pub creds: Creds,
}
request!(Rename => Renamed);

/// A [`Rename`] that atomically leaves a whiteout (character device 0:0) under the old name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RenameWhiteout(pub Rename);
request!(RenameWhiteout => Renamed);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Renamed {
    pub ino: Ino,
    /// The inode that the rename replaced, if any.
    pub replaced: Option<Removed>,
}

/// Lists a directory after `cookie`, or from the start if it is 0. The client adds `.` and `..`.
///
/// Cookies are stable: creating or removing entries during a listing never causes another entry to be repeated or
/// skipped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Readdir {
    pub dir: Ino,
    pub cookie: u64,
    /// The most entries to return. The master caps it at [`READDIR_MAX`].
    pub max: u32,
    /// Include each entry's attributes.
    pub plus: bool,
}
request!(Readdir => Listing);

/// The most entries in one [`Listing`]. With attributes, they take about 200 KiB.
pub const READDIR_MAX: u32 = 1024;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The directory's parent, for `..`.
    pub parent: Ino,
    pub entries: Vec<DirEntry>,
    /// This is the end of the directory.
    pub end: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirEntry {
    #[serde(rename = "n")]
    pub name: Name,
    #[serde(rename = "i")]
    pub ino: Ino,
    #[serde(rename = "k")]
    pub kind: FileKind,
    /// The cookie that continues the listing after this entry.
    #[serde(rename = "c")]
    pub cookie: u64,
    #[serde(rename = "a", default, skip_serializing_if = "Option::is_none")]
    pub attr: Option<Attr>,
}

/// Lists a directory like [`Readdir`], with attributes and with one extended attribute of each entry. It grants no lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReaddirXattr {
    pub dir: Ino,
    pub cookie: u64,
    /// The extended attribute.
    pub name: Name,
}
request!(ReaddirXattr => XattrListing);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct XattrListing {
    /// At most [`READDIR_MAX`] entries, each with its value if it has one. Not empty unless `end`.
    pub entries: Vec<(DirEntry, Option<Name>)>,
    /// This is the end of the directory.
    pub end: bool,
}

/// Requests a path of an inode. Fails with `NotFound` if the inode has no name at or below `root`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PathOf {
    pub ino: Ino,
    pub root: Ino,
}
request!(PathOf => InodePath);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InodePath {
    /// The components from `root` down. Empty for `root` itself.
    pub names: Vec<Name>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Getxattr {
    pub ino: Ino,
    pub name: Name,
}
request!(Getxattr => XattrValue);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct XattrValue {
    pub value: Name,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetxattrMode {
    /// Creates or replaces the attribute.
    Any,
    /// XATTR_CREATE
    Create,
    /// XATTR_REPLACE
    Replace,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setxattr {
    pub ino: Ino,
    pub name: Name,
    pub value: Name,
    pub mode: SetxattrMode,
    pub creds: Creds,
}
request!(Setxattr => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listxattr {
    pub ino: Ino,
}
request!(Listxattr => XattrNames);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct XattrNames {
    pub names: Vec<Name>,
    pub summary: super::XattrSummary,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Removexattr {
    pub ino: Ino,
    pub name: Name,
    pub creds: Creds,
}
request!(Removexattr => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Statfs {}
request!(Statfs => FsStats);

/// Filesystem statistics. Byte counts are raw capacity divided by the goal, so `free_bytes` is the amount that users
/// can write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FsStats {
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub inodes: u64,
    pub free_inodes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [`Mkdir`] as defined by builds that predate default ACLs.
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Older {
        parent: Ino,
        name: Name,
        mode: u16,
        creds: Creds,
    }

    #[test]
    fn older_builds_decode_the_masked_mode() {
        let (name, creds) = (Name::from(&b"d"[..]), Creds::default());
        let older = Older { parent: Ino(5), name: name.clone(), mode: 0o755, creds: creds.clone() };
        let bytes = rmp_serde::to_vec_named(&older).unwrap();
        let plain = Mkdir { parent: Ino(5), name, mode: 0o755, umasked: 0, creds };
        assert_eq!(rmp_serde::from_slice::<Mkdir>(&bytes).as_ref().unwrap(), &plain);
        assert_eq!(rmp_serde::to_vec_named(&plain).unwrap(), bytes);
        let masked = rmp_serde::to_vec_named(&Mkdir { umasked: 0o022, ..plain }).unwrap();
        assert_eq!(rmp_serde::from_slice::<Older>(&masked).unwrap(), older);
    }
}
