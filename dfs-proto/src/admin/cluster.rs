//! Cluster status, the server list, file information and commands for servers.

use serde::{Deserialize, Serialize};

use crate::control::DiskReport;
use crate::ids::{
    ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, LogIndex, OpenNum, ServerNum, Term,
};
use crate::meta::{Attr, ServerAddr, request};
use crate::units::{ChunkIndex, ChunkSize, MasterMs};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterStatus {}
request!(ClusterStatus => ClusterReport);

/// A summary of the cluster's state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterReport {
    pub cluster: ClusterId,
    pub generation: Generation,
    pub version: String,
    pub term: Term,
    pub last_index: LogIndex,
    pub durable_index: LogIndex,
    pub snapshot_index: LogIndex,
    pub uptime_ms: u64,
    pub chunk_size: ChunkSize,
    pub goal: u8,
    /// Why the master is on hold, if it is.
    pub hold: Option<String>,
    pub inodes: u64,
    pub sessions: u64,
    pub servers_up: u32,
    /// All servers that ever registered, except those that are drained and down.
    pub servers_known: u32,
    pub total_bytes: u64,
    pub free_bytes: u64,
    pub chunks: u64,
    /// Replicas on servers that are currently offline.
    pub replicas_away: u64,
    /// Chunks with fewer members than their goal. An offline server still counts as a member until its lease has
    /// expired and the chunks are scanned again.
    pub chunks_below_goal: u64,
    pub chunks_recovering: u64,
    /// Chunks that were written and are not finalized yet. They need a recovery if one of their servers restarts.
    pub chunks_open: u64,
    /// Replicas that differed although their servers considered them intact, since this leader's election.
    pub replicas_diverged: u64,
    /// Chunks without a live member.
    pub chunks_unavailable: u64,
    pub tombstones: u64,
    /// Replicas of chunks that have neither a file nor a tombstone. They are not deleted automatically.
    pub replicas_unknown: u64,
    /// Corrupt blocks, as last reported by the servers. `blocks_hopeless` counts the unrecoverable ones, of which no
    /// member has a good copy.
    pub blocks_damaged: u64,
    pub blocks_hopeless: u64,
    /// Unreadable or missing replicas that are not replaced yet. `replicas_failed_total` counts all since the leader's
    /// election.
    pub replicas_failed: u64,
    pub replicas_failed_total: u64,
    /// The log mirrors of the servers that are chosen to keep one.
    pub copies: Vec<LogCopy>,
    /// Servers in maintenance, whether or not they have stopped yet.
    pub maintained: Vec<Maintained>,
    /// Replicas that are being moved from fuller servers to emptier ones.
    pub moving: u64,
    /// Files and directories with their own goal or replica limit. `goal_highest` is the highest goal in use.
    pub goals_own: u64,
    pub goal_highest: u8,
    /// Old replicas whose deletion is delayed, because too many were deleted within the last hour.
    pub deletions_held: u64,
    /// Servers that are running but cannot register during a hold. They are neither up nor down.
    pub servers_waiting: u32,
    pub data: DataUsage,
    /// The masters, if there is more than one.
    pub group: Option<crate::group::GroupReport>,
    pub security: crate::security::SecurityReport,
    pub protection: crate::protect::ProtectionReport,
    /// The disk space and memory of each master that is up.
    pub master_resources: Vec<crate::group::MasterUsage>,
    pub comparison: super::ComparisonReport,
    pub storage: super::StorageReport,
    /// The targets of snapshot mirrors.
    pub mirrors: Vec<crate::protect::MirrorReport>,
    /// Disks that are far slower than their peers.
    pub disks_slow: u64,
    /// `None` unless replicas or fragments await repair.
    pub repair: Option<RepairProgress>,
    #[serde(default)]
    pub disks: super::DiskSummary,
}

/// The progress of re-replication.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RepairProgress {
    /// The replicas and fragments that are known to need a new copy.
    pub left: u64,
    /// The time that they take at the rate of the last minute; `None` if nothing was repaired in it.
    pub left_ms: Option<u64>,
}

