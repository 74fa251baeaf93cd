//! The master's decisions, as a deterministic state machine. It reads no clock, random source, socket or
//! file: [`Core::step`] turns an input and the time into effects.
//!
//! A mutation is checked against the replicated [`state`], proposed as a [`state::command`], applied once it
//! is committed, and answered with the result. All other state is local to the leader. A new leader rebuilds
//! it from sessions that resume, servers that register and time that passes.
//!
//! Each folder keeps its state in one struct with private fields, and may use only the folders below it.
//! `layers.toml` lists the order for the layer check. The exception is `dispatch`, which every folder may
//! use.
//!
//! | Folder | Subject |
//! |---|---|
//! | `dispatch` | Routes inputs, applied records and call results to the folders |
//! | `admin` | Operator requests and reports |
//! | `users` | Accounting, the fair queue and rate limits |
//! | `protect` | Usage, quotas, the trash and snapshots |
//! | `security` | Principals, tokens and exports |
//! | `control` | Registrations, heartbeats and inventories of chunk servers |
//! | `scan` | The background pass over all chunks |
//! | `fs` | POSIX requests |
//! | `balancing` | Replica counts by load, and disk usage rebalancing |
//! | `coding` | Erasure coding: conversions, and the repair of fragments |
//! | `replication` | Replica sets: recovery, backfill, removal, finalization, deletion |
//! | `coherence` | Client sessions with their grants, locks and metadata leases |
//! | `cluster` | Liveness of chunk servers, and calls to them |
//! | `group` | Elections, the leader lease, catch-up and membership of masters |
//! | `engine` | Proposals, checkpoints, replies, waiting requests, safe mode, events |
//! | [`offline`] | The state of a stopped master, and its separation from a group |
//! | [`rebuild`] | Offline reconstruction of the state from replica headers |
//! | [`raft`], [`io`], [`config`] | Consensus, and the interface to the driver |
//! | [`state`] | The replicated state and its log commands |
//! | [`policy`], [`placement`] | Pure planners: how many replicas, and on which servers |

mod dispatch;
mod admin;
mod users;
mod protect;
mod security;
mod control;
mod scan;
mod fs;
mod balancing;
mod coding;
mod replication;
mod coherence;
mod cluster;
mod group;
mod engine;

pub mod offline;
pub mod rebuild;
pub mod raft;
pub mod io;
pub mod config;
pub mod state;
pub mod policy;
pub mod placement;

use dfs_proto::ids::{LogIndex, ServerNum, Term};
use dfs_proto::units::Micros;

use self::admin::Admin;
use self::balancing::Balancing;
use self::cluster::Cluster;
use self::coding::Coding;
use self::coherence::Coherence;
use self::control::Control;
use self::dispatch::Dispatcher;
use self::dispatch::apply::AppliedState;
use self::engine::Engine;
use self::fs::Fs;
use self::group::Group;
use self::protect::Protection;
use self::replication::Replication;
use self::scan::Scan;
use self::security::Guard;
use self::state::State;
use self::users::Sharing;
use crate::wal::entry::ConfState;

pub use self::config::{CoreConfig, MetadataSync, Recovered, RecoveredCheckpoint, StartError};
pub use self::group::{Copyable, is_loopback};
pub use self::io::{After, CallNum, ConnId, DiskSpace, Effect, Input, Memory, Now, Peer, ReqId};
pub use self::policy::{ChunkSeen, LoadSecond, Rest};
pub use self::security::{Redeem, Redeemed, Reissue};

/// The master's state machine: inputs that all folders read, and one struct per folder.
#[derive(Debug)]
pub struct Core {
    config: CoreConfig,
    state: AppliedState,
    /// When this process started: the zero of the master's clock.
    started: Micros,
    now: Now,

    dispatcher: Dispatcher,
    admin: Admin,
    sharing: Sharing,
    protection: Protection,
    guard: Guard,
    control: Control,
    scan: Scan,
    fs: Fs,
    balancing: Balancing,
    coding: Coding,
    replication: Replication,
    coherence: Coherence,
    cluster: Cluster,
    group: Group,
    engine: Engine,
}

impl Core {
    /// Returns the replicated state, for tests and tools.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns why the core is on hold, if it is.
    #[must_use]
    pub fn hold(&self) -> Option<&str> {
        self.engine.hold().why()
    }

    /// Returns, for each path that only large clusters take, whether this leader has taken it.
    #[must_use]
    pub fn large_paths(&self) -> [bool; 5] {
        self.cluster.large_paths()
    }

    /// Returns Raft's members as of the last applied entry, and that entry's index. For oracles.
    #[must_use]
    pub fn members(&self) -> (LogIndex, &ConfState) {
        (self.engine.raft().applied(), self.engine.raft().members())
    }

    /// Returns the term in which this master would serve a request at `now`. For oracles.
    #[must_use]
    pub fn serves_at(&self, now: Micros) -> Option<Term> {
        (self.is_leading() && self.leader_lease_end().is_some_and(|end| now < end)).then(|| self.term())
    }

    /// Returns whether this leader considers the lease of the server's last incarnation expired. For oracles.
    #[must_use]
    pub fn is_lease_over(&self, server: ServerNum) -> bool {
        self.is_serving()
            && self.cluster.servers().get(server).is_some_and(|live| live.lease.is_over(self.now.mono))
    }
}
