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
mod latency;
mod log_mirrors;
pub(crate) mod heartbeat;

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{LogIndex, ServerNum, Term};
use dfs_proto::units::Micros;

use self::census::Census;
use self::liveness::LiveServers;
use self::log_mirrors::LogMirrors;
use self::maintenance::Until;
use crate::core::config::CoreConfig;
use crate::core::placement::{Candidate, Rng};
use crate::core::policy::Baseline;
use crate::core::state::State;

/// The leader's view of the chunk servers.
#[derive(Debug)]
pub(crate) struct Cluster {
    servers: LiveServers,
    /// Servers that accept new replicas.
    candidates: Vec<Candidate>,
    rng: Rng,
    maintenance: BTreeMap<ServerNum, Until>,
    /// Servers whose replacement or readmission is proposed and not applied.
    removals: BTreeSet<ServerNum>,
    latency: BTreeMap<ServerNum, Baseline>,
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
            candidates: Vec::new(),
            rng: Rng(config.seed ^ term.0),
            maintenance: BTreeMap::new(),
            removals: BTreeSet::new(),
            latency: BTreeMap::new(),
            census: Census::default(),
            log_mirrors: LogMirrors::default(),
        }
    }

    pub(crate) fn servers(&self) -> &LiveServers {
        &self.servers
    }

    pub(crate) fn candidates(&self) -> &[Candidate] {
        &self.candidates
    }

    pub(crate) fn census(&self) -> &Census {
        &self.census
    }

    /// Queues an event for a server, to be sent once record `index` is durable.
    pub(crate) fn queue_event(
        &mut self,
        server: ServerNum,
        index: LogIndex,
        event: dfs_proto::control::ServerEvent,
    ) {
        self.servers.queue_event(server, index, event);
    }
}