/// Estimates of the data in the cluster. The stored sizes come from the last chunk scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DataUsage {
    /// File data, counting each chunk once.
    pub stored_bytes: u64,
    /// File data, counting every replica and fragment.
    pub replica_bytes: u64,
    /// Deleted chunks that still have replicas.
    pub deleting_chunks: u64,
    /// The disk usage of those replicas, where it is known.
    pub deleting_bytes: u64,
    /// Replicas missing from `deleting_bytes`: unknown replicas, and those deleted before the master started.
    pub deleting_unsized: u64,
    /// The scan has yet to count most chunks, so the stored sizes are too low.
    pub is_counting: bool,
}

/// A server in maintenance.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Maintained {
    pub server: String,
    pub up: bool,
    /// The time until the maintenance expires.
    pub left_ms: u64,
}

/// A server's log mirror: its copy of the master's snapshots and log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogCopy {
    pub server: String,
    pub up: bool,
    /// The last durable record of this generation in the mirror, as last reported.
    pub index: LogIndex,
    /// Records that are durable on the master but not in the mirror.
    pub behind: u64,
    /// The time since the mirror was up to date, as last reported. `None` if it has not been in this generation and
    /// since the server started.
    pub whole_ms: Option<u64>,
    /// Why the mirror makes no progress.
    pub trouble: Option<String>,
    /// It lags by no more than a working mirror does, which fetches records once a second.
    pub is_current: bool,
}

/// Reports why the master is on hold, and the data loss that ending the hold would cause.
///
/// `accept` ends the hold and accepts the loss of all later records. It must be the last log index from the report. The
/// cluster's generation then increases, so that no ID is issued twice. Replicas that the log does not know are not
/// deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Recover {
    pub accept: Option<LogIndex>,
}
request!(Recover => RecoverReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoverReport {
    pub generation: Generation,
    pub hold: Option<String>,
    pub last_index: LogIndex,
    /// The log knows the chunk IDs whose counters are below this value.
    pub ids_below: u64,
    /// The servers that have seen a newer history.
    pub ahead: Vec<ServerAhead>,
}

/// A server that was refused because it has seen a newer history than this log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerAhead {
    pub name: String,
    pub why: String,
    pub generation: Generation,
    pub term: Term,
    pub index: LogIndex,
    pub max_chunk: Option<ChunkId>,
    pub replicas: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerList {}
request!(ServerList => ServerReports);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerReports {
    pub servers: Vec<ServerReport>,
    pub now: MasterMs,
    /// Chunk scans completed by this leader. [`ServerReport::stake`] comes from the last one.
    pub passes: u64,
}

/// A server's impact: how much of the cluster's data depends on it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ServerStake {
    /// The size of its replicas, derived from the sizes of their files.
    pub bytes: u64,
    /// Chunks that have no good, reachable replica on another server.
    pub sole: u64,
    /// Chunks that would keep at least one replica without this server, but fewer than a write needs.
    pub thin: u64,
    /// For a server in maintenance, the chunks that are being written with it as their primary.
    pub leads: u64,
    /// For a draining server, this field and the next three count the chunks that cannot be moved:
    /// - `no_server`: every server that accepts replicas already has the chunk;
    /// - `no_space`: the other servers have no free space;
    /// - `no_disk`: the other servers have no writable disk;
    /// - `unready`: the chunk is being recovered, or waits for its servers.
    pub no_server: u64,
    pub no_space: u64,
    pub no_disk: u64,
    pub unready: u64,
    /// For a draining server, the chunks that move only after their first comparison by content.
    pub uncompared: u64,
    /// For a draining server, the unresolved conflicts of which it keeps a version.
    pub conflicts: u64,
    /// For a draining server, the chunks that are still being backfilled to it.
    pub coming: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerReport {
    pub addr: ServerAddr,
    pub name: String,
    pub up: bool,
    /// Milliseconds since the last heartbeat; `None` if there was none since the master started.
    pub silent_ms: Option<u64>,
    pub labels: Vec<(String, String)>,
    pub version: String,
    pub disks: Vec<DiskReport>,
    /// Replicas that the chunk map assigns to the server.
    pub replicas: u64,
    pub utilisation_permille: u16,
    /// The link's capacity is unknown, so `utilisation_permille` is only a lower bound.
    pub utilisation_unknown: bool,
    pub queue: u16,
    /// The server's maximum throughput, as last reported; 0 if it reported none.
    pub capacity_bytes_per_s: u64,
    /// The capacity was measured at saturation, not configured or assumed.
    pub capacity_learned: bool,
    /// The capacity is unknown, and `capacity_bytes_per_s` is a placeholder.
    pub capacity_assumed: bool,
    /// The server is being drained: it gets no new replicas, and its existing ones are moved away.
    pub draining: bool,
    /// The remaining time of the server's maintenance.
    pub maintenance_ms: Option<u64>,
    /// The server's impact as of the last chunk scan; `None` before the first scan.
    pub stake: Option<ServerStake>,
    /// The server is drained and no chunk depends on it in the durable log, so it can be removed.
    pub removable: bool,
    /// Its replicas of chunks whose loss was accepted. Nothing depends on them, and only an operator removes them.
    pub given_up: u64,
    /// As last reported.
    pub traffic: Traffic,
    /// It is running but cannot register during a hold.
    pub waiting: bool,
    /// It was removed or replaced, and is listed until no chunk depends on it.
    pub removed: bool,
}

impl ServerReport {
    /// Returns whether the server is fully drained and down, so that it is not expected to return.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.removable && !self.up && self.given_up == 0
    }
}

