//! Snapshots and the copy-on-write after them, with dead, full, slow and unreadable replicas.

use dfs_master::core::ReqId;
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::meta::{Attr, ChunkPlace, MapWrite, SuspectReport, Suspicion};
use dfs_proto::protect::{CreateSnapshot, DeleteSnapshot, Pause, Paused, TRASH_KEEP_DEFAULT_S};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use super::support::{Site, name};
use crate::cluster::{Cluster, RW, TICK_MS, set_size};
use crate::replication::space::{report_no_space, set_free_percent};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Dead,
    Paused,
    Full,
    /// Its heartbeats show space, but the replica's disk has none.
    DiskFull,
    Slow,
    Unreadable,
    /// It can read the replica but not write a clone.
    WriteError,
}

/// Starts a cluster whose deletion delay is longer than any test.
fn site(servers: usize, goal: u8) -> Site {
    let mut cluster = Cluster::with(servers, goal, |config| {
        (config.gc_delay_ms, config.trash_keep_s) = (3_600_000, TRASH_KEEP_DEFAULT_S);
        config.repair_delay_ms = 8_000;
    });
    let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
    Site { cluster, client, tool }
}

fn snapshot() -> CreateSnapshot {
    CreateSnapshot { root: Ino::ROOT, name: Some(name("s")), token: 7 }
}

/// Returns a file that a snapshot holds and that is open for writing.
fn held_file(site: &mut Site) -> (Attr, ChunkPlace) {
    let (attr, location) = site.file("f");
    site.order(&snapshot()).unwrap();
    site.cluster.open(site.client, attr.ino, 2, RW).unwrap();
    (attr, location)
}

fn inject(cluster: &mut Cluster, server: ServerNum, chunk: ChunkId, fault: Fault) {
    match fault {
        Fault::Dead => cluster.kill(server),
        Fault::Paused => cluster.server_mut(server).cut_off = true,
        Fault::Full => set_free_percent(cluster, &[server], 0),
        Fault::DiskFull => cluster.server_mut(server).clone_error = Some(Status::NoSpace),
        Fault::Slow => cluster.server_mut(server).clone_hangs = true,
        Fault::Unreadable => cluster.server_mut(server).replicas.get_mut(&chunk).unwrap().failed = true,
        Fault::WriteError => cluster.server_mut(server).clone_error = Some(Status::DiskFailed),
    }
}

/// Lets time pass, and completes backfills.
fn run(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 100 {
        cluster.run(100);
        let up = cluster.servers.iter().filter(|server| server.alive && !server.cut_off);
        up.map(|server| server.num)
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|server| cluster.complete_backfills(server));
    }
}

/// Asks for a write location as a client does, for at most `limit_ms`.
fn locate(site: &mut Site, ino: Ino, limit_ms: u64) -> Result<ChunkPlace, Status> {
    let end = site.cluster.now_ms + limit_ms;
    loop {
        match site.cluster.map_write(site.client, ino, 0) {
            Err(status) if status.passes() && site.cluster.now_ms < end => run(&mut site.cluster, 200),
            result => return result,
        }
    }
}

/// Returns the replicas on responsive servers of chunks that no file has.
fn leftovers(cluster: &Cluster) -> Vec<ChunkId> {
    let up = cluster.servers.iter().filter(|server| server.alive && !server.cut_off);
    let is_used =
        |chunk: &ChunkId| cluster.core.state().chunks.get(*chunk).is_some_and(|meta| !meta.index.is_spare());
    up.flat_map(|server| server.replicas.keys().copied()).filter(|chunk| !is_used(chunk)).collect()
}

fn assert_restored(site: &mut Site, chunks: [ChunkId; 2], goal: u8, case: &str) {
    run(&mut site.cluster, 10_000);
    for chunk in chunks {
        let members = site.cluster.members(chunk);
        assert_eq!(members.len(), usize::from(goal), "{case}");
        for server in members.iter().map(|server| site.cluster.server(server)) {
            let replica = &server.replicas[&chunk];
            assert!(server.alive && !server.cut_off && !replica.failed && replica.digest == 11, "{case}");
        }
    }
    assert_eq!(leftovers(&site.cluster), [], "{case}");
    site.cluster.core.state().check().unwrap();
}

