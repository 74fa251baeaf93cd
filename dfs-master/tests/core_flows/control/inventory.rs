//! Inventories that arrive in parts, between heartbeats.

use dfs_master::core::ReqId;
use dfs_proto::conn::Role;
use dfs_proto::control::{Inventory, PACED_INVENTORY_PART, Registered, ReplicaInfo};
use dfs_proto::ids::ChunkId;
use dfs_proto::meta::MapRead;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::Cluster;

/// Registers a new process of the first server. Returns its inventory, which is not sent.
fn restart_without_inventory(cluster: &mut Cluster) -> Vec<ReplicaInfo> {
    cluster.kill(cluster.servers[0].num);
    cluster.servers[0].alive = true;
    cluster.servers[0].restart(false);
    register(cluster);
    cluster.servers[0].inventory()
}

fn register(cluster: &mut Cluster) {
    let conn = cluster.connect(Role::ChunkServer);
    cluster.servers[0].conn = conn;
    let registered: Registered = cluster.call(conn, &cluster.servers[0].register()).unwrap();
    cluster.servers[0].keys.push(registered.key);
}

fn send_part(cluster: &mut Cluster, replicas: &[ReplicaInfo], last: bool) -> ReqId {
    let (conn, boot) = (cluster.servers[0].conn, cluster.servers[0].boot);
    cluster.send(conn, &Inventory { boot, replicas: replicas.to_vec(), last, turn: false }, 0, 0)
}

/// Tries twice, as a client does after `Recovering`.
fn is_readable(cluster: &mut Cluster, chunk: ChunkId) -> bool {
    let (conn, ino) = (cluster.client().conn, cluster.meta(chunk).ino);
    (0..2).any(|_| cluster.call(conn, &MapRead { ino, first: ChunkIndex(0), count: 1, follow: None }).is_ok())
}

#[test]
fn inventory_outlasts_the_lease_and_the_repair_delay() {
    let mut cluster = Cluster::new(1, 1);
    let chunks = cluster.finalized_files("f", 40);
    let before: Vec<_> = chunks.iter().map(|chunk| cluster.meta(*chunk)).collect();
    let inventory = restart_without_inventory(&mut cluster);
    assert!(!is_readable(&mut cluster, chunks[39]), "it has sent no heartbeat yet");
    assert!(!cluster.servers[0].replicas[&chunks[39]].active);
    for (at, part) in inventory.chunks(1).enumerate() {
        cluster.run(1_000);
        assert!(cluster.servers[0].lease_until_ms > cluster.now_ms);
        assert!(is_readable(&mut cluster, chunks[39]), "it is reported on demand");
        send_part(&mut cluster, part, at == 39);
    }
    cluster.run(3_000);
    assert!(cluster.servers[0].replicas.values().all(|replica| replica.active));
    let after: Vec<_> = chunks.iter().map(|chunk| cluster.meta(*chunk)).collect();
    assert_eq!(after, before, "a replica that was not listed yet was taken for lost");
}

#[test]
fn reply_to_a_part_waits_for_a_backlog_of_events() {
    let mut cluster = Cluster::new(1, 1);
    cluster.finalized_files("f", PACED_INVENTORY_PART + 2);
    let inventory = restart_without_inventory(&mut cluster);
    let conn = cluster.servers[0].conn;
    // Pushed events do not arrive.
    cluster.servers[0].cut_off = true;
    let (fits, rest) = inventory.split_at(PACED_INVENTORY_PART);
    for part in [&fits[1..], &fits[..1]] {
        let req = send_part(&mut cluster, part, false);
        assert!(cluster.take_reply(conn, req).is_some());
    }
    let req = send_part(&mut cluster, &rest[..1], false);
    cluster.run(900);
    assert!(cluster.take_reply(conn, req).is_none());
    cluster.run(100);
    assert!(cluster.take_reply(conn, req).is_some(), "the delay is bounded");

    let req = send_part(&mut cluster, &rest[1..], true);
    assert!(cluster.take_reply(conn, req).is_none());
    // The first heartbeat fetches the events, and the second acknowledges them.
    cluster.heartbeat(0);
    cluster.heartbeat(0);
    assert_eq!(cluster.take_reply(conn, req).map(|reply| reply.status), Some(Status::Ok));
}

#[test]
fn last_part_of_an_earlier_registration_is_refused() {
    let mut cluster = Cluster::new(1, 1);
    let (old, boot) = (cluster.servers[0].conn, cluster.servers[0].boot);
    register(&mut cluster);
    let late = Inventory { boot, replicas: Vec::new(), last: true, turn: false };
    assert_eq!(cluster.call(old, &late).err(), Some(Status::NotServing));
}
