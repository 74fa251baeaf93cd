//! Disks that are full: whom a chunk goes on without, and when a program is told that there is no room.

use dfs_proto::admin::MaintainServer;
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkVersion, Handle, ServerNum};
use dfs_proto::meta::{ChunkPlace, FailedPlace, GrantKind, MapWrite, OpenClaim, SuspectReport, Suspicion};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};

fn members(cluster: &Cluster, place: &ChunkPlace) -> Vec<ServerNum> {
    cluster.members(place.chunk()).iter().collect()
}

/// So much is left of what they take.
pub(crate) fn leave(cluster: &mut Cluster, servers: &[ServerNum], percent: u64) {
    for server in servers {
        let server = cluster.server_mut(*server);
        server.free_bytes = Some(server.total_bytes / 100 * percent);
    }
    cluster.run(1_100);
}

/// The place's primary had no room for a write.
pub(crate) fn is_refused(
    cluster: &mut Cluster,
    client: Client,
    place: &ChunkPlace,
) -> Result<ChunkPlace, Status> {
    let (chunk, version, server) = (place.chunk(), place.capability.version, place.members[0].server);
    let failed = Some(FailedPlace { chunk, version, server, full: true });
    let (ino, index) = (place.capability.ino, place.index);
    cluster.ask(client.conn, &MapWrite { ino, index, failed, only: None, acked: None, since: None })
}

#[test]
fn a_full_primary_makes_way_for_members_that_have_room() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let all = members(&cluster, &place);
    leave(&mut cluster, &all[..1], 0);
    assert_eq!(is_refused(&mut cluster, client, &place), Err(Status::Recovering));
    let mut next = None;
    cluster.until(1_000, |cluster| {
        next = is_refused(cluster, client, &place).ok();
        next.is_some()
    });
    assert_eq!(next.unwrap().capability.version, ChunkVersion(2));
    assert_eq!(members(&cluster, &place), all[1..]);
}

#[test]
fn a_program_is_told_at_once_where_nobody_has_room_to_spare_or_one_replica_would_stay() {
    for (servers, goal, percent) in [(4, 3, 0), (4, 3, 3), (2, 3, 50), (2, 2, 50), (3, 2, 3), (2, 1, 3)] {
        let mut cluster = Cluster::new(servers, goal);
        let client = cluster.client();
        let (_, place) = cluster.written_file(client, "f");
        let primary = members(&cluster, &place)[0];
        let others: Vec<ServerNum> =
            cluster.servers.iter().map(|server| server.num).filter(|num| *num != primary).collect();
        leave(&mut cluster, &[primary], 0);
        leave(&mut cluster, &others, percent);
        assert_eq!(
            is_refused(&mut cluster, client, &place),
            Err(Status::NoSpace),
            "goal {goal}, {percent} %"
        );
        cluster.run(5_000);
        assert_eq!(cluster.meta(place.chunk()).version, ChunkVersion(1));
    }
}

/// Asks as a writer does until the chunk has another primary; it never has fewer members than `least`.
fn moves(cluster: &mut Cluster, client: Client, place: &ChunkPlace, least: usize) {
    let full = place.members[0].server;
    cluster.until(5_000, |cluster| {
        let answer = is_refused(cluster, client, place);
        cluster.fill_some(full);
        assert!(members(cluster, place).len() >= least);
        assert!(matches!(answer, Ok(_) | Err(Status::Recovering)), "{answer:?}");
        answer.is_ok()
    });
    assert!(!members(cluster, place).contains(&full));
}

#[test]
fn with_a_goal_of_one_or_two_a_full_primary_is_copied_before_it_goes() {
    for goal in [1, 2] {
        let mut cluster = Cluster::new(3, goal);
        let client = cluster.client();
        let (_, place) = cluster.written_file(client, "f");
        leave(&mut cluster, &[place.members[0].server], 0);
        moves(&mut cluster, client, &place, goal.into());
    }
}

#[test]
fn a_replica_for_which_no_writer_waits_any_more_stays() {
    let mut cluster = Cluster::new(2, 1);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let full = place.members[0].server;
    leave(&mut cluster, &[full], 0);
    assert_eq!(is_refused(&mut cluster, client, &place), Err(Status::Recovering));
    leave(&mut cluster, &[full], 50);
    cluster.run(15_000);
    cluster.fill_some(full);
    cluster.run(15_000);
    assert_eq!(members(&cluster, &place)[0], full);
}

