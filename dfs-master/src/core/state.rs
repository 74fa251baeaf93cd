//! The replicated state: everything that applying the log produces, and nothing else. Equal logs give equal
//! states, so it contains no clock, liveness or connection.
//!
//! May use only `policy` and `placement`, and never `Core`.

mod apply;
mod membership;
mod hash;
mod migrate;
pub mod command;
pub mod checkpoint;
pub mod table;
pub mod namespace;
pub mod ops;
pub mod chunks;
pub mod tombstones;
pub mod sessions;
pub mod servers;
pub mod group;
pub mod claims;
pub mod dir_grants;
pub mod pending_sizes;
pub mod security;
pub mod protect;
pub mod storage;
pub mod comparison;
pub mod durability;
pub mod adoption;
pub mod uploads;
pub mod users;
pub mod audit;
mod contents;
mod sparse;
mod queries;
pub(crate) mod sizes;
pub mod check;
pub(crate) mod events;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use dfs_proto::admin::ClusterEvent;
use dfs_proto::ids::{ChunkId, ClusterId, Generation, Ino, LogIndex, PrincipalId, ServerNum, SessionId};
use dfs_proto::units::{ChunkIndex, ChunkSize, Timespec};
use serde::{Deserialize, Serialize};

use self::chunks::{ChunkMeta, Chunks, MEMBERS_MAX};
use self::claims::Claims;
use self::command::Origin;
use self::comparison::Comparison;
use self::dir_grants::DirGrants;
use self::durability::Durability;
use self::group::Group;
use self::namespace::{Namespace, RootSpec};
use self::security::Security;
use self::servers::Registry;
use self::sessions::Sessions;
use self::storage::Storage;
use self::tombstones::Tombstones;
use crate::core::policy::Thresholds;

pub use self::hash::{EVERY as HASH_EVERY, Mark, RunningHash};
pub use apply::Outcome;

/// The cluster's identity and settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub generation: Generation,
    pub chunk_size: ChunkSize,
    /// The default number of replicas of a chunk.
    pub goal: u8,
    /// Chunk ids below this counter may have been allocated.
    pub ids_below: u64,
}

/// The state at one log index.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// `None` before the first record.
    pub cluster: Option<Cluster>,
    pub ns: Namespace,
    pub chunks: Chunks,
    pub tombstones: Tombstones,
    pub sessions: Sessions,
    pub servers: Registry,
    pub group: Group,
    pub claims: Claims,
    pub dir_grants: DirGrants,
    pub storage: Storage,
    pub comparison: Comparison,
    pub durability: Durability,
    pub users: users::Users,
    /// See [`Command::KeepContentEpochs`](command::Command::KeepContentEpochs).
    keeps_content_epochs: bool,
    /// Part of every content ID. Each adoption of a stripe changes it.
    pub content_salt: u64,
    pub security: Arc<Security>,
    /// The principal of each session that was not opened in plaintext.
    pub session_owners: Arc<BTreeMap<SessionId, PrincipalId>>,
    /// The client request behind each truncation whose intent is logged but not completed.
    pub truncations: Arc<BTreeMap<Ino, Origin>>,
    /// Chunks for which an operator accepted data loss, each with its former members. Surviving replicas of such a
    /// chunk are neither deleted nor backfilled, so that the operator can inspect them.
    pub accepted_losses: Arc<BTreeMap<ChunkId, Vec<ServerNum>>>,
    /// The thresholds of load-driven replication.
    pub policy: Thresholds,
    /// Hot chunks, which have or are getting replicas above their goal because of read load. Any other chunk's replicas
    /// above its goal are surplus and get removed.
    pub hot_chunks: Arc<BTreeSet<ChunkId>>,
    /// The newest events, oldest first.
    pub events: Arc<VecDeque<ClusterEvent>>,
    /// The last record applied.
    pub applied: LogIndex,
    /// The running hash of all applied records.
    pub running_hash: RunningHash,
}

impl State {
    /// Returns the state before the first record.
    #[must_use]
    pub fn empty() -> State {
        State::default()
    }

    /// Returns the cluster's goal, which applies to files without their own.
    #[must_use]
    pub fn goal(&self) -> usize {
        usize::from(self.cluster.map_or(1, |cluster| cluster.goal)).clamp(1, MEMBERS_MAX)
    }

    /// Returns the number of replicas that the chunk needs in its present layout: none if it is coded.
    #[must_use]
    pub fn goal_of(&self, meta: &ChunkMeta) -> usize {
        if meta.is_coded() { 0 } else { self.replicated_goal(meta) }
    }

    /// Returns the chunk's goal while it is replicated: the highest among the files that reference it. A file that keeps
    /// the chunk from being coded must not cost the other files their redundancy (E1).
    #[must_use]
    pub fn replicated_goal(&self, meta: &ChunkMeta) -> usize {
        let goal = self.goal_at(meta.ino);
        if meta.others.is_empty() {
            return goal;
        }
        let denied = self.cold_of(meta).filter(|(_, is_unanimous)| !is_unanimous);
        let others = meta.others.iter().map(|slot| self.goal_at(slot.ino));
        others.chain(denied.map(|(cold, _)| usize::from(cold.code.parity) + 1)).fold(goal, usize::max)
    }

    /// Returns a file's effective goal. For a directory, returns the goal of files created in it.
    #[must_use]
    pub fn goal_at(&self, ino: Ino) -> usize {
        self.ns.goal_of(ino).goal.map_or_else(|| self.goal(), usize::from)
    }

    /// Returns the file's own limit on load-driven replicas, if it has one.
    #[must_use]
    pub fn max_at(&self, ino: Ino) -> Option<usize> {
        self.ns.goal_of(ino).max.map(usize::from)
    }

    /// Returns the highest goal that any existing or new chunk can have.
    #[must_use]
    pub fn highest_goal(&self) -> usize {
        self.ns.goals.highest().map_or(0, usize::from).max(self.goal())
    }

    /// Returns the minimum number of members with which the chunk accepts writes.
    #[must_use]
    pub fn min_write(&self, meta: &ChunkMeta) -> usize {
        min_write_for(self.goal_of(meta))
    }

    /// Returns the chunks of a file that are not finalized.
    pub(crate) fn open_chunks_of(&self, ino: Ino) -> Vec<ChunkId> {
        let chunks = self.ns.chunks_after(ino, ChunkIndex(0), usize::MAX).unwrap_or_default();
        let is_open = |chunk: &ChunkId| self.chunks.get(*chunk).is_some_and(|meta| meta.open);
        chunks.into_iter().map(|(_, chunk)| chunk).filter(is_open).collect()
    }

    /// Returns whether the id lies within the range reserved so far.
    #[must_use]
    pub fn knows_id(&self, chunk: ChunkId) -> bool {
        self.cluster.is_some_and(|cluster| {
            chunk.0 >> ChunkId::COUNTER_BITS <= u64::from(cluster.generation.0)
                && chunk.counter() < cluster.ids_below
        })
    }
}

/// Returns the minimum number of members with which a chunk of this goal accepts writes.
pub(super) fn min_write_for(goal: usize) -> usize {
    if goal >= 3 { 2 } else { 1 }
}

impl Default for Namespace {
    /// Returns the namespace before the first record.
    fn default() -> Namespace {
        namespace(ChunkSize::DEFAULT, Timespec::default())
    }
}

/// Creates a namespace whose root directory belongs to root and has mode 0755.
fn namespace(chunk_size: ChunkSize, now: Timespec) -> Namespace {
    Namespace::new(chunk_size, RootSpec { uid: 0, gid: 0, mode: 0o755, now })
}
