//! Finalization of idle chunks, the cost of a restart for them, and their reopening for writes.

use dfs_master::core::After;
use dfs_master::core::state::namespace::NamespaceReader;
use dfs_proto::admin::{ClusterStatus, ServerList};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkVersion, Handle, OpenNum, ServerNum};
use dfs_proto::meta::{Attr, ChunkPlace, Commit, MapRead, MapWrite, Release};
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, RW, commit, set_size};

/// A chunk is finalized after this idle time, which includes up to ten seconds until the scan reaches it.
const FINALIZED_MS: u64 = 42_000;

/// Creates a file with one chunk, and writes, commits and closes it.
fn idle_file(cluster: &mut Cluster, client: Client, name: &str) -> (Attr, ChunkPlace) {
    let created = cluster.create(client, name, 7).unwrap();
    let location = created.opened.first.expect("servers are up");
    cluster.write(&location, 1, 11);
    let attr = committed(cluster, client, &created.opened.attr);
    release(cluster, client, &attr, 7);
    (attr, location)
}

fn committed(cluster: &mut Cluster, client: Client, attr: &Attr) -> Attr {
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(4096), ..commit(attr.ino) };
    cluster.call(client.conn, &commit).unwrap()
}

fn release(cluster: &mut Cluster, client: Client, attr: &Attr, handle: u64) {
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(handle))], unsettled: Vec::new() })
        .unwrap();
}

fn finalized_file(cluster: &mut Cluster, client: Client, name: &str) -> (Attr, ChunkPlace) {
    let (attr, location) = idle_file(cluster, client, name);
    cluster.run(FINALIZED_MS);
    assert!(!cluster.meta(location.chunk()).open);
    (attr, location)
}

fn readers(cluster: &mut Cluster, client: Client, attr: &Attr) -> Vec<ServerNum> {
    let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    let map = cluster.call(client.conn, &read).unwrap();
    map.places[0].members.iter().map(|member| member.server).collect()
}

#[test]
fn chunk_covered_by_the_size_but_never_written_is_finalized() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 7).unwrap();
    let location = created.opened.first.expect("servers are up");
    // The size covers the chunk, but no write ever reached it.
    let attr = committed(&mut cluster, client, &created.opened.attr);
    release(&mut cluster, client, &attr, 7);
    cluster.run(2 * FINALIZED_MS);
    let chunks = &cluster.core.state().chunks;
    assert!(chunks.get(location.chunk()).is_none_or(|meta| !meta.open), "{:?}", chunks.get(location.chunk()));
    let version = chunks.get(location.chunk()).map(|meta| meta.version);
    cluster.run(2 * FINALIZED_MS);
    assert_eq!(cluster.core.state().chunks.get(location.chunk()).map(|meta| meta.version), version);
}

#[test]
fn idle_chunk_is_finalized() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = idle_file(&mut cluster, client, "f");
    cluster.run(20_000);
    assert!(cluster.meta(location.chunk()).open, "it was written lately");
    cluster.run(20_000);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.open, meta.digest, meta.open_num), (false, 11, OpenNum(1)));
    for member in &location.members {
        assert!(cluster.server(member.server).replicas[&location.chunk()].closed);
        assert_eq!(cluster.server(member.server).closes, 1);
    }
    // It is finalized only once.
    cluster.run(60_000);
    assert_eq!(cluster.server(location.members[0].server).closes, 1);
}

#[test]
fn scan_runs_less_often_while_the_cluster_is_healthy() {
    let passes = |cluster: &mut Cluster, ms| {
        let tool = cluster.connect(Role::Tool);
        let before = cluster.call(tool, &ServerList {}).unwrap().passes;
        cluster.run(ms);
        cluster.call(tool, &ServerList {}).unwrap().passes - before
    };
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = idle_file(&mut cluster, client, "f");
    cluster.run(5_000);
    let calm = passes(&mut cluster, 60_000);
    assert!((5..=7).contains(&calm), "{calm}");
    // The server hangs with its connection open, so only the elapsed time shows when to repair its chunks.
    let at = cluster.at(location.members[0].server);
    cluster.servers[at].cut_off = true;
    cluster.run(7_000);
    let unresponsive = passes(&mut cluster, 15_000);
    assert!((6..=8).contains(&unresponsive), "{unresponsive}");
    let mut cluster = Cluster::with(3, 3, |config| config.close_after_ms = 1_000);
    cluster.run(5_000);
    assert!(passes(&mut cluster, 60_000) >= 28, "a short finalization delay needs frequent passes");
}

#[test]
fn all_chunks_covered_by_a_commit_are_finalized() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 7).unwrap();
    let attr = created.opened.attr;
    let first = created.opened.first.expect("servers are up");
    let last = cluster.map_write(client, attr.ino, 1).unwrap();
    for location in [&first, &last] {
        cluster.write(location, 1, 11);
    }
    let size = u64::from(cluster.core.state().ns.chunk_size().bytes()) + 1;
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(size), ..commit(attr.ino) };
    cluster.call(client.conn, &commit).unwrap();
    release(&mut cluster, client, &attr, 7);
    cluster.run(FINALIZED_MS);
    for location in [&first, &last] {
        let meta = cluster.meta(location.chunk());
        assert!(!meta.open && meta.synced && meta.digest == 11, "{meta:?}");
    }
}

#[test]
fn writable_or_unwritten_chunk_is_not_finalized() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = idle_file(&mut cluster, client, "f");
    cluster.open(client, attr.ino, 8, RW).unwrap();
    let created = cluster.create(client, "g", 9).unwrap();
    let empty = created.opened.first.unwrap();
    release(&mut cluster, client, &created.opened.attr, 9);
    cluster.run(FINALIZED_MS);
    assert!(cluster.meta(location.chunk()).open);
    assert!(cluster.core.state().chunks.get(empty.chunk()).is_none_or(|meta| meta.open));
}