#[test]
fn write_replaces_any_bad_member_and_leaves_no_copy() {
    use Fault::{Dead, DiskFull, Full, Paused, Slow, Unreadable, WriteError};
    for fault in [Dead, Paused, Full, DiskFull, Slow, Unreadable, WriteError] {
        for (goal, bad) in [(2, &[0][..]), (2, &[1]), (3, &[0]), (3, &[2]), (3, &[0, 1])] {
            let (mut site, case) = (site(5, goal), format!("{fault:?} at {bad:?} of {goal}"));
            let (attr, source) = held_file(&mut site);
            for at in bad {
                inject(&mut site.cluster, source.members[*at].server, source.chunk(), fault);
            }
            let own = locate(&mut site, attr.ino, 15_000).expect(&case);
            assert_ne!(own.chunk(), source.chunk());
            assert_restored(&mut site, [source.chunk(), own.chunk()], goal, &case);
        }
    }
}

#[test]
fn write_moves_to_another_server_if_no_holder_can_clone() {
    for fault in [Fault::Full, Fault::DiskFull, Fault::WriteError] {
        for goal in [1, 2, 3] {
            let (mut site, case) = (site(2 * usize::from(goal), goal), format!("{fault:?} at goal {goal}"));
            let (attr, source) = held_file(&mut site);
            source
                .members
                .iter()
                .for_each(|member| inject(&mut site.cluster, member.server, source.chunk(), fault));
            let own = locate(&mut site, attr.ino, 20_000).expect(&case);
            assert_restored(&mut site, [source.chunk(), own.chunk()], goal, &case);
        }
    }
}

/// Fills the trash until every server has a replica in it.
fn fill_trash(site: &mut Site) {
    for _ in 0..32 {
        site.file("deleted");
        site.unlink("deleted");
    }
    assert!(site.cluster.servers.iter().all(|server| !server.replicas.is_empty()));
}

#[test]
fn full_member_costs_trash_only_if_other_servers_cannot_hold_the_goal() {
    // A server has spare space above 6 %.
    let cases = [(4, 3, 7, false), (4, 3, 6, true), (3, 3, 50, true), (3, 2, 50, false), (2, 1, 50, false)];
    for (servers, goal, free_percent, purges) in cases {
        for at in 0..usize::from(goal.min(2)) {
            let case = format!("member {at} of {goal}, {servers} servers with {free_percent} %");
            let mut site = site(servers, goal);
            fill_trash(&mut site);
            let (cluster, client) = (&mut site.cluster, site.client);
            let (_, location) = cluster.written_file(client, "f");
            let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
            let (server, boot, chunk) =
                (location.members[at].server, location.members[at].boot, location.chunk());
            set_free_percent(cluster, &all, free_percent);
            set_free_percent(cluster, &[server], 0);
            for _ in 0..10 {
                if at == 0 {
                    let reply = report_no_space(cluster, client, &location);
                    assert!(purges || reply != Err(Status::NoSpace), "{case}");
                } else {
                    let report = SuspectReport { server, boot, chunk: Some(chunk), what: Suspicion::Silent };
                    let primary = cluster.server(location.members[0].server).conn;
                    cluster
                        .call(primary, &ReportTrouble { reports: vec![report], failed: Vec::new() })
                        .unwrap();
                }
                run(cluster, 500);
            }
            assert!(purges || !cluster.members(chunk).contains(server), "{case}");
            assert_eq!(site.report().trash_purged_early > 0, purges, "{case}");
        }
    }
}

#[test]
fn new_leader_keeps_the_trash_until_it_knows_every_server() {
    for returns in [true, false] {
        let mut site = site(4, 3);
        fill_trash(&mut site);
        set_free_percent(&mut site.cluster, &[ServerNum(1)], 0);
        site.cluster.servers[3].cut_off = true;
        site.restart();
        run(&mut site.cluster, 1_100);
        let ino = site.cluster.create(site.client, "f", 1).unwrap().opened.attr.ino;
        assert_eq!(locate(&mut site, ino, 2_000), Err(Status::Recovering));
        if returns {
            site.cluster.servers[3].cut_off = false;
            site.cluster.join(3).unwrap();
        }
        assert_eq!(locate(&mut site, ino, 40_000).unwrap().members.len(), 2 + usize::from(returns));
        assert_eq!(site.report().trash_purged_early == 0, returns);
    }
}

#[test]
fn writer_gets_the_space_of_the_trash_if_its_replica_cannot_move() {
    for goal in [1, 2] {
        let mut site = site(3, goal);
        fill_trash(&mut site);
        let (cluster, client) = (&mut site.cluster, site.client);
        let (_, location) = cluster.written_file(client, "f");
        let full = location.members[0].server;
        cluster.servers.iter_mut().for_each(|server| server.backfills_fail = true);
        set_free_percent(cluster, &[full], 0);
        for _ in 0..40 {
            assert_ne!(report_no_space(cluster, client, &location), Err(Status::NoSpace));
            run(cluster, 500);
        }
        set_free_percent(cluster, &[full], 50);
        let retries_there = (0..100).any(|_| {
            run(cluster, 100);
            report_no_space(cluster, client, &location).is_ok()
        });
        assert!(retries_there, "goal {goal}");
        assert!(site.report().trash_purged_early > 0, "goal {goal}");
    }
}

