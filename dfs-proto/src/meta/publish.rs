//! Atomic replacement of files: a client stages a file without a name, writes and syncs it, and then publishes it.

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, Handle, Ino, SizeEpoch};
use crate::meta::{Attr, Creds, Name, NewMode, Opened, Removed, SetTime, request};
use crate::units::Timespec;

/// Creates a file without a name, with its first chunk, and opens it for reading and writing. The file is freed at its last
/// close unless [`Publish`] names it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateStaged {
    /// The directory from which the file inherits its group, default ACL and goal.
    pub parent: Ino,
    /// The name that the file is meant to get in `parent`. The caller needs the rights that [`Publish`] needs for it now.
    /// `None` needs write permission on `parent`.
    pub name: Option<Name>,
    pub mode: NewMode,
    pub handle: Handle,
    pub creds: Creds,
    /// Stages the inode for a queued creation, and reserves its room under the quotas. The request then fails with `Quota` near an
    /// inode limit. Only a master that sends [`QuotaTerms`](super::QuotaTerms) knows this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued: Option<StagedFor>,
    /// Makes the request a [`StageBatch`] of up to this many inodes. It needs `queued`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub count: Option<u8>,
}
request!(CreateStaged => Opened);

/// The most inodes of one [`StageBatch`].
pub const STAGED_MAX: u8 = 64;

/// A [`CreateStaged`] with a `count`. The reply lists at least one inode. They are open under consecutive handles.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StageBatch(pub CreateStaged);
request!(StageBatch as CreateStaged => crate::previous::OneOrMany<Opened>);

/// The creation for which an inode is staged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StagedFor {
    File,
    /// A directory or a symlink, which gets no chunk.
    Other,
}

/// The required state of the name when a [`Publish`] takes effect. The master's log stores this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Precondition {
    Any,
    /// The name must not exist, or the request fails with `Exists`.
    Absent,
    /// The name must refer to this inode, with this size and mtime, or the request fails with `Busy`.
    Unchanged {
        ino: Ino,
        size: u64,
        mtime: Timespec,
    },
}

/// Commits a staged file's writes and names it, in one log record. The reply is sent once that record is durable.
///
/// A new name needs write permission on the directory. Replacing a regular file needs write permission on that file, which
/// passes on its owner, group, mode, access ACL and goal. A symlink under the name gives `Loop`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Publish {
    /// The session has it open for writing, and the caller owns it.
    pub ino: Ino,
    pub parent: Ino,
    pub name: Name,
    pub condition: Precondition,
    /// The [`Attr::data_version`] that [`Precondition::Unchanged`] also requires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_version: Option<u32>,
    pub written: StagedData,
    pub mtime: Option<SetTime>,
    /// The name and the value of an extended attribute to set. It cannot be an ACL or the inode flags.
    pub xattr: Option<(Name, Name)>,
    pub creds: Creds,
}
request!(Publish => Published);

/// The contents of a staged file. [`Publish`] fails with `Io` if the master's view differs, as after a loss of log records.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StagedData {
    pub size: u64,
    pub size_epoch: SizeEpoch,
    /// The end of the writes that are not committed yet.
    pub size_at_least: Option<u64>,
    /// Chunks that this session has synced on every member.
    pub synced: Vec<ChunkId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Published {
    pub attr: Attr,
    /// The inode that was replaced, if any.
    pub replaced: Option<Removed>,
}
