//! Full disks: which members a chunk excludes, and when an application gets ENOSPC.

use dfs_proto::admin::MaintainServer;
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkVersion, Handle, ServerNum};
use dfs_proto::meta::{ChunkPlace, FailedPlace, GrantKind, MapWrite, OpenClaim, SuspectReport, Suspicion};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

fn members(cluster: &Cluster, location: &ChunkPlace) -> Vec<ServerNum> {
    cluster.members(location.chunk()).iter().collect()
}

/// Sets the servers' free space to `percent` of their capacity.
pub(crate) fn set_free_percent(cluster: &mut Cluster, servers: &[ServerNum], percent: u64) {
    for server in servers {
        let server = cluster.server_mut(*server);
        server.free_bytes = Some(server.total_bytes / 100 * percent);
    }
    cluster.run(1_100);
}

/// Reports that the location's primary had no space for a write, and returns the master's reply.
pub(crate) fn report_no_space(
    cluster: &mut Cluster,
    client: Client,
    location: &ChunkPlace,
) -> Result<ChunkPlace, Status> {
    let (chunk, version, server) =
        (location.chunk(), location.capability.version, location.members[0].server);
    let failed = Some(FailedPlace { chunk, version, server, full: true });
    let (ino, index) = (location.capability.ino, location.index);
    cluster.call(client.conn, &MapWrite { ino, index, failed, only: None, acked: None, since: None })
}

#[test]
fn full_primary_is_excluded_if_other_members_have_space() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = members(&cluster, &location);
    set_free_percent(&mut cluster, &all[..1], 0);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::Recovering));
    let mut next = None;
    cluster.until(1_000, |cluster| {
        next = report_no_space(cluster, client, &location).ok();
        next.is_some()
    });
    assert_eq!(next.unwrap().capability.version, ChunkVersion(2));
    assert_eq!(members(&cluster, &location), all[1..]);
}

#[test]
fn enospc_is_immediate_without_spare_space_or_a_second_replica() {
    for (servers, goal, percent) in [(4, 3, 0), (4, 3, 3), (2, 3, 50), (2, 2, 50), (3, 2, 3), (2, 1, 3)] {
        let mut cluster = Cluster::new(servers, goal);
        let client = cluster.client();
        let (_, location) = cluster.written_file(client, "f");
        let primary = members(&cluster, &location)[0];
        let others: Vec<ServerNum> =
            cluster.servers.iter().map(|server| server.num).filter(|num| *num != primary).collect();
        set_free_percent(&mut cluster, &[primary], 0);
        set_free_percent(&mut cluster, &others, percent);
        assert_eq!(
            report_no_space(&mut cluster, client, &location),
            Err(Status::NoSpace),
            "goal {goal}, {percent} %"
        );
        cluster.run(5_000);
        assert_eq!(cluster.meta(location.chunk()).version, ChunkVersion(1));
    }
}

/// Retries as a writer does until the chunk has another primary. Checks that it never has fewer than `least` members.
fn moves(cluster: &mut Cluster, client: Client, location: &ChunkPlace, least: usize) {
    let full = location.members[0].server;
    cluster.until(5_000, |cluster| {
        let reply = report_no_space(cluster, client, location);
        cluster.complete_backfills(full);
        assert!(members(cluster, location).len() >= least);
        assert!(matches!(reply, Ok(_) | Err(Status::Recovering)), "{reply:?}");
        reply.is_ok()
    });
    assert!(!members(cluster, location).contains(&full));
}

#[test]
fn full_primary_is_copied_before_removal_at_goal_one_or_two() {
    for goal in [1, 2] {
        let mut cluster = Cluster::new(3, goal);
        let client = cluster.client();
        let (_, location) = cluster.written_file(client, "f");
        set_free_percent(&mut cluster, &[location.members[0].server], 0);
        moves(&mut cluster, client, &location, goal.into());
    }
}

#[test]
fn full_primary_stays_once_no_writer_waits() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let full = location.members[0].server;
    set_free_percent(&mut cluster, &[full], 0);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::Recovering));
    set_free_percent(&mut cluster, &[full], 50);
    cluster.run(15_000);
    cluster.complete_backfills(full);
    cluster.run(15_000);
    assert_eq!(members(&cluster, &location)[0], full);
}

