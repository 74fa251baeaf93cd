//! Members of whom others say that they do not answer.

use dfs_proto::chunk::Member;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, ChunkVersion, ServerNum};
use dfs_proto::meta::{ChunkPlace, Commit, FailedPlace, MapWrite, SuspectReport, Suspicion};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Cluster, commit};

fn members(place: &ChunkPlace) -> Vec<ServerNum> {
    place.members.iter().map(|member| member.server).collect()
}

fn is_silent(place: &ChunkPlace, member: Member) -> ReportTrouble {
    let Member { server, boot } = member;
    let report = SuspectReport { server, boot, chunk: Some(place.chunk()), what: Suspicion::Silent };
    ReportTrouble { reports: vec![report], failed: Vec::new() }
}

#[test]
fn a_member_silent_to_its_primary_is_excluded_in_the_end() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let (primary, silent) = (place.members[0], place.members[2]);
    let conn = cluster.server(primary.server).conn;
    let trouble = is_silent(&place, silent);
    // The client blames the primary meanwhile; the primary's own word counts for more.
    let (chunk, version, server) = (place.chunk(), ChunkVersion(1), primary.server);
    let failed = FailedPlace { chunk, version, server, full: false };
    let retry = MapWrite {
        ino: place.capability.ino,
        index: ChunkIndex(0),
        failed: Some(failed),
        only: None,
        acked: None,
        since: None,
    };
    for _ in 0..5 {
        assert_eq!(cluster.meta(place.chunk()).version, ChunkVersion(1));
        cluster.ask(conn, &trouble).unwrap();
        cluster.ask(client.conn, &retry).unwrap();
        cluster.run(500);
    }
    let meta = cluster.meta(place.chunk());
    assert_eq!(meta.version, ChunkVersion(2));
    assert_eq!(meta.layout.replicas().as_slice(), &members(&place)[..2]);
}

#[test]
fn two_servers_that_do_not_reach_each_other_are_waited_for_once() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let [first, second, third, late] = ["a", "b", "c", "d"].map(|name| cluster.written_file(client, name).1);
    let [one, two, three] = first.members[..] else { panic!("three members") };
    let mut excludes = |place: &ChunkPlace, by: Member, silent: Member, then_ms| {
        let conn = cluster.server(by.server).conn;
        cluster.ask(conn, &is_silent(place, silent)).unwrap();
        cluster.run(then_ms);
        cluster.meta(place.chunk()).version > ChunkVersion(1)
    };
    assert!(!excludes(&first, one, two, 2_000));
    assert!(excludes(&first, one, two, 500));
    assert!(excludes(&second, two, one, 500));
    assert!(!excludes(&third, one, three, 9_000), "nothing is known of these two");
    assert!(!excludes(&late, one, two, 500), "they may reach each other again");
}

#[test]
fn who_leads_a_chunk_no_more_has_nobody_excluded() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let other = (1..=3).map(ServerNum).find(|num| !members(&place).contains(num)).unwrap();
    let conn = cluster.server(other).conn;
    for _ in 0..8 {
        cluster.ask(conn, &is_silent(&place, place.members[1])).unwrap();
        cluster.run(500);
    }
    assert_eq!(cluster.meta(place.chunk()).version, ChunkVersion(1));
}

#[test]
fn a_new_chunk_whose_servers_are_gone_makes_room_for_another() {
    let mut cluster = Cluster::new(3, 1);
    let client = cluster.client();
    let ino = cluster.create(client, "f", 1).unwrap().opened.attr.ino;
    let place = cluster.map_write(client, ino, 0).unwrap();
    let server = place.members[0].server;
    let ask = |acked| MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked, since: None };
    let none = Some(ChunkId(0));
    // While it may come back, and without its writer's word, the chunk stays.
    assert_eq!(cluster.ask(client.conn, &ask(none)).unwrap().chunk(), place.chunk());
    cluster.kill(server);
    cluster.run(10_000);
    for acked in [None, Some(place.chunk()), None, none] {
        assert_eq!(cluster.ask(client.conn, &ask(acked)), Err(Status::Recovering));
    }
    let other = cluster.ask(client.conn, &ask(none)).unwrap();
    assert!(other.chunk() > place.chunk() && other.members[0].server != server);
    // One that holds something is waited for.
    cluster.ask(client.conn, &Commit { size_at_least: Some(10), ..commit(ino) }).unwrap();
    let server = other.members[0].server;
    cluster.kill(server);
    cluster.run(10_000);
    for _ in 0..3 {
        assert_eq!(cluster.ask(client.conn, &ask(none)), Err(Status::Recovering));
    }
    assert_eq!(cluster.members(other.chunk()).as_slice(), [server]);
}

#[test]
fn a_chunk_goes_on_without_a_member_whose_disk_hangs() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    let (primary, hangs) = (place.members[0].server, place.members[2]);
    cluster.server_mut(hangs.server).hangs = true;
    let conn = cluster.server(primary).conn;
    cluster.until(10_000, |cluster| {
        cluster.ask(conn, &is_silent(&place, hangs)).unwrap();
        cluster.run(500);
        cluster.map_write(client, attr.ino, 0).is_ok_and(|next| next.capability.version > ChunkVersion(1))
    });
    assert_eq!(cluster.members(place.chunk()).as_slice(), &members(&place)[..2]);
    assert!(!cluster.server(hangs.server).replicas[&place.chunk()].active);
}

#[test]
fn a_disk_that_only_may_hang_is_given_time_and_a_server_that_says_nothing_all_of_it() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    let [stays, slow, dead] = members(&place)[..] else { panic!("three members") };
    cluster.server_mut(slow).deaf = u32::MAX;
    cluster.kill(dead);
    for _ in 0..120 {
        cluster.run(500);
        assert_eq!(cluster.map_write(client, attr.ino, 0), Err(Status::Recovering));
    }
    let chunk = place.chunk();
    assert_eq!(cluster.members(chunk).len(), 3, "it may serve the old version for all that is known");
    // Another recovery, of which it says that it has fenced the chunk.
    cluster.server_mut(slow).deaf = 0;
    cluster.server_mut(slow).hangs = true;
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(25_000);
    assert!(!cluster.meta(chunk).is_active());
    cluster.until(20_000, |cluster| cluster.meta(chunk).is_active());
    assert_eq!(cluster.members(chunk).as_slice(), [stays]);
}
