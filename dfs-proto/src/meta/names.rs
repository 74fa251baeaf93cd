//! Names and what they stand for: every call of the namespace.

use serde::{Deserialize, Serialize};

use super::Name;
use crate::ids::{Handle, Ino};
use crate::meta::{Access, Attr, Creds, Done, FileKind, NewMode, Opened, SetTime, request};
use crate::request::{Op, Request};

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde gives a reference")]
fn is_nothing(bits: &u16) -> bool {
    *bits == 0
}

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

/// Changes attributes; what is `None` stays. A new `size` goes through the truncation protocol.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Setattr {
    pub ino: Ino,
    /// Set when the change comes through an open descriptor, whose rights then decide about `size`.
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

/// Makes a regular file and opens it, or opens the one that is there: one round trip with the grant and,
/// for writers, the first chunk's place and capability.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Create {
    pub parent: Ino,
    pub name: Name,
    /// Permission bits, umask applied already.
    pub mode: u16,
    /// What the umask took of `mode`: the new inode has it again where the directory has a default ACL.
    #[serde(default, skip_serializing_if = "is_nothing")]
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
    /// False when the file was there.
    pub new: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mkdir {
    pub parent: Ino,
    pub name: Name,
    pub mode: u16,
    /// As of [`Create`].
    #[serde(default, skip_serializing_if = "is_nothing")]
    pub umasked: u16,
    pub creds: Creds,
}
request!(Mkdir => MadeDir);

/// The directory that was made.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MadeDir {
    pub attr: Attr,
    /// It is empty, and the client is called back ([`Callback`](super::Callback)) when another one makes a name in it,
    /// however late: until then, while this connection stands, the client knows all its names.
    #[serde(default)]
    pub watched: bool,
}

/// Makes a node of any kind but directory and symlink.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Mknod {
    pub parent: Ino,
    pub name: Name,
    pub kind: FileKind,
    pub mode: u16,
    /// As of [`Create`].
    #[serde(default, skip_serializing_if = "is_nothing")]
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

/// What a name stood for, and the links it has left.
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
    /// What the new name stood for before, if it was replaced.
    pub replaced: Option<Removed>,
}

/// Lists a directory from behind `cookie` (0: from the start). `.` and `..` are the client's to add.
/// Cookies are stable: entries made or removed meanwhile neither repeat nor hide another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Readdir {
    pub dir: Ino,
    pub cookie: u64,
    /// At most this many entries; the master's own bound is [`READDIR_MAX`].
    pub max: u32,
    /// With attributes.
    pub plus: bool,
}
request!(Readdir => Listing);

/// Most entries of one [`Listing`]: with attributes about 200 KiB.
pub const READDIR_MAX: u32 = 1024;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Listing {
    /// The directory's parent, for `..`.
    pub parent: Ino,
    pub entries: Vec<DirEntry>,
    /// Nothing follows.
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
    /// Listing goes on behind this entry from here.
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
    /// Nothing follows.
    pub end: bool,
}

/// Asks for a path of an inode. `NotFound` if it has no name at or below `root`.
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
    /// Make or replace.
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

/// Bytes are of replicas divided by the goal: what a user can still write.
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

    /// As builds have it that know of no default ACLs.
    #[derive(PartialEq, Debug, Serialize, Deserialize)]
    struct Older {
        parent: Ino,
        name: Name,
        mode: u16,
        creds: Creds,
    }

    #[test]
    fn older_builds_read_what_the_umask_has_left() {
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
