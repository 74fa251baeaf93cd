//! The core's configuration, fixed at startup.

use dfs_proto::group::{AdminPort, MasterAddr};
use dfs_proto::ids::{ClusterId, Generation, LogIndex, Term};
use dfs_proto::units::ChunkSize;

use crate::core::state::checkpoint::StateCheckpoint;
use crate::core::state::command;
use crate::core::state::group::Leases;
use crate::wal::entry::{ConfState, HardState, LogEntry, NodeId};

/// The log durability that a reply requires (`--metadata-sync` with `auto` resolved).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetadataSync {
    /// After fdatasync.
    Always,
    /// After write(2); the driver syncs within 10 ms, and [`crate::core::io::After::Durable`] waits for it.
    Interval,
}

/// The core's options. Times in milliseconds.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// This master's id in its group.
    pub node: NodeId,
    /// The group that it joined and the members at that time. 0 and empty for the master that created the cluster.
    pub group: u64,
    pub peers: Vec<MasterAddr>,
    pub name: String,
    /// Where others reach it. `None` keeps the logged address.
    pub address: Option<String>,
    /// Without `address`, the port that replaces the logged one.
    pub port: Option<u16>,
    /// Used to begin an empty log, and checked against one that is not.
    pub cluster: ClusterId,
    pub generation: Generation,
    pub chunk_size: ChunkSize,
    /// The default goal of a new cluster. Afterwards the logged value applies.
    pub goal: u8,
    /// The trash's retention at the root unless an operator has set one, in seconds; 0 for none.
    pub trash_keep_s: u64,
    /// When the cluster was created, in seconds since 1970.
    pub created: i64,
    /// How long a leader serves after a majority last confirmed it. All members must agree on it.
    pub leader_lease_ms: u64,
    /// The shortest silence of the leader after which an election starts, without backoff. It never cuts the lease short.
    pub election_timeout_ms: u64,
    /// In a group, how long a client may use its caches after its last reply.
    pub cache_lease_ms: u64,
    /// Applied entries kept in memory for lagging members. One that lags further is sent a checkpoint.
    pub entries_kept: u64,
    /// The newest log record version that this master supports.
    pub record_version: u8,
    /// The duration of a chunk server's lease: D in the lease rules.
    pub server_lease_ms: u64,
    pub heartbeat_ms: u64,
    pub session_lease_ms: u64,
    /// The duration of a metadata lease. An unresponsive client delays a change for this long. 0 disables metadata
    /// leases and their callbacks.
    pub metadata_lease_ms: u64,
    /// Whether clients may get directory grants.
    pub directory_grants: bool,
    /// How long a dead server stays in the configs of idle chunks.
    pub repair_delay_ms: u64,
    /// The number of chunk servers that keep a log mirror.
    pub log_mirrors: usize,
    /// With more servers than this, requests no longer visit all of them.
    pub large_above: usize,
    /// The most uniform draws in a sample for placement. Without a limit, a sample of a few servers contains them all.
    pub sample_draws_max: usize,
    /// How long a chunk must be idle before it is finalized.
    pub close_after_ms: u64,
    /// The least data in a chunk that is erasure-coded, unless half a chunk is less.
    pub cold_min_bytes: u64,
    /// Chunks that the pass over all chunks examines in one tick.
    pub scan_slice: usize,
    /// The most recoveries without a replica that stay in progress. Further ones take less memory, but start again more slowly.
    pub parked_max: usize,
    /// How long a recovery that would lose acknowledged bytes waits for offline members.
    pub lossy_wait_ms: u64,
    /// How long a tombstone waits before its replicas are deleted.
    pub gc_delay_ms: u64,
    pub metadata_sync: MetadataSync,
    /// A checkpoint is taken once this many bytes or records were logged since the last one.
    pub checkpoint_bytes: u64,
    pub checkpoint_records: u64,
    /// The most proposals that are not applied yet. Further mutations get `Overloaded`.
    pub inflight_max: usize,
    /// The units of users' work after which the driver gets to its other inputs. A simple request is one unit.
    pub turn_units: u64,
    /// The first record whose changes go to the audit log, if there is one.
    pub audit_from: Option<LogIndex>,
    /// The seed for all random choices.
    pub seed: u64,
    /// The number of terms that a single master skips at startup. If it is random, masters that start from copies of
    /// one directory lead in different terms, so a server can tell them apart.
    pub term_skip: u64,
    /// The secret from which chunk server keys are derived. Each process has its own and shares it with no other.
    pub secret: [u8; 16],
    /// How long a key is used for capability MACs before it is rotated.
    pub key_life_ms: u64,
    /// The age at which a principal's key is due for renewal.
    pub renew_after_ms: u64,
    /// Whether this master listens on an address other than loopback.
    pub beyond_loopback: bool,
    pub admin: Option<AdminPort>,
    /// Whether the data directory and the audit log are both encrypted at rest, if that is known.
    pub encrypted: Option<bool>,
    /// Whether the policy emits a [`crate::core::io::Effect::LogLoad`] each second.
    pub load_log: bool,
    /// The human-readable version of this build.
    pub version: String,
}

