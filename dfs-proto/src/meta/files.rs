//! Open files, cache grants, and where chunks are; and what the master pushes back.

use serde::{Deserialize, Serialize};

use crate::chunk::{Capability, Member};
use crate::ids::{BootId, ChunkId, ChunkVersion, GrantId, Handle, Ino, ServerNum, SizeEpoch};
use crate::key::Seal;
use crate::meta::{Attr, Creds, Done, SetTime, request};
use crate::note::FileNote;
use crate::protect::{Allowance, QuotaHints};
use crate::request::{Op, Request};
use crate::units::ChunkIndex;

/// What an open file may be used for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Access {
    pub read: bool,
    pub write: bool,
}

/// What a session may cache of an inode's data.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub enum GrantKind {
    /// Nothing: every read and write goes through, and every write commits size and mtime before it returns.
    None,
    /// Clean pages; many sessions may hold it.
    Read,
    /// Dirty bytes too; one session holds it, and nobody else any grant.
    Write,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    pub id: GrantId,
    pub kind: GrantKind,
}

/// Opens an inode: its true attributes, a grant, and the map of its first chunks.
/// `Recalling` while another session's conflicting grant is fetched back: the client repeats.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Open {
    pub ino: Ino,
    pub handle: Handle,
    pub access: Access,
    /// O_TRUNC
    pub truncate: bool,
    pub creds: Creds,
}
request!(Open => Opened);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Opened {
    pub attr: Attr,
    pub grant: Grant,
    /// Index 0's place, if it has one or the file was opened for writing.
    pub first: Option<ChunkPlace>,
    /// Present if the file was opened for writing and is under a byte quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowance: Option<Allowance>,
    /// Present if the file was opened for writing and the cluster has quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quotas: Option<QuotaHints>,
}

/// Closes handles; the grant stays with the session until it is recalled or given back. The answer is not waited for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    pub handles: Vec<(Ino, Handle)>,
    /// Of these, writes were given up that may still take effect: they are not to be cached before those are over.
    pub unsettled: Vec<Ino>,
}
request!(Release => Done);

/// A chunk's place: which replicas, at which version, and the right to use them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkPlace {
    pub index: ChunkIndex,
    /// The config's members with the boot each was confirmed for; the first is the primary.
    pub members: Vec<Member>,
    /// Not sealed: see [`ChunkPlace::capability_for`].
    pub capability: Capability,
    /// What makes the capability good at each member, in their order.
    pub seals: Vec<Seal>,
    /// No server has a file of this chunk yet: the first WRITE names the members and makes it.
    pub new: bool,
    /// With `new`, what that WRITE brings the replicas of the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<FileNote>,
    /// The file is under a byte quota, so writers need an [`Allowance`]. Set only with the right to write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub under_quota: bool,
}

impl ChunkPlace {
    /// The chunk's id.
    #[must_use]
    pub fn chunk(&self) -> ChunkId {
        self.capability.chunk
    }

    /// The capability as that member takes it.
    #[must_use]
    pub fn capability_for(&self, server: ServerNum) -> Capability {
        let at = self.members.iter().position(|member| member.server == server);
        let seal = at.and_then(|at| self.seals.get(at));
        seal.map_or(self.capability, |seal| self.capability.sealed(*seal))
    }
}

/// Asks where chunks are, for reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapRead {
    pub ino: Ino,
    pub first: ChunkIndex,
    /// At most [`MAP_MAX`].
    pub count: u32,
}
request!(MapRead => ReadMap);

/// Most chunks of one map answer.
pub const MAP_MAX: u32 = 256;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadMap {
    pub size: u64,
    pub size_epoch: SizeEpoch,
    /// Those that exist; an index that is not named is a hole.
    pub places: Vec<ChunkPlace>,
}

/// Asks for the right to write a chunk, which is allocated if the index is a hole.
/// `Recovering` while its config is being changed: the client repeats.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapWrite {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The place that did not work, so that the master looks before it hands out the same again.
    pub failed: Option<FailedPlace>,
    /// The chunk that is meant: none is allocated, and where another lies or none the answer is `Stale`.
    pub only: Option<ChunkId>,
    /// No chunk behind this one has acknowledged a write of this mount there, and none counts before an answer names it: if the
    /// servers of a new chunk are gone, another may take its place.
    #[serde(default)]
    pub acked: Option<ChunkId>,
    /// The place is needed only to sync writes to `only` that were acknowledged from this version on. If that chunk is shared
    /// or has been replaced, it is not copied, and the request fails with:
    /// - `Lost` if a later recovery lost unsynced writes;
    /// - otherwise `Exists` if it is shared, which implies that it was finalized after the writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<ChunkVersion>,
}
request!(MapWrite => ChunkPlace);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedPlace {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub server: ServerNum,
    /// It led the chunk, and had no room for a write.
    #[serde(default)]
    pub full: bool,
}

