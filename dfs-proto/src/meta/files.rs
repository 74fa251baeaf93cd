//! Messages about open files, cache grants and chunk locations, including the master's notifications.

use serde::{Deserialize, Serialize};

use crate::chunk::{Capability, Member};
use crate::ids::{BootId, ChunkId, ChunkVersion, GrantId, Handle, Ino, ServerNum, SizeEpoch};
use crate::key::Seal;
use crate::meta::{Attr, Creds, Done, SetTime, XattrSummary, request};
use crate::note::FileNote;
use crate::protect::{Allowance, QuotaHints};
use crate::units::ChunkIndex;

/// The access mode of an open file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Access {
    pub read: bool,
    pub write: bool,
}

/// A session's right to cache an inode's data, like an NFSv4 delegation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default, Serialize, Deserialize)]
pub enum GrantKind {
    /// No caching. Reads and writes go to the servers, and each write commits the size and mtime before it returns.
    #[default]
    None,
    /// Clean pages may be cached. Many sessions can hold this grant.
    Read,
    /// Dirty data may be buffered too. This grant excludes all grants of other sessions.
    Write,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Grant {
    pub id: GrantId,
    pub kind: GrantKind,
}

/// Opens an inode, and returns its current attributes, a grant and the location of its first chunk. Fails with
/// `Recalling` while another session's conflicting grant is being recalled; the client then retries.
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
    /// The location of the chunk at index 0, if it exists or the file was opened for writing.
    pub first: Option<ChunkPlace>,
    /// Present if the file was opened for writing and is under a byte quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowance: Option<Allowance>,
    /// Present if the file was opened for writing and the cluster has quotas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quotas: Option<QuotaHints>,
    /// Present if the file was opened for writing and has extended attributes. Each write must check its flags and privileges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub xattrs: Option<Box<XattrSummary>>,
    /// In the reply to a writer's reopen: another client may have changed the file since the writer's session ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_taken_over: bool,
}

/// Closes handles. The session keeps its grants until they are recalled or released. The client does not wait for the
/// reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Release {
    pub handles: Vec<(Ino, Handle)>,
    /// Inodes with writes in doubt: abandoned writes that may still take effect. No session may cache their data until
    /// that is ruled out.
    pub unsettled: Vec<Ino>,
}
request!(Release => Done);

/// A chunk location: the replicas, their version, and the capability to access them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkPlace {
    pub index: ChunkIndex,
    /// The members, each with the incarnation that was confirmed. The first is the primary.
    pub members: Vec<Member>,
    /// It has no MAC yet; see [`ChunkPlace::capability_for`].
    pub capability: Capability,
    /// The capability's MAC for each member, in the order of `members`.
    pub seals: Vec<Seal>,
    /// No server has a file for this chunk yet. The first WRITE lists the members and creates it.
    pub new: bool,
    /// If `new` is set, the back-reference that the first WRITE passes to the replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<FileNote>,
    /// The file is under a byte quota, so writers need an [`Allowance`]. Set only with the right to write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub under_quota: bool,
    /// The fragments of a coded chunk. `members` then lists its replicas for read load, and is usually empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stripe: Option<Box<crate::coding::StripePlace>>,
    /// The learners that serve a crowd. The members serve all other windows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lanes: Vec<crate::chunk::LanePlace>,
    /// The key under which a client may cache the chunk's bytes. Absent from a write until the next finalization is durable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<crate::ids::ContentId>,
    /// Present until an operator has acknowledged the loss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<LostRange>,
}

/// A half-open range of a chunk that may lack data which was written to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LostRange {
    pub from: u32,
    pub to: u32,
    pub kind: LostKind,
}

/// What the servers have in place of lost data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostKind {
    /// Holes, and zeros at the end of the block before one.
    Holes,
    /// Holes as in `Holes`, and also sectors of zeros in blocks that were kept as torn writes.
    Sectors,
    /// Earlier data, which cannot be told apart from current data.
    Older,
}

impl ChunkPlace {
    /// Returns the chunk's ID.
    #[must_use]
    pub fn chunk(&self) -> ChunkId {
        self.capability.chunk
    }

    /// Returns the capability with the MAC for `server`.
    #[must_use]
    pub fn capability_for(&self, server: ServerNum) -> Capability {
        let at = self.members.iter().position(|member| member.server == server);
        let seal = at.and_then(|at| self.seals.get(at));
        seal.map_or(self.capability, |seal| self.capability.sealed(*seal))
    }
}

