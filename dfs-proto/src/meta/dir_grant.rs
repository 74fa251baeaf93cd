//! Directory grants, under which a client completes changes locally and sends them later, in order.
//!
//! A grant is logged, and lasts until its [`Change::Return`] is applied or its session ends. Until then the master delays
//! every request of another client that reaches the directory or one of its entries.

use serde::{Deserialize, Serialize};

use crate::ids::{ChunkId, Handle, Ino, SizeEpoch};
use crate::meta::{Creds, DirView, Done, FileKind, Name, RenameMode, Renewal, request};
use crate::note::FileNote;
use crate::previous;
use crate::protect::Remover;
use crate::status::Status;
use crate::units::Timespec;

/// The most changes in one [`ApplyChanges`].
pub const CHANGES_MAX: usize = 256;

/// The most directory grants of one session.
pub const DIR_GRANTS_MAX: usize = 4096;

/// The longest target of a queued symlink. Longer ones count against their owner's metadata limit.
pub const QUEUED_TARGET_MAX: usize = 256;

/// Requests a grant and a lease on a directory. The reply is `None` if the directory is contended, or grants are off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantDir {
    pub dir: Ino,
}
request!(GrantDir => Option<DirGranted>);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirGranted {
    pub terms: GrantTerms,
    /// The first entries.
    pub view: DirView,
}

/// The limits of a directory grant. They stay true while it is held.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantTerms {
    /// The directory's export and goal. A staged inode may get a name in any directory of the same class.
    pub class: (u32, u8),
    #[serde(flatten, skip_deserializing)]
    pub previous: previous::Grant,
    /// The levels of directories that may be created below.
    pub depth_left: u32,
    /// The directory has no snapshots, which would make its removal fail.
    pub is_removable: bool,
    /// The directory's back-reference, from which those of new files derive.
    pub note: Option<FileNote>,
    pub quotas: QuotaTerms,
}

impl GrantTerms {
    /// Returns whether creations and sizes may be queued.
    #[must_use]
    pub fn has_space(&self) -> bool {
        self.quotas.has_space
    }

    /// Returns whether no quota can refuse to give an inode to this user or group.
    #[must_use]
    pub fn may_give_to(&self, uid: Option<u32>, gid: Option<u32>) -> bool {
        !uid.is_some_and(|uid| self.quotas.users.may_have(uid))
            && !gid.is_some_and(|gid| self.quotas.groups.may_have(gid))
    }

    /// Returns whether neither an export nor a quota can refuse to move a file from this directory to the other.
    #[must_use]
    pub fn may_move_to(&self, other: &GrantTerms) -> bool {
        self.quotas.class == other.quotas.class && self.class.0 == other.class.0
    }
}

/// The quotas on a granted directory and on owners.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuotaTerms {
    pub class: QuotaClass,
    /// The cluster has space, and the master has memory.
    pub has_space: bool,
    /// The users that have a quota.
    pub users: IdFilter,
    pub groups: IdFilter,
}

/// Identifies the quotas that apply in a directory. An inode that was staged in one directory may get its name in any other of the
/// same class.
///
/// It is a digest of the quotas on the directory and above it, and of the last change of an owner's quota or of the leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct QuotaClass(pub u64);

/// A set of user or group IDs in 64 bits. It contains every ID that has the same remainder as an inserted one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IdFilter(u64);

impl IdFilter {
    pub fn insert(&mut self, id: u32) {
        self.0 |= 1 << (id % u64::BITS);
    }

    #[must_use]
    pub fn may_have(self, id: u32) -> bool {
        self.0 >> (id % u64::BITS) & 1 == 1
    }
}

/// Applies queued changes in order, in one log record. The first refusal ends the batch and all grants of the session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ApplyChanges {
    /// At most [`CHANGES_MAX`].
    pub changes: Vec<QueuedChange>,
    /// Handles to close first, as with [`Release`](super::Release). Only for a master that [takes them](super::SessionOpened::takes_releases).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub released: Vec<(Ino, Handle)>,
}
request!(ApplyChanges => ChangesApplied);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangesApplied {
    /// The position of the change that was refused, and the reason. All earlier ones were applied.
    pub refused: Option<(u32, Status)>,
    pub renewal: Option<Renewal>,
}

/// A change that has returned to its application.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueuedChange {
    pub change: Change,
    /// The timestamp that the application has seen.
    pub at: Timespec,
    pub creds: Creds,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Turns an empty file without a name, which the session has open, into a new file, directory or symlink. The session gets
    /// a grant on a new directory. `mode` has the umask applied, unless the directory has a default ACL.
    Create { ino: Ino, parent: Ino, name: Name, kind: FileKind, mode: u16, target: Option<Name> },
    /// An unlink or rmdir. See [`RemoveName`](crate::protect::RemoveName) for the last three fields.
    Remove {
        parent: Ino,
        name: Name,
        is_dir: bool,
        remover: Option<Remover>,
        has_listed: bool,
        open: Vec<Ino>,
    },
    /// Renames anything but a directory.
    Rename { parent: Ino, name: Name, new_parent: Ino, new_name: Name, mode: RenameMode },
    Setattr {
        ino: Ino,
        mode: Option<u16>,
        uid: Option<u32>,
        gid: Option<u32>,
        atime: Option<Timespec>,
        mtime: Option<Timespec>,
    },
    /// Commits acknowledged writes. Without `sets_mtime`, no timestamp changes.
    Commit { ino: Ino, size_epoch: SizeEpoch, size_at_least: Option<u64>, sets_mtime: bool },
    /// Announces the only write of an empty file, which is still in flight. If no `Commit` follows, the master finalizes the
    /// chunk, and sets the size if the chunk has this digest, given as its high and low half.
    Expect { ino: Ino, chunk: ChunkId, size: u64, digest: [u64; 2] },
    /// Ends the grant on the directory, if the session holds it. The lease stays.
    Return { dir: Ino },
    /// Sets the access ACL or the default ACL, or without a value removes it.
    SetAcl { ino: Ino, is_default: bool, value: Option<Name> },
}

/// Master to client, one-way: requests the return of directory grants. It is repeated while another request waits for them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecallDirs {
    pub dirs: Vec<Ino>,
    /// Return all other grants too, because queued changes may have created more directories below these.
    pub all: bool,
}
request!(RecallDirs => Done);
