//! Requests from a chunk server to the master, and the master's commands to chunk servers.
//!
//! A chunk server dials the master and keeps one connection, which also carries the commands. Configuration changes
//! reach the server as an ordered sequence of numbered [`ServerEvent`]s. [`Apply`] pushes each event at once, and every
//! heartbeat reply repeats it until the server confirms it. Thus no event is missed or applied late (L5).

mod build;
mod compare;
mod copy;
mod disks;
mod headers;
mod look;
mod probe;
mod scrub;

pub use build::*;
pub use compare::*;
pub use copy::*;
pub use disks::*;
pub use headers::*;
pub use look::*;
pub use probe::*;
pub use scrub::*;

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::chunk::{Lane, Member};
use crate::contents::BlockSet;
use crate::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, KeyId, LogIndex, OpId,
    OpenNum, OsBootId, Seq, ServerId, ServerNum, SessionId, SizeEpoch, Term,
};
use crate::key::IssuedKey;
use crate::meta::{Done, SuspectReport, request};
use crate::note::FileNote;
use crate::security::Revocations;
use crate::status::Status;
use crate::units::{ChunkIndex, ChunkSize, MasterMs, Micros};

/// The first request of a chunk server on a new connection to the master.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Register {
    /// `None` if the server's disks are new. It then joins the cluster that it dialled.
    pub cluster: Option<ClusterId>,
    pub generation: Generation,
    pub server: ServerId,
    pub boot: BootId,
    pub os_boot: OsBootId,
    /// The start counter, persisted on every disk. A decrease reveals a restored disk image.
    pub hb_ctr: u64,
    pub name: String,
    pub version: String,
    /// The advertised `HOST:PORT`.
    pub tcp: String,
    pub unix: Option<String>,
    pub labels: Vec<(String, String)>,
    pub disks: Vec<DiskReport>,
    /// This field and the next two are the highest values that the server has seen from any master.
    pub max_term: Term,
    pub max_meta_index: LogIndex,
    pub max_chunk: Option<ChunkId>,
    #[serde(flatten, skip_deserializing)]
    pub previous: crate::previous::Registration,
    /// The previous process completed its writes and synced every disk before it exited.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped_cleanly: bool,
    /// The revocations that the server has stored from all leaders so far. A restored log may lack some.
    #[serde(default, skip_serializing_if = "Revocations::is_empty")]
    pub revocations: Revocations,
}
request!(Register => Registered);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Registered {
    pub num: ServerNum,
    pub cluster: ClusterId,
    pub generation: Generation,
    pub term: Term,
    pub chunk_size: ChunkSize,
    /// The duration of a server lease (D in the lease rules), counted from the sending of the heartbeat.
    pub lease_ms: u64,
    pub heartbeat_ms: u64,
    /// The key for the MACs of this server's capabilities from now on.
    pub key: IssuedKey,
    /// The time of this registration plus one session lease, on the master's clock. A capability of the same term that
    /// expires later was issued after the registration.
    pub given_since: MasterMs,
    /// The registration continues one with an earlier leader. The server sends heartbeats at once, and its inventory in
    /// parts of [`PACED_INVENTORY_PART`] between them. The master uses [`ReportReplicas`] for chunks that clients wait for.
    pub continued: bool,
}

/// One part of a server's replica list, which is sent after every registration. The master follows up on each replica
/// with an event or a command. An inventory alone never entitles the server to serve a replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inventory {
    pub boot: BootId,
    pub replicas: Vec<ReplicaInfo>,
    /// This is the last part. A replica is missing if the chunk map assigns it to this server and no part listed it.
    pub last: bool,
    /// See [`Inventory::turn`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub turn: bool,
}
request!(Inventory => Done);

impl Inventory {
    /// Returns the empty part with which a server asks for its turn. The master lets only a few servers send their
    /// inventories at once, and delays this reply until then.
    #[must_use]
    pub fn turn(boot: BootId) -> Inventory {
        Inventory { boot, replicas: Vec::new(), last: false, turn: true }
    }
}

