//! Clusters with more servers than a request may visit.

use std::collections::BTreeSet;

use dfs_master::core::{CoreConfig, ReqId};
use dfs_proto::conn::Role;
use dfs_proto::control::Inventory;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::{CloseSession, GetServers};

use crate::cluster::Cluster;

/// Returns a cluster with a goal of 3, whose servers belong to the racks in turn.
pub(super) fn racked(servers: u16, racks: u16, change: impl FnOnce(&mut CoreConfig)) -> Cluster {
    let mut cluster = Cluster::with(0, 3, change);
    for num in 1..=servers {
        cluster.add_server(num.into(), &[("rack", &format!("r{}", num % racks))]);
    }
    cluster.run(300);
    cluster
}

fn racks_of(cluster: &Cluster, chunk: ChunkId) -> BTreeSet<u16> {
    cluster.members(chunk).iter().map(|server| server.0 % 10).collect()
}

/// Restarts a server, which asks for its turn to send the inventory.
fn restart_unlisted(cluster: &mut Cluster, at: usize) -> ReqId {
    let conn = cluster.connect(Role::ChunkServer);
    cluster.servers[at].restart(false);
    cluster.servers[at].conn = conn;
    let registered = cluster.call(conn, &cluster.servers[at].register()).unwrap();
    cluster.servers[at].keys.push(registered.key);
    cluster.servers[at].applied = 0;
    cluster.heartbeat(at);
    cluster.start(conn, &Inventory::turn(cluster.servers[at].boot))
}

#[test]
fn lost_rack_is_repaired_into_distinct_racks() {
    let mut cluster = racked(100, 10, |config| (config.scan_slice, config.repair_delay_ms) = (4, 8_000));
    let chunks = cluster.idle_files("f", 600);
    assert!(chunks.iter().all(|chunk| racks_of(&cluster, *chunk).len() == 3));
    assert!(cluster.servers.iter().all(|server| (4..45).contains(&server.replicas.len())));
    (1..=10).for_each(|num| cluster.kill(ServerNum(10 * num)));
    for _ in 0..20 {
        cluster.run(1_000);
        (1..=100).filter(|num| num % 10 != 0).for_each(|num| cluster.complete_backfills(ServerNum(num)));
    }
    for racks in chunks.iter().map(|chunk| racks_of(&cluster, *chunk)) {
        assert!(racks.len() == 3 && !racks.contains(&0), "{racks:?}");
    }
}

#[test]
fn last_servers_with_space_are_found() {
    let mut cluster = racked(100, 10, |_| {});
    cluster.servers[3..].iter_mut().for_each(|server| server.free_bytes = Some(0));
    cluster.run(1_400);
    for chunk in cluster.idle_files("f", 10) {
        assert_eq!(
            BTreeSet::from_iter(cluster.members(chunk).iter().map(|server| server.0)),
            [1, 2, 3].into()
        );
    }
}

#[test]
fn ends_of_many_sessions_cost_each_server_one_event() {
    let mut cluster = racked(70, 10, |_| {});
    for client in (0..40).map(|_| cluster.client()).collect::<Vec<_>>() {
        cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    }
    cluster.clients.clear();
    cluster.run(2_000);
    assert!(cluster.servers.iter().all(|server| (server.ended_sessions, server.applied) == (40, 1)));
}

#[test]
fn peers_fetch_only_changed_addresses() {
    let mut cluster = Cluster::new(4, 2);
    let fetch = |cluster: &mut Cluster, known| {
        let tool = cluster.connect(Role::Tool);
        cluster.call(tool, &GetServers { known }).unwrap()
    };
    let first = fetch(&mut cluster, None).digest;
    cluster.revive(ServerNum(1), false);
    assert_eq!(fetch(&mut cluster, first).list, []);
    cluster.servers[2].tcp = "elsewhere:1".to_owned();
    cluster.revive(ServerNum(3), false);
    let (changes, all) = (fetch(&mut cluster, first), fetch(&mut cluster, Some(1)));
    assert_eq!((changes.base, changes.digest, &changes.list[..]), (first, all.digest, &all.list[2..3]));
    assert_eq!((all.base, all.list.len()), (None, 4));
    cluster.restart(0);
    assert_eq!(fetch(&mut cluster, all.digest).list, []);
}

#[test]
fn inventories_take_turns_while_their_servers_take_new_chunks() {
    let mut cluster = Cluster::new(6, 6);
    let requests: Vec<ReqId> = (0..6).map(|at| restart_unlisted(&mut cluster, at)).collect();
    let new_turns = |cluster: &mut Cluster| -> Vec<usize> {
        (0..6).filter(|at| cluster.take_reply(cluster.servers[*at].conn, requests[*at]).is_some()).collect()
    };
    assert_eq!(new_turns(&mut cluster), [0, 1, 2, 3]);
    cluster.run(100);
    let client = cluster.client();
    assert_eq!(cluster.written_file(client, "new").1.members.len(), 6);

    let (conn, boot, replicas) = (cluster.servers[0].conn, cluster.servers[0].boot, Vec::new());
    cluster.call(conn, &Inventory { boot, replicas, last: true, turn: false }).unwrap();
    assert_eq!(new_turns(&mut cluster), [4]);
    cluster.run(2_100);
    assert_eq!(new_turns(&mut cluster), [5], "silent servers lose their turns");
}

#[test]
fn finalization_keeps_up_beside_a_busy_server() {
    let mut cluster = Cluster::with(3, 2, |config| config.close_after_ms = 1_000);
    cluster.servers[0].load.utilisation_permille = 1000;
    for second in 0..15 {
        cluster.idle_files(&format!("{second}-"), 300);
        cluster.run(1_000);
        assert!(cluster.core.state().chunks.open().count() <= 1_600, "in second {second}");
    }
    cluster.run(25_000);
    assert_eq!(cluster.core.state().chunks.open().count(), 0);
}

#[test]
fn repair_waits_while_servers_arrive_after_a_restart() {
    let mut cluster = racked(70, 10, |config| config.repair_delay_ms = 8_000);
    let chunk = cluster.finalized_files("f", 1)[0];
    let members = cluster.members(chunk);
    let lost = members.as_slice()[1];
    let late = Vec::from_iter((1..=70).map(ServerNum).filter(|it| !members.as_slice().contains(it)).take(3));
    late.iter().chain([&lost]).for_each(|server| cluster.kill(*server));
    cluster.restart(0);
    cluster.rejoin_all();
    for server in late {
        cluster.run(6_000);
        cluster.revive(server, true);
    }
    assert_eq!(cluster.members(chunk), members);
    cluster.until(10_000, |cluster| !cluster.members(chunk).as_slice().contains(&lost));
}
