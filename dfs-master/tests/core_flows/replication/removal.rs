//! Graceful replica removal while reads and writes continue.

use dfs_master::core::Input;
use dfs_proto::admin::{ClusterStatus, DrainServer, ServerList, ServerReport};
use dfs_proto::conn::Role;
use dfs_proto::ids::{ChunkId, ConfigNum, Ino, ServerNum};
use dfs_proto::meta::{ChunkPlace, MapRead, MapWrite};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster};

fn drain(cluster: &mut Cluster, server: ServerNum, drain: bool) -> Result<(), Status> {
    let tool = cluster.connect(Role::Tool);
    let report = cluster.call(tool, &DrainServer { server, drain, force: true, disk: None })?;
    report.refused.map_or(Ok(()), |_why| Err(Status::NoServers))
}

/// Tries a drain without `force`, and returns the refusal, if any.
fn refused(cluster: &mut Cluster, server: ServerNum) -> Option<String> {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &DrainServer { server, drain: true, force: false, disk: None }).unwrap().refused
}

fn report(cluster: &mut Cluster, server: ServerNum) -> ServerReport {
    let tool = cluster.connect(Role::Tool);
    let list = cluster.call(tool, &ServerList {}).unwrap().servers;
    list.into_iter().find(|report| report.addr.num == server).unwrap()
}

fn nums(location: &ChunkPlace) -> Vec<ServerNum> {
    location.members.iter().map(|member| member.server).collect()
}

fn read_location(cluster: &mut Cluster, client: Client, ino: Ino) -> ChunkPlace {
    let map =
        cluster.call(client.conn, &MapRead { ino, first: ChunkIndex(0), count: 1, follow: None }).unwrap();
    map.places[0].clone()
}

/// Lets time pass, and completes backfills at once.
fn run_with_backfills(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 100 {
        cluster.run(100);
        let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
        all.into_iter().for_each(|server| cluster.complete_backfills(server));
    }
}

/// A file whose chunk has a secondary that is being drained, and that does not reply to the withdrawal.
struct PendingRemoval {
    cluster: Cluster,
    client: Client,
    ino: Ino,
    chunk: ChunkId,
    drained: ServerNum,
}

fn pending_removal(ms: u64) -> PendingRemoval {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let drained = location.members[1].server;
    cluster.server_mut(drained).ignores_withdraw = true;
    drain(&mut cluster, drained, true).unwrap();
    run_with_backfills(&mut cluster, ms);
    PendingRemoval { cluster, client, ino: attr.ino, chunk: location.chunk(), drained }
}

#[test]
fn drain_moves_all_chunks_without_dropping_below_the_goal() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let mut files = Vec::new();
    for n in 0..12 {
        files.push(cluster.written_file(client, &format!("f{n}")).1.chunk());
    }
    let drained = ServerNum(2);
    let had = report(&mut cluster, drained).replicas;
    assert!(had > 3, "{had}");
    drain(&mut cluster, drained, true).unwrap();
    for _ in 0..300 {
        run_with_backfills(&mut cluster, 100);
        for chunk in &files {
            let meta = cluster.meta(*chunk);
            assert!(meta.layout.replicas().len() >= 3, "I15: {meta:?}");
        }
    }
    for chunk in &files {
        let meta = cluster.meta(*chunk);
        assert!(
            meta.is_active()
                && meta.layout.replicas().len() == 3
                && !meta.layout.replicas().contains(drained),
            "{meta:?}"
        );
        assert!(!cluster.server(drained).replicas.get(chunk).is_some_and(|replica| replica.active));
        for server in meta.layout.replicas().iter() {
            assert!(cluster.server(server).replicas[chunk].active);
        }
    }
    let after = report(&mut cluster, drained);
    assert!(after.draining && after.replicas == 0, "{after:?}");
    // The server gets no new chunks until it is undrained.
    let (_, location) = cluster.written_file(client, "new");
    assert!(!nums(&location).contains(&drained));
    drain(&mut cluster, drained, false).unwrap();
    assert!(!report(&mut cluster, drained).draining);
}

