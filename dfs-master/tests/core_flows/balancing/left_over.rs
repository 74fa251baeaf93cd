//! A master that takes over during a replica change completes it. No chunk falls below its goal meanwhile, and none
//! keeps a needless replica. These tests must not depend on the default ten-minute delay for cold chunks.

use dfs_proto::admin::{Goal, Policy, SetGoal};
use dfs_proto::conn::Role;
use dfs_proto::control::ChunkHeat;
use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum};
use dfs_proto::meta::Release;

use crate::balancing::load::{fixed_thresholds, hot, set};
use crate::cluster::{Client, Cluster, RW};

const CHUNK: u64 = 64 << 10;

fn fail_over(cluster: &mut Cluster) {
    cluster.restart(0);
    cluster.rejoin_all();
}

/// Creates and closes a file of one full chunk.
fn file(cluster: &mut Cluster, client: Client, name: &str, handle: u64) -> (Ino, ChunkId) {
    let created = cluster.create(client, name, handle).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &attr, &location, CHUNK);
    let handles = vec![(attr.ino, Handle(handle))];
    cluster.call(client.conn, &Release { handles, unsettled: Vec::new() }).unwrap();
    (attr.ino, location.chunk())
}

fn backfill(cluster: &mut Cluster) {
    cluster.run(100);
    let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
    all.into_iter().for_each(|server| cluster.complete_backfills(server));
}

fn members(cluster: &Cluster, chunk: ChunkId) -> usize {
    cluster.members(chunk).len()
}

fn set_own_goal(cluster: &mut Cluster, ino: Ino, goal: u8) {
    let tool = cluster.connect(Role::Tool);
    let goal = Goal { goal: Some(goal), max: None };
    assert_eq!(cluster.call(tool, &SetGoal { ino, goal, below: None }).unwrap().refused, None);
}

#[test]
fn new_leader_completes_a_goal_reduction() {
    let mut cluster = Cluster::new(6, 2);
    let client = cluster.client();
    let (ino, chunk) = file(&mut cluster, client, "f", 1);
    set_own_goal(&mut cluster, ino, 6);
    (0..200).for_each(|_| backfill(&mut cluster));
    assert_eq!(members(&cluster, chunk), 6);
    set_own_goal(&mut cluster, ino, 1);
    cluster.until(20_000, |cluster| members(cluster, chunk) < 6);
    assert!(members(&cluster, chunk) > 2, "in the middle");
    fail_over(&mut cluster);
    (0..150).for_each(|_| backfill(&mut cluster));
    assert_eq!(members(&cluster, chunk), 1);
    cluster.core.state().check().unwrap();
}

#[test]
fn failover_in_any_phase_of_a_move_leaves_no_surplus() {
    for phase in 0..12 {
        let mut cluster = Cluster::new(3, 2);
        let client = cluster.client();
        cluster.servers.iter_mut().for_each(|server| server.hold_chunks(40, CHUNK));
        let chunks: Vec<ChunkId> =
            (0..40).map(|n| file(&mut cluster, client, &format!("f{n}"), n + 1).1).collect();
        (0..100).for_each(|_| backfill(&mut cluster));
        let new = cluster.add_server(99, &[]);
        cluster.server_mut(new).hold_chunks(40, CHUNK);
        let moves = |cluster: &Cluster| chunks.iter().any(|chunk| !cluster.meta(*chunk).learners.is_empty());
        cluster.until(60_000, |cluster| moves(cluster));
        // The phases cover backfills in flight, new replicas beside their sources, replica removals, and primary
        // hand-overs.
        (0..phase).for_each(|_| backfill(&mut cluster));
        fail_over(&mut cluster);
        for _ in 0..1_200 {
            backfill(&mut cluster);
            assert!(chunks.iter().all(|chunk| members(&cluster, *chunk) >= 2), "I15");
        }
        assert!(
            chunks.iter().all(|chunk| members(&cluster, *chunk) == 2),
            "phase {phase}: a surplus replica is left"
        );
        let on = |server: ServerNum| cluster.core.state().chunks.replicas_on(server);
        assert!(on(new) >= 18, "phase {phase}: rebalancing stopped at {}", on(new));
        for server in &cluster.servers {
            assert_eq!(
                server.replicas.len() as u64,
                on(server.num),
                "phase {phase}: files of {}",
                server.num
            );
        }
        cluster.core.state().check().unwrap();
    }
}

#[test]
fn new_leader_replans_a_raise_and_later_lowers_it() {
    let mut hot = hot();
    while hot.replicas() == 2 {
        hot.read(1_600, 100);
    }
    assert!(hot.replicas() < 6, "in the middle");
    fail_over(&mut hot.cluster);
    hot.read(1_600, 12_000);
    assert_eq!(hot.replicas(), 6);
    fail_over(&mut hot.cluster);
    hot.read(0, 8_000);
    assert_eq!(hot.replicas(), 6, "the load may return, so lower-after restarts");
    hot.read(0, 20_000);
    assert_eq!(hot.replicas(), 2);
    assert!(hot.cluster.core.state().hot_chunks.is_empty());
    hot.cluster.core.state().check().unwrap();
}

#[test]
fn new_leader_finishes_removing_surplus_replicas_for_a_writer() {
    let mut hot = hot();
    set(
        &mut hot.cluster,
        Policy { lower_after_ms: Some(3_600_000), max_replicas: Some(3), ..fixed_thresholds() },
    );
    hot.read(1_600, 12_000);
    assert_eq!(hot.replicas(), 3);
    let ino = hot.attr.ino;
    hot.cluster.open(hot.client, ino, 1, RW).unwrap();
    let location = hot.cluster.map_write(hot.client, ino, 0).unwrap();
    fail_over(&mut hot.cluster);
    assert!(hot.replicas() > 2, "in the middle");
    hot.client = hot.cluster.resume(hot.client, vec![crate::engine::restart::claim(&location)]);
    hot.written = true;
    hot.read(1_600, 10_000);
    assert_eq!(hot.replicas(), 2);
}

/// Load-driven replicas stay while the new master does not know the chunk's load yet.
#[test]
fn hot_chunk_keeps_its_replicas_after_a_failover() {
    let mut hot = hot();
    hot.read(800, 12_000);
    assert_eq!(hot.replicas(), 4);
    fail_over(&mut hot.cluster);
    for server in &mut hot.cluster.servers {
        server.hot = vec![ChunkHeat { chunk: ChunkId(1 << 40), read_milli: 1, write_milli: 0 }];
        server.hot_detail = crate::fake::steady_reads(&server.hot);
    }
    (0..50).for_each(|_| backfill(&mut hot.cluster));
    assert_eq!(hot.replicas(), 4);
}