#[test]
fn copy_on_write_costs_trash_only_if_it_cannot_move() {
    for fault in [Fault::Full, Fault::DiskFull] {
        for can_move in [true, false] {
            let (mut site, case) = (site(2, 1), format!("{fault:?}, can move: {can_move}"));
            fill_trash(&mut site);
            let (attr, source) = held_file(&mut site);
            inject(&mut site.cluster, source.members[0].server, source.chunk(), fault);
            site.cluster.servers.iter_mut().for_each(|server| server.backfills_fail = !can_move);
            assert_eq!(locate(&mut site, attr.ino, 20_000).is_ok(), can_move, "{case}");
            assert_eq!(site.report().trash_purged_early == 0, can_move, "{case}");
        }
    }
}

#[test]
fn write_that_cannot_succeed_fails_and_works_once_the_fault_is_gone() {
    let cases = [
        (Fault::Full, 2, 2, Status::NoSpace),
        (Fault::DiskFull, 2, 2, Status::NoSpace),
        (Fault::WriteError, 2, 2, Status::DiskFailed),
        // One replica is too few for a write at goal 3.
        (Fault::Full, 3, 2, Status::NoSpace),
    ];
    for (fault, goal, bad, expected) in cases {
        let mut site = site(goal.into(), goal);
        let (attr, source) = held_file(&mut site);
        let bad: Vec<ServerNum> = source.members.iter().take(bad).map(|member| member.server).collect();
        bad.iter().for_each(|server| inject(&mut site.cluster, *server, source.chunk(), fault));
        assert_eq!(locate(&mut site, attr.ino, 15_000), Err(expected), "{fault:?}");
        assert_eq!(site.cluster.core.state().ns.chunk_at(attr.ino, ChunkIndex(0)), Ok(Some(source.chunk())));
        assert!(site.cluster.servers.iter().all(|server| server.replicas.len() + server.deleted.len() == 1));
        site.cluster.servers.iter_mut().for_each(|server| server.clone_error = None);
        set_free_percent(&mut site.cluster, &bad, 50);
        assert_eq!(locate(&mut site, attr.ino, 5_000).unwrap().members.len(), usize::from(goal));
    }
}

#[test]
fn write_fails_if_every_replica_is_unreadable_or_no_target_takes_a_move() {
    for (fault, expected) in [(Fault::Unreadable, Status::DiskFailed), (Fault::Full, Status::NoSpace)] {
        let mut site = site(3, 1);
        let (attr, source) = held_file(&mut site);
        inject(&mut site.cluster, source.members[0].server, source.chunk(), fault);
        site.cluster.servers.iter_mut().for_each(|server| server.backfills_fail = true);
        assert_eq!(locate(&mut site, attr.ino, 15_000), Err(expected));
        assert_eq!(site.cluster.members(source.chunk()).as_slice(), [source.members[0].server]);
    }
}

#[test]
fn slow_server_is_awaited_once_and_a_member_that_is_not_ready_briefly() {
    let mut site = site(2, 2);
    let files = ["a", "b"].map(|name| site.file(name).0.ino);
    site.order(&snapshot()).unwrap();
    files.iter().for_each(|ino| drop(site.cluster.open(site.client, *ino, ino.0, RW).unwrap()));
    site.cluster.servers[0].clone_hangs = true;
    assert_eq!(locate(&mut site, files[0], 4_600), Err(Status::Recovering));
    locate(&mut site, files[0], 1_500).unwrap();
    locate(&mut site, files[1], 600).unwrap();

    for (refusal_ms, members) in [(4_600, 2), (5_600, 1)] {
        let mut site = self::site(2, 2);
        let (attr, _) = held_file(&mut site);
        site.cluster.servers[0].clone_error = Some(Status::Corrupt);
        site.cluster.servers[0].backfills_fail = true;
        let early = locate(&mut site, attr.ino, refusal_ms);
        site.cluster.servers[0].clone_error = None;
        assert_eq!(early.or_else(|_| locate(&mut site, attr.ino, 1_000)).unwrap().members.len(), members);
    }
}

