//! All chunks of one rack are hot at once.

use std::collections::BTreeMap;

use dfs_master::core::policy::Kind;
use dfs_proto::admin::Policy;
use dfs_proto::control::{ChunkHeat, HeatDetail};
use dfs_proto::ids::{ChunkId, ServerNum};

use super::servers::racked;
use crate::balancing::load::{fixed_thresholds, set};
use crate::cluster::Cluster;

/// The policy gives a chunk with this load six replicas.
const LOAD_MILLI: u64 = 1_200_000;
const COPIES_PER_S: usize = 8;

/// Returns 80 servers in ten racks, the chunks that have a replica in the first rack, and the others.
fn cluster() -> (Cluster, Vec<ChunkId>, Vec<ChunkId>) {
    let mut cluster = racked(80, 10, |config| {
        (config.chunk_size, config.repair_delay_ms, config.load_log) =
            (dfs_proto::units::ChunkSize::DEFAULT, 7_000, true);
    });
    let client = cluster.client();
    let file = |number| {
        let (attr, location) = cluster.written_file(client, &format!("f{number}"));
        cluster.commit_synced(client, &attr, &location, 64 << 20);
        location.chunk()
    };
    let chunks: Vec<ChunkId> = (0..400).map(file).collect();
    let (hot, cold) =
        chunks.into_iter().partition(|chunk| cluster.members(*chunk).iter().any(|it| it.0 % 10 == 0));
    cluster
        .servers
        .iter_mut()
        .for_each(|server| (server.total_bytes, server.load.capacity_bytes_per_s) = (1 << 40, 1 << 27));
    let budget = Some(format!("{}MiB/s", 64 * COPIES_PER_S));
    set(&mut cluster, Policy { replication_budget: budget, ..fixed_thresholds() });
    (cluster, hot, cold)
}

/// Lets a second pass in which the members share each chunk's load.
fn read(cluster: &mut Cluster, hot: &[ChunkId]) {
    cluster.servers.iter_mut().for_each(|server| (server.hot, server.hot_detail) = Default::default());
    for &chunk in hot {
        let members = cluster.members(chunk);
        let milli = LOAD_MILLI / members.len() as u64;
        for server in members.iter() {
            let server = cluster.server_mut(server);
            server.hot.push(ChunkHeat { chunk, read_milli: milli, write_milli: 0 });
            server.hot_detail.push(HeatDetail {
                requests_milli: milli / 17,
                recent_milli: milli,
                ..HeatDetail::default()
            });
        }
    }
    cluster.run(1_000);
}

/// Completes the requested backfills of the selected chunks. The others hang.
fn complete(cluster: &mut Cluster, is_selected: impl Fn(ChunkId) -> bool) {
    for at in 0..cluster.servers.len() {
        cluster.servers[at].backfill_requests.retain(|request| is_selected(request.chunk));
        while cluster.servers[at].alive && !cluster.servers[at].backfill_requests.is_empty() {
            cluster.complete_backfills(cluster.servers[at].num);
        }
    }
}

#[test]
fn hot_rack_converges_within_the_budget_and_stays() {
    let (mut cluster, hot, _) = cluster();
    let (mut copies, mut last) = (0, 0);
    for second in 1..120 {
        read(&mut cluster, &hot);
        complete(&mut cluster, |_| true);
        for decision in cluster.loads.drain(..).flat_map(|load| load.decisions) {
            let Kind::Raise { copies: more } = decision.kind else { panic!("second {second}: {decision:?}") };
            (copies, last) = (copies + more.len(), second);
        }
        assert!(copies <= COPIES_PER_S * (second + 10), "{copies} copies in {second} s");
    }
    assert!(
        hot.len() > 100 && last <= 3 * hot.len() / COPIES_PER_S + 10,
        "the last raise was in second {last}"
    );
    let sizes: BTreeMap<_, _> = hot.iter().map(|chunk| (cluster.members(*chunk).len(), chunk)).collect();
    assert!(sizes.keys().all(|size| (4..=6).contains(size)), "{sizes:?}");
}

#[test]
fn repairs_finish_while_raises_occupy_every_server() {
    let (mut cluster, hot, cold) = cluster();
    cluster.servers.iter_mut().for_each(|server| server.load.utilisation_permille = 900);
    (0..30).for_each(|_| read(&mut cluster, &hot));
    assert!(hot.iter().map(|chunk| cluster.meta(*chunk).learners.len()).sum::<usize>() > 100);
    let dead = ServerNum(1);
    let lost: Vec<ChunkId> =
        cold.into_iter().filter(|chunk| cluster.members(*chunk).contains(dead)).collect();
    cluster.kill(dead);
    for _ in 0..15 {
        read(&mut cluster, &hot);
        complete(&mut cluster, |chunk| lost.contains(&chunk));
    }
    let is_repaired = |chunk: &ChunkId| cluster.members(*chunk).iter().filter(|it| *it != dead).count() == 3;
    assert!(!lost.is_empty() && lost.iter().all(is_repaired));
}