/// Returns the tenths of a second that it takes to drain one of four servers. Each backfill takes up to a second.
fn time_to_drain(service_us: u32) -> u64 {
    let mut cluster = Cluster::new(4, 2);
    let client = cluster.client();
    for n in 0..12 {
        cluster.written_file(client, &format!("f{n}"));
    }
    cluster.servers.iter_mut().for_each(|server| server.load.service_p50_us = service_us);
    cluster.run(2_000);
    drain(&mut cluster, ServerNum(2), true).unwrap();
    (1..)
        .find(|time| {
            cluster.run(100);
            if time % 10 == 0 {
                run_with_backfills(&mut cluster, 100);
            }
            assert!(*time < 3_000, "{:?}", report(&mut cluster, ServerNum(2)));
            report(&mut cluster, ServerNum(2)).replicas == 0
        })
        .unwrap()
}

#[test]
fn drain_slows_down_under_application_load() {
    let (idle, used) = (time_to_drain(0), time_to_drain(100));
    assert!((idle + idle / 3..4 * idle).contains(&used), "{idle} tenths of a second, and {used} under load");
}

#[test]
fn member_is_removed_only_after_it_confirms_the_withdrawal() {
    let PendingRemoval { mut cluster, client, ino, chunk, drained } = pending_removal(8_000);
    let meta = cluster.meta(chunk);
    assert_eq!(
        (meta.leaving, meta.layout.replicas().len()),
        (Some(drained), 4),
        "the choice is in the log: {meta:?}"
    );
    assert!(
        !nums(&read_location(&mut cluster, client, ino)).contains(&drained),
        "readers avoid the leaving member"
    );
    // Writes continue: the primary holds back any that the leaving member refuses.
    let write = MapWrite { ino, index: ChunkIndex(0), failed: None, only: None, acked: None, since: None };
    assert!(cluster.call(client.conn, &write).is_ok());
    cluster.server_mut(drained).ignores_withdraw = false;
    cluster.run(6_000);
    let meta = cluster.meta(chunk);
    assert!(
        meta.leaving.is_none()
            && meta.layout.replicas().len() == 3
            && !meta.layout.replicas().contains(drained),
        "{meta:?}"
    );
}

#[test]
fn expired_lease_is_not_renewed_while_the_end_of_a_removal_is_being_logged() {
    let PendingRemoval { mut cluster, chunk, drained, .. } = pending_removal(2_000);
    assert_eq!(cluster.meta(chunk).leaving, Some(drained));
    let at = cluster.at(drained);
    (cluster.servers[at].cut_off, cluster.log_held) = (true, true);
    cluster.run(7_000);
    (cluster.servers[at].cut_off, cluster.log_held) = (false, false);
    assert!(!cluster.heartbeat(at).unwrap().granted, "it would serve without being a member");
    cluster.write_log();
    assert!(!cluster.members(chunk).contains(drained));
    assert!(cluster.heartbeat(at).unwrap().granted);
    assert!(!cluster.servers[at].replicas[&chunk].active);
}

#[test]
fn leaving_member_is_not_reactivated_when_it_registers() {
    let PendingRemoval { mut cluster, chunk, drained, .. } = pending_removal(5_000);
    assert_eq!(cluster.meta(chunk).leaving, Some(drained));
    let server = cluster.server_mut(drained);
    server.replicas.get_mut(&chunk).unwrap().active = false;
    let conn = server.conn;
    cluster.input(Input::Disconnected { conn });
    let at = cluster.at(drained);
    cluster.join(at).unwrap();
    assert!(!cluster.server(drained).replicas[&chunk].active, "a confirmation would let it serve");
}

