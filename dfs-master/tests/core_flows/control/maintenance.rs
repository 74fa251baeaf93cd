//! Servers in maintenance.

use dfs_proto::admin::{DrainServer, MaintainServer, OrderReport, ServerList, ServerReport};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, Handle, ServerNum};
use dfs_proto::meta::{ChunkPlace, Release};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

/// Longer than the repair delay.
const MAINTENANCE_MS: u64 = 60_000;

fn order(cluster: &mut Cluster, server: ServerNum, for_ms: Option<u64>, force: bool) -> OrderReport {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &MaintainServer { server, for_ms, force }).unwrap()
}

fn report(cluster: &mut Cluster, server: ServerNum) -> ServerReport {
    let tool = cluster.connect(Role::Tool);
    let list = cluster.call(tool, &ServerList {}).unwrap().servers;
    list.into_iter().find(|report| report.addr.num == server).unwrap()
}

fn run_with_backfills(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 100 {
        cluster.run(100);
        let all: Vec<ServerNum> = cluster.servers.iter().filter(|s| s.alive).map(|s| s.num).collect();
        all.into_iter().for_each(|server| cluster.complete_backfills(server));
    }
}

fn members(cluster: &Cluster, chunk: ChunkId) -> Vec<ServerNum> {
    cluster.members(chunk).iter().collect()
}

/// Idle files with a goal of three, in a cluster of five servers.
struct IdleFiles {
    cluster: Cluster,
    client: Client,
    chunks: Vec<ChunkId>,
    offline: ServerNum,
}

fn idle_files() -> IdleFiles {
    let mut cluster = Cluster::new(5, 3);
    let client = cluster.client();
    let files: Vec<ChunkPlace> = (0..10).map(|n| cluster.written_file(client, &format!("f{n}")).1).collect();
    let chunks = files.iter().map(ChunkPlace::chunk).collect();
    cluster.run(5_000);
    let offline = files[0].members[1].server;
    IdleFiles { cluster, client, chunks, offline }
}

#[test]
fn replicas_are_kept_during_maintenance() {
    let IdleFiles { mut cluster, client, chunks, offline } = idle_files();
    let before: Vec<Vec<ServerNum>> = chunks.iter().map(|chunk| members(&cluster, *chunk)).collect();
    let outcome = order(&mut cluster, offline, Some(MAINTENANCE_MS), false);
    assert_eq!(outcome, OrderReport::default());
    assert!(report(&mut cluster, offline).maintenance_ms.is_some_and(|left| left <= MAINTENANCE_MS));
    // Chunks that are open for writing exclude the server. The others are unchanged.
    cluster.kill(offline);
    run_with_backfills(&mut cluster, MAINTENANCE_MS - 10_000);
    for (chunk, before) in chunks.iter().zip(&before) {
        let now = members(&cluster, *chunk);
        assert!(now.iter().all(|server| before.contains(server)), "{before:?} became {now:?}");
        assert!(now.len() >= 2);
    }
    // New chunks avoid the server, although it is back.
    cluster.revive(offline, false);
    run_with_backfills(&mut cluster, 1_000);
    let (_, location) = cluster.written_file(client, "new");
    assert!(location.members.iter().all(|member| member.server != offline));
    let end = order(&mut cluster, offline, None, false);
    assert_eq!(end.refused, None);
    run_with_backfills(&mut cluster, 10_000);
    let at_goal = chunks.iter().all(|chunk| members(&cluster, *chunk).len() == 3);
    assert!(at_goal);
    // Its stale replicas are the quickest to backfill, so it regains as many as it can receive at once.
    let has = chunks.iter().filter(|chunk| members(&cluster, **chunk).contains(&offline)).count();
    assert!(has >= 4, "{has}");
    cluster.core.state().check().unwrap();
}