#[test]
fn member_that_loses_its_replica_while_it_refuses_is_avoided_after_its_repair() {
    let mut site = site(2, 2);
    let (attr, location) = held_file(&mut site);
    let (chunk, bad) = (location.chunk(), location.members[1].server);
    site.cluster.server_mut(bad).clone_error = Some(Status::Corrupt);
    // Each replica on the bad disk fails before a refusal counts as final, and re-replication puts the next one there.
    for _ in 0..3 {
        if let Ok(own) = locate(&mut site, attr.ino, 2_000) {
            return assert_ne!(own.chunk(), chunk);
        }
        inject(&mut site.cluster, bad, chunk, Fault::Unreadable);
        let conn = site.cluster.server(bad).conn;
        site.cluster.call(conn, &ReportTrouble { reports: Vec::new(), failed: vec![chunk] }).unwrap();
        run(&mut site.cluster, 2_000);
    }
    panic!("every attempt waits for the bad disk");
}

#[test]
fn clone_is_deleted_when_its_writer_or_its_leader_is_gone() {
    for restarts in [false, true] {
        let mut site = site(2, 2);
        let (attr, _) = held_file(&mut site);
        site.cluster.servers[0].clone_error = Some(Status::Recovering);
        assert_eq!(site.cluster.map_write(site.client, attr.ino, 0), Err(Status::Recovering));
        assert_eq!(leftovers(&site.cluster).len(), 1);
        if restarts {
            site.restart();
        }
        run(&mut site.cluster, 10_000);
        assert_eq!(leftovers(&site.cluster), []);
    }
}

#[test]
fn snapshot_continues_without_a_member_that_cannot_finalize() {
    let statuses = [Status::NoSpace, Status::DiskFailed, Status::Deadline, Status::Recovering];
    for (status, at) in statuses.into_iter().zip([0, 1, 0, 1]) {
        let mut site = site(3, 2);
        let (_, location) = site.file("f");
        let member = site.cluster.server_mut(location.members[at].server);
        // A busy replica counts as failed only on a disk that does not respond.
        (member.close_error, member.stalled) = (Some(status), status == Status::Recovering);
        let began = site.cluster.now_ms;
        site.order(&snapshot()).unwrap();
        let meta = site.cluster.meta(location.chunk());
        let took_ms = site.cluster.now_ms - began;
        let expected_ms = if status == Status::Recovering { 2_000..3_500 } else { 0..3_000 };
        assert!(expected_ms.contains(&took_ms), "{status}: {took_ms}");
        assert_eq!(
            (meta.open, meta.layout.replicas().as_slice()),
            (false, &[location.members[1 - at].server][..])
        );
    }
}

#[test]
fn snapshot_suspends_an_unavailable_chunk_and_delays_no_other_writer() {
    for fault in [Fault::Dead, Fault::Paused] {
        let mut site = site(2, 1);
        let (attr, location) = site.file("f");
        let (chunk, server, version) =
            (location.chunk(), location.members[0].server, location.capability.version);
        inject(&mut site.cluster, server, chunk, fault);
        site.cluster.run(2_000);
        let req = site.cluster.send(site.tool, &snapshot(), 0, 0);
        let mut delayed_ms = 0;
        for _ in 0..100 {
            site.cluster.run(TICK_MS);
            let result = site.cluster.open(site.client, Ino::ROOT, 9, RW);
            delayed_ms += TICK_MS * u64::from(result == Err(Status::Recovering));
        }
        site.reply::<CreateSnapshot>(req).unwrap();
        assert!(delayed_ms < 500, "{fault:?}: {delayed_ms} ms");
        assert_eq!(site.events("snapshot-created"), 1, "the operator is warned");

        // The writer's fsync must not succeed before its data is on a disk.
        site.cluster.open(site.client, attr.ino, 2, RW).unwrap();
        let (only, since) = (Some(chunk), Some(version));
        let sync = MapWrite { ino: attr.ino, index: location.index, failed: None, only, acked: None, since };
        assert_eq!(site.cluster.call(site.client.conn, &sync), Err(Status::Recovering));
        if fault == Fault::Dead {
            site.cluster.revive(server, false);
        } else {
            site.cluster.server_mut(server).cut_off = false;
            site.cluster.heartbeat(site.cluster.at(server));
        }
        let replica = &site.cluster.server(server).replicas[&chunk];
        assert!(!replica.active || replica.version > version, "P2: the old capability works again");
        site.cluster.until(5_000, |cluster| cluster.call(site.client.conn, &sync) == Err(Status::Exists));
        assert!(!site.cluster.meta(chunk).open);
        assert_ne!(locate(&mut site, attr.ino, 2_000).unwrap().chunk(), chunk);
        site.cluster.core.state().check().unwrap();
    }
}