/// Replicas in one part after a continued registration. The resulting events must stay below [`COMMAND_BATCH`], or no
/// heartbeat would renew the lease.
pub const PACED_INVENTORY_PART: usize = 128;

/// Master to chunk server: report these replicas ahead of the rest of the inventory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportReplicas {
    pub term: Term,
    /// At most [`COMMAND_BATCH`].
    pub chunks: Vec<ChunkId>,
}
request!(ReportReplicas => ReportedReplicas);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedReplicas {
    /// The requested replicas that an inventory would list.
    pub replicas: Vec<ReplicaInfo>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaInfo {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub disk: DiskId,
    /// The replica is still being backfilled, so its data is not valid.
    pub learner: bool,
    /// The replica is fenced at `version` and has not learned the recovery's outcome, which determines the data and the
    /// sequence number from which writes continue.
    pub fenced: bool,
    /// The digest on disk from finalizing the write epoch `open_num`; `None` if the replica was written since.
    pub closed: Option<u128>,
    pub ino: Ino,
    pub index: ChunkIndex,
}

/// Renews a server's lease and reports its state. It is sent once a second.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    pub boot: BootId,
    /// The send time on the server's clock. The lease counts from it.
    pub t_send: Micros,
    /// The number of the last event that the server has applied.
    pub applied: u64,
    pub load: ServerLoad,
    pub disks: Vec<DiskReport>,
    /// The busiest chunks, with their decayed cost rates.
    pub hot: Vec<ChunkHeat>,
    /// One entry per entry of `hot`, in the same order.
    pub hot_detail: Vec<HeatDetail>,
    /// Replicas lost since the last heartbeat, through a failed disk or a missing file.
    pub lost: Vec<ChunkId>,
    /// The newest key that the server has.
    pub key: KeyId,
    pub scrub: ScrubReport,
    pub copy: CopyReport,
}
request!(Heartbeat => HeartbeatReply);

/// A server's load. `utilisation_permille` is the highest of the network, disk, CPU and queue utilisations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServerLoad {
    pub utilisation_permille: u16,
    pub queue: u16,
    pub bytes_in_per_s: u64,
    pub bytes_out_per_s: u64,
    pub requests_per_s: u64,
    pub service_p50_us: u32,
    pub service_p99_us: u32,
    /// The server's maximum throughput; 0 if it reports none.
    pub capacity_bytes_per_s: u64,
    /// The capacity was measured at saturation, not configured or assumed.
    pub capacity_learned: bool,
    /// The capacity is a placeholder: it is neither configured nor measured yet.
    pub capacity_assumed: bool,
    /// The link carries traffic and its capacity is unknown, so `utilisation_permille` is only a lower bound.
    pub utilisation_unknown: bool,
    /// Replies to most clients queue in the network, and the server cannot tell whether its own link is the cause.
    pub congested: bool,
    /// Read cost per second, in thousandths, that saturates the server. 0 if reads have never made it busy.
    pub read_capacity_milli: u64,
    /// The requests that the service times cover: those of applications.
    pub client_requests_per_s: u64,
}

/// A chunk's cost per second, decayed with a half-life of 10 s. A request costs one unit, plus one per 64 KiB.
///
/// It is encoded without field names, because 200 servers report 100,000 chunks per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkHeat {
    pub chunk: ChunkId,
    pub read_milli: u64,
    pub write_milli: u64,
}

impl Serialize for ChunkHeat {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.chunk, self.read_milli, self.write_milli).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ChunkHeat {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<ChunkHeat, D::Error> {
        let (chunk, read_milli, write_milli) = Deserialize::deserialize(deserializer)?;
        Ok(ChunkHeat { chunk, read_milli, write_milli })
    }
}

