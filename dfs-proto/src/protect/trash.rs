//! The trash: deleted names and replaced file versions that can still be restored.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::ids::Ino;
use crate::meta::{Creds, Done, FileKind, Name, Removed, request};
use crate::request::{Op, Request};
use crate::status::Status;
use crate::units::Timespec;

/// The retention of a new cluster's root directory.
pub const TRASH_KEEP_DEFAULT_S: u64 = 24 * 3600;
/// The most entries in one [`RestoreTrash`] or [`PurgeTrash`].
pub const TRASH_BATCH: usize = 1024;

/// The most files in [`RemoveName::open`].
pub const OPEN_FILES_MAX: usize = 32;
/// Paths in reports are abbreviated above this length.
pub const REPORTED_PATH_MAX: usize = 4096;

/// The process that removed a name, as its client saw it, or the [request](Remover::of_request) to a server that did. The
/// master's log and checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Remover {
    pub process: u32,
    /// Equal for the processes of one program and one parent.
    pub family: u32,
    /// How often the process had added a name or opened a file for writing.
    pub writes: u32,
    pub intent: Intent,
}

impl Remover {
    /// The families of requests.
    const REQUEST: u32 = u32::MAX - 1;
    const RECURSIVE_REQUEST: u32 = u32::MAX;

    /// Returns the remover of all names that one request deletes. `source` is equal for requests that can continue each
    /// other, and `number` tells them apart. A recursive request empties each directory that it removes.
    #[must_use]
    pub fn of_request(source: u32, number: u32, is_recursive: bool) -> Remover {
        let family = if is_recursive { Remover::RECURSIVE_REQUEST } else { Remover::REQUEST };
        Remover { process: source, family, writes: number, intent: Intent::Deliberate }
    }

    #[must_use]
    pub fn is_request(self) -> bool {
        self.family >= Remover::REQUEST
    }

    #[must_use]
    pub fn is_recursive_request(self) -> bool {
        self.family == Remover::RECURSIVE_REQUEST
    }

    /// Returns the remover of a process that has a file open for writing in the same directory. See [`RemoveName::has_listed`].
    #[must_use]
    pub fn with_open_file(self, has_listed: bool) -> Remover {
        Remover { intent: if has_listed { Intent::Unsure } else { Intent::Routine }, ..self }
    }
}

/// Why a process probably removed a name. Variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Intent {
    /// To delete it.
    Deliberate,
    /// In the course of other work in its directory: it is a journal, a lock or a temporary file.
    Routine,
    /// The process had listed the directory, but also had a file open for writing there. This counts as deliberate only if
    /// it went on to remove the directory.
    Unsure,
}

/// [`Unlink`](crate::meta::Unlink) or [`Rmdir`](crate::meta::Rmdir) with further fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveName<const IS_DIR: bool> {
    pub parent: Ino,
    pub name: Name,
    pub creds: Creds,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remover: Option<Remover>,
    /// The process has listed the directory since it last wrote there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_listed: bool,
    /// Files that the process has open for writing. Only the master knows their directories.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open: Vec<Ino>,
}

impl<const IS_DIR: bool> Request for RemoveName<IS_DIR> {
    const OP: Op = if IS_DIR { Op::Rmdir } else { Op::Unlink };
    type Reply = Removed;
}

/// Sets the retention for later deletions in a directory, and in those below it that have none of their own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetTrash {
    pub dir: Ino,
    /// 0 turns the trash off. `None` inherits; at the root it means off.
    pub keep_s: Option<u64>,
}
request!(SetTrash => Done);

/// Lists the caller's entries at or below a path, oldest first, as far as the caller could find them in the live tree. Root
/// gets everybody's.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListTrash {
    /// An existing directory.
    pub dir: Ino,
    /// The rest of the path below `dir`. It need not exist.
    pub rest: Vec<Name>,
    /// The lowest entry id: 0 at first, and `u64::MAX` to get only the retention.
    pub from: u64,
}
request!(ListTrash => TrashList);

/// Follows a file through its replacements, for a share link. Only root may call it. The reply is the current inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrackFile {
    /// Random, and known only to the caller.
    pub key: u64,
    /// The file to start with, if the key is new. `None` removes the key.
    pub ino: Option<Ino>,
}
request!(TrackFile => Option<Ino>);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrashList {
    /// The retention that applies in `dir`; 0 if the trash is off.
    pub keep_s: u64,
    pub is_inherited: bool,
    /// The master's time of day, to compare with [`TrashEntry::deleted`].
    pub now: Timespec,
    /// A page can be empty although more follow.
    pub entries: Vec<TrashEntry>,
    pub next: Option<u64>,
}

/// Why an entry is in the trash. The master's checkpoints store this type, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Cause {
    Deleted,
    /// A rename replaced it.
    Replaced,
    /// It holds the contents that a file had before a truncation to zero.
    Truncated,
    SnapshotRestore,
}

/// One removed name. The names of a hard-linked file are separate entries with the same `ino`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashEntry {
    pub id: u64,
    /// Relative to the requested path, and empty for that path itself.
    pub path: ByteBuf,
    /// A restored inode keeps its number.
    pub ino: Ino,
    /// The directory that had the name. It may be in the trash too.
    pub parent: Ino,
    pub kind: FileKind,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub mtime: Timespec,
    pub deleted: Timespec,
    pub deleted_by: u32,
    pub cause: Cause,
    pub expires_in_s: u64,
    /// The inode's time of birth.
    pub created: Option<Timespec>,
    pub remover: Option<Remover>,
    /// The full path exceeds [`REPORTED_PATH_MAX`], so `inode-PARENT` replaces the last directories in `path`.
    pub is_abbreviated: bool,
    /// The name of the client through which it was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
}

/// Gives entries a name again, in order, and never overwrites. A repeated request gives the same results.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RestoreTrash {
    pub entries: Vec<Undelete>,
}
request!(RestoreTrash => TrashRestored);

/// The master's log stores this type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Undelete {
    pub id: u64,
    pub ino: Ino,
    /// An existing directory, or one that an earlier entry restores.
    pub parent: Ino,
    pub name: Name,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrashRestored {
    /// One per entry: `Ok`, `Exists`, `Quota`, `Access`, `NotFound` (the entry or the directory is gone),
    /// `CROSS_EXPORT`, or `Recovering` (repeat it).
    pub results: Vec<Status>,
}

/// Deletes entries permanently. Entries that are gone or not the caller's are skipped.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PurgeTrash {
    pub ids: Vec<u64>,
}
request!(PurgeTrash => Done);
