//! Decides how many replicas a chunk has beyond its goal, and moves replicas into their class and to even out disk usage.
//!
//! Owns the load measurements, the raises and moves in progress, and recent goal changes. It runs the pure
//! planners, and changes replica sets only through `replication`. May also use the folders below that.

mod load;
pub(crate) mod rebalance;
mod classes;
mod goals;

use dfs_proto::ids::ChunkId;

use self::goals::ChangedGoals;
use self::load::LoadPolicy;
use self::rebalance::Rebalancer;

/// The state of the load policy and the rebalancer.
#[derive(Debug, Default)]
pub(crate) struct Balancing {
    load: LoadPolicy,
    rebalance: Rebalancer,
    goals: ChangedGoals,
}

impl Balancing {
    /// Drops all state of a chunk, except its history.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.load.remove_chunk(chunk);
        self.rebalance.remove_chunk(chunk);
    }

    pub(crate) fn load(&self) -> &LoadPolicy {
        &self.load
    }

    pub(crate) fn load_mut(&mut self) -> &mut LoadPolicy {
        &mut self.load
    }

    pub(crate) fn rebalance(&self) -> &Rebalancer {
        &self.rebalance
    }

    pub(crate) fn goals(&self) -> &ChangedGoals {
        &self.goals
    }

    /// Takes bytes from the replication budget. Returns false if it has too few.
    pub(crate) fn try_spend(&mut self, bytes: u64) -> bool {
        self.load.try_spend(bytes)
    }

    /// Selects the goal changes that the new pass of the chunk scan looks for.
    pub(crate) fn begin_scan_pass(&mut self) {
        self.goals.begin_pass();
    }
}
