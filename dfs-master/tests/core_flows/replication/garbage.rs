//! The deletion of inodes and replicas, and its timing.

use dfs_proto::admin::ClusterStatus;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Handle, Ino, ServerNum};
use dfs_proto::meta::{
    Attr, ChunkPlace, CloseSession, Commit, Creds, Getattr, OpenClaim, Release, Removed, ResumeSession,
    Unlink,
};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster, commit, resume_of};

fn unlink(cluster: &mut Cluster, client: Client, name: &str) -> Removed {
    let name = name.as_bytes().to_vec().into();
    cluster.call(client.conn, &Unlink { parent: Ino::ROOT, name, creds: Creds::default() }).unwrap()
}

fn sized(cluster: &mut Cluster, client: Client, attr: &Attr) {
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(100), ..commit(attr.ino) };
    cluster.call(client.conn, &commit).unwrap();
}

#[test]
fn open_file_outlives_its_name() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (ino, location) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.write(&location, 1, 1);
    sized(&mut cluster, client, &created.opened.attr);
    assert_eq!(unlink(&mut cluster, client, "f"), Removed { ino, nlink: 0 });
    cluster.run(2_000);
    assert!(cluster.call(client.conn, &Getattr { ino }).is_ok());
    assert!(cluster.map_write(client, ino, 0).is_ok());
    // After a master restart, the file is kept until the session has reported its open files.
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(2_000);
    assert_eq!(cluster.core.state().ns.counts().orphans, 1);
    let conn = cluster.connect(Role::Client);
    let claim = OpenClaim {
        ino,
        handle: Handle(1),
        write: true,
        grant: dfs_proto::meta::GrantKind::Write,
        ..OpenClaim::default()
    };
    cluster.call(conn, &ResumeSession { opens: vec![claim], ..resume_of(client.session) }).unwrap();
    cluster.run(2_000);
    assert!(cluster.call(conn, &Getattr { ino }).is_ok());
    cluster.call(conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.run(200);
    assert_eq!(cluster.call(conn, &Getattr { ino }), Err(Status::Stale));
    assert!(cluster.core.state().tombstones.get(location.chunk()).is_some());
    cluster.core.state().check().unwrap();
}

#[test]
fn replicas_are_deleted_after_the_delay_and_a_checkpoint() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 1);
    sized(&mut cluster, client, &attr);
    unlink(&mut cluster, client, "f");
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(1))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(10_000);
    let tombstone = cluster.core.state().tombstones.get(location.chunk()).unwrap();
    assert!(tombstone.done);
    assert!(
        cluster.checkpoint.as_ref().unwrap().0 >= tombstone.index,
        "the decision was in a snapshot first"
    );
    for member in &location.members {
        assert_eq!(cluster.server(member.server).deleted, [location.chunk()]);
    }
}

#[test]
fn nothing_is_deleted_before_the_delay_or_a_checkpoint() {
    let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 20_000);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let location = created.opened.first.unwrap();
    cluster.write(&location, 1, 1);
    unlink(&mut cluster, client, "f");
    cluster
        .call(
            client.conn,
            &Release { handles: vec![(created.opened.attr.ino, Handle(1))], unsettled: Vec::new() },
        )
        .unwrap();
    cluster.run(18_000);
    assert_eq!(cluster.core.state().tombstones.len(), 1);
    assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()));
    assert!(cluster.checkpoint.is_none());
    cluster.run(6_000);
    assert!(cluster.servers.iter().all(|server| server.deleted == [location.chunk()]));
}

#[test]
fn wall_clock_jumps_do_not_affect_the_gc_delay() {
    for (days, restarts) in [(30, false), (30, true), (-30, false), (-30, true)] {
        let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 20_000);
        let client = cluster.client();
        let (_, location) = cluster.written_file(client, "f");
        unlink(&mut cluster, client, "f");
        cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
        cluster.run(5_000);
        cluster.wall_off_s = days * 24 * 3600;
        if restarts {
            // The delay restarts.
            cluster.restart(0);
            cluster.rejoin_all();
        }
        cluster.run(if restarts { 20_000 } else { 15_000 });
        assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()), "{days} {restarts}");
        cluster.run(5_000);
        assert!(
            cluster.servers.iter().all(|server| server.deleted == [location.chunk()]),
            "{days} {restarts}"
        );
    }
}

