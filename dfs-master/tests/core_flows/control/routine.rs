//! The event log, server removal and replacement, and the deletion of unknown replicas.

use dfs_master::core::ConnId;
use dfs_proto::admin::{ClusterStatus, DeleteUnknown, EVENTS_MAX, Events, Policy, RemoveServer, ServerList};
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum};
use dfs_proto::meta::{FailedPlace, MapWrite};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Cluster, now_at, set_size};
use crate::fake::FakeServer;

fn admin_call<R: Request>(cluster: &mut Cluster, request: &R) -> R::Reply {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, request).unwrap()
}

fn count(cluster: &mut Cluster, kind: &str) -> usize {
    admin_call(cluster, &Events { most: u32::MAX }).events.iter().filter(|event| event.kind == kind).count()
}

/// Starts a new server with the first server's name.
fn add_namesake(cluster: &mut Cluster, tcp: &str) -> ServerNum {
    let at = cluster.servers.len();
    cluster.servers.push(FakeServer {
        name: "server1".into(),
        tcp: tcp.into(),
        ..FakeServer::new(9, ConnId(0))
    });
    cluster.join(at).unwrap();
    cluster.servers[at].num
}

#[test]
fn events_are_bounded_escaped_and_survive_a_snapshot() {
    let mut cluster = Cluster::new(1, 1);
    cluster.servers[0].name = "é\n\x1b".repeat(500);
    for _ in 0..EVENTS_MAX {
        admin_call(&mut cluster, &Policy { max_replicas: Some(99), ..Policy::default() });
    }
    cluster.restart_from_checkpoint();
    let events = &cluster.core.state().events;
    assert_eq!(events.len(), EVENTS_MAX as usize);
    assert!(events[0].message.starts_with("policy set max-replicas=99: refused"), "{:?}", events[0]);
    assert!(events.iter().any(|event| event.message.contains('é')));
    assert!(
        events.iter().all(|event| event.message.len() < 700 && !event.message.contains(char::is_control))
    );
}

#[test]
fn hold_distinguishes_waiting_from_down_and_logs_nothing() {
    let mut cluster = Cluster::new(2, 1);
    cluster.restart(0);
    cluster.servers[0].max_meta_index = LogIndex(1_000_000);
    let logged = cluster.entries.len();
    cluster.servers.iter_mut().for_each(|server| server.alive = false);
    for _ in 0..20 {
        assert_eq!(cluster.join(0), Err(Status::Behind));
        cluster.run(1_000);
    }
    let servers = admin_call(&mut cluster, &ServerList {}).servers;
    assert!(servers[0].waiting && !servers[1].waiting);
    assert_eq!((count(&mut cluster, "hold"), count(&mut cluster, "server-down")), (1, 1));
    assert_eq!(cluster.entries.len(), logged);
}

#[test]
fn mistaken_replacement_loses_nothing() {
    let (mut cluster, old) = (Cluster::new(1, 1), ServerNum(1));
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 4096);
    cluster.kill(old);
    cluster.run(10_000);
    let refused = admin_call(&mut cluster, &RemoveServer { server: old, force: false }).refused;
    assert!(refused.unwrap().contains("no other server has"));
    let new = add_namesake(&mut cluster, "10.0.0.1:7000");
    cluster.run(60_000);
    cluster.kill(new);
    cluster.restart_from_checkpoint();
    assert!(admin_call(&mut cluster, &ServerList {}).servers[0].removed);
    cluster.revive(old, false);
    cluster.run(20_000);
    let servers = admin_call(&mut cluster, &ServerList {}).servers;
    assert!(servers.len() == 1 && servers[0].addr.num == old && !servers[0].draining, "{servers:?}");
    assert!(cluster.server(old).replicas[&location.chunk()].active);
}

#[test]
fn second_server_on_a_host_is_not_a_replacement() {
    let mut cluster = Cluster::new(1, 1);
    add_namesake(&mut cluster, "10.0.0.1:7001");
    cluster.run(3_000);
    cluster.kill(ServerNum(1));
    cluster.run(30_000);
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(30_000);
    assert_eq!(count(&mut cluster, "server-replaced"), 0);
}

#[test]
fn only_listed_unknown_chunks_are_deleted() {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let live = cluster.written_file(client, "live").1.chunk();
    let logged = cluster.entries.len();
    let [listed, _unlisted] = ["a", "b"].map(|name| cluster.written_file(client, name).1.chunk());
    cluster.kill(ServerNum(2));
    cluster.restart(cluster.entries.len() - logged);
    cluster.rejoin_all();
    let request =
        DeleteUnknown { chunks: vec![live, listed, listed, ChunkId(live.0 + 70_000)], force: false };
    assert!(admin_call(&mut cluster, &request).refused.unwrap().contains("server2 (s2) is not up"));
    cluster.revive(ServerNum(2), false);
    cluster.run(10_000);
    for _ in 0..2 {
        assert_eq!(admin_call(&mut cluster, &request).refused, None);
    }
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(15_000);
    assert!(
        cluster.servers.iter().all(|server| server.deleted.contains(&listed) && server.replicas.len() == 2)
    );
    let status = admin_call(&mut cluster, &ClusterStatus {});
    assert_eq!((status.tombstones, status.replicas_unknown, status.data.deleting_chunks), (1, 2, 0));
}

