//! Builds the policy's input: a view of the servers and chunks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::control::ServerLoad;
use dfs_proto::ids::{ChunkId, ServerNum};

use super::raises::Raise;
use super::record::BUSIEST;
use crate::core::Core;
use crate::core::placement::median;
use crate::core::policy::{ChunkView, Condition, Limits, Profile, ServerView, UnderWay, View};
use crate::core::state::chunks::{ChunkMeta, Fragment};
use crate::core::state::servers::Server;

/// A utilisation up to this far above that of the inbound link is attributed to that link.
const INBOUND_NOISE_PERMILLE: u16 = 100;

/// Returns how much of a server's ability to serve reads is in use. `median` stands in for an unknown link capacity.
///
/// Links are full duplex, so a server that only receives writes can still serve readers.
pub(super) fn read_utilisation(load: &ServerLoad, median: Option<u64>) -> u16 {
    // Queueing that may be at either end counts as saturation: a needless copy is the cheaper mistake.
    if load.congested {
        return 1000;
    }
    let capacity = if load.capacity_assumed { median } else { Some(load.capacity_bytes_per_s) };
    let share = |bytes_per_s: u64| {
        let permille = capacity.and_then(|capacity| bytes_per_s.saturating_mul(1000).checked_div(capacity));
        u16::try_from(permille.unwrap_or(0)).unwrap_or(u16::MAX).min(1000)
    };
    let (inbound, outbound) = (share(load.bytes_in_per_s), share(load.bytes_out_per_s));
    let is_receiving = inbound > outbound.saturating_add(INBOUND_NOISE_PERMILLE);
    if is_receiving && load.utilisation_permille <= inbound + INBOUND_NOISE_PERMILLE {
        outbound
    } else if load.capacity_assumed {
        load.utilisation_permille.max(outbound)
    } else {
        load.utilisation_permille
    }
}

impl Core {
    /// Builds a view of the chunks that the policy may act on. Adds the busiest others if the load log is enabled.
    pub(super) fn load_view(&self, servers: Vec<ServerView>, limits: &Limits) -> View {
        let load = &self.balancing.load;
        let mut seen: BTreeSet<ChunkId> =
            load.above.iter().chain(load.raises.keys()).chain(&load.logged).copied().collect();
        let mut busy = Vec::new();
        for (chunk, tracked) in &load.chunks {
            let (read, write) = (tracked.read, tracked.write);
            let replicas = || self.state.chunks.get(*chunk).map_or(0, |meta| super::readers(&meta));
            // A chunk below the threshold with one replica cannot be hot, which saves the lookup.
            let now = tracked.memory.load().max(read);
            let max = limits.for_chunk(tracked.profile).max;
            if now.exceeds(max, 1) && now.exceeds(max, replicas()) {
                seen.insert(*chunk);
            } else if self.config.load_log && (read.0 > 0 || write.0 > 0) {
                busy.push((Reverse(read.0.saturating_add(write.0)), *chunk));
            }
        }
        if busy.len() > BUSIEST {
            busy.select_nth_unstable(BUSIEST);
        }
        seen.extend(busy.into_iter().take(BUSIEST).map(|(_, chunk)| chunk));
        let chunks = seen.into_iter().filter_map(|chunk| self.chunk_view(chunk)).collect();
        View { chunks, servers, budget_bytes: 0 }
    }

    fn chunk_view(&self, chunk: ChunkId) -> Option<ChunkView> {
        let meta = self.state.chunks.get(chunk)?;
        let tracked = self.balancing.load.chunks.get(&chunk);
        let bytes = self.state.chunk_bytes(&meta);
        Some(ChunkView {
            chunk,
            bytes,
            read: tracked.map(|tracked| tracked.read).unwrap_or_default(),
            write: tracked.map(|tracked| tracked.write).unwrap_or_default(),
            replicas: self.stand_in(chunk, &meta).into_iter().chain(meta.layout.replicas().iter()).collect(),
            goal: self.state.goal_of(&meta).max(1),
            max_replicas: self.state.max_at(meta.ino),
            written: self.is_written(chunk),
            closed: !meta.open,
            profile: self.profile(chunk),
            remaining_bytes: tracked.and_then(|tracked| tracked.pass.remaining(bytes)),
            under_way: self.under_way(chunk, &meta),
            memory: tracked.map(|tracked| tracked.memory).unwrap_or_default(),
        })
    }

    /// Returns the server that stands for a chunk's stripe: the busiest one with a fragment and no replica, and with data
    /// if possible. The policy takes it for the primary, which it never removes.
    fn stand_in(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        let (stripe, health) = (meta.layout.stripe()?, self.replicas().health_of(chunk, meta)?);
        let load = |server| self.cluster.servers().get(server).map(|live| live.load.utilisation_permille);
        let rank = |(number, fragment): &(u8, Fragment)| {
            let serves = health.fragments[usize::from(*number)].is_serving();
            let lacks_replica = !meta.layout.replicas().contains(fragment.server);
            (lacks_replica, serves, *number < stripe.shape.code.data, load(fragment.server))
        };
        stripe.numbered().max_by_key(rank).map(|(_, fragment)| fragment.server)
    }

    pub(super) fn profile(&self, chunk: ChunkId) -> Profile {
        self.balancing.load.chunks.get(&chunk).map(|tracked| tracked.profile).unwrap_or_default()
    }