#[test]
fn one_record_frees_a_bounded_number_of_chunks() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    let mut held = Vec::new();
    for n in 1..=10 {
        let ino = cluster.create(client, &format!("f{n}"), n).unwrap().opened.attr.ino;
        for index in 0..1_000 {
            let location = cluster.map_write(client, ino, index).unwrap();
            cluster.write(&location, 1, 1);
        }
        unlink(&mut cluster, client, &format!("f{n}"));
        held.push((ino, Handle(n)));
    }
    cluster.call(client.conn, &Release { handles: held, unsettled: Vec::new() }).unwrap();
    let mut freed = Vec::new();
    cluster.until(10_000, |cluster| {
        freed.push(cluster.core.state().tombstones.len());
        cluster.core.state().tombstones.len() == 10_000
    });
    freed.dedup();
    assert_eq!(freed, [0, 5_000, 10_000]);
}

#[test]
fn checkpoint_waits_for_the_log_to_be_durable() {
    let mut cluster = Cluster::with(3, 3, |config| config.checkpoint_records = 5);
    cluster.run(1_000);
    let before = cluster.checkpoint.as_ref().map(|checkpoint| checkpoint.0);
    cluster.syncs_held = true;
    let client = cluster.client();
    for n in 0..10 {
        cluster.create(client, &format!("f{n}"), n).unwrap();
    }
    cluster.run(500);
    assert_eq!(cluster.checkpoint.as_ref().map(|checkpoint| checkpoint.0), before);
    cluster.sync();
    assert!(cluster.checkpoint.as_ref().map(|checkpoint| checkpoint.0) > before);
}

#[test]
fn offline_server_deletes_when_it_returns() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let location = created.opened.first.unwrap();
    cluster.write(&location, 1, 1);
    let offline = location.members[2].server;
    cluster.kill(offline);
    unlink(&mut cluster, client, "f");
    cluster
        .call(
            client.conn,
            &Release { handles: vec![(created.opened.attr.ino, Handle(1))], unsettled: Vec::new() },
        )
        .unwrap();
    cluster.run(20_000);
    assert!(!cluster.core.state().tombstones.get(location.chunk()).unwrap().done);
    cluster.revive(offline, true);
    cluster.run(10_000);
    assert!(cluster.core.state().tombstones.get(location.chunk()).unwrap().done);
    assert_eq!(cluster.server(offline).deleted, [location.chunk()]);
}

#[test]
fn stale_replica_is_deleted_once_the_chunk_is_repaired_and_finalized() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let client = cluster.client();
    let created = cluster.create(client, "f", 7).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    sized(&mut cluster, client, &attr);
    let offline = location.members[2].server;
    cluster.kill(offline);
    cluster.until(20_000, |cluster| cluster.meta(location.chunk()).learners.len() == 1);
    cluster.revive(offline, true);
    cluster.run(10_000);
    // While the chunk is below its goal, even a stale replica is kept.
    assert!(cluster.server(offline).replicas.contains_key(&location.chunk()));
    let primary = cluster.members(location.chunk()).primary().unwrap();
    cluster.finish_learners(primary);
    cluster.run(10_000);
    assert_eq!(cluster.members(location.chunk()).len(), 3);
    // While the file is open for writing, the members are not known to have the same data on disk.
    assert!(cluster.server(offline).deleted.is_empty());
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(7))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(60_000);
    assert_eq!(cluster.server(offline).deleted, [location.chunk()]);
    for member in cluster.members(location.chunk()).iter() {
        assert!(cluster.server(member).replicas.contains_key(&location.chunk()));
    }
}

/// Creates finalized chunks with three replicas in a cluster of four. Returns them, and the server with stale replicas.
fn with_stale_replicas(cluster: &mut Cluster, files: u64) -> (Vec<ChunkId>, ServerNum) {
    let client = cluster.client();
    let created: Vec<(Attr, ChunkPlace)> =
        (1..=files).map(|n| cluster.written_file(client, &format!("f{n}"))).collect();
    for (attr, _) in &created {
        sized(cluster, client, attr);
    }
    let offline = created[0].1.members[2].server;
    cluster.kill(offline);
    let count = |cluster: &Cluster| {
        created.iter().filter(|(_, location)| cluster.members(location.chunk()).contains(offline)).count()
    };
    let backfill = |cluster: &mut Cluster| {
        let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
        all.into_iter()
            .filter(|server| *server != offline)
            .for_each(|server| drop(cluster.finish_learners(server)));
        created.iter().all(|(_, location)| cluster.members(location.chunk()).len() == 3)
    };
    cluster.until(120_000, |cluster| backfill(cluster) && count(cluster) == 0);
    cluster.revive(offline, true);
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    let chunks: Vec<ChunkId> = created.iter().map(|(_, location)| location.chunk()).collect();
    cluster.until(120_000, |cluster| chunks.iter().all(|chunk| !cluster.meta(*chunk).open));
    (chunks, offline)
}