/// A server's traffic in the second before its last heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traffic {
    pub bytes_in_per_s: u64,
    pub bytes_out_per_s: u64,
    pub requests_per_s: u64,
    /// The time from a request's arrival to its reply.
    pub service_p50_us: u32,
    pub service_p99_us: u32,
}

/// Starts or cancels the draining of a server. The reply is sent once the change is durable.
///
/// The drain of one disk is stored on that disk instead. It has begun once [`DiskReport::state`] says so, and the caller
/// repeats the request until then.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DrainServer {
    pub server: ServerNum,
    pub drain: bool,
    /// Proceed even if some replicas cannot be placed properly elsewhere.
    pub force: bool,
    /// Only for a disk that reports a state. An earlier master would ignore this field, and drain the server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskId>,
}
request!(DrainServer => OrderReport);

/// Removes a stopped server from the cluster and re-replicates its chunks without delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RemoveServer {
    pub server: ServerNum,
    /// Proceed even if some chunks have no available replica elsewhere, or a conflict needs the server's version.
    pub force: bool,
}
request!(RemoveServer => OrderReport);

/// Starts or ends a server's maintenance, during which its chunks are not re-replicated and it gets no new ones. The
/// reply is sent once the change is durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MaintainServer {
    pub server: ServerNum,
    /// The duration; `None` ends the maintenance.
    pub for_ms: Option<u64>,
    /// Proceed even if some chunks become unreadable or unwritable.
    pub force: bool,
}
request!(MaintainServer => OrderReport);

/// The result of an operator's command.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OrderReport {
    /// Why nothing was changed, and how to proceed.
    pub refused: Option<String>,
    /// The consequences for the chunks, one sentence each.
    pub notes: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileInfo {
    pub ino: Ino,
    /// The first chunk index to report.
    pub from: ChunkIndex,
}
request!(FileInfo => FileReport);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileReport {
    pub attr: Attr,
    /// The path from the master's root directory; empty for an inode without a name.
    pub path: serde_bytes::ByteBuf,
    pub goal: u8,
    /// One batch of chunks. The next request starts at `more`.
    pub chunks: Vec<ChunkReport>,
    pub more: Option<ChunkIndex>,
    pub settings: super::Settings,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChunkReport {
    pub index: ChunkIndex,
    pub chunk: ChunkId,
    pub version: ChunkVersion,
    pub config: ConfigNum,
    pub open_num: OpenNum,
    pub open: bool,
    pub recovering: bool,
    /// The first member is the primary.
    pub members: Vec<ReplicaReport>,
    pub learners: Vec<ReplicaReport>,
    /// The number of chunk slots that share the chunk, including this one. It exceeds 1 after a clone, until a write.
    #[serde(default = "one")]
    pub places: u32,
    /// The fragments of a coded chunk. `members` then lists only its replicas for read load.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stripe: Option<super::StripeReport>,
}

fn one() -> u32 {
    1
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReplicaReport {
    pub server: ServerNum,
    pub name: String,
    pub tcp: String,
    pub up: bool,
    /// The replica is unreadable or missing, or has blocks that no other replica can supply.
    pub damaged: bool,
}