/// Requests chunk locations for reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapRead {
    pub ino: Ino,
    pub first: ChunkIndex,
    /// At most [`MAP_MAX`].
    pub count: u32,
    /// Present for the read of a follower. Without it, the request recalls another client's write grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<Follow>,
}
request!(MapRead => ReadMap);

/// A read through a *follower*: a handle that depends on no cached size or data. Another client may keep a write grant beside it,
/// and flushes for each read that could see its buffered writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Follow {
    pub handle: Handle,
    /// The offset and the length of the read.
    pub range: (u64, u64),
}

/// The most chunks in one [`ReadMap`].
pub const MAP_MAX: u32 = 256;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadMap {
    pub size: u64,
    pub size_epoch: SizeEpoch,
    /// The locations of the chunks that exist. An index that is not listed is a hole.
    pub places: Vec<ChunkPlace>,
    /// If `places` is empty, the index of the file's next chunk, or `u64::MAX` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<ChunkIndex>,
}

/// Requests a chunk's location with the right to write, and allocates the chunk if the index is a hole. Fails with
/// `Recovering` during a configuration change; the client then retries.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MapWrite {
    pub ino: Ino,
    pub index: ChunkIndex,
    /// A location that did not work. The master checks it before it returns the same location again.
    pub failed: Option<FailedPlace>,
    /// Restricts the request to this chunk. Nothing is allocated, and the request fails with `Stale` if the slot is
    /// empty or holds another chunk.
    pub only: Option<ChunkId>,
    /// The newest chunk in this slot that has acknowledged a write of this client. The client ignores acknowledgements
    /// from newer chunks until a reply names one. The master may therefore replace a newer, unwritten chunk whose
    /// servers are gone.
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
    /// The server was the primary, and had no free space for a write.
    pub full: bool,
}

/// Commits a writer's changes: the size, the mtime, and the chunks that are durable on all members.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    pub ino: Ino,
    /// The size epoch of the writes. If it is older than the inode's, the request fails with `OldEpoch`.
    pub size_epoch: SizeEpoch,
    /// A lower bound for the file size. It never shrinks the file.
    pub size_at_least: Option<u64>,
    pub mtime: Option<SetTime>,
    pub atime: Option<SetTime>,
    /// Chunks that this session has synced on every member.
    pub synced: Vec<ChunkId>,
    /// Reply only once the record is durable, as fsync requires.
    pub durable: bool,
    /// Allocated chunks that were never written. Their allocations are dropped.
    pub unused: Vec<(ChunkIndex, ChunkId)>,
    /// A deferred setattr of a newly created file, which is committed with its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<CommitSet>,
    /// Extends the file to `size_at_least` without a write. The added range is a hole, even inside an existing chunk.
    /// The commit may otherwise set only times.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hole: bool,
    /// The file's size when the sync of the chunks in `synced` began, if the file may have grown since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub synced_size: Option<u64>,
    /// The writer has left the file's first chunk unwritten, so a crash cannot lose data in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub skips_first: bool,
    /// Handles to close first, as with [`Release`]. Only for a master that [takes them](super::SessionOpened::takes_releases).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub released: Vec<(Ino, Handle)>,
}
request!(Commit => Attr);

/// The most chunks in one [`FinalizeWritten`].
pub const FINALIZE_WRITTEN_MAX: usize = 512;

