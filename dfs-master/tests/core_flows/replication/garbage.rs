//! What goes away, and when.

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
    cluster.ask(client.conn, &Unlink { parent: Ino::ROOT, name, creds: Creds::default() }).unwrap()
}

fn sized(cluster: &mut Cluster, client: Client, attr: &Attr) {
    let commit = Commit { size_epoch: attr.size_epoch, size_at_least: Some(100), ..commit(attr.ino) };
    cluster.ask(client.conn, &commit).unwrap();
}

#[test]
fn an_open_file_outlives_its_name() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (ino, place) = (created.opened.attr.ino, created.opened.first.unwrap());
    cluster.write(&place, 1, 1);
    sized(&mut cluster, client, &created.opened.attr);
    assert_eq!(unlink(&mut cluster, client, "f"), Removed { ino, nlink: 0 });
    cluster.run(2_000);
    assert!(cluster.ask(client.conn, &Getattr { ino }).is_ok());
    assert!(cluster.map_write(client, ino, 0).is_ok());
    // Also over a restart of the master: until its session has spoken nobody knows.
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(2_000);
    assert_eq!(cluster.core.state().ns.counts().orphans, 1);
    let conn = cluster.connect(Role::Client);
    let claim = OpenClaim {
        ino,
        handle: Handle(1),
        write: true,
        write_only: false,
        grant: dfs_proto::meta::GrantKind::Write,
    };
    cluster.ask(conn, &ResumeSession { opens: vec![claim], ..resume_of(client.session) }).unwrap();
    cluster.run(2_000);
    assert!(cluster.ask(conn, &Getattr { ino }).is_ok());
    cluster.ask(conn, &Release { handles: vec![(ino, Handle(1))], unsettled: Vec::new() }).unwrap();
    cluster.run(200);
    assert_eq!(cluster.ask(conn, &Getattr { ino }), Err(Status::Stale));
    assert!(cluster.core.state().tombstones.get(place.chunk()).is_some());
    cluster.core.state().check().unwrap();
}

#[test]
fn replicas_are_deleted_after_the_delay_and_a_snapshot() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let (attr, place) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&place, 1, 1);
    sized(&mut cluster, client, &attr);
    unlink(&mut cluster, client, "f");
    cluster
        .ask(client.conn, &Release { handles: vec![(attr.ino, Handle(1))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(10_000);
    let tombstone = cluster.core.state().tombstones.get(place.chunk()).unwrap();
    assert!(tombstone.done);
    assert!(
        cluster.checkpoint.as_ref().unwrap().0 >= tombstone.index,
        "the decision was in a snapshot first"
    );
    for member in &place.members {
        assert_eq!(cluster.server(member.server).deleted, [place.chunk()]);
    }
}

#[test]
fn nothing_is_deleted_before_its_time_or_without_a_snapshot() {
    let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 20_000);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let place = created.opened.first.unwrap();
    cluster.write(&place, 1, 1);
    unlink(&mut cluster, client, "f");
    cluster
        .ask(
            client.conn,
            &Release { handles: vec![(created.opened.attr.ino, Handle(1))], unsettled: Vec::new() },
        )
        .unwrap();
    cluster.run(18_000);
    assert_eq!(cluster.core.state().tombstones.len(), 1);
    assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()));
    assert!(cluster.checkpoint.is_none());
    cluster.run(6_000);
    assert!(cluster.servers.iter().all(|server| server.deleted == [place.chunk()]));
}

#[test]
fn the_time_of_day_neither_hastens_deletion_nor_delays_it() {
    for (days, restarts) in [(30, false), (30, true), (-30, false), (-30, true)] {
        let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 20_000);
        let client = cluster.client();
        let (_, place) = cluster.written_file(client, "f");
        unlink(&mut cluster, client, "f");
        cluster.ask(client.conn, &CloseSession { settled: true }).unwrap();
        cluster.run(5_000);
        cluster.wall_off_s = days * 24 * 3600;
        if restarts {
            // The delay begins anew.
            cluster.restart(0);
            cluster.rejoin_all();
        }
        cluster.run(if restarts { 20_000 } else { 15_000 });
        assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()), "{days} {restarts}");
        cluster.run(5_000);
        assert!(cluster.servers.iter().all(|server| server.deleted == [place.chunk()]), "{days} {restarts}");
    }
}