#[test]
fn a_server_whose_only_disk_hangs_gets_new_chunks_only_if_they_need_it() {
    for (servers, needed) in [(3, false), (2, true)] {
        let mut cluster = Cluster::new(servers, 3);
        let client = cluster.client();
        cluster.server_mut(ServerNum(1)).stalled = true;
        cluster.run(1_100);
        let (_, place) = cluster.written_file(client, "f");
        assert_eq!(members(&cluster, &place).contains(&ServerNum(1)), needed);
    }
}

/// The replica of a server in maintenance comes back, and is not waited for.
#[test]
fn a_full_primary_moves_while_a_member_is_away_on_purpose() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, mut place) = cluster.written_file(client, "f");
    let (primary, away) = (place.members[0].server, place.members[2].server);
    let tool = cluster.connect(Role::Tool);
    cluster.ask(tool, &MaintainServer { server: away, for_ms: Some(600_000), force: false }).unwrap();
    cluster.kill(away);
    let (conn, chunk) = (cluster.server(primary).conn, Some(place.chunk()));
    let report = SuspectReport { server: away, boot: place.members[2].boot, chunk, what: Suspicion::Silent };
    let trouble = ReportTrouble { reports: vec![report], failed: Vec::new() };
    cluster.until(30_000, |cluster| {
        cluster.ask(conn, &trouble).unwrap();
        cluster.run(500);
        members(cluster, &place).len() == 2
    });
    leave(&mut cluster, &[primary], 0);
    cluster.until(30_000, |cluster| {
        let (ino, index) = (place.capability.ino, place.index);
        let asked = MapWrite { ino, index, failed: None, only: None, acked: None, since: None };
        if let Ok(next) = cluster.ask(client.conn, &asked) {
            place = next;
        }
        place.members.len() == 2
    });
    assert_eq!(place.members[0].server, primary);
    moves(&mut cluster, client, &place, 2);
}

#[test]
fn new_servers_help_chunks_all_of_whose_members_are_full() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, mut place) = cluster.written_file(client, "f");
    let full = members(&cluster, &place);
    leave(&mut cluster, &full, 0);
    assert_eq!(is_refused(&mut cluster, client, &place), Err(Status::NoSpace));
    for id in 4..=6 {
        cluster.add_server(id, &[]);
    }
    cluster.until(30_000, |cluster| {
        (1..=6).for_each(|server| cluster.fill_some(ServerNum(server)));
        assert!(members(cluster, &place).len() >= 2);
        if let Ok(next) = is_refused(cluster, client, &place) {
            place = next;
        }
        !full.contains(&place.members[0].server)
    });
}

#[test]
fn a_write_that_only_its_primary_had_room_for_leaves_two_replicas() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let all = members(&cluster, &place);
    leave(&mut cluster, &all[1..], 0);
    let cap = place.capability;
    cluster.server_mut(all[0]).write(cap.chunk, cap.version, cap.config, 2, 12);
    let (conn, full) = (cluster.server(all[0]).conn, place.members[1]);
    let (server, boot, chunk) = (full.server, full.boot, Some(place.chunk()));
    let report = SuspectReport { server, boot, chunk, what: Suspicion::Silent };
    let trouble = ReportTrouble { reports: vec![report], failed: Vec::new() };
    cluster.until(10_000, |cluster| {
        cluster.ask(conn, &trouble).unwrap();
        cluster.run(500);
        cluster.meta(place.chunk()).version > ChunkVersion(1)
    });
    cluster.until(1_000, |cluster| cluster.meta(place.chunk()).is_active());
    assert_eq!(members(&cluster, &place), all[1..], "it was never acknowledged");
}

#[test]
fn a_new_leader_waits_for_other_servers_before_it_reports_no_space() {
    let mut cluster = Cluster::new(3, 2);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let holders = members(&cluster, &place);
    leave(&mut cluster, &holders, 0);
    let other = cluster.servers.iter().map(|server| server.num).find(|num| !holders.contains(num)).unwrap();
    cluster.kill(other);
    cluster.restart(0);
    cluster.rejoin_all();
    let open = OpenClaim {
        ino: place.capability.ino,
        handle: Handle(1),
        write: true,
        write_only: false,
        grant: GrantKind::Write,
    };
    let client = cluster.resume(client, vec![open]);
    cluster.run(1_100);
    assert_eq!(is_refused(&mut cluster, client, &place), Err(Status::Recovering));
    cluster.until(10_000, |cluster| is_refused(cluster, client, &place) == Err(Status::NoSpace));
}