/// Commits what a writer did: size, mtime, and which chunks are on the disks of all members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Commit {
    pub ino: Ino,
    /// The epoch that the writes were made under; an older one than the inode's is refused with `OldEpoch`.
    pub size_epoch: SizeEpoch,
    /// The file reaches at least to here; never shrinks it.
    pub size_at_least: Option<u64>,
    pub mtime: Option<SetTime>,
    pub atime: Option<SetTime>,
    /// Chunks that this session has synced on every member.
    pub synced: Vec<ChunkId>,
    /// Answer only when the record is on the master's disk (fsync).
    pub durable: bool,
    /// Indices whose allocated chunk was never written: the allocation is dropped.
    pub unused: Vec<(ChunkIndex, ChunkId)>,
    /// What was set on a file while it was being made, and is acknowledged with its bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<CommitSet>,
    /// Nobody wrote up to `size_at_least`: what the file gains is a hole, also where it has a chunk. Nothing else but
    /// times may go with it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hole: bool,
}
request!(Commit => Attr);

impl Commit {
    /// One that changes nothing.
    #[must_use]
    pub fn nothing(ino: Ino, size_epoch: SizeEpoch) -> Commit {
        Commit {
            ino,
            size_epoch,
            size_at_least: None,
            mtime: None,
            atime: None,
            synced: Vec::new(),
            durable: false,
            unused: Vec::new(),
            set: None,
            hole: false,
        }
    }
}

/// Attributes that go with a [`Commit`], and on whose behalf; what is `None` stays.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitSet {
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<SetTime>,
    /// Stands, whatever time the commit's own `mtime` gives.
    pub mtime: Option<SetTime>,
    pub creds: Creds,
}

/// Tells the master who did not answer. Never proof by itself but for `RefusedUnix`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Suspect {
    pub reports: Vec<SuspectReport>,
}
request!(Suspect => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SuspectReport {
    pub server: ServerNum,
    /// The incarnation that it is about.
    pub boot: BootId,
    pub chunk: Option<ChunkId>,
    pub what: Suspicion,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Suspicion {
    /// No connection, or no answer in time.
    Silent,
    /// ECONNREFUSED on its Unix socket, seen under the same kernel: that process is dead.
    RefusedUnix,
    /// It answered that a stored block is corrupt.
    Corrupt { block: u32 },
    /// It answered that it has no file of a chunk that was written, as far as the master knows.
    Missing,
    /// Its replica of a chunk that nobody wrote to meanwhile is not what the others' are, though each matches its
    /// own checksums.
    Diverged,
    /// It refused a write, because its disk takes none any more. Its replica can be read.
    ReadOnly,
    /// Nobody wrote to it, and its disk takes no writes any more: it should be elsewhere.
    Stranded,
    /// It sends a reader to the primary, and the reader gets nothing there.
    Pending,
}

/// Asks which chunks of a file may have bytes of other sessions that are not on the disks of all members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenChunks {
    pub ino: Ino,
    pub first: ChunkIndex,
}
request!(OpenChunks => OpenChunkList);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenChunkList {
    pub chunks: Vec<(ChunkIndex, ChunkId)>,
    /// Where to go on; none at the file's end.
    pub next: Option<ChunkIndex>,
}

/// Chunks that one [`DropHoles`] names: 4 GiB of a file at the default size, and one record for all of them.
pub const DROP_MAX: usize = 64;

/// Asks that chunks which were made zeros leave their file's map, and waits for what becomes of them. One that has
/// anything but holes stays, whoever names it, so this may come twice, and late.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DropHoles {
    pub ino: Ino,
    /// At most [`DROP_MAX`].
    pub chunks: Vec<HoleChunk>,
}
request!(DropHoles => Attr);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoleChunk {
    pub index: ChunkIndex,
    pub chunk: ChunkId,
    /// The zeros were acknowledged under this version: one of a later recovery may be empty for what it lost.
    pub version: ChunkVersion,
}

/// Asks that a chunk of `ino` be the one that another file has at an index, instead of what `ino` had there: a copy without a
/// byte moved. Whoever writes to one of the two first gets a copy for itself. `Busy` where that can't be now, and its bytes
/// have to be copied: the chunk was written lately, or its file is open for writing, or too many places have it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShareChunk {
    /// The session has it alone, under a Write grant.
    pub ino: Ino,
    pub index: ChunkIndex,
    /// As in a [`Commit`]; the answer has the one after it.
    pub size_epoch: SizeEpoch,
    /// The file reaches at least to here.
    pub size_at_least: u64,
    /// The session has it open.
    pub from: Ino,
    pub from_index: ChunkIndex,
}
request!(ShareChunk => Attr);

/// Gives grants back, after a [`Recall`] or of the client's own will; dirty bytes are committed first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantBack {
    pub grants: Vec<(Ino, GrantId)>,
    /// As of [`Release`].
    pub unsettled: Vec<Ino>,
}
request!(GrantBack => Done);

/// Master to client, one way, repeated each second until the grant came back: write what is dirty, drop what is cached, then
/// send [`GrantBack`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recall {
    pub ino: Ino,
    pub grant: GrantId,
}
request!(Recall => Done);

/// Master to client, one way, repeated each second until it is answered: how long is a file that it writes under a Write grant?
/// Another mount looks at it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AskSize {
    pub ino: Ino,
    /// The question's own.
    pub number: u64,
}
request!(AskSize => Done);

/// The answer to [`AskSize`]: the file's size with what is buffered. Times and what else was set are committed before.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TellSize {
    pub ino: Ino,
    pub number: u64,
    pub size: u64,
}
request!(TellSize => Done);

/// Master to client, one way: chunks whose config changed lately. A hint that saves a redirect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocationsChanged {
    pub chunks: Vec<ChunkId>,
}
request!(LocationsChanged => Done);