#[test]
fn one_record_frees_no_more_chunks_than_take_a_moment() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    let mut held = Vec::new();
    for n in 1..=10 {
        let ino = cluster.create(client, &format!("f{n}"), n).unwrap().opened.attr.ino;
        for index in 0..1_000 {
            let place = cluster.map_write(client, ino, index).unwrap();
            cluster.write(&place, 1, 1);
        }
        unlink(&mut cluster, client, &format!("f{n}"));
        held.push((ino, Handle(n)));
    }
    cluster.ask(client.conn, &Release { handles: held, unsettled: Vec::new() }).unwrap();
    let mut freed = Vec::new();
    cluster.until(10_000, |cluster| {
        freed.push(cluster.core.state().tombstones.len());
        cluster.core.state().tombstones.len() == 10_000
    });
    freed.dedup();
    assert_eq!(freed, [0, 5_000, 10_000]);
}

#[test]
fn a_snapshot_does_not_outrun_its_log() {
    let mut cluster = Cluster::with(3, 3, |config| config.checkpoint_records = 5);
    cluster.run(1_000);
    let before = cluster.checkpoint.as_ref().map(|checkpoint| checkpoint.0);
    cluster.power_held = true;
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
fn a_server_that_was_away_deletes_later() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let created = cluster.create(client, "f", 1).unwrap();
    let place = created.opened.first.unwrap();
    cluster.write(&place, 1, 1);
    let away = place.members[2].server;
    cluster.kill(away);
    unlink(&mut cluster, client, "f");
    cluster
        .ask(
            client.conn,
            &Release { handles: vec![(created.opened.attr.ino, Handle(1))], unsettled: Vec::new() },
        )
        .unwrap();
    cluster.run(20_000);
    assert!(!cluster.core.state().tombstones.get(place.chunk()).unwrap().done);
    cluster.revive(away, true);
    cluster.run(10_000);
    assert!(cluster.core.state().tombstones.get(place.chunk()).unwrap().done);
    assert_eq!(cluster.server(away).deleted, [place.chunk()]);
}

