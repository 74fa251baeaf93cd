//! Emits the policy's inputs and decisions of each second, which the driver writes to the load log.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::ChunkId;

use crate::core::Core;
use crate::core::io::Effect;
use crate::core::policy::{ChunkSeen, ChunkView, Limits, LoadSecond, Outcome, Rest, View};

/// Most chunks logged only for their traffic, busiest first. This equals the size of one server's report. The chunks
/// that the policy has to examine are logged in addition.
pub(super) const BUSIEST: usize = 512;

impl Core {
    /// Records a policy step before its decisions are carried out. `first`: it is this leader's first step.
    pub(super) fn log_load(&mut self, view: View, first: bool, limits: Limits, outcome: &Outcome) {
        let named: BTreeSet<ChunkId> = view.chunks.iter().map(|chunk| chunk.chunk).collect();
        let special = |chunk: &&ChunkView| chunk.under_way.is_some() || chunk.replicas.len() > chunk.goal;
        let special = view.chunks.iter().filter(special).map(|chunk| chunk.chunk).collect();
        let logged = std::mem::replace(&mut self.balancing.load.logged, special);
        let mut rest = Rest::default();
        for (_, tracked) in self.balancing.load.chunks.iter().filter(|(chunk, _)| !named.contains(chunk)) {
            let (read, write) = (tracked.read, tracked.write);
            rest.chunks += u64::from(read.0 > 0 || write.0 > 0);
            rest.read.0 = rest.read.0.saturating_add(read.0);
            rest.write.0 = rest.write.0.saturating_add(write.0);
        }
        let names: BTreeMap<ChunkId, &str> =
            outcome.held.iter().map(|(chunk, held)| (*chunk, held.name())).collect();
        let chunk = |view: ChunkView| {
            let meta = self.state.chunks.get(view.chunk)?;
            let held = names.get(&view.chunk).map(|name| (*name).to_owned());
            Some(ChunkSeen { ino: meta.ino, index: meta.index, held, view })
        };
        let second = LoadSecond {
            at: self.now.mono,
            wall: self.now.wall,
            first,
            thresholds: self.state.policy,
            limits,
            pace: self.balancing.load.pace,
            budget_bytes: view.budget_bytes,
            chunks: view.chunks.into_iter().filter_map(chunk).collect(),
            rest,
            gone: logged.difference(&named).copied().collect(),
            servers: view.servers,
            decisions: outcome.decisions.clone(),
        };
        self.engine.emit(Effect::LogLoad { second: Box::new(second) });
    }
}