#[test]
fn new_leader_continues_the_same_removal() {
    let PendingRemoval { mut cluster, chunk, drained, .. } = pending_removal(5_000);
    let before = cluster.meta(chunk);
    assert_eq!(before.leaving, Some(drained));
    cluster.restart(0);
    assert_eq!(cluster.meta(chunk), before);
    cluster.server_mut(drained).ignores_withdraw = false;
    cluster.rejoin_all();
    run_with_backfills(&mut cluster, 30_000);
    let meta = cluster.meta(chunk);
    assert!(
        meta.leaving.is_none()
            && meta.layout.replicas().len() == 3
            && !meta.layout.replicas().contains(drained),
        "{meta:?}"
    );
}

#[test]
fn drained_primary_hands_over() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, primary) = (location.chunk(), location.members[0].server);
    drain(&mut cluster, primary, true).unwrap();
    run_with_backfills(&mut cluster, 15_000);
    let meta = cluster.meta(chunk);
    assert!(
        meta.is_active() && meta.layout.replicas().len() == 3 && !meta.layout.replicas().contains(primary),
        "{meta:?}"
    );
    assert!(meta.config > ConfigNum(1));
}

#[test]
fn read_only_server_is_emptied() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 10_000);
    for failed in [location.members[1].server, location.members[0].server] {
        cluster.server_mut(failed).read_only = true;
        run_with_backfills(&mut cluster, 20_000);
        let meta = cluster.meta(location.chunk());
        assert!(meta.is_active() && !meta.layout.replicas().contains(failed), "{meta:?}");
        assert_eq!(meta.layout.replicas().len(), 3);
        cluster.server_mut(failed).read_only = false;
    }
}

#[test]
fn replica_without_a_target_stays() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let drained = location.members[2].server;
    drain(&mut cluster, drained, true).unwrap();
    run_with_backfills(&mut cluster, 20_000);
    assert_eq!(cluster.members(location.chunk()).len(), 3, "a drain never goes below the goal");
    assert_eq!(drain(&mut cluster, ServerNum(99), true), Err(Status::NotFound));
    // Two of the three servers are left, and new chunks need at least two.
    let other = location.members[0].server;
    assert_eq!(drain(&mut cluster, other, true), Err(Status::NoServers));
}

#[test]
fn drain_without_enough_targets_is_refused_with_a_reason() {
    let mut cluster = Cluster::new(3, 3);
    let why = refused(&mut cluster, ServerNum(1)).unwrap();
    assert!(why.contains("2 other servers accept replicas") && why.contains("the goal is 3"), "{why}");
    // This server is the only one in its rack.
    let mut cluster = Cluster::new(0, 2);
    for (id, rack) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.add_server(id, &[("rack", rack)]);
    }
    cluster.run(1_000);
    let why = refused(&mut cluster, ServerNum(3)).unwrap();
    assert!(why.contains("the other servers span only 1 racks") && why.contains("--force"), "{why}");
    assert!(!report(&mut cluster, ServerNum(3)).draining);
    assert_eq!(refused(&mut cluster, ServerNum(1)), None);
    assert!(report(&mut cluster, ServerNum(1)).draining);
}