#[test]
fn maintenance_expires_and_repairs_begin() {
    let IdleFiles { mut cluster, chunks, offline, .. } = idle_files();
    order(&mut cluster, offline, Some(MAINTENANCE_MS), false);
    cluster.kill(offline);
    run_with_backfills(&mut cluster, 30_000);
    // A restarted master learns of the maintenance from its log.
    cluster.restart(0);
    cluster.rejoin_all();
    run_with_backfills(&mut cluster, 20_000);
    let left = report(&mut cluster, offline).maintenance_ms.unwrap();
    assert!((5_000..12_000).contains(&left), "{left}");
    let kept = |cluster: &Cluster| chunks.iter().filter(|c| members(cluster, **c).contains(&offline)).count();
    assert!(kept(&cluster) > 0);
    run_with_backfills(&mut cluster, 15_000);
    assert_eq!(report(&mut cluster, offline).maintenance_ms, None);
    run_with_backfills(&mut cluster, 40_000);
    assert_eq!(kept(&cluster), 0);
    for chunk in &chunks {
        assert_eq!(members(&cluster, *chunk).len(), 3);
    }
}

#[test]
fn maintenance_survives_a_checkpoint() {
    let IdleFiles { mut cluster, offline, .. } = idle_files();
    order(&mut cluster, offline, Some(MAINTENANCE_MS), false);
    let hash = cluster.core.state().hash();
    cluster.assert_recovers_to(hash);
    cluster.config.checkpoint_records = 1;
    cluster.restart(0);
    cluster.rejoin_all();
    cluster.run(5_000);
    assert!(cluster.checkpoint.is_some());
    cluster.restart(0);
    assert!(report(&mut cluster, offline).maintenance_ms.is_some());
}

/// Writes a file, and puts its primary into maintenance.
fn primary_in_maintenance(servers: usize, goal: u8) -> (Cluster, ChunkPlace, ServerNum) {
    let mut cluster = Cluster::new(servers, goal);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let offline = location.members[0].server;
    cluster.run(3_000);
    order(&mut cluster, offline, Some(MAINTENANCE_MS), false);
    cluster.run(5_000);
    (cluster, location, offline)
}

#[test]
fn primary_of_an_open_chunk_hands_over_and_is_excluded() {
    let (mut cluster, location, offline) = primary_in_maintenance(5, 3);
    let chunk = location.chunk();
    let now = members(&cluster, chunk);
    assert!(now.len() == 2 && !now.contains(&offline), "{now:?}");
    assert_eq!(report(&mut cluster, offline).stake.unwrap().leads, 0);
    // Stopping the server does not change the chunk.
    let config = cluster.meta(chunk).config;
    cluster.kill(offline);
    run_with_backfills(&mut cluster, 40_000);
    assert_eq!((members(&cluster, chunk), cluster.meta(chunk).config), (now, config));
}

#[test]
fn primary_of_two_replicas_hands_over_and_stays() {
    let (cluster, location, offline) = primary_in_maintenance(4, 2);
    assert_eq!(members(&cluster, location.chunk()), [location.members[1].server, offline]);
}

#[test]
fn chunk_created_during_maintenance_is_finalized_below_its_goal() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    order(&mut cluster, ServerNum(3), Some(600_000), false);
    let created = cluster.create(client, "f", 7).unwrap();
    let (attr, location) = (created.opened.attr, created.opened.first.unwrap());
    cluster.write(&location, 1, 11);
    cluster.commit_synced(client, &attr, &location, 10_000);
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(7))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(60_000);
    let meta = cluster.meta(location.chunk());
    assert!(
        meta.layout.replicas().len() == 2 && !meta.open,
        "it is closed with the two that there are: {meta:?}"
    );
    assert!(order(&mut cluster, ServerNum(3), None, false).refused.is_none());
    run_with_backfills(&mut cluster, 10_000);
    assert_eq!(members(&cluster, location.chunk()).len(), 3);
}

#[test]
fn maintenance_of_a_sole_holder_needs_force() {
    let IdleFiles { mut cluster, chunks, offline, .. } = idle_files();
    // All other holders of the first chunk are down, and their leases have expired.
    let others: Vec<ServerNum> = members(&cluster, chunks[0]).into_iter().filter(|s| *s != offline).collect();
    for server in &others {
        cluster.kill(*server);
    }
    cluster.run(15_000);
    let why = order(&mut cluster, offline, Some(MAINTENANCE_MS), false).refused.unwrap();
    assert!(
        why.contains("only available replica") && why.contains("drain") && why.contains("--force"),
        "{why}"
    );
    assert_eq!(report(&mut cluster, offline).maintenance_ms, None);
    let forced = order(&mut cluster, offline, Some(MAINTENANCE_MS), true);
    assert!(forced.refused.is_none() && forced.notes[0].contains("unreadable"), "{forced:?}");
}