    /// Returns whether the chunk was written in the last few seconds.
    pub(super) fn is_written(&self, chunk: ChunkId) -> bool {
        let tracked = self.balancing.load.chunks.get(&chunk);
        tracked.is_some_and(|tracked| tracked.writes.quiet_in_ms(self.now.mono) > 0)
    }

    pub(super) fn under_way(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<UnderWay> {
        if let Some(raise) = self.balancing.load.raises.get(&chunk) {
            let to_come = raise.steps().len();
            // Lanes are no decision of the policy, and take the space of one replica.
            return Some(if raise.crowd.is_some() { UnderWay::Other } else { UnderWay::Raise { to_come } });
        }
        let intents = self.replication.intents();
        if meta.leaving.is_some() || intents.lowering(chunk).is_some() || intents.is_shed(chunk) {
            return Some(UnderWay::Lower);
        }
        let other = !meta.is_active()
            || (meta.is_coded() && self.coding.is_running(chunk))
            || self.is_being_decoded(meta)
            || self.replicas().health_of(chunk, meta).is_some_and(|health| !health.is_whole())
            || !meta.learners.is_empty()
            || intents.moved_off(chunk, meta).is_some()
            || self.replication.is_reconfiguring(chunk);
        other.then_some(UnderWay::Other)
    }

    pub(super) fn server_views(&self) -> Vec<ServerView> {
        let (mut copies_in, mut copies_out) = (BTreeMap::new(), BTreeMap::new());
        for step in self.balancing.load.raises.values().flat_map(Raise::steps) {
            *copies_in.entry(step.target).or_insert(0) += 1;
            *copies_out.entry(step.source).or_insert(0) += 1;
        }
        let chunk_size = u64::from(self.state.ns.chunk_size().bytes());
        let coming = self.replication.backfills().count_by_target();
        let leaving = self.replication.gc().stale_counts();
        let bytes = |of: &BTreeMap<ServerNum, usize>, server: ServerNum| {
            (of.get(&server).copied().unwrap_or(0) as u64).saturating_mul(chunk_size)
        };
        // A server of unknown capacity is assumed to have the median of the others.
        let median = median(self.state.servers.iter().filter_map(|server| {
            let load = self.cluster.servers().get(server.num)?.load;
            (!load.capacity_assumed && load.capacity_bytes_per_s > 0).then_some(load.capacity_bytes_per_s)
        }));
        let hot_class = self.state.storage.hot_class.as_deref();
        let view = |server: &Server| {
            let live = self.cluster.servers().get(server.num)?;
            let (total_bytes, free_bytes) = live.space();

            let utilisation_permille = read_utilisation(&live.load, median);
            Some(ServerView {
                server: server.num,
                rack: server.label("rack").map(str::to_owned),
                host: server.host(),
                is_hot_class: hot_class.is_some() && server.class() == hot_class,
                condition: self.condition(server),
                utilisation_permille,
                queue: live.load.queue,
                capacity_bytes_per_s: live.load.capacity_bytes_per_s,
                capacity_assumed: live.load.capacity_assumed,
                total_bytes,
                free_bytes: free_bytes.saturating_sub(bytes(&coming, server.num)),
                freeing_bytes: bytes(leaving, server.num),
                copies_in: copies_in.get(&server.num).copied().unwrap_or(0),
                copies_out: copies_out.get(&server.num).copied().unwrap_or(0),
                p99_us: live.load.service_p99_us,
                usual_p99_us: self.cluster.usual_p99_us(server.num),
                lately_permille: utilisation_permille,
            })
        };
        self.state.servers.iter().filter_map(view).collect()
    }

    fn condition(&self, server: &Server) -> Condition {
        if !self.is_up(server.num) {
            Condition::Down
        } else if server.draining {
            Condition::Draining
        } else if self.cluster.is_being_emptied(&self.state, server.num) {
            Condition::ReadOnly
        } else if self.cluster.candidate(server.num).is_some() {
            Condition::Serving
        } else {
            Condition::Down
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saturated_inbound_link_leaves_capacity_for_reads() {
        // Reported utilisation, inbound and outbound traffic, and the result; all in permille of the link.
        let table = [
            (1000, 980, 10, 10),
            (1000, 980, 980, 1000),
            (1000, 400, 10, 1000),
            (950, 20, 950, 950),
            (300, 0, 0, 300),
        ];
        for (utilisation_permille, bytes_in_per_s, bytes_out_per_s, expected) in table {
            let load = ServerLoad {
                utilisation_permille,
                bytes_in_per_s,
                bytes_out_per_s,
                capacity_bytes_per_s: 1000,
                ..ServerLoad::default()
            };
            assert_eq!(read_utilisation(&load, None), expected, "{load:?}");
            assert_eq!(read_utilisation(&ServerLoad { congested: true, ..load }, None), 1000);
        }
        let unmeasured = |bytes_in_per_s, bytes_out_per_s| ServerLoad {
            bytes_in_per_s,
            bytes_out_per_s,
            capacity_assumed: true,
            ..ServerLoad::default()
        };
        assert_eq!(read_utilisation(&unmeasured(900, 50), Some(1000)), 50);
        assert_eq!(read_utilisation(&unmeasured(900, 900), Some(1000)), 900);
    }
}
