//! Content IDs: which changes of a chunk keep the key of its cached copies, and which end it.

use dfs_proto::admin::DrainServer;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ContentId, Handle, ServerNum};
use dfs_proto::meta::{MapRead, Release};
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Cluster, RW, set_size};

fn finalized() -> (Cluster, ChunkId, ContentId) {
    let mut cluster = Cluster::new(4, 3);
    let chunk = cluster.finalized_files("f", 1)[0];
    let content = content_of(&mut cluster, chunk).expect("a finalized chunk has an ID");
    (cluster, chunk, content)
}

fn content_of(cluster: &mut Cluster, chunk: ChunkId) -> Option<ContentId> {
    let (client, ino) =
        (cluster.clients.first().copied().unwrap_or_else(|| cluster.client()), cluster.meta(chunk).ino);
    let map = cluster.call(client.conn, &MapRead { ino, first: ChunkIndex(0), count: 1, follow: None });
    map.unwrap().places[0].content
}

/// Moves the replica at this position to the spare server. The chunk is open afterwards.
fn move_replica(cluster: &mut Cluster, chunk: ChunkId, position: usize) {
    let (tool, server) = (cluster.connect(Role::Tool), cluster.members(chunk).as_slice()[position]);
    cluster.call(tool, &DrainServer { server, drain: true, force: true, disk: None }).unwrap();
    cluster.until(60_000, |cluster| {
        (1..=4).for_each(|server| cluster.complete_backfills(ServerNum(server)));
        cluster.meta(chunk).is_active() && !cluster.members(chunk).contains(server)
    });
    cluster.call(tool, &DrainServer { server, drain: false, force: true, disk: None }).unwrap();
}

fn wait_for_finalization(cluster: &mut Cluster, chunk: ChunkId) {
    cluster.until(90_000, |cluster| !cluster.meta(chunk).open);
}

#[test]
fn content_id_survives_promotions_recoveries_and_checkpoints() {
    let (mut cluster, chunk, content) = finalized();
    for position in [1, 0] {
        let before = cluster.meta(chunk).open_num;
        move_replica(&mut cluster, chunk, position);
        assert!(cluster.meta(chunk).open_num > before);
        assert_eq!(content_of(&mut cluster, chunk), Some(content));
        wait_for_finalization(&mut cluster, chunk);
    }
    cluster.restart_from_checkpoint();
    cluster.rejoin_all();
    cluster.run(20_000);
    assert_eq!(content_of(&mut cluster, chunk), Some(content));
}

#[test]
fn writer_ends_the_content_id_of_a_chunk_that_a_promotion_has_left_open() {
    let (mut cluster, chunk, content) = finalized();
    move_replica(&mut cluster, chunk, 1);
    let (client, before) = (cluster.clients[0], cluster.meta(chunk));
    assert!(before.open);
    cluster.open(client, before.ino, 9, RW).unwrap();
    let location = cluster.map_write(client, before.ino, 0).unwrap();
    assert!(location.capability.open_num > before.open_num);
    assert_eq!((location.content, content_of(&mut cluster, chunk)), (None, None));
    // The same digest must not bring the old ID back.
    cluster
        .call(client.conn, &Release { handles: vec![(before.ino, Handle(9))], unsettled: Vec::new() })
        .unwrap();
    wait_for_finalization(&mut cluster, chunk);
    assert!(content_of(&mut cluster, chunk).is_some_and(|new| new != content));
}

#[test]
fn truncation_ends_the_content_id() {
    let (mut cluster, chunk, content) = finalized();
    let (client, ino) = (cluster.clients[0], cluster.meta(chunk).ino);
    cluster.call(client.conn, &set_size(ino, 50)).unwrap();
    assert_eq!(content_of(&mut cluster, chunk), None);
    wait_for_finalization(&mut cluster, chunk);
    assert!(content_of(&mut cluster, chunk).is_some_and(|new| new != content));
}

#[test]
fn content_id_is_withheld_until_its_finalization_is_durable() {
    let mut cluster = Cluster::new(3, 3);
    let chunk = cluster.idle_files("f", 1)[0];
    assert_eq!(content_of(&mut cluster, chunk), None);
    cluster.run(1_000);
    cluster.syncs_held = true;
    wait_for_finalization(&mut cluster, chunk);
    assert_eq!(content_of(&mut cluster, chunk), None);
    cluster.sync();
    assert!(content_of(&mut cluster, chunk).is_some());
}