/// Extends a [`ChunkHeat`], whose encoding cannot grow. It is also encoded without field names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HeatDetail {
    /// Read requests per second, in thousandths, decayed like the cost.
    pub requests_milli: u64,
    /// The chunk was written since the previous heartbeat.
    pub written: bool,
    /// Clients that are streaming the chunk.
    pub readers: u16,
    /// Read cost per second since the previous heartbeat, in thousandths, without decay.
    pub recent_milli: u64,
}

impl HeatDetail {
    /// A server counts no more readers of a chunk than this, so the size of a larger crowd is unknown.
    pub const READERS_MAX: u16 = 64;
    /// A crowd has at least this many readers. They can delay each other's replies by seconds.
    pub const CROWD_READERS_MIN: u16 = 6;
}

impl<'de> Deserialize<'de> for HeatDetail {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<HeatDetail, D::Error> {
        let (requests_milli, written, readers, recent_milli) = Deserialize::deserialize(deserializer)?;
        Ok(HeatDetail { requests_milli, written, readers, recent_milli })
    }
}

impl Serialize for HeatDetail {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        (self.requests_milli, self.written, self.readers, self.recent_milli).serialize(serializer)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// Echoed from the request. The lease is valid until `t_send + lease_ms` on the server's clock.
    pub t_send: Micros,
    /// If false, no lease is granted and the server must register again: it is fenced, or not registered in this term.
    pub granted: bool,
    /// With `now`, the lease's stamp, which read replies pass on to clients.
    pub term: Term,
    pub now: MasterMs,
    /// The highest durable log index. The server remembers the highest value that it has received.
    pub durable: LogIndex,
    /// All events after [`Heartbeat::applied`]. The server must apply them before it uses the lease.
    pub events: Vec<(u64, ServerEvent)>,
    /// A newer key than the server's. The master uses it for capabilities once a heartbeat confirms it.
    pub key: Option<IssuedKey>,
    pub mirror: MirrorOrder,
    /// The addresses of the chosen log mirrors, if they differ from [`CopyReport::listed`]. The list is empty while every
    /// server keeps a mirror.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror_list: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "crate::meta::is_default")]
    pub disks: DiskOrders,
}

/// Master to chunk server: pushes events as they occur. The reply has the number of the last applied event.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Apply {
    pub term: Term,
    pub events: Vec<(u64, ServerEvent)>,
}
request!(Apply => Applied);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Applied {
    pub applied: u64,
}

/// A change that affects a server's replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServerEvent {
    /// The configuration is active and includes this incarnation of the server, which may therefore serve the chunk.
    /// This is the positive confirmation of L5.
    Active(ActiveConfig),
    /// The server is not a member and must not serve the chunk. It keeps the file until a logged decision deletes it.
    NotMember { chunk: ChunkId, version: ChunkVersion, config: ConfigNum },
    /// A session has ended. Its capabilities are invalid, and its operation IDs can be dropped.
    SessionEnded { session: SessionId },
    /// Several sessions have ended, each as in `SessionEnded`.
    SessionsEnded { sessions: Arc<[SessionId]> },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ActiveConfig {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub size_epoch: SizeEpoch,
    /// The first member is the primary.
    pub members: Vec<Member>,
    pub ino: Ino,
    pub index: ChunkIndex,
    /// The deduplication table of the recovery's base replica; empty after a clean change.
    pub ops: Vec<OpRecord>,
    /// The base replica's sequence number, from which the primary continues.
    pub seq: Seq,
    /// The chunk is finalized: a write needs a higher write epoch than `open_num`.
    pub closed: bool,
    /// The last version that was recovered from a replica whose kernel had rebooted. Unsynced writes that were
    /// acknowledged under an older version may be lost, and a sync of them reports the loss.
    pub lossy: ChunkVersion,
    /// The chunk's goal, or 0 if unknown. It only affects the priority of traffic.
    pub goal: u8,
    /// The replica is a fragment, or belongs to a coded chunk. It is never empty, and the master replaces it if it is corrupt.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub coded: bool,
    /// Blocks in which the replicas differed, and that are not repaired yet. Reads and writes of them are refused as corrupt.
    #[serde(default, skip_serializing_if = "BlockSet::is_empty")]
    pub disputed: BlockSet,
}