#[test]
fn chunk_with_too_few_live_replicas_is_repaired_during_maintenance() {
    let IdleFiles { mut cluster, chunks, offline, .. } = idle_files();
    let other = members(&cluster, chunks[0]).into_iter().find(|server| *server != offline).unwrap();
    order(&mut cluster, offline, Some(600_000), false);
    cluster.kill(offline);
    run_with_backfills(&mut cluster, 20_000);
    // A second server dies.
    cluster.kill(other);
    run_with_backfills(&mut cluster, 60_000);
    let now: Vec<ServerNum> = members(&cluster, chunks[0]);
    let up = now.iter().filter(|server| **server != offline && **server != other).count();
    assert!(up >= 2, "a write needs two: {now:?}");
}

#[test]
fn invalid_maintenance_requests_are_refused_with_a_reason() {
    let IdleFiles { mut cluster, offline, .. } = idle_files();
    let refused = |cluster: &mut Cluster, for_ms| order(cluster, offline, for_ms, false).refused.unwrap();
    assert!(refused(&mut cluster, None).contains("not in maintenance"));
    assert!(refused(&mut cluster, Some(0)).contains("between a second and a week"));
    assert!(refused(&mut cluster, Some(u64::MAX)).contains("between a second and a week"));
    let tool = cluster.connect(Role::Tool);
    let unknown = MaintainServer { server: ServerNum(99), for_ms: Some(1000), force: false };
    assert_eq!(cluster.call(tool, &unknown), Err(Status::NotFound));
    order(&mut cluster, offline, Some(MAINTENANCE_MS), false);
    // The server will not return after all.
    cluster.call(tool, &DrainServer { server: offline, drain: true, force: true, disk: None }).unwrap();
    assert_eq!(report(&mut cluster, offline).maintenance_ms, None);
    assert!(refused(&mut cluster, Some(1000)).contains("is being drained"));
}

#[test]
fn safety_check_sees_what_has_changed_since_the_last_scan() {
    let mut cluster = Cluster::new(3, 1);
    cluster.run(5_000);
    let chunk = cluster.idle_files("f", 1)[0];
    let holder = members(&cluster, chunk)[0];
    let refused = order(&mut cluster, holder, Some(MAINTENANCE_MS), false).refused.unwrap();
    assert!(refused.contains("the only available replica of 1 chunk"), "{refused}");
}

#[test]
fn second_holder_cannot_follow_the_first_into_maintenance() {
    // With short slices, the servers have too many chunks to count at once.
    for (scan_slice, words) in [(4096, "the only available replica"), (1, "still scanning")] {
        let mut cluster = Cluster::with(4, 2, |config| config.scan_slice = scan_slice);
        let chunk = cluster.finalized_files("f", 40)[0];
        cluster.run(10_000);
        let [first, second] = members(&cluster, chunk)[..] else { panic!() };
        assert_eq!(order(&mut cluster, first, Some(MAINTENANCE_MS), false).refused, None);
        let refused = order(&mut cluster, second, Some(MAINTENANCE_MS), false).refused.unwrap();
        assert!(refused.contains(words), "{refused}");
        cluster.run(10_000);
        let refused = order(&mut cluster, second, Some(MAINTENANCE_MS), false).refused.unwrap();
        assert!(refused.contains("the only available replica"), "{refused}");
    }
}

#[test]
fn count_from_before_another_servers_restart_allows_no_maintenance() {
    let mut cluster = Cluster::with(4, 2, |config| config.scan_slice = 1);
    let chunk = cluster.finalized_files("f", 40)[0];
    cluster.run(10_000);
    let [first, second] = members(&cluster, chunk)[..] else { panic!() };
    cluster.kill(first);
    cluster.revive(first, false);
    cluster.heartbeat(cluster.at(first)).unwrap();
    let refused = order(&mut cluster, second, Some(MAINTENANCE_MS), false).refused.unwrap();
    assert!(refused.contains("still scanning"), "{refused}");
    cluster.run(30_000);
    assert_eq!(order(&mut cluster, second, Some(MAINTENANCE_MS), false).refused, None);
}
