//! The leader's view of the chunk servers: liveness, leases, free space, and the operator's states. Sends
//! them calls and events.
//!
//! Also stores the results of the chunk scan, which the folders above read. May use `engine`. Knows nothing
//! of clients or of changes to replica sets.

pub(crate) mod liveness;
mod event_queue;
mod candidates;
mod maintenance;
mod removal;
pub(crate) mod calls;
mod status;
pub(crate) mod census;
mod disks;
mod latency;
mod log_mirrors;
mod session_ends;
mod memo;
pub(crate) mod heartbeat;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::ServerEvent;
use dfs_proto::ids::{LogIndex, ServerNum, Term};
use dfs_proto::units::Micros;

use self::census::Census;
use self::disks::UsualLatency;
use self::liveness::{LiveServers, Liveness};
use self::log_mirrors::LogMirrors;
use self::maintenance::Until;
use self::memo::Memos;
use self::session_ends::SessionEnds;
use crate::core::config::CoreConfig;
use crate::core::placement::{Candidate, Rng, Topology};
use crate::core::policy::Baseline;
use crate::core::state::State;

/// Longest time until a heartbeat shows a change of free space: 2 s to the next measurement, 1 s to the heartbeat, and a margin.
pub(crate) const REPORT_LAG_MS: u64 = 5_000;

/// The code that only a large cluster runs. The simulator checks that it reaches each path.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LargePath {
    SkippedReview,
    BatchedSessionEnd,
    FirstArrival,
    CachedSum,
    Sample,
}

/// The leader's view of the chunk servers.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    servers: LiveServers,
    large_above: usize,
    sample_draws_max: usize,
    large_paths: [Cell<bool>; 5],
    /// Servers that accept new replicas, in ascending order.
    candidates: Vec<Candidate>,
    topology: Topology,
    /// The registry's epoch from which the labels in both are.
    labels_epoch: Option<u64>,
    memos: Memos,
    visits: Cell<u64>,
    session_ends: SessionEnds,
    rng: Rng,
    maintenance: BTreeMap<ServerNum, Until>,
    /// Servers whose replacement or readmission is proposed and not applied.
    removals: BTreeSet<ServerNum>,
    latency: BTreeMap<ServerNum, Baseline>,
    usual_latency: UsualLatency,
    census: Census,
    log_mirrors: LogMirrors,
}

impl Cluster {
    /// Returns a new leader's view: no server has registered, and each may still hold a lease.
    pub(super) fn new(state: &State, config: &CoreConfig, term: Term, elected: Micros) -> Cluster {
        let mut servers = LiveServers::new(elected, config.server_lease_ms.max(state.group.leases.server_ms));
        for server in state.servers.iter() {
            servers.expect(server.num);
        }
        Cluster {
            servers,
            large_above: config.large_above,
            sample_draws_max: config.sample_draws_max,
            rng: Rng(config.seed ^ term.0),
            ..Cluster::default()
        }
    }

    pub(crate) fn servers(&self) -> &LiveServers {
        &self.servers
    }

    pub(crate) fn candidates(&self) -> &[Candidate] {
        &self.candidates
    }

    pub(crate) fn is_large(&self) -> bool {
        self.servers.registered() > self.large_above
    }

    pub(crate) fn note_path(&self, path: LargePath) {
        self.large_paths[path as usize].set(true);
    }

    pub(crate) fn large_paths(&self) -> [bool; 5] {
        self.large_paths.each_ref().map(Cell::get)
    }

    /// Returns whether many events wait for a server that is up, or that passes `matters`.
    pub(crate) fn is_backlogged(&mut self, now: Micros, matters: impl Fn(ServerNum) -> bool) -> bool {
        self.servers.backlogged().any(|(server, live)| live.liveness(now) == Liveness::Up || matters(server))
    }

    pub(crate) fn census(&self) -> &Census {
        &self.census
    }

    /// Queues an event for a server, to be sent once record `index` is durable.
    pub(crate) fn queue_event(&mut self, server: ServerNum, index: LogIndex, event: ServerEvent) {
        self.servers.queue_event(server, index, event);
    }
}