#[test]
fn a_stale_replica_goes_when_the_chunk_is_whole_again() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let client = cluster.client();
    let created = cluster.create(client, "f", 7).unwrap();
    let (attr, place) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&place, 1, 11);
    sized(&mut cluster, client, &attr);
    let away = place.members[2].server;
    cluster.kill(away);
    cluster.until(20_000, |cluster| cluster.meta(place.chunk()).learners.len() == 1);
    cluster.revive(away, true);
    cluster.run(10_000);
    // Below its goal, every copy is precious.
    assert!(cluster.server(away).replicas.contains_key(&place.chunk()));
    let primary = cluster.members(place.chunk()).primary().unwrap();
    cluster.finish_learners(primary);
    cluster.run(10_000);
    assert_eq!(cluster.members(place.chunk()).len(), 3);
    // While it is open for writing, nobody knows that all members have the same on their disks.
    assert!(cluster.server(away).deleted.is_empty());
    cluster
        .ask(client.conn, &Release { handles: vec![(attr.ino, Handle(7))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(60_000);
    assert_eq!(cluster.server(away).deleted, [place.chunk()]);
    for member in cluster.members(place.chunk()).iter() {
        assert!(cluster.server(member).replicas.contains_key(&place.chunk()));
    }
}

/// A file of three replicas in a cluster of four, closed, and the server that has an old one.
fn with_an_old_replica(cluster: &mut Cluster, files: u64) -> (Vec<ChunkId>, ServerNum) {
    let client = cluster.client();
    let made: Vec<(Attr, ChunkPlace)> =
        (1..=files).map(|n| cluster.written_file(client, &format!("f{n}"))).collect();
    for (attr, _) in &made {
        sized(cluster, client, attr);
    }
    let away = made[0].1.members[2].server;
    cluster.kill(away);
    let count = |cluster: &Cluster| {
        made.iter().filter(|(_, place)| cluster.members(place.chunk()).contains(away)).count()
    };
    let fill = |cluster: &mut Cluster| {
        let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
        all.into_iter()
            .filter(|server| *server != away)
            .for_each(|server| drop(cluster.finish_learners(server)));
        made.iter().all(|(_, place)| cluster.members(place.chunk()).len() == 3)
    };
    cluster.until(120_000, |cluster| fill(cluster) && count(cluster) == 0);
    cluster.revive(away, true);
    cluster.ask(client.conn, &CloseSession { settled: true }).unwrap();
    let chunks: Vec<ChunkId> = made.iter().map(|(_, place)| place.chunk()).collect();
    cluster.until(120_000, |cluster| chunks.iter().all(|chunk| !cluster.meta(*chunk).open));
    (chunks, away)
}

#[test]
fn an_old_replica_stays_while_a_member_is_away() {
    let mut cluster = Cluster::with(4, 3, |config| {
        (config.repair_delay_ms, config.gc_delay_ms) = (20_000, 200_000);
    });
    let began = cluster.now_ms;
    let (chunks, away) = with_an_old_replica(&mut cluster, 1);
    let member = cluster.members(chunks[0]).as_slice()[1];
    cluster.run(began + 205_000 - cluster.now_ms);
    assert!(cluster.server(away).deleted.is_empty(), "it is not old enough");
    cluster.kill(member);
    // The delay ends before the chunk is repaired.
    cluster.run(19_000);
    assert!(cluster.server(away).deleted.is_empty());
    cluster.revive(member, false);
    cluster.run(30_000);
    assert_eq!(cluster.server(away).deleted, chunks);
}

#[test]
fn old_replicas_go_so_many_in_an_hour() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let (chunks, away) = with_an_old_replica(&mut cluster, 400);
    let old = cluster.server(away).replicas.len();
    assert!(old > 280, "{old} of {}", chunks.len());
    cluster.run(30_000);
    assert_eq!(cluster.server(away).deleted.len(), 256);
    let tool = cluster.connect(Role::Tool);
    let status = cluster.ask(tool, &ClusterStatus {}).unwrap();
    assert_eq!(status.deletions_held, old as u64 - 256);
    // What users remove goes all the same.
    let client = cluster.client();
    unlink(&mut cluster, client, "f1");
    cluster.run(10_000);
    assert!(cluster.core.state().tombstones.get(chunks[0]).unwrap().done);
}

#[test]
fn where_disks_are_nearly_full_deletion_does_not_wait_for_its_delay() {
    let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 3_600_000);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    unlink(&mut cluster, client, "f");
    cluster.ask(client.conn, &CloseSession { settled: true }).unwrap();
    let full = place.members[1].server;
    cluster.server_mut(full).free_bytes = Some(cluster.server(full).total_bytes / 11);
    cluster.run(59_000);
    assert!(cluster.servers.iter().all(|server| server.deleted.is_empty()));
    cluster.run(40_000);
    for server in &cluster.servers {
        assert_eq!(server.deleted.len(), usize::from(server.num == full), "{}", server.num);
    }
}

/// A server that was away when a file was deleted is back after the tombstone has been forgotten.
#[test]
fn a_server_that_was_away_for_weeks_stops_nobody() {
    let mut cluster = Cluster::with(4, 3, |config| config.repair_delay_ms = 8_000);
    let (chunks, away) = with_an_old_replica(&mut cluster, 1);
    cluster.kill(away);
    let client = cluster.client();
    unlink(&mut cluster, client, "f1");
    let tombstones = |cluster: &Cluster| cluster.core.state().tombstones.len();
    cluster.until(30_000, |cluster| cluster.core.state().tombstones.get(chunks[0]).is_some_and(|t| t.done));
    cluster.now_ms += 8 * 24 * 3_600_000;
    cluster.until(30_000, |cluster| tombstones(cluster) == 0);
    cluster.revive(away, true);
    cluster.run(10_000);
    assert!(cluster.core.hold().is_none());
    assert!(cluster.server(away).replicas.contains_key(&chunks[0]), "no decision to delete it is left");
}

#[test]
fn an_unknown_replica_is_left_alone() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let place = cluster.create(client, "f", 1).unwrap().opened.first.unwrap();
    // A chunk of the reserved ids that no record names.
    let unknown = dfs_proto::ids::ChunkId(place.chunk().0 + 5);
    let num = cluster.servers[0].num;
    // Its range was another leader's: a power cut may have taken the record back.
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.servers[0].write(unknown, dfs_proto::ids::ChunkVersion(1), dfs_proto::ids::ConfigNum(1), 1, 1);
    cluster.join(0).unwrap();
    cluster.run(30_000);
    assert!(cluster.server(num).replicas.contains_key(&unknown));
    assert!(cluster.core.hold().is_none());
}