fn messages(cluster: &mut Cluster, kind: &str) -> Vec<String> {
    let events = admin_call(cluster, &Events { most: u32::MAX }).events;
    events.into_iter().filter(|event| event.kind == kind).map(|event| event.message).collect()
}

pub(crate) fn stalls(cluster: &Cluster) -> Vec<String> {
    let stalls = cluster.core.stalled_writes(now_at(cluster.now_ms).mono, 0);
    stalls.map(|stall| format!("{} {}", stall.op, stall.reason)).collect()
}

/// Repeats a request for 12 s, and expects one row in `dfs ops` and one further event.
fn assert_waits(cluster: &mut Cluster, row: &str, words: &str, mut request: impl FnMut(&mut Cluster)) {
    let before = count(cluster, "writes-waiting");
    for _ in 0..12 {
        cluster.run(1_000);
        request(cluster);
    }
    assert_eq!(stalls(cluster), [row]);
    let events = messages(cluster, "writes-waiting");
    assert!(events.len() == before + 1 && events[before].contains(words), "{events:?}");
}

#[test]
fn write_that_waits_for_more_servers_or_a_repair_is_reported() {
    let mut cluster = Cluster::new(2, 3);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    let write =
        |index| move |cluster: &mut Cluster| _ = cluster.map_write(client, attr.ino, index).unwrap_err();
    cluster.kill(place.members[1].server);
    let words = "a write to /f waits for chunk servers: at least 2 must be in service for its goal of 3";
    assert_waits(&mut cluster, "MapWrite too-few-servers", words, write(1));
    cluster.run(2_100);
    assert_eq!(stalls(&cluster), [""; 0], "the writer has given up");

    cluster.until(60_000, |cluster| cluster.map_write(client, attr.ino, 0).err() == Some(Status::NoServers));
    cluster.add_server(9, &[]);
    assert_waits(&mut cluster, "MapWrite chunk-repair", "has 2 replicas again", write(0));
    cluster.complete_backfills(place.members[0].server);
    cluster.until(60_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
    assert_eq!(stalls(&cluster), [""; 0]);
}

#[test]
fn changes_that_wait_for_the_server_of_their_chunk_are_reported() {
    let mut cluster = Cluster::new(1, 1);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &place, 5_000);
    let (ino, server, version) = (attr.ino, place.members[0].server, place.capability.version);
    let failed = Some(FailedPlace { chunk: place.chunk(), version, server, full: false });
    let again = MapWrite { ino, index: ChunkIndex(0), failed, only: None, acked: None, since: None };
    assert_waits(&mut cluster, "MapWrite unresponsive-server", "keeps failing on server1", |cluster| {
        cluster.call(client.conn, &again).unwrap();
    });
    cluster.kill(server);
    cluster.run(30_000);
    let words = "for the recovery of its chunk on server1";
    assert_waits(&mut cluster, "MapWrite chunk-recovery", words, |cluster| {
        cluster.map_write(client, ino, 0).unwrap_err();
    });
    cluster.run(60_000);
    assert_waits(&mut cluster, "Setattr chunk-recovery", words, |cluster| {
        cluster.call(client.conn, &set_size(ino, 10)).unwrap_err();
    });
}

fn finish_repair(cluster: &mut Cluster) {
    cluster.until(120_000, |cluster| {
        let alive: Vec<ServerNum> = cluster.servers.iter().filter(|it| it.alive).map(|it| it.num).collect();
        alive.into_iter().for_each(|server| cluster.complete_backfills(server));
        count(cluster, "repair-finished") > 0
    });
}

#[test]
fn repair_that_spans_a_restart_has_one_start_and_one_end() {
    // The repair either has copies left for the next leader, or not.
    for is_complete in [false, true] {
        let mut cluster = Cluster::new(3, 2);
        let chunk = cluster.finalized_files("f", 1)[0];
        let members = cluster.members(chunk);
        cluster.kill(members.as_slice()[1]);
        cluster.until(120_000, |cluster| {
            cluster.core.state().events.iter().any(|it| it.kind == "repair-started")
        });
        if is_complete {
            cluster.complete_backfills(members.as_slice()[0]);
        }
        cluster.restart(0);
        cluster.rejoin_all();
        finish_repair(&mut cluster);
        assert_eq!(cluster.members(chunk).len(), 2);
        cluster.restart(0);
        cluster.rejoin_all();
        cluster.run(30_000);
        assert_eq!((count(&mut cluster, "repair-started"), count(&mut cluster, "repair-finished")), (1, 1));
    }
}

#[test]
fn start_of_a_repair_counts_no_chunks_of_servers_that_may_yet_register() {
    let mut cluster = Cluster::new(4, 2);
    let chunks = cluster.finalized_files("f", 20);
    let late = cluster.members(chunks[0]).as_slice()[0];
    let short = chunks.into_iter().find(|chunk| !cluster.members(*chunk).contains(late)).unwrap();
    cluster.kill(late);
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(15_000);
    assert!(admin_call(&mut cluster, &ClusterStatus {}).chunks_below_goal > 1);
    let conn = cluster.server(cluster.members(short).as_slice()[0]).conn;
    cluster.call(conn, &ReportTrouble { reports: Vec::new(), failed: vec![short] }).unwrap();
    cluster.run(3_000);
    assert_eq!(messages(&mut cluster, "repair-started"), ["repair started: at least 1 chunk below goal"]);
}