#[test]
fn finalized_chunk_needs_no_recovery_after_all_servers_reboot() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = finalized_file(&mut cluster, client, "f");
    for member in location.members.clone() {
        cluster.kill(member.server);
    }
    for member in location.members.clone() {
        cluster.revive(member.server, true);
    }
    cluster.run(3_000);
    assert_eq!(cluster.meta(location.chunk()).version, ChunkVersion(1));
    assert_eq!(readers(&mut cluster, client, &attr).len(), 3);
    let now: Vec<_> = location.members.iter().map(|member| cluster.member(member.server)).collect();
    assert_ne!(now, location.members);
    for member in &now {
        let known = &cluster.server(member.server).replicas[&location.chunk()].members;
        assert_eq!(*known, now, "each knows the others' new processes");
    }
}

#[test]
fn replica_that_differs_from_the_finalized_digest_is_excluded() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = finalized_file(&mut cluster, client, "f");
    let wrong = location.members[1].server;
    cluster.kill(wrong);
    cluster.server_mut(wrong).replicas.get_mut(&location.chunk()).unwrap().digest = 12;
    cluster.revive(wrong, true);
    cluster.run(3_000);
    let meta = cluster.meta(location.chunk());
    assert!(meta.version > ChunkVersion(1), "a recovery compares them");
    assert!(!readers(&mut cluster, client, &attr).contains(&wrong));
    assert_eq!(
        (meta.open, meta.open_num),
        (true, OpenNum(2)),
        "members changed, so it is finalized again later"
    );
}

#[test]
fn finalization_detects_diverged_replicas() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = idle_file(&mut cluster, client, "f");
    let wrong = location.members[2].server;
    cluster.server_mut(wrong).replicas.get_mut(&location.chunk()).unwrap().digest = 12;
    cluster.until(FINALIZED_MS, |cluster| cluster.meta(location.chunk()).version > ChunkVersion(1));
    cluster.run(100);
    assert!(!readers(&mut cluster, client, &attr).contains(&wrong));
    let tool = cluster.connect(Role::Tool);
    assert_eq!(cluster.call(tool, &ClusterStatus {}).unwrap().replicas_diverged, 1);
}

#[test]
fn reopen_starts_a_new_write_epoch_durably() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = finalized_file(&mut cluster, client, "f");
    let opened = cluster.open(client, attr.ino, 8, RW).unwrap();
    assert!(opened.first.is_none(), "opening is not writing");
    cluster.syncs_held = true;
    let request =
        MapWrite { ino: attr.ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None };
    let req = cluster.send(client.conn, &request, 1_000, 1_000);
    let reply = cluster.take_reply(client.conn, req).unwrap();
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.open, meta.open_num, meta.digest), (true, OpenNum(2), 0));
    assert!(matches!(reply.after, After::Durable(_)), "a power cut must not undo the reopen");
    let got: ChunkPlace = rmp_serde::from_slice(&reply.body).unwrap();
    assert_eq!(got.capability.open_num, OpenNum(2));
    cluster.sync();
    let again = cluster.map_write(client, attr.ino, 0).unwrap();
    assert_eq!(again.capability.open_num, OpenNum(2));
}

#[test]
fn lost_finalization_record_leaves_the_chunk_open() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = finalized_file(&mut cluster, client, "f");
    cluster.restart(1);
    cluster.rejoin_all();
    cluster.resume(client, Vec::new());
    cluster.run(2_000);
    assert!(cluster.meta(location.chunk()).open);
    let replica = &cluster.server(location.members[0].server).replicas[&location.chunk()];
    assert!(replica.active && !replica.closed, "it accepts writes of its epoch again");
    let other = cluster.client();
    let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(cluster.call(other.conn, &read).unwrap().places[0].capability.open_num, OpenNum(1));
}

#[test]
fn truncate_reopens_a_finalized_chunk() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = finalized_file(&mut cluster, client, "f");
    assert_eq!(cluster.call(client.conn, &set_size(attr.ino, 100)).unwrap().size, 100);
    let meta = cluster.meta(location.chunk());
    assert_eq!((meta.open, meta.open_num), (true, OpenNum(2)));
    assert!(cluster.server(location.members[0].server).replicas[&location.chunk()].zeroed.is_some());
}

#[test]
fn holes_of_a_finalized_chunk_count_no_blocks_until_it_is_reopened() {
    for grows_first in [true, false] {
        let mut cluster = Cluster::new(3, 3);
        let client = cluster.client();
        let (attr, _) = if grows_first { idle_file } else { finalized_file }(&mut cluster, client, "f");
        cluster.call(client.conn, &set_size(attr.ino, 10 * 4096)).unwrap();
        cluster.run(FINALIZED_MS);
        let blocks = |cluster: &Cluster| cluster.core.state().ns.getattr(attr.ino).unwrap().blocks;
        assert_eq!(blocks(&cluster), 8);
        let (mut reader, ns) = (NamespaceReader::default(), &cluster.core.state().ns);
        ns.write_sections(&mut |block| reader.block(block).unwrap());
        assert_eq!(reader.finish().unwrap().getattr(attr.ino).unwrap().blocks, 8);
        cluster.open(client, attr.ino, 8, RW).unwrap();
        cluster.map_write(client, attr.ino, 0).unwrap();
        assert_eq!(blocks(&cluster), 80);
    }
}
