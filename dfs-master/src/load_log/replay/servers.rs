//! Simulates the servers: their recorded load and space, adjusted for replicas that differ from the recording.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};

use super::Tracked;
use crate::core::LoadSecond;
use crate::core::policy::{CostRate, ServerView};

pub(super) fn simulate(second: &LoadSecond, chunks: &BTreeMap<ChunkId, Tracked>) -> Vec<ServerView> {
    let mut servers: BTreeMap<ServerNum, (ServerView, Shift)> =
        second.servers.iter().map(|server| (server.server, (server.clone(), Shift::default()))).collect();
    let diverged = |tracked: &&Tracked| tracked.diverged.is_some();
    if chunks.values().any(|tracked| diverged(&tracked)) {
        let costs = Costs::of(second, chunks);
        chunks.values().filter(diverged).for_each(|tracked| shift(&mut servers, &costs, tracked));
    }
    servers.into_values().map(|(server, shift)| shift.of(server)).collect()
}

/// The difference between a server's simulated and recorded state.
#[derive(Clone, Copy, Debug, Default)]
struct Shift {
    permille: f64,
    free_bytes: i128,
    copies_in: i64,
    copies_out: i64,
}

impl Shift {
    fn of(self, mut server: ServerView) -> ServerView {
        // The cast saturates, and rounds down as the policy does.
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "from 0 to 1000")]
        let permille = (f64::from(server.utilisation_permille) + self.permille).clamp(0.0, 1000.0) as u16;
        server.utilisation_permille = permille;
        let free = (i128::from(server.free_bytes) + self.free_bytes).clamp(0, i128::from(server.total_bytes));
        server.free_bytes = u64::try_from(free).unwrap_or(0);
        let count = |recorded: usize, shift: i64| {
            usize::try_from(i64::try_from(recorded).unwrap_or(i64::MAX).saturating_add(shift)).unwrap_or(0)
        };
        server.copies_in = count(server.copies_in, self.copies_in);
        server.copies_out = count(server.copies_out, self.copies_out);
        server
    }
}

/// Each server's utilisation per unit of load: its recorded utilisation divided by its recorded load.
#[derive(Debug)]
struct Costs {
    permille_per_milli: BTreeMap<ServerNum, f64>,
    capacity: BTreeMap<ServerNum, f64>,
}

impl Costs {
    fn of(second: &LoadSecond, chunks: &BTreeMap<ChunkId, Tracked>) -> Costs {
        let mut loads: BTreeMap<ServerNum, u64> = BTreeMap::new();
        for Tracked { view, .. } in chunks.values() {
            let each = view.read.spread_over(view.replicas.len()).0.saturating_add(view.write.0);
            for server in &view.replicas {
                let load = loads.entry(*server).or_default();
                *load = load.saturating_add(each);
            }
        }
        let busy = |server: &ServerView| {
            let load = loads.get(&server.server).copied().filter(|load| *load > 0)?;
            Some((server.server, f64::from(server.utilisation_permille) / load as f64))
        };
        let capacity = |server: &ServerView| {
            let rate = CostRate::of_capacity(server.capacity_bytes_per_s).0.max(1);
            (server.server, rate as f64)
        };
        Costs {
            permille_per_milli: second.servers.iter().filter_map(busy).collect(),
            capacity: second.servers.iter().map(capacity).collect(),
        }
    }

    /// Returns the cost to `server` of one unit of the chunk's load. Uses the measured cost if it holds the chunk, and
    /// otherwise the holders' mean cost, scaled by capacity.
    fn of_chunk_on(&self, tracked: &Tracked, server: ServerNum) -> f64 {
        let holders = &tracked.view.replicas;
        let measured = |server: &ServerNum| self.permille_per_milli.get(server).copied();
        if let Some(cost) = measured(&server).filter(|_| holders.contains(&server)) {
            return cost;
        }
        let rate = |server: &ServerNum| self.capacity.get(server).copied().unwrap_or(1.0);
        let of: Vec<f64> =
            holders.iter().filter_map(|holder| measured(holder).map(|cost| cost * rate(holder))).collect();
        let mean = if of.is_empty() { 1000.0 } else { of.iter().sum::<f64>() / of.len() as f64 };
        mean / rate(&server)
    }
}

fn shift(servers: &mut BTreeMap<ServerNum, (ServerView, Shift)>, costs: &Costs, tracked: &Tracked) {
    let (view, simulated) = (&tracked.view, tracked.replicas());
    let (recorded_each, simulated_each) =
        (view.read.spread_over(view.replicas.len()), view.read.spread_over(simulated.len()));
    let bytes = i128::from(view.bytes);
    for (num, (_, shift)) in servers.iter_mut() {
        let (was, is) = (view.replicas.contains(num), simulated.contains(num));
        let load = f64::from(u8::from(is)) * simulated_each.0 as f64
            - f64::from(u8::from(was)) * recorded_each.0 as f64;
        if load != 0.0 {
            shift.permille += load * costs.of_chunk_on(tracked, *num);
        }
        shift.free_bytes += bytes * (i128::from(was) - i128::from(is));
    }
    let mut count = |steps: &[crate::core::policy::CopyStep], by: i64| {
        for step in steps {
            if let Some((_, shift)) = servers.get_mut(&step.target) {
                shift.copies_in += by;
                shift.free_bytes -= bytes * i128::from(by);
            }
            if let Some((_, shift)) = servers.get_mut(&step.source) {
                shift.copies_out += by;
            }
        }
    };
    count(&tracked.copies, -1);
    count(&tracked.simulated_copies(), 1);
}