/// Has the master finalize chunks of closed files now, which makes their writes durable in batches. The client repeats the request
/// for the chunks that are pending.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinalizeWritten {
    pub chunks: Vec<WrittenChunk>,
    /// Only queues the chunks, to be finalized with those of other clients. The reply's states are of no use.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_advance: bool,
}
request!(FinalizeWritten => WrittenStates);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WrittenChunk {
    pub ino: Ino,
    pub chunk: ChunkId,
    /// The lowest version under which an unsynced write was acknowledged.
    pub since: ChunkVersion,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WrittenStates {
    /// In the order of the request.
    pub states: Vec<WrittenState>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WrittenState {
    /// The writes are on the disks of all members as of this version, or the chunk has left the file.
    Durable(ChunkVersion),
    /// The recovery to this version or an earlier one may have lost the writes (F2).
    Lost(ChunkVersion),
    Pending,
    /// The chunk cannot be finalized now, so the client must sync it.
    NeedsSync,
}

impl Commit {
    /// Returns a commit that changes nothing.
    #[must_use]
    pub fn nothing(ino: Ino, size_epoch: SizeEpoch) -> Commit {
        Commit { ino, size_epoch, ..Commit::default() }
    }
}

/// Attributes to set with a [`Commit`], and the caller's credentials. `None` leaves an attribute unchanged.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitSet {
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: Option<SetTime>,
    /// Takes precedence over [`Commit::mtime`].
    pub mtime: Option<SetTime>,
    pub creds: Creds,
}

/// Reports suspected failures of chunk servers to the master. Only `RefusedUnix` is proof by itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Suspect {
    pub reports: Vec<SuspectReport>,
}
request!(Suspect => Done);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SuspectReport {
    pub server: ServerNum,
    /// The incarnation of the suspected server.
    pub boot: BootId,
    pub chunk: Option<ChunkId>,
    pub what: Suspicion,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Suspicion {
    /// The server is unresponsive: the connection failed, or a request timed out.
    Silent,
    /// Its Unix socket returned ECONNREFUSED to a process under the same kernel, which proves that the server is dead.
    RefusedUnix,
    /// It reported a corrupt stored block.
    Corrupt { block: u32 },
    /// It has no file for a chunk that the master considers written.
    Missing,
    /// It refused a write because its disk has become read-only. The replica is still readable.
    ReadOnly,
    /// The replica is on a read-only disk and should be moved, although no write to it has failed.
    Stranded,
    /// It redirects a reader to the primary, which does not serve the read either.
    Pending,
}

/// Lists the chunks of a file that may hold unsynced writes of other sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenChunks {
    pub ino: Ino,
    pub first: ChunkIndex,
}
request!(OpenChunks => OpenChunkList);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpenChunkList {
    pub chunks: Vec<(ChunkIndex, ChunkId)>,
    /// The start of the next request; `None` at the end of the file.
    pub next: Option<ChunkIndex>,
}

/// The most chunks in one [`DropHoles`]. They cover 4 GiB at the default chunk size, and share one log record.
pub const DROP_MAX: usize = 64;

/// Removes zeroed chunks from their file, and replies once the outcome is known. A chunk that contains any data is
/// kept, so a repeated or delayed request is harmless.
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
    /// The version under which the zeros were acknowledged. After a later recovery, the chunk may be empty because it
    /// lost data.
    pub version: ChunkVersion,
}

/// Clones a chunk: replaces the chunk of `ino` at `index` with a reference to the chunk of `from` at `from_index`. No
/// data moves. The first write through either file gives that file a private copy.
///
/// Fails with `Busy` if the chunk cannot be shared now; the client must then copy the data. The causes include:
/// - the chunk was written recently;
/// - the source file is open for writing;
/// - too many chunk slots already share the chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ShareChunk {
    /// The destination. The session must hold a write grant on it.
    pub ino: Ino,
    pub index: ChunkIndex,
    /// As in [`Commit::size_epoch`]. The reply has the next epoch.
    pub size_epoch: SizeEpoch,
    /// A lower bound for the destination's size.
    pub size_at_least: u64,
    /// The source. The session must have it open.
    pub from: Ino,
    pub from_index: ChunkIndex,
}
request!(ShareChunk => Attr);

/// Releases grants, after a [`Recall`] or voluntarily. The client commits its dirty data first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GrantBack {
    pub grants: Vec<(Ino, GrantId)>,
    /// See [`Release::unsettled`].
    pub unsettled: Vec<Ino>,
}
request!(GrantBack => Done);

/// Master to client, one-way: flush dirty data, invalidate cached data, then send [`GrantBack`]. It is repeated every
/// second until the grant is released.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recall {
    pub ino: Ino,
    pub grant: GrantId,
}
request!(Recall => Done);

/// Master to client, one-way: requests the size of a file under the client's write grant, because another client needs
/// its attributes. It is repeated every second until [`TellSize`] arrives.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AskSize {
    pub ino: Ino,
    /// Identifies this request.
    pub number: u64,
    /// The range that a [follower](Follow) reads. The client first flushes the writes that this read must see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush: Option<(u64, u64)>,
}
request!(AskSize => Done);

/// The response to [`AskSize`]: the file's size, including buffered data. The client commits times and other attributes
/// first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TellSize {
    pub ino: Ino,
    pub number: u64,
    pub size: u64,
    /// The range of [`AskSize::flush`] is flushed up to `size`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_flushed: bool,
}
request!(TellSize => Done);

/// Master to client, one-way: lists chunks whose configuration has changed recently. This hint saves a redirect.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LocationsChanged {
    pub chunks: Vec<ChunkId>,
}
request!(LocationsChanged => Done);