#[test]
fn stale_replica_stays_while_a_member_is_offline() {
    let mut cluster = Cluster::with(4, 3, |config| {
        (config.repair_delay_ms, config.gc_delay_ms) = (20_000, 200_000);
    });
    let began = cluster.now_ms;
    let (chunks, offline) = with_stale_replicas(&mut cluster, 1);
    let member = cluster.members(chunks[0]).as_slice()[1];
    cluster.run(began + 205_000 - cluster.now_ms);
    assert!(cluster.server(offline).deleted.is_empty(), "it is not old enough");
    cluster.kill(member);
    // The delay ends before the chunk is repaired.
    cluster.run(19_000);
    assert!(cluster.server(offline).deleted.is_empty());
    cluster.revive(member, false);
    cluster.run(30_000);
    assert_eq!(cluster.server(offline).deleted, chunks);
}

#[test]
fn stale_replica_deletions_are_limited_per_hour() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let (chunks, offline) = with_stale_replicas(&mut cluster, 400);
    let old = cluster.server(offline).replicas.len();
    assert!(old > 280, "{old} of {}", chunks.len());
    cluster.run(30_000);
    assert_eq!(cluster.server(offline).deleted.len(), 256);
    let tool = cluster.connect(Role::Tool);
    let status = cluster.call(tool, &ClusterStatus {}).unwrap();
    assert_eq!(status.deletions_held, old as u64 - 256);
    // The limit does not apply to files that users delete.
    let client = cluster.client();
    unlink(&mut cluster, client, "f1");
    cluster.run(10_000);
    assert!(cluster.core.state().tombstones.get(chunks[0]).unwrap().done);
}

#[test]
fn low_space_skips_the_gc_delay() {
    let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 3_600_000);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    unlink(&mut cluster, client, "f");
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    let full = location.members[1].server;
    cluster.server_mut(full).free_bytes = Some(cluster.server(full).total_bytes / 11);
    cluster.run(59_000);
    assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()));
    cluster.run(40_000);
    for server in &cluster.servers {
        assert_eq!(server.deleted.len(), usize::from(server.num == full), "{}", server.num);
    }
}

/// A server that was offline when a file was deleted returns after the tombstone has expired.
#[test]
fn server_returning_after_tombstone_expiry_causes_no_hold() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let (chunks, offline) = with_stale_replicas(&mut cluster, 1);
    cluster.kill(offline);
    let client = cluster.client();
    unlink(&mut cluster, client, "f1");
    let tombstones = |cluster: &Cluster| cluster.core.state().tombstones.len();
    cluster.until(30_000, |cluster| cluster.core.state().tombstones.get(chunks[0]).is_some_and(|t| t.done));
    // Ages are sampled every few hours.
    for days in [1, 8] {
        cluster.now_ms += days * 24 * 3_600_000;
        cluster.run(2_000);
    }
    cluster.until(30_000, |cluster| tombstones(cluster) == 0);
    cluster.revive(offline, true);
    cluster.run(10_000);
    assert!(cluster.core.hold().is_none());
    assert!(cluster.server(offline).replicas.contains_key(&chunks[0]), "no decision to delete it is left");
}

#[test]
fn unknown_replica_is_left_alone() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let location = cluster.create(client, "f", 1).unwrap().opened.first.unwrap();
    // This ID is reserved, but no record names it.
    let unknown = dfs_proto::ids::ChunkId(location.chunk().0 + 5);
    let num = cluster.servers[0].num;
    // The range was an earlier leader's, so a power cut may have lost the record.
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.servers[0].write(unknown, dfs_proto::ids::ChunkVersion(1), dfs_proto::ids::ConfigNum(1), 1, 1);
    cluster.join(0).unwrap();
    cluster.run(30_000);
    assert!(cluster.server(num).replicas.contains_key(&unknown));
    assert!(cluster.core.hold().is_none());
}

#[test]
fn tombstone_outlasts_a_clock_jump_until_every_server_has_reported() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, away) = (location.chunk(), location.members[2].server);
    cluster.kill(away);
    cluster.until(60_000, |cluster| cluster.members(chunk).len() == 2);
    unlink(&mut cluster, client, "f");
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    cluster.clients.clear();
    cluster.until(300_000, |cluster| cluster.core.state().tombstones.get(chunk).is_some_and(|it| it.done));
    cluster.wall_off_s = 30 * 24 * 3600;
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(60_000);
    cluster.revive(away, false);
    cluster.until(300_000, |cluster| cluster.core.state().tombstones.is_empty());
    assert_eq!(cluster.server(away).deleted, [chunk]);
}