#[test]
fn drain_reports_progress_blockers_and_removability() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 10_000);
    let drained = location.members[2].server;
    drain(&mut cluster, drained, true).unwrap();
    run_with_backfills(&mut cluster, 10_000);
    let progress = report(&mut cluster, drained);
    let stake = progress.stake.unwrap();
    assert_eq!((progress.replicas, stake.bytes, stake.no_server, progress.removable), (1, 10_000, 1, false));
    // Cancelling the drain midway restores the earlier state.
    drain(&mut cluster, drained, false).unwrap();
    run_with_backfills(&mut cluster, 5_000);
    assert_eq!(report(&mut cluster, drained).stake.unwrap().no_server, 0);
    drain(&mut cluster, drained, true).unwrap();
    cluster.add_server(4, &[]);
    run_with_backfills(&mut cluster, 20_000);
    let progress = report(&mut cluster, drained);
    assert!(
        progress.removable && progress.replicas == 0 && progress.stake.unwrap().no_server == 0,
        "{progress:?}"
    );
    // Once it is stopped, neither the server nor its log mirror is counted. Both count again when it returns.
    let known = |cluster: &mut Cluster| {
        let tool = cluster.connect(Role::Tool);
        let status = cluster.call(tool, &ClusterStatus {}).unwrap();
        (status.servers_up, status.servers_known, status.copies.len())
    };
    assert_eq!(known(&mut cluster), (4, 4, 4));
    cluster.kill(drained);
    run_with_backfills(&mut cluster, 10_000);
    assert!(report(&mut cluster, drained).is_gone());
    assert_eq!(known(&mut cluster), (3, 3, 3));
    cluster.revive(drained, true);
    run_with_backfills(&mut cluster, 2_000);
    assert_eq!(known(&mut cluster), (4, 4, 4));
    assert!(report(&mut cluster, drained).removable);
    // A server that is down and was not drained still counts.
    let other = location.members[0].server;
    cluster.kill(other);
    run_with_backfills(&mut cluster, 10_000);
    assert!(!report(&mut cluster, other).is_gone());
    assert_eq!(known(&mut cluster), (3, 4, 4));
    cluster.revive(other, true);
    run_with_backfills(&mut cluster, 2_000);
    // The report waits until the log is durable.
    cluster.syncs_held = true;
    cluster.written_file(client, "g");
    let tool = cluster.connect(Role::Tool);
    let request = cluster.send(tool, &ServerList {}, 0, 0);
    let reply = cluster.take_reply(tool, request).unwrap();
    assert_ne!(reply.after, dfs_master::core::After::Now);
}

#[test]
fn draining_an_offline_server_repairs_its_chunks_at_once() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 10_000);
    let (chunk, gone) = (location.chunk(), location.members[1].server);
    cluster.kill(gone);
    // Its lease has expired, but it might still return.
    run_with_backfills(&mut cluster, 12_000);
    assert!(cluster.members(chunk).contains(gone));
    drain(&mut cluster, gone, true).unwrap();
    run_with_backfills(&mut cluster, 6_000);
    assert!(!cluster.members(chunk).contains(gone));
    assert_eq!(cluster.members(chunk).len(), 3);
    assert!(report(&mut cluster, gone).is_gone());
}

#[test]
fn replica_above_the_goal_is_removed() {
    let PendingRemoval { mut cluster, chunk, drained, .. } = pending_removal(3_000);
    assert_eq!(cluster.members(chunk).len(), 4);
    // The operator cancels the drain, which leaves one replica too many.
    drain(&mut cluster, drained, false).unwrap();
    cluster.server_mut(drained).ignores_withdraw = false;
    run_with_backfills(&mut cluster, 20_000);
    assert_eq!(cluster.members(chunk).len(), 3);
}

#[test]
fn member_without_a_replica_file_can_be_removed() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, drained) = (location.chunk(), location.members[1].server);
    let empty = dfs_proto::checksum::digest_of(&[]).0;
    for server in &mut cluster.servers {
        server.replicas.values_mut().for_each(|replica| replica.digest = empty);
    }
    cluster.server_mut(drained).ignores_withdraw = true;
    drain(&mut cluster, drained, true).unwrap();
    run_with_backfills(&mut cluster, 3_000);
    assert_eq!((cluster.members(chunk).len(), cluster.meta(chunk).leaving), (4, Some(drained)));
    drain(&mut cluster, drained, false).unwrap();
    // The member that is removed now has no replica file, and no server is being drained.
    let primary = cluster.members(chunk).primary();
    for server in cluster.servers.iter_mut().filter(|server| Some(server.num) != primary) {
        server.replicas.remove(&chunk);
        server.ignores_withdraw = false;
    }
    run_with_backfills(&mut cluster, 20_000);
    assert_eq!((cluster.members(chunk).len(), cluster.members(chunk).primary()), (3, primary));
    assert!(!cluster.members(chunk).contains(drained));
    assert_eq!(cluster.meta(chunk).leaving, None);
}
