//! Members that their peers report as unresponsive.

use dfs_proto::chunk::Member;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, ServerNum};
use dfs_proto::meta::{
    ChunkPlace, CloseSession, Commit, FailedPlace, MapWrite, Release, SuspectReport, Suspicion,
};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Cluster, RW, commit};

fn members(location: &ChunkPlace) -> Vec<ServerNum> {
    location.members.iter().map(|member| member.server).collect()
}

fn timeout_report(location: &ChunkPlace, member: Member) -> ReportTrouble {
    let Member { server, boot } = member;
    let report = SuspectReport { server, boot, chunk: Some(location.chunk()), what: Suspicion::Silent };
    ReportTrouble { reports: vec![report], failed: Vec::new() }
}

#[test]
fn member_unresponsive_to_its_primary_is_eventually_excluded() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (primary, unresponsive) = (location.members[0], location.members[2]);
    let conn = cluster.server(primary.server).conn;
    let trouble = timeout_report(&location, unresponsive);
    // Meanwhile the client blames the primary, but the primary's report takes precedence.
    let (chunk, version, server) = (location.chunk(), ChunkVersion(1), primary.server);
    let failed = FailedPlace { chunk, version, server, full: false };
    let retry = MapWrite {
        ino: location.capability.ino,
        index: ChunkIndex(0),
        failed: Some(failed),
        only: None,
        acked: None,
        since: None,
    };
    for _ in 0..5 {
        assert_eq!(cluster.meta(location.chunk()).version, ChunkVersion(1));
        cluster.call(conn, &trouble).unwrap();
        cluster.call(client.conn, &retry).unwrap();
        cluster.run(500);
    }
    let meta = cluster.meta(location.chunk());
    assert_eq!(meta.version, ChunkVersion(2));
    assert_eq!(meta.layout.replicas().as_slice(), &members(&location)[..2]);
}

#[test]
fn partition_between_two_servers_delays_only_the_first_exclusion() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let [first, second, third, late] = ["a", "b", "c", "d"].map(|name| cluster.written_file(client, name).1);
    let [one, two, three] = first.members[..] else { panic!("three members") };
    let mut excludes = |location: &ChunkPlace, by: Member, unresponsive: Member, then_ms| {
        let conn = cluster.server(by.server).conn;
        cluster.call(conn, &timeout_report(location, unresponsive)).unwrap();
        cluster.run(then_ms);
        cluster.meta(location.chunk()).version > ChunkVersion(1)
    };
    assert!(!excludes(&first, one, two, 2_000));
    assert!(excludes(&first, one, two, 500));
    assert!(excludes(&second, two, one, 500));
    assert!(!excludes(&third, one, three, 9_000), "this pair has no earlier report");
    assert!(!excludes(&late, one, two, 500), "they may reach each other again");
}

#[test]
fn report_from_a_non_primary_excludes_no_member() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let other = (1..=3).map(ServerNum).find(|num| !members(&location).contains(num)).unwrap();
    let conn = cluster.server(other).conn;
    for _ in 0..8 {
        cluster.call(conn, &timeout_report(&location, location.members[1])).unwrap();
        cluster.run(500);
    }
    assert_eq!(cluster.meta(location.chunk()).version, ChunkVersion(1));
}

#[test]
fn unwritten_chunk_on_dead_servers_is_replaced() {
    let mut cluster = Cluster::new(3, 1);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let location = cluster.map_write(client, ino, 0).unwrap();
    let server = location.members[0].server;
    let request =
        |acked| MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked, since: None };
    let none = Some(ChunkId(0));
    // The chunk stays while its server may return, or until the writer confirms that no write was acknowledged.
    assert_eq!(cluster.call(client.conn, &request(none)).unwrap().chunk(), location.chunk());
    cluster.kill(server);
    cluster.run(10_000);
    for acked in [None, Some(location.chunk()), None, none] {
        assert_eq!(cluster.call(client.conn, &request(acked)), Err(Status::Recovering));
    }
    let other = cluster.call(client.conn, &request(none)).unwrap();
    assert!(other.chunk() > location.chunk() && other.members[0].server != server);
    // A chunk that holds data is not replaced.
    cluster.call(client.conn, &Commit { size_at_least: Some(10), ..commit(ino) }).unwrap();
    let server = other.members[0].server;
    cluster.kill(server);
    cluster.run(10_000);
    for _ in 0..3 {
        assert_eq!(cluster.call(client.conn, &request(none)), Err(Status::Recovering));
    }
    assert_eq!(cluster.members(other.chunk()).as_slice(), [server]);
}

#[test]
fn member_with_a_hung_disk_is_excluded() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let (primary, hangs) = (location.members[0].server, location.members[2]);
    cluster.server_mut(hangs.server).hangs = true;
    let conn = cluster.server(primary).conn;
    cluster.until(10_000, |cluster| {
        cluster.call(conn, &timeout_report(&location, hangs)).unwrap();
        cluster.run(500);
        cluster.map_write(client, attr.ino, 0).is_ok_and(|next| next.capability.version > ChunkVersion(1))
    });
    assert_eq!(cluster.members(location.chunk()).as_slice(), &members(&location)[..2]);
    assert!(!cluster.server(hangs.server).replicas[&location.chunk()].active);
}

#[test]
fn recovery_times_out_a_fenced_member_but_waits_for_an_unfenced_one() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let [stays, slow, dead] = members(&location)[..] else { panic!("three members") };
    cluster.server_mut(slow).fence_timeouts = u32::MAX;
    cluster.kill(dead);
    for _ in 0..120 {
        cluster.run(500);
        assert_eq!(cluster.map_write(client, attr.ino, 0), Err(Status::Recovering));
    }
    let chunk = location.chunk();
    assert_eq!(cluster.members(chunk).len(), 3, "it may still serve the old version");
    // In the next recovery, the member confirms that it has fenced the chunk.
    cluster.server_mut(slow).fence_timeouts = 0;
    cluster.server_mut(slow).hangs = true;
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(25_000);
    assert!(!cluster.meta(chunk).is_active());
    cluster.until(20_000, |cluster| cluster.meta(chunk).is_active());
    assert_eq!(cluster.members(chunk).as_slice(), [stays]);
}

#[test]
fn refusals_after_successive_finalizations_exclude_nobody() {
    let mut cluster = Cluster::with(3, 3, |config| config.close_after_ms = 1_000);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let (chunk, version, server) = (location.chunk(), ChunkVersion(1), location.members[0].server);
    let failed = Some(FailedPlace { chunk, version, server, full: false });
    let retry =
        MapWrite { ino: attr.ino, index: ChunkIndex(0), failed, only: None, acked: None, since: None };
    let release = Release { handles: vec![(attr.ino, Handle(900))], unsettled: Vec::new() };
    cluster.commit_synced(client, &attr, &location, 100);
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    cluster.clients.pop();
    let client = cluster.client();
    for _ in 0..10 {
        cluster.until(4_000, |cluster| !cluster.meta(chunk).open);
        cluster.run(1_000);
        cluster.open(client, attr.ino, 900, RW).unwrap();
        cluster.call(client.conn, &retry).unwrap();
        cluster.commit_synced(client, &attr, &location, 100);
        cluster.call(client.conn, &release).unwrap();
    }
    assert_eq!((cluster.meta(chunk).version, cluster.members(chunk).len()), (version, 3));
}