/// An applied write. It is recorded so that a retry gets a reply without being applied again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OpRecord {
    pub session: SessionId,
    pub op: OpId,
    pub seq: Seq,
    /// The write's size epoch. If the chunk's is higher, a truncation followed the write.
    pub size_epoch: SizeEpoch,
}

/// Master to chunk server: reject all operations on these chunks below the new version, and report each replica's
/// state. The fence is durable, as one record in the disk's fence log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fence {
    pub term: Term,
    pub chunks: Vec<FenceChunk>,
}
request!(Fence => Fenced);

/// The most chunks in one FENCE, WITHDRAW, DELETE or event batch.
pub const COMMAND_BATCH: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FenceChunk {
    pub chunk: ChunkId,
    /// The new version (v'), which is higher than every version that was ever active.
    pub version: ChunkVersion,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fenced {
    /// In request order.
    pub answers: Vec<FenceAnswer>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceAnswer {
    Holds(ReplicaState),
    /// The server has no file for this chunk.
    Missing,
    /// The replica is already fenced at a higher version, or its disk has failed.
    Refused(Status),
}

/// How far a replica's data can be trusted. Later variants are better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ReplicaClass {
    /// The kernel has rebooted, so unsynced data may be lost.
    Rebooted,
    /// The process has restarted under the same kernel, so the page cache survived.
    Restarted,
    /// This process has held the replica since it joined the configuration, or since the first write of this write
    /// epoch.
    Intact,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaState {
    pub class: ReplicaClass,
    pub version: ChunkVersion,
    pub applied: Seq,
    pub synced: Seq,
    /// The numbers of blocks that match their checksums, and of torn or corrupt blocks.
    pub good_blocks: u32,
    pub bad_blocks: u32,
    /// The hash of the checksum table.
    pub digest: u128,
    pub ops: Vec<OpRecord>,
    pub proof: ContentProof,
}

/// Master to the base replica of a recovery, after FENCE: sync the replica, because it will be the only copy. If all
/// survivors report bad blocks, those are first resolved as `settle` specifies (B3).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reconcile {
    pub term: Term,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub settle: Settle,
}
request!(Reconcile => Reconciled);

/// How to resolve blocks that do not match their checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Settle {
    /// Leave them corrupt.
    Keep,
    /// Accept their current contents (B3).
    AsTheyAre,
    /// Zero them, because an operator has accepted their loss.
    Zeros,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Reconciled {
    pub digest: u128,
    /// The number of resolved blocks.
    pub torn_resolved: u32,
}

/// Master to primary: backfill the learner while writes continue, then report [`LearnerReady`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddLearner {
    pub term: Term,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub learner: Member,
    /// The learner that this one fetches from instead of the members, for as long as that one makes progress.
    pub upstream: Option<ServerNum>,
    /// Copy only this lane of the finalized chunk, and report nothing unless that fails. A later request without a lane
    /// copies the rest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lane: Option<Lane>,
    /// Another version of the chunk's data, from whose replica the learner starts if it has one. This is only a hint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<ChunkId>,
}
request!(AddLearner => Done);

/// Primary to master: the backfill is complete and on the learner's disk, and the digests match.
///
/// Until the reply, the primary acknowledges no write without the learner. After `Ok`, the next configuration arrives
/// as an event. Any other status refuses the promotion.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LearnerReady {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub learner: Member,
    /// False if the backfill failed. The master then drops the learner.
    pub ready: bool,
}
request!(LearnerReady => Done);