#[test]
fn stalled_server_gets_new_chunks_only_if_needed() {
    for (servers, needed) in [(3, false), (2, true)] {
        let mut cluster = Cluster::new(servers, 3);
        let client = cluster.client();
        cluster.server_mut(ServerNum(1)).stalled = true;
        cluster.run(1_100);
        let (_, location) = cluster.written_file(client, "f");
        assert_eq!(members(&cluster, &location).contains(&ServerNum(1)), needed);
    }
}

/// A server in maintenance is expected to return, but the move does not wait for it.
#[test]
fn full_primary_moves_while_a_member_is_in_maintenance() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, mut location) = cluster.written_file(client, "f");
    let (primary, offline) = (location.members[0].server, location.members[2].server);
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &MaintainServer { server: offline, for_ms: Some(600_000), force: false }).unwrap();
    cluster.kill(offline);
    let (conn, chunk) = (cluster.server(primary).conn, Some(location.chunk()));
    let report =
        SuspectReport { server: offline, boot: location.members[2].boot, chunk, what: Suspicion::Silent };
    let trouble = ReportTrouble { reports: vec![report], failed: Vec::new() };
    cluster.until(30_000, |cluster| {
        cluster.call(conn, &trouble).unwrap();
        cluster.run(500);
        members(cluster, &location).len() == 2
    });
    set_free_percent(&mut cluster, &[primary], 0);
    cluster.until(30_000, |cluster| {
        let (ino, index) = (location.capability.ino, location.index);
        let request = MapWrite { ino, index, failed: None, only: None, acked: None, since: None };
        if let Ok(next) = cluster.call(client.conn, &request) {
            location = next;
        }
        location.members.len() == 2
    });
    assert_eq!(location.members[0].server, primary);
    moves(&mut cluster, client, &location, 2);
}

#[test]
fn new_servers_relieve_a_chunk_whose_members_are_all_full() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, mut location) = cluster.written_file(client, "f");
    let full = members(&cluster, &location);
    set_free_percent(&mut cluster, &full, 0);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::NoSpace));
    for id in 4..=6 {
        cluster.add_server(id, &[]);
    }
    cluster.until(30_000, |cluster| {
        (1..=6).for_each(|server| cluster.complete_backfills(ServerNum(server)));
        assert!(members(cluster, &location).len() >= 2);
        if let Ok(next) = report_no_space(cluster, client, &location) {
            location = next;
        }
        !full.contains(&location.members[0].server)
    });
}

#[test]
fn write_that_fit_only_on_the_primary_leaves_two_replicas() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let all = members(&cluster, &location);
    set_free_percent(&mut cluster, &all[1..], 0);
    let cap = location.capability;
    cluster.server_mut(all[0]).write(cap.chunk, cap.version, cap.config, 2, 12);
    let (conn, full) = (cluster.server(all[0]).conn, location.members[1]);
    let (server, boot, chunk) = (full.server, full.boot, Some(location.chunk()));
    let report = SuspectReport { server, boot, chunk, what: Suspicion::Silent };
    let trouble = ReportTrouble { reports: vec![report], failed: Vec::new() };
    cluster.until(10_000, |cluster| {
        cluster.call(conn, &trouble).unwrap();
        cluster.run(500);
        cluster.meta(location.chunk()).version > ChunkVersion(1)
    });
    cluster.until(1_000, |cluster| cluster.meta(location.chunk()).is_active());
    assert_eq!(members(&cluster, &location), all[1..], "it was never acknowledged");
}

#[test]
fn new_leader_waits_for_other_servers_before_it_reports_no_space() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let holders = members(&cluster, &location);
    set_free_percent(&mut cluster, &holders, 0);
    let other = cluster.servers.iter().map(|server| server.num).find(|num| !holders.contains(num)).unwrap();
    cluster.kill(other);
    cluster.restart(0);
    cluster.rejoin_all();
    let open = OpenClaim {
        ino: location.capability.ino,
        handle: Handle(1),
        write: true,
        grant: GrantKind::Write,
        ..OpenClaim::default()
    };
    let client = cluster.resume(client, vec![open]);
    cluster.run(1_100);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::Recovering));
    cluster.until(10_000, |cluster| report_no_space(cluster, client, &location) == Err(Status::NoSpace));
}