/// Plays a client that can flush every file but `stuck`, until the snapshot is taken or `limit_ms` have passed.
fn flush_all_but(site: &mut Site, stuck: Ino, req: ReqId, limit_ms: u64) -> Option<Status> {
    for _ in 0..limit_ms / TICK_MS {
        assert_eq!(site.cluster.map_write(site.client, stuck, 0), Err(Status::Recovering));
        for (conn, op, body) in std::mem::take(&mut site.cluster.notified) {
            if op == Op::Pause {
                let Pause { number, inos } = rmp_serde::from_slice(&body).unwrap();
                site.cluster.send(conn, &Paused { number, flushed: !inos.contains(&stuck) }, 0, 0);
            }
        }
        site.cluster.run(TICK_MS);
        if let Some(reply) = site.cluster.take_reply(site.tool, req) {
            return Some(reply.status);
        }
    }
    None
}

#[test]
fn snapshot_does_not_wait_for_a_flush_to_an_unavailable_chunk() {
    let mut site = site(2, 1);
    let (attr, location) = site.cluster.written_file(site.client, "stuck");
    site.cluster.commit_synced(site.client, &attr, &location, 100);
    site.cluster.kill(location.members[0].server);
    site.cluster.run(7_000);
    let (other, healthy) = site.cluster.written_file(site.client, "other");
    site.cluster.commit_synced(site.client, &other, &healthy, 100);
    let req = site.cluster.send(site.tool, &snapshot(), 0, 0);
    assert_eq!(flush_all_but(&mut site, attr.ino, req, 1_000), Some(Status::Ok));
    assert!(!site.cluster.meta(healthy.chunk()).open);
    assert_eq!(site.order(&snapshot()).unwrap().unresponsive.len(), 1);
}

#[test]
fn truncation_of_an_unavailable_chunk_freezes_no_tree() {
    for is_logged in [false, true] {
        let mut site = site(2, 1);
        let (attr, location) = site.file("f");
        let server = location.members[0].server;
        inject(
            &mut site.cluster,
            server,
            location.chunk(),
            if is_logged { Fault::Paused } else { Fault::Dead },
        );
        site.cluster.send(site.client.conn, &set_size(attr.ino, 100), 1_000, 1_000);
        site.cluster.run(7_000);
        let began = site.cluster.now_ms;
        assert_eq!(site.order(&snapshot()).is_err(), is_logged);
        assert!(site.cluster.now_ms - began < 500);
    }
}

#[test]
fn truncation_continues_without_a_primary_that_does_not_answer() {
    for (status, stalled) in [(Status::Deadline, false), (Status::Recovering, true)] {
        let mut site = site(3, 2);
        let (attr, location) = site.file("f");
        let primary = site.cluster.server_mut(location.members[0].server);
        (primary.zero_error, primary.stalled) = (Some(status), stalled);
        let req = site.cluster.send(site.client.conn, &set_size(attr.ino, 100), 1_000, 1_000);
        site.cluster.run(if stalled { 3_500 } else { 1_000 });
        assert_eq!(site.cluster.take_reply(site.client.conn, req).unwrap().status, Status::Ok);
        assert_eq!(site.cluster.members(location.chunk()).primary(), Some(location.members[1].server));
    }
}

#[test]
fn writer_waits_for_the_space_of_a_deleted_snapshot() {
    for keep_s in [0, TRASH_KEEP_DEFAULT_S] {
        let mut site = site(3, 3);
        site.order(&dfs_proto::protect::SetTrash { dir: Ino::ROOT, keep_s: Some(keep_s) }).unwrap();
        let (_, held) = site.file("old");
        let id = site.order(&snapshot()).unwrap().snapshot.id;
        site.unlink("old");
        let (_, location) = site.cluster.written_file(site.client, "new");
        set_free_percent(&mut site.cluster, &[1, 2, 3].map(ServerNum), 1);
        let client = site.client;
        site.cluster
            .until(5_000, |cluster| report_no_space(cluster, client, &location) == Err(Status::NoSpace));
        site.cluster.call(site.tool, &DeleteSnapshot { id }).unwrap();
        site.cluster.until(3_000, |cluster| {
            assert_eq!(
                report_no_space(cluster, client, &location),
                Err(Status::Recovering),
                "retention {keep_s}"
            );
            cluster.servers.iter().all(|server| server.deleted == [held.chunk()])
        });
    }
}