/// Master to primary: zero the chunk from `offset` to its end on all members, under the new size epoch. It succeeds
/// without effect if that epoch is not above the chunk's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Zero {
    pub term: Term,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub offset: u32,
    pub size_epoch: SizeEpoch,
}
request!(Zero => Done);

/// Master to chunk server: finalize idle chunks. It is sent to the primaries first, then to the other members.
///
/// Once a member has replied, it refuses writes in the write epoch `open_num` and earlier ones. Its data is on disk,
/// and its header records that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Close {
    pub term: Term,
    pub chunks: Vec<CloseChunk>,
}
request!(Close => Closed);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloseChunk {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub open_num: OpenNum,
    /// The last sequence number that the primary assigned, from which all members continue. `None` in the request to
    /// the primary.
    pub seq: Option<Seq>,
    /// The back-reference to store in the replica's header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<FileNote>,
    /// The chunk is already finalized, but its back-reference has changed, so the header must be rewritten.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub anew: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Closed {
    /// In request order.
    pub answers: Vec<CloseAnswer>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CloseAnswer {
    /// The replica is finalized. `digest` is the hash of its checksum table, and `seq` is the last write that it
    /// includes.
    Closed {
        digest: u128,
        seq: Seq,
        /// The number of blocks that are not holes; `None` if the table was not read.
        blocks: Option<u32>,
        /// The end of the replica's data, if it was read.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        extent: Option<u32>,
    },
    /// An operation on the chunk is in progress, or the server does not serve the chunk as the request describes it.
    Refused(Status),
}

/// Master to a secondary whose replica is being removed while reads and writes continue. Once it has replied, it
/// neither serves these chunks nor applies writes to them, until an [`ActiveConfig`] numbered `config` or higher
/// includes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Withdraw {
    pub term: Term,
    pub chunks: Vec<WithdrawChunk>,
}
request!(Withdraw => Withdrawn);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WithdrawChunk {
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    /// The next configuration, which excludes this server.
    pub config: ConfigNum,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Withdrawn {
    /// In request order: `Ok`, `NoChunk` if there is no file, or the reason for a refusal.
    pub results: Vec<Status>,
}

/// Master to a member of a finalized chunk that several chunk slots share: durably copy the local replica to a new
/// chunk on the same disk. Fails with `Corrupt` if the local data differs from the finalized data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CloneChunk {
    pub term: Term,
    pub from: ChunkId,
    pub version: ChunkVersion,
    /// The digest with which `from` was finalized.
    pub digest: u128,
    /// The configuration of the new chunk, which starts finalized.
    pub to: ActiveConfig,
    /// The new chunk's back-reference.
    pub note: Option<FileNote>,
}
request!(CloneChunk => Done);

/// Master to chunk server: delete replicas. Nothing else deletes a replica (D1).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delete {
    pub term: Term,
    /// The leader's durable checkpoint. Every tombstone in the request is at or below it.
    pub checkpoint: LogIndex,
    pub chunks: Vec<DeleteChunk>,
}
request!(Delete => Deleted);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteChunk {
    pub chunk: ChunkId,
    /// Deletes only a replica at or below this version and configuration. `None`, for a deleted chunk, matches any
    /// replica.
    pub up_to: Option<(ChunkVersion, ConfigNum)>,
    pub tombstone: LogIndex,
    /// Enough other finalized replicas exist to meet the goal, so the space is freed at once.
    pub surplus: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Deleted {
    /// `Ok` also if there was no replica.
    pub results: Vec<Status>,
}

/// Chunk server to master: reports unresponsive peers, corruption and failed replicas.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportTrouble {
    pub reports: Vec<SuspectReport>,
    /// Replicas of this server that have failed permanently (EIO, or a failed fsync).
    pub failed: Vec<ChunkId>,
}
request!(ReportTrouble => Done);

/// Chunk server to master: the server is stopping. It no longer serves anything, and releases its lease (L6).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GracefulStop {
    pub boot: BootId,
}
request!(GracefulStop => Done);
