//! Members whose disks refuse writes. The chunk is reconfigured once, if other servers are available. Otherwise its
//! writer gets an error, and its data stays readable.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{Handle, ServerNum};
use dfs_proto::meta::{Attr, ChunkPlace, MapRead, MapWrite, Setattr, SuspectReport, Suspicion};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, set_size};

fn report(cluster: &mut Cluster, location: &ChunkPlace, server: ServerNum, what: Suspicion) {
    let (conn, boot) = (cluster.server(server).conn, cluster.server(server).boot);
    let report = SuspectReport { server, boot, chunk: Some(location.chunk()), what };
    cluster.call(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
}

/// Reports that a sync failed on the server's disk, and that it refused a write to the chunk.
fn refuses(cluster: &mut Cluster, location: &ChunkPlace, server: ServerNum) {
    cluster.server_mut(server).read_only = true;
    cluster.heartbeat(cluster.at(server));
    report(cluster, location, server, Suspicion::ReadOnly);
}

fn failed(cluster: &mut Cluster, location: &ChunkPlace, server: ServerNum) {
    let conn = cluster.server(server).conn;
    cluster.call(conn, &ReportTrouble { reports: Vec::new(), failed: vec![location.chunk()] }).unwrap();
}

fn members(cluster: &Cluster, location: &ChunkPlace) -> Vec<ServerNum> {
    cluster.members(location.chunk()).iter().collect()
}

fn read(cluster: &mut Cluster, client: Client, attr: &Attr) -> Result<usize, Status> {
    let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    cluster.call(client.conn, &read).map(|map| map.places[0].members.len())
}

#[test]
fn read_only_member_is_excluded() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let [primary, other] = members(&cluster, &location)[..] else { panic!("two members") };
    refuses(&mut cluster, &location, primary);
    cluster.until(5_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
    assert_eq!(members(&cluster, &location), [other]);
}

#[test]
fn late_report_about_an_earlier_incarnation_is_ignored() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let [primary, other] = members(&cluster, &location)[..] else { panic!("two members") };
    let boot = cluster.server(other).boot;
    cluster.kill(other);
    cluster.revive(other, false);
    cluster.until(20_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
    let conn = cluster.server(other).conn;
    let what = Suspicion::ReadOnly;
    let late = SuspectReport { server: other, boot, chunk: Some(location.chunk()), what };
    cluster.call(conn, &ReportTrouble { reports: vec![late], failed: Vec::new() }).unwrap();
    cluster.run(1_000);
    let both = members(&cluster, &location);
    assert!(both.contains(&primary) && both.contains(&other), "{both:?}");
    assert!(cluster.map_write(client, attr.ino, 0).is_ok());
}

#[test]
fn writer_fails_without_repeated_recoveries_if_no_server_is_writable() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 10_000);
    let all = members(&cluster, &location);
    // Both disks fail before the master reacts.
    cluster.server_mut(all[0]).read_only = true;
    refuses(&mut cluster, &location, all[1]);
    refuses(&mut cluster, &location, all[0]);
    cluster.until(5_000, |cluster| cluster.map_write(client, attr.ino, 0) == Err(Status::DiskFailed));
    let version = cluster.meta(location.chunk()).version;
    for _ in 0..20 {
        let last = members(&cluster, &location);
        last.iter().for_each(|server| refuses(&mut cluster, &location, *server));
        cluster.run(2_000);
        assert_eq!(cluster.map_write(client, attr.ino, 0), Err(Status::DiskFailed));
    }
    assert_eq!(cluster.meta(location.chunk()).version, version, "recovered again and again");
    assert!(read(&mut cluster, client, &attr).unwrap() > 0, "it can be read");
    // A truncation inside the chunk is refused before its intent is logged, because it could never complete.
    let truncate = Setattr { handle: Some(Handle(1)), ..set_size(attr.ino, 100) };
    assert_eq!(cluster.call(client.conn, &truncate), Err(Status::DiskFailed));
    // After a restart, the servers' disks are writable again.
    for server in members(&cluster, &location) {
        cluster.kill(server);
        cluster.server_mut(server).read_only = false;
        cluster.revive(server, false);
    }
    cluster.until(20_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
}

