//! Snapshots, their schedules, clones and restores, and the pause of writers that makes a snapshot atomic.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::ids::Ino;
use crate::meta::{Done, Name, request};
use crate::units::Timespec;

/// The virtual entry of a directory that has snapshots. A lookup finds it, but no listing shows it.
pub const SNAPSHOTS_DIR: &[u8] = b".snapshots";
/// The master replies to a [`CreateSnapshot`] within this time.
pub const SNAPSHOT_DEADLINE_MS: u64 = 60_000;
/// The most snapshots of one directory.
pub const SNAPSHOTS_PER_DIR_MAX: usize = 1024;
/// A client ends a [`Pause`] by itself if the master has not repeated it for this long.
pub const PAUSE_LEASE_MS: u64 = 5_000;

impl Ino {
    /// The bits of a live inode's number. The higher bits identify a snapshot.
    pub const LIVE_BITS: u32 = 44;

    /// Returns whether this is a `.snapshots` directory or an inode below one. Those are read-only.
    #[must_use]
    pub const fn is_in_snapshot(self) -> bool {
        self.0 >> Ino::LIVE_BITS != 0
    }

    /// Returns the live number of an inode in a snapshot. For a `.snapshots` directory, that is its parent.
    #[must_use]
    pub const fn live(self) -> Ino {
        Ino(self.0 & ((1 << Ino::LIVE_BITS) - 1))
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateSnapshot {
    /// A directory, or for a temporary snapshot any inode.
    pub root: Ino,
    /// `None` makes a temporary snapshot as the source of a [`CopyTree`]. It is not listed, and expires when unused.
    pub name: Option<Name>,
    /// A random number. A repeated request with the same one succeeds.
    pub token: u64,
}
request!(CreateSnapshot => SnapshotCreated);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotCreated {
    pub snapshot: SnapshotReport,
    /// Clients that did not respond. The snapshot may lack their buffered writes.
    pub unresponsive: Vec<String>,
    /// The directory has a real entry named `.snapshots`, which hides the snapshots.
    pub is_hidden: bool,
}

/// The master's log stores this type, so variants are append-only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SnapshotKind {
    Manual,
    Hourly,
    Daily,
    Weekly,
    Temporary,
    Monthly,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotReport {
    /// Never reused.
    pub id: u64,
    pub name: Name,
    pub kind: SnapshotKind,
    pub created: Timespec,
    /// The path of its directory from the root.
    pub path: ByteBuf,
    /// The inode number of `DIR/.snapshots/NAME`.
    pub ino: Ino,
    /// The directory's usage at that time.
    pub inodes: u64,
    pub bytes: u64,
    /// In a listing, the [`Freed::bytes`] of this snapshot alone, as of the last [`CountSnapshots`].
    pub used_bytes: Option<u64>,
    /// Its directory has no entries, so only snapshots prevent its removal.
    #[serde(default)]
    pub keeps_directory: bool,
}

/// Succeeds also if the snapshot is gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteSnapshot {
    pub id: u64,
}
request!(DeleteSnapshot => Done);

/// Lists snapshots, oldest first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListSnapshots {
    pub dir: Ino,
    /// Include the snapshots of the directories below.
    pub recursive: bool,
    /// The lowest id; 0 at first.
    pub from: u64,
}
request!(ListSnapshots => SnapshotList);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotList {
    pub schedule: Schedule,
    pub snapshots: Vec<SnapshotReport>,
    pub next: Option<u64>,
    pub copying: Option<CopyingDisks>,
}

/// The disks without reflinks, on which the first write after a snapshot copies a whole chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyingDisks {
    pub disks: u64,
    pub all_disks: u64,
    pub chunk_bytes: u64,
}

/// The most inodes in a [`CountSnapshots`].
pub const COUNTED_INOS_MAX: usize = 256;

/// Has the master count the data that only snapshots hold. It counts in the background, and replies from its last count.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CountSnapshots {
    pub inos: Vec<Ino>,
    /// Snapshots that the caller may delete. If there are any, the request fails with `Recovering` until a new count has ended.
    pub removed: Vec<u64>,
}
request!(CountSnapshots => SnapshotSpace);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotSpace {
    /// The time since the last count ended; `None` before the first.
    pub age_ms: Option<u64>,
    /// For each inode, the earlier data at or below it that only snapshots hold; `None` if that is unknown.
    pub held: Vec<Option<u64>>,
    /// For the removal of all of `removed`.
    pub freed: Freed,
}

/// The logical size of the chunks that a removal of snapshots frees. Replicas do not count, and shared blocks count in full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Freed {
    pub bytes: u64,
    /// Further data that deleted files use too. It is freed once they have left the trash and are closed.
    pub trash_bytes: u64,
}

impl Freed {
    #[must_use]
    pub fn plus(self, other: Freed) -> Freed {
        Freed { bytes: self.bytes + other.bytes, trash_bytes: self.trash_bytes + other.trash_bytes }
    }
}

/// How many snapshots to keep for each period. 0 takes none and deletes none. The master's log stores this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Schedule {
    pub hourly: u16,
    pub daily: u16,
    pub weekly: u16,
    #[serde(default)]
    pub monthly: u16,
}

/// Replaces a directory's schedule. The default removes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetSchedule {
    pub dir: Ino,
    pub schedule: Schedule,
}
request!(SetSchedule => Done);

/// Sets or reads how many snapshots each user other than root may have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotLimit {
    pub set: Option<u32>,
}
request!(SnapshotLimit => SnapshotCharges);

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotCharges {
    pub per_user: u32,
    /// The caller's charge; for root, those of the users whose snapshots hold the most. Empty in the reply to a change.
    pub users: Vec<SnapshotCharge>,
}

/// The usage of one user's snapshots beyond the live files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SnapshotCharge {
    pub uid: u32,
    pub snapshots: u64,
    pub bytes: u64,
    pub metadata_bytes: u64,
}

/// Makes a live file or tree equal to one in a snapshot, sharing its chunks. Whatever it replaces goes to the trash.
///
/// Each request does one batch. The caller repeats it until [`CopyProgress::done`], and after `Overloaded`. Unless it
/// is `exclusive`, a copy into the snapshot's own directory is a restore, which needs that directory's owner or root.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyTree {
    /// A random number that identifies the copy.
    pub token: u64,
    /// An inode in a snapshot.
    pub from: Ino,
    pub parent: Ino,
    /// `None`: the directory `parent` itself is the target.
    ///
    /// A relative path with slashes restores only that path, and the directories on it. `from` is then the snapshot's
    /// counterpart of `parent`.
    pub name: Option<Name>,
    /// Fail with `Exists` if the name exists. Set it only in the first request of a clone.
    pub exclusive: bool,
}
request!(CopyTree => CopyProgress);

/// The counts of one batch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CopyProgress {
    pub done: bool,
    pub created: u64,
    pub removed: u64,
    /// Entries that the caller may not read, replace or remove.
    pub skipped: u64,
    /// The first of them, as a path from the root.
    pub first_skipped: Option<ByteBuf>,
}

/// Master to client, one way, repeated every second until [`Unpause`]: block further buffered changes to these files,
/// then flush and commit them. The client keeps its grants, and responds to each message with [`Paused`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pause {
    /// Unique on the connection. A repeat has the same number and the same files.
    pub number: u64,
    pub inos: Vec<Ino>,
}
request!(Pause => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Paused {
    pub number: u64,
    /// False in the response to a repeat while the flush is in progress.
    pub flushed: bool,
}
request!(Paused => Done);

/// Master to client, one way: ends all pauses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unpause {}
request!(Unpause => Done);
