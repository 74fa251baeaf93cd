//! A master that takes over in the middle of a change of replicas ends it: no chunk is below its goal meanwhile, and none
//! keeps a replica that nobody needs. By default what is cold waits for ten minutes; nothing here may.

use dfs_proto::admin::{Goal, Policy, SetGoal};
use dfs_proto::conn::Role;
use dfs_proto::control::ChunkHeat;
use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum};
use dfs_proto::meta::Release;

use crate::balancing::load::{hot, numbers, set};
use crate::cluster::{Client, Cluster, RW};

const CHUNK: u64 = 64 << 10;

fn takes_over(cluster: &mut Cluster) {
    cluster.restart(0);
    cluster.rejoin_all();
}

/// A closed file of one whole chunk.
fn file(cluster: &mut Cluster, client: Client, name: &str, handle: u64) -> (Ino, ChunkId) {
    let created = cluster.create(client, name, handle).unwrap();
    let (attr, place) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&place, 1, 11);
    cluster.commit_synced(client, &attr, &place, CHUNK);
    let handles = vec![(attr.ino, Handle(handle))];
    cluster.ask(client.conn, &Release { handles, unsettled: Vec::new() }).unwrap();
    (attr.ino, place.chunk())
}

fn fill(cluster: &mut Cluster) {
    cluster.run(100);
    let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
    all.into_iter().for_each(|server| cluster.fill_some(server));
}

fn members(cluster: &Cluster, chunk: ChunkId) -> usize {
    cluster.members(chunk).len()
}

fn give(cluster: &mut Cluster, ino: Ino, goal: u8) {
    let tool = cluster.connect(Role::Tool);
    let goal = Goal { goal: Some(goal), max: None };
    assert_eq!(cluster.ask(tool, &SetGoal { ino, goal, below: None }).unwrap().refused, None);
}

#[test]
fn a_lowered_goal_is_followed_to_its_end() {
    let mut cluster = Cluster::new(6, 2);
    let client = cluster.client();
    let (ino, chunk) = file(&mut cluster, client, "f", 1);
    give(&mut cluster, ino, 6);
    (0..200).for_each(|_| fill(&mut cluster));
    assert_eq!(members(&cluster, chunk), 6);
    give(&mut cluster, ino, 1);
    cluster.until(20_000, |cluster| members(cluster, chunk) < 6);
    assert!(members(&cluster, chunk) > 2, "in the middle");
    takes_over(&mut cluster);
    (0..150).for_each(|_| fill(&mut cluster));
    assert_eq!(members(&cluster, chunk), 1);
    cluster.core.state().check().unwrap();
}

#[test]
fn a_move_leaves_nothing_whatever_it_had_come_to() {
    for phase in 0..12 {
        let mut cluster = Cluster::new(3, 2);
        let client = cluster.client();
        cluster.servers.iter_mut().for_each(|server| server.total_bytes = 40 * CHUNK);
        let chunks: Vec<ChunkId> =
            (0..40).map(|n| file(&mut cluster, client, &format!("f{n}"), n + 1).1).collect();
        (0..100).for_each(|_| fill(&mut cluster));
        let new = cluster.add_server(99, &[]);
        cluster.server_mut(new).total_bytes = 40 * CHUNK;
        let moves = |cluster: &Cluster| chunks.iter().any(|chunk| !cluster.meta(*chunk).learners.is_empty());
        cluster.until(60_000, |cluster| moves(cluster));
        // Copies under way, copies that serve beside what they replace, members that leave, primaries that hand over.
        (0..phase).for_each(|_| fill(&mut cluster));
        takes_over(&mut cluster);
        for _ in 0..1_200 {
            fill(&mut cluster);
            assert!(chunks.iter().all(|chunk| members(&cluster, *chunk) >= 2), "I15");
        }
        assert!(chunks.iter().all(|chunk| members(&cluster, *chunk) == 2), "phase {phase}: left behind");
        let on = |server: ServerNum| cluster.core.state().chunks.replicas_on(server);
        assert!(on(new) >= 18, "phase {phase}: it goes on, {}", on(new));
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
fn a_raise_is_planned_anew_and_what_it_made_is_known_to_be_for_the_load() {
    let mut hot = hot();
    while hot.replicas() == 2 {
        hot.read(1_600, 100);
    }
    assert!(hot.replicas() < 6, "in the middle");
    takes_over(&mut hot.cluster);
    hot.read(1_600, 12_000);
    assert_eq!(hot.replicas(), 6);
    takes_over(&mut hot.cluster);
    hot.read(0, 8_000);
    assert_eq!(hot.replicas(), 6, "a crowd may come back: lower-after counts anew");
    hot.read(0, 20_000);
    assert_eq!(hot.replicas(), 2);
    assert!(hot.cluster.core.state().for_load.is_empty());
    hot.cluster.core.state().check().unwrap();
}

#[test]
fn a_writer_is_rid_of_what_it_had_begun_to_shed() {
    let mut hot = hot();
    set(&mut hot.cluster, Policy { lower_after_ms: Some(3_600_000), max_replicas: Some(3), ..numbers() });
    hot.read(1_600, 12_000);
    assert_eq!(hot.replicas(), 3);
    let ino = hot.attr.ino;
    hot.cluster.open(hot.client, ino, 1, RW).unwrap();
    let place = hot.cluster.map_write(hot.client, ino, 0).unwrap();
    takes_over(&mut hot.cluster);
    assert!(hot.replicas() > 2, "in the middle");
    hot.client = hot.cluster.resume(hot.client, vec![crate::engine::restart::claim(&place)]);
    hot.written = true;
    hot.read(1_600, 10_000);
    assert_eq!(hot.replicas(), 2);
}

/// Replicas that were made for a load stay when its heat is not known yet: the master asks nobody who does not know it.
#[test]
fn a_hot_chunk_loses_nothing_to_a_new_master() {
    let mut hot = hot();
    hot.read(800, 12_000);
    assert_eq!(hot.replicas(), 4);
    takes_over(&mut hot.cluster);
    for server in &mut hot.cluster.servers {
        server.hot = vec![ChunkHeat { chunk: ChunkId(1 << 40), read_milli: 1, write_milli: 0 }];
    }
    (0..50).for_each(|_| fill(&mut hot.cluster));
    assert_eq!(hot.replicas(), 4);
}