impl CoreConfig {
    /// Returns the default configuration for `cluster`.
    #[must_use]
    pub fn new(cluster: ClusterId) -> CoreConfig {
        CoreConfig {
            node: NodeId(1),
            group: 0,
            peers: Vec::new(),
            name: "master".to_owned(),
            address: None,
            port: None,
            cluster,
            generation: Generation(1),
            chunk_size: ChunkSize::DEFAULT,
            goal: 3,
            trash_keep_s: dfs_proto::protect::TRASH_KEEP_DEFAULT_S,
            created: 0,
            leader_lease_ms: 600,
            election_timeout_ms: 750,
            cache_lease_ms: 1_500,
            entries_kept: 65_536,
            record_version: command::VERSION,
            server_lease_ms: 6_000,
            heartbeat_ms: 1_000,
            session_lease_ms: 30_000,
            metadata_lease_ms: 8_000,
            directory_grants: true,
            repair_delay_ms: 25_000,
            log_mirrors: 5,
            large_above: 64,
            sample_draws_max: usize::MAX,
            close_after_ms: 30_000,
            cold_min_bytes: 4 << 20,
            // About two milliseconds.
            scan_slice: 4096,
            parked_max: 65_536,
            // Half of the minute within which a cluster must be usable again after a power cut.
            lossy_wait_ms: 30_000,
            gc_delay_ms: 3_600_000,
            metadata_sync: MetadataSync::Interval,
            checkpoint_bytes: 256 << 20,
            checkpoint_records: 1_000_000,
            inflight_max: 4096,
            turn_units: 64,
            audit_from: None,
            seed: 1,
            term_skip: 0,
            secret: [0; 16],
            key_life_ms: 3_600_000,
            renew_after_ms: 30 * 86_400_000,
            beyond_loopback: false,
            admin: None,
            encrypted: None,
            load_log: false,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// Returns the durations of the leases that this master grants.
    pub(crate) fn leases(&self) -> Leases {
        Leases {
            server_ms: self.server_lease_ms,
            session_ms: self.session_lease_ms,
            metadata_ms: self.metadata_lease_ms,
            cache_ms: self.cache_lease_ms,
        }
    }
}

/// The contents of the master's directory at startup.
#[derive(Debug, Default)]
pub struct Recovered {
    /// The newest checkpoint, decoded.
    pub checkpoint: Option<RecoveredCheckpoint>,
    /// Every entry after it, in order.
    pub entries: Vec<LogEntry>,
    pub hard_state: HardState,
}

/// A checkpoint and its position in the log.
#[derive(Debug)]
pub struct RecoveredCheckpoint {
    pub index: LogIndex,
    pub term: Term,
    pub conf: ConfState,
    pub image: StateCheckpoint,
}

/// Why a core cannot start from the recovered checkpoint and log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StartError {
    #[error("the log belongs to cluster {found}, but this master is configured for {wanted}")]
    WrongCluster { found: ClusterId, wanted: ClusterId },
    #[error("records are missing: the log begins at {first}, but the checkpoint ends at {checkpoint}")]
    Gap { first: LogIndex, checkpoint: LogIndex },
    #[error("cannot read log record {index}: {why}")]
    BadCommand { index: LogIndex, why: crate::core::state::command::BadCommand },
    #[error("raft: {0}")]
    Raft(String),
}