#[test]
fn chunk_moves_to_a_writable_server() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let all = members(&cluster, &location);
    cluster.server_mut(all[0]).read_only = true;
    refuses(&mut cluster, &location, all[1]);
    refuses(&mut cluster, &location, all[0]);
    cluster.until(30_000, |cluster| {
        let primary = members(cluster, &location)[0];
        cluster.finish_learners(primary);
        cluster.map_write(client, attr.ino, 0).is_ok()
    });
    let now = members(&cluster, &location);
    assert!(now.len() == 1 && !all.contains(&now[0]), "{now:?} of {all:?}");
}

#[test]
fn chunk_on_failed_disks_fails_reads_and_writes() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let all = members(&cluster, &location);
    for server in &all {
        cluster.server_mut(*server).replicas.get_mut(&location.chunk()).unwrap().failed = true;
    }
    failed(&mut cluster, &location, all[0]);
    failed(&mut cluster, &location, all[1]);
    cluster.run(5_000);
    let version = cluster.meta(location.chunk()).fence();
    // The writer reports an acknowledged write, because a chunk without one could simply be replaced.
    let acked = Some(location.chunk());
    let request =
        MapWrite { ino: attr.ino, index: ChunkIndex(0), failed: None, only: None, acked, since: None };
    assert_eq!(cluster.call(client.conn, &request), Err(Status::DiskFailed));
    assert_eq!(read(&mut cluster, client, &attr), Err(Status::DiskFailed));
    cluster.run(60_000);
    assert_eq!(cluster.meta(location.chunk()).fence(), version, "recovered again and again");
}

#[test]
fn stranded_replicas_move_without_dropping_below_the_goal() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let locations: Vec<ChunkPlace> =
        (0..8).map(|n| cluster.written_file(client, &format!("f{n}")).1).collect();
    let broken = ServerNum(2);
    let held: Vec<&ChunkPlace> =
        locations.iter().filter(|location| members(&cluster, location).contains(&broken)).collect();
    // Half of the server's replicas are on its failed disk.
    let (stranded, healthy) = held.split_at(held.len() / 2);
    assert!(stranded.len() > 1 && stranded.iter().any(|location| members(&cluster, location)[0] == broken));
    stranded.iter().for_each(|location| report(&mut cluster, location, broken, Suspicion::Stranded));
    for _ in 0..300 {
        cluster.run(100);
        (1..=4).for_each(|server| cluster.complete_backfills(ServerNum(server)));
        assert!(locations.iter().all(|location| members(&cluster, location).len() >= 3), "I15");
    }
    for location in stranded {
        let now = members(&cluster, location);
        assert!(now.len() == 3 && !now.contains(&broken), "{now:?}");
    }
    healthy.iter().for_each(|location| assert!(members(&cluster, location).contains(&broken)));
    // The server has another disk, which accepts new replicas.
    let new = (0..8).map(|n| cluster.written_file(client, &format!("new{n}")).1);
    let new: Vec<ChunkPlace> = new.collect();
    assert!(new.iter().any(|location| members(&cluster, location).contains(&broken)));
    // The next incarnation has a healthy disk, and reports about the previous one are ignored.
    let before = cluster.server(broken).boot;
    cluster.kill(broken);
    cluster.revive(broken, false);
    cluster.run(20_000);
    let conn = cluster.server(broken).conn;
    let what = Suspicion::Stranded;
    let late = SuspectReport { server: broken, boot: before, chunk: Some(healthy[0].chunk()), what };
    cluster.call(conn, &ReportTrouble { reports: vec![late], failed: Vec::new() }).unwrap();
    cluster.run(20_000);
    assert!(members(&cluster, healthy[0]).contains(&broken));
}

#[test]
fn unsynced_chunk_lost_on_all_disks_restarts_empty_after_reboots() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let all = members(&cluster, &location);
    // The servers reboot before a recovery completes.
    all.iter().for_each(|server| cluster.server_mut(*server).fence_timeouts = 100);
    all.iter().for_each(|server| failed(&mut cluster, &location, *server));
    for server in &all {
        cluster.kill(*server);
        cluster.server_mut(*server).fence_timeouts = 0;
        cluster.server_mut(*server).replicas.remove(&location.chunk());
        cluster.revive(*server, true);
    }
    cluster.until(60_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
    assert!(!members(&cluster, &location).is_empty());
}
