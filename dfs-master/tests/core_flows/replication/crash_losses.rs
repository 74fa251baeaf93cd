//! The reports of data that a crash may have lost (F5), and the end of waits for data that cannot return.

use dfs_proto::admin::{CrashLoss, Damaged, DamagedPart, Events, RemoveServer, RepairChunk, RepairWay};
use dfs_proto::conn::Role;
use dfs_proto::control::Settle;
use dfs_proto::ids::{ChunkId, ChunkVersion, Handle, Ino};
use dfs_proto::meta::{
    Attr, ChunkPlace, CloseSession, Commit, FinalizeWritten, MapRead, Release, WrittenChunk, WrittenState,
};
use dfs_proto::protect::CreateSnapshot;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::cluster::{Client, Cluster, commit, set_size};

fn damage(cluster: &mut Cluster) -> DamagedPart {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &Damaged { ino: None, from: 0 }).unwrap()
}

fn cluster_with_file() -> (Cluster, Client, Attr, ChunkPlace) {
    let mut cluster = Cluster::new(2, 2);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    (cluster, client, attr, location)
}

/// Restarts all servers, and waits for the chunk's recovery.
fn restart_servers(cluster: &mut Cluster, chunk: ChunkId, reboot: bool) {
    let (servers, version) = (cluster.members(chunk), cluster.meta(chunk).version);
    servers.iter().for_each(|server| cluster.kill(server));
    servers.iter().for_each(|server| cluster.revive(server, reboot));
    cluster.until(60_000, |cluster| cluster.meta(chunk).version > version);
}

fn ranges(cluster: &mut Cluster) -> Vec<((u64, u64), bool)> {
    damage(cluster).crash_losses.iter().map(|CrashLoss { range, is_torn, .. }| (*range, *is_torn)).collect()
}

#[test]
fn growth_since_the_last_sync_is_reported_after_a_power_cut() {
    // The commits of a file: its size, and the size that a sync has covered.
    for (commits, reboot, expected) in [
        (&[(5_000, None)][..], true, Some((0, 5_000))),
        (&[(5_000, None)], false, None),
        (&[(5_000, None), (5_000, Some(5_000))], true, None),
        (&[(5_000, Some(5_000)), (5_100, None), (9_000, None)], true, Some((5_000, 9_000))),
        (&[(5_000, None), (9_000, Some(7_000))], true, Some((7_000, 9_000))),
    ] {
        let (mut cluster, client, attr, location) = cluster_with_file();
        let chunk = location.chunk();
        for &(size, synced_size) in commits {
            let (size_epoch, synced) = (attr.size_epoch, synced_size.map(|_| chunk).into_iter().collect());
            let grow =
                Commit { size_epoch, size_at_least: Some(size), synced, synced_size, ..commit(attr.ino) };
            cluster.call(client.conn, &grow).unwrap();
        }
        cluster.restart_from_checkpoint();
        cluster.rejoin_all();
        restart_servers(&mut cluster, chunk, reboot);
        assert_eq!(ranges(&mut cluster), Vec::from_iter(expected.map(|range| (range, false))), "{commits:?}");

        cluster.run(3_000);
        let tool = cluster.connect(Role::Tool);
        let events = cluster.call(tool, &Events { most: 100 }).unwrap().events;
        let is_named =
            events.iter().any(|event| event.kind == "crash-loss" && event.message.contains("of /f;"));
        assert_eq!(is_named, expected.is_some(), "{events:?}");
        cluster.restart_from_checkpoint();
        cluster.rejoin_all();
        let lost = |cluster: &Cluster| cluster.core.state().durability.lost_range(chunk);
        assert_eq!(lost(&cluster).map(|it| (it.from.into(), it.to.into())), expected);
        let (tool, (version, config)) = (cluster.connect(Role::Tool), Default::default());
        cluster.call(tool, &RepairChunk { chunk, version, config, way: RepairWay::Acknowledge }).unwrap();
        assert_eq!((ranges(&mut cluster), lost(&cluster)), (vec![], None));
    }
}

#[test]
fn file_that_was_sized_before_its_writes_is_reported_after_a_power_cut() {
    let (mut cluster, client, attr, location) = cluster_with_file();
    cluster.call(client.conn, &set_size(attr.ino, 5_000)).unwrap();
    restart_servers(&mut cluster, location.chunk(), true);
    assert_eq!(ranges(&mut cluster), [((0, 5_000), false)]);
}

/// Creates a file of 5,000 bytes whose first chunk is allocated, but has no replicas.
fn cluster_with_sparse_file() -> (Cluster, Client, Attr, ChunkPlace) {
    let mut cluster = Cluster::new(2, 2);
    cluster.until(60_000, |cluster| cluster.core.state().servers.iter().all(|server| server.reconciled));
    let client = cluster.client();
    let opened = cluster.create(client, "sparse", 1).unwrap().opened;
    let attr = cluster.call(client.conn, &set_size(opened.attr.ino, 5_000)).unwrap();
    (cluster, client, attr, opened.first.unwrap())
}

fn end_session(cluster: &mut Cluster, client: Client) {
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    cluster.clients.pop();
}

fn assert_no_loss(cluster: &mut Cluster) {
    cluster.run(3_000);
    assert_eq!(ranges(cluster), []);
    let tool = cluster.connect(Role::Tool);
    let events = cluster.call(tool, &Events { most: 100 }).unwrap().events;
    assert!(events.iter().all(|event| event.kind != "crash-loss"), "{events:?}");
}

#[test]
fn unwritten_chunk_of_a_sparse_file_is_recovered_without_a_loss() {
    for restarts_master in [false, true] {
        let (mut cluster, client, _, location) = cluster_with_sparse_file();
        end_session(&mut cluster, client);
        if restarts_master {
            cluster.restart(0);
            cluster.rejoin_all();
        }
        // The finalization finds no replica, and starts the recovery.
        cluster.until(120_000, |cluster| cluster.meta(location.chunk()).version > ChunkVersion(1));
        assert_eq!(cluster.meta(location.chunk()).lossy, ChunkVersion(0));
        assert_no_loss(&mut cluster);
    }
}

#[test]
fn empty_chunk_of_a_snapshot_has_nothing_to_lose_in_a_power_cut() {
    for has_files in [false, true] {
        let (mut cluster, client, _, location) = cluster_with_sparse_file();
        end_session(&mut cluster, client);
        let (chunk, tool) = (location.chunk(), cluster.connect(Role::Tool));
        cluster.start(tool, &CreateSnapshot { root: Ino::ROOT, name: Some("s".into()), token: 1 });
        cluster.until(120_000, |cluster| !cluster.meta(chunk).open);
        assert_no_loss(&mut cluster);

        for server in &mut cluster.servers {
            server.replicas.retain(|_, _| has_files);
            server.replicas.values_mut().for_each(|replica| replica.closed = false);
        }
        restart_servers(&mut cluster, chunk, true);
        assert_no_loss(&mut cluster);
    }
}

#[test]
fn write_that_missed_a_running_member_is_no_loss_after_the_other_reboots() {
    for has_arrived in [false, true] {
        let (mut cluster, client, attr, location) = cluster_with_sparse_file();
        let (chunk, primary) = (location.chunk(), location.members[0].server);
        if has_arrived {
            cluster.write(&location, 1, 11);
            cluster.server_mut(location.members[1].server).replicas.clear();
        }
        cluster.kill(primary);
        cluster.revive(primary, true);
        cluster.until(60_000, |cluster| cluster.map_write(client, attr.ino, 0).is_ok());
        assert!(cluster.meta(chunk).version > ChunkVersion(1));
        assert_no_loss(&mut cluster);
    }
}

#[test]
fn chunk_without_replicas_is_no_loss_after_a_restart_of_all_servers() {
    let (mut cluster, _, _, location) = cluster_with_sparse_file();
    restart_servers(&mut cluster, location.chunk(), false);
    assert_no_loss(&mut cluster);
}

#[test]
fn chunk_without_replicas_is_no_loss_if_the_master_restarts_during_the_servers_return() {
    let (mut cluster, _, _, location) = cluster_with_sparse_file();
    for at in 0..cluster.servers.len() {
        cluster.kill(cluster.servers[at].num);
        cluster.servers[at].restart(false);
        let (conn, register) = (cluster.connect(Role::ChunkServer), cluster.servers[at].register());
        cluster.call(conn, &register).unwrap();
    }
    cluster.sync();
    cluster.restart(0);
    cluster.servers.iter_mut().for_each(|server| server.alive = true);
    cluster.rejoin_all();
    cluster.until(60_000, |cluster| cluster.meta(location.chunk()).version > location.capability.version);
    assert_no_loss(&mut cluster);
}

#[test]
fn chunk_without_replicas_is_reported_after_a_power_cut() {
    let (mut cluster, _, _, location) = cluster_with_sparse_file();
    restart_servers(&mut cluster, location.chunk(), true);
    assert_eq!(ranges(&mut cluster), [((0, 5_000), false)]);
    assert_eq!(cluster.core.state().durability.lost_range(location.chunk()), None, "it was only sized");
}

#[test]
fn write_that_was_punched_out_of_the_buffer_is_no_loss() {
    let (mut cluster, client, attr, location) = cluster_with_sparse_file();
    let written = Commit { size_epoch: attr.size_epoch, size_at_least: Some(100), ..commit(attr.ino) };
    cluster.call(client.conn, &written).unwrap();
    end_session(&mut cluster, client);
    cluster.until(120_000, |cluster| cluster.meta(location.chunk()).version > ChunkVersion(1));
    assert_no_loss(&mut cluster);
}

#[test]
fn bad_blocks_are_reported_as_torn_unless_their_servers_stopped_cleanly() {
    for is_clean in [false, true] {
        let (mut cluster, client, attr, location) = cluster_with_file();
        let chunk = location.chunk();
        cluster.commit_synced(client, &attr, &location, 4096);
        cluster.until(60_000, |cluster| cluster.core.state().servers.iter().all(|server| server.reconciled));
        for server in &mut cluster.servers {
            (server.stopped_cleanly, server.replicas.get_mut(&chunk).unwrap().bad_blocks) = (is_clean, 1);
        }
        restart_servers(&mut cluster, chunk, false);
        let is_resolved =
            cluster.servers.iter().any(|it| it.replicas[&chunk].reconciled.contains(&Settle::AsTheyAre));
        let expected = if is_clean { vec![] } else { vec![((0, 4096), true)] };
        assert_eq!((is_resolved, ranges(&mut cluster)), (!is_clean, expected));
    }
}

#[test]
fn closed_files_are_finalized_on_request_and_their_losses_are_reported() {
    let (mut cluster, client, attr, open) = cluster_with_file();
    let closed = cluster.idle_files("idle", 1)[0];
    let state_of = |cluster: &mut Cluster, ino, chunk| {
        let request = FinalizeWritten {
            chunks: vec![WrittenChunk { ino, chunk, since: ChunkVersion(1) }],
            is_advance: false,
        };
        cluster.call(client.conn, &request).unwrap().states[0]
    };
    let ino = cluster.meta(closed).ino;
    assert_eq!(state_of(&mut cluster, ino, closed), WrittenState::Pending);
    cluster.until(500, |cluster| !cluster.meta(closed).open);
    assert_eq!(state_of(&mut cluster, ino, closed), WrittenState::Durable(ChunkVersion(1)));
    assert_eq!(state_of(&mut cluster, attr.ino, open.chunk()), WrittenState::NeedsSync);

    // The size arrives only after the recovery that has lost its data.
    restart_servers(&mut cluster, open.chunk(), true);
    let grow = Commit { size_epoch: attr.size_epoch, size_at_least: Some(100), ..commit(attr.ino) };
    cluster.call(client.conn, &grow).unwrap();
    assert!(matches!(state_of(&mut cluster, attr.ino, open.chunk()), WrittenState::Lost(_)));
    cluster.run(100);
    assert_eq!(ranges(&mut cluster), [((0, 100), false)]);
}

#[test]
fn write_of_a_new_chunk_waits_for_the_server_whose_return_lets_it_start_empty() {
    write_new_chunk_after_outage(Cluster::new(3, 3), true);
}

#[test]
fn shelved_new_chunk_starts_empty_once_its_server_has_stayed_away() {
    write_new_chunk_after_outage(Cluster::with(3, 3, |config| config.parked_max = 0), false);
}

/// Removes one member of an unwritten chunk while another is down, and expects a write to wait and then succeed.
fn write_new_chunk_after_outage(mut cluster: Cluster, returns: bool) {
    let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
    let ino = cluster.create(client, "new", 1).unwrap().opened.attr.ino;
    let place = cluster.map_write(client, ino, 0).unwrap();
    let [removed, second, third] = [0, 1, 2].map(|at| place.members[at].server);
    let waits = |cluster: &mut Cluster, ms| {
        for _ in 0..ms / 500 {
            let placed = cluster.map_write(client, ino, 0);
            assert!(matches!(placed, Err(Status::Recovering | Status::NoServers)), "{placed:?}");
            cluster.run(500);
        }
    };
    [removed, second, third].into_iter().for_each(|server| cluster.kill(server));
    cluster.revive(second, false);
    waits(&mut cluster, 10_000);
    cluster.kill(second);
    assert_eq!(cluster.call(tool, &RemoveServer { server: removed, force: true }).unwrap().refused, None);
    cluster.revive(third, false);
    waits(&mut cluster, 10_000);
    if returns {
        cluster.revive(second, false);
    } else {
        // The chunk restarts on one server, and needs a second before it takes writes.
        let added = cluster.add_server(99, &[]);
        cluster.until(120_000, |cluster| cluster.finish_learners(third) == [added]);
    }
    cluster.until(120_000, |cluster| match cluster.map_write(client, ino, 0) {
        Err(Status::Recovering | Status::NoServers) => false,
        placed => placed.unwrap().members.len() == 2,
    });
}

#[test]
fn calls_fail_once_every_server_of_their_chunk_is_removed() {
    let (mut cluster, client, attr, location) = cluster_with_file();
    cluster.commit_synced(client, &attr, &location, 4096);
    let (members, tool) = (cluster.members(location.chunk()), cluster.connect(Role::Tool));
    members.iter().for_each(|server| cluster.kill(server));
    cluster.run(20_000);
    for server in members.iter() {
        let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
        assert_eq!(cluster.call(client.conn, &read).map(drop), Err(Status::Recovering));
        assert_eq!(cluster.call(tool, &RemoveServer { server, force: true }).unwrap().refused, None);
    }
    let read = MapRead { ino: attr.ino, first: ChunkIndex(0), count: 1, follow: None };
    assert_eq!(cluster.call(client.conn, &read).map(drop), Err(Status::DiskFailed));
    assert_eq!(cluster.map_write(client, attr.ino, 0).map(drop), Err(Status::DiskFailed));
    assert_eq!(cluster.call(client.conn, &set_size(attr.ino, 10)).map(drop), Err(Status::Io));
}

#[test]
fn chunk_with_an_unrecoverable_block_gets_no_backfill_and_its_writer_an_error() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    cluster.commit_synced(client, &attr, &location, 4096);
    let (chunk, survivor) = (location.chunk(), location.members[0].server);
    cluster.server_mut(survivor).scrub.blocks = vec![(chunk, 0)];
    location.members[1..].iter().for_each(|member| cluster.kill(member.server));
    cluster.until(60_000, |cluster| cluster.map_write(client, attr.ino, 0).map(drop) == Err(Status::Io));
    for _ in 0..60 {
        cluster.run(1_000);
        assert_eq!(cluster.meta(chunk).learners, []);
    }
    cluster.server_mut(survivor).scrub.blocks.clear();
    cluster.until(60_000, |cluster| !cluster.meta(chunk).learners.is_empty());
}

#[test]
fn chunks_without_a_replica_never_keep_others_from_recovering() {
    const LOST: usize = 2_200;
    let mut cluster = Cluster::with(2, 2, |config| config.parked_max = 10);
    let chunks = cluster.finalized_files("f", LOST + 1);
    let (survivor, servers) = (chunks[LOST], cluster.members(chunks[LOST]));
    let kept = cluster.server(servers.as_slice()[0]).replicas[&chunks[20]].clone();
    for server in servers.iter() {
        cluster.kill(server);
        cluster.server_mut(server).replicas.retain(|chunk, _| *chunk == survivor);
        cluster.server_mut(server).replicas.get_mut(&survivor).unwrap().closed = false;
        cluster.revive(server, false);
    }
    cluster.until(120_000, |cluster| cluster.meta(survivor).version > ChunkVersion(1));
    cluster.run(60_000);
    let fences: Vec<_> = chunks[..LOST].iter().map(|chunk| cluster.meta(*chunk).fence()).collect();
    cluster.run(60_000);
    assert!(
        chunks.iter().zip(fences).all(|(chunk, fence)| cluster.meta(*chunk).fence() == fence),
        "recoveries are repeated"
    );
    let (tool, mut listed, mut next) = (cluster.connect(Role::Tool), 0, Some(0));
    while let Some(from) = next {
        let part = cluster.call(tool, &Damaged { ino: None, from }).unwrap();
        (listed, next) = (listed + part.chunks.len(), part.next);
    }
    assert_eq!(listed, LOST);

    // A replica that returns is found, although its recovery was shelved.
    let server = servers.as_slice()[0];
    cluster.kill(server);
    cluster.server_mut(server).replicas.insert(chunks[20], kept);
    cluster.revive(server, false);
    cluster.until(120_000, |cluster| cluster.meta(chunks[20]).is_active());
}

#[test]
fn skipped_first_chunk_is_dropped_at_the_close_so_that_a_power_cut_reports_nothing() {
    let (mut cluster, client, attr, location) = cluster_with_sparse_file();
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(1))], unsettled: Vec::new() })
        .unwrap();
    cluster.until(3_000, |cluster| !cluster.core.state().chunks.contains(location.chunk()));
    for member in &location.members {
        cluster.kill(member.server);
        cluster.revive(member.server, true);
    }
    assert_no_loss(&mut cluster);
}

#[test]
fn first_chunk_with_uncommitted_data_survives_the_close() {
    let (mut cluster, client, attr, location) = cluster_with_sparse_file();
    cluster.write(&location, 1, 11);
    cluster
        .call(client.conn, &Release { handles: vec![(attr.ino, Handle(1))], unsettled: Vec::new() })
        .unwrap();
    cluster.run(3_000);
    assert!(cluster.meta(location.chunk()).synced);
}

#[test]
fn chunk_that_has_lost_all_its_data_is_recovered_without_an_absent_server_until_it_is_written() {
    for is_rewritten in [false, true] {
        let (mut cluster, client, attr, location) = cluster_with_file();
        let (chunk, [first, second]) = (location.chunk(), [0, 1].map(|at| location.members[at].server));
        let grow = Commit { size_epoch: attr.size_epoch, size_at_least: Some(5_000), ..commit(attr.ino) };
        cluster.call(client.conn, &grow).unwrap();
        end_session(&mut cluster, client);
        cluster.servers.iter_mut().for_each(|server| server.replicas.clear());
        restart_servers(&mut cluster, chunk, true);
        cluster.until(60_000, |cluster| !cluster.meta(chunk).open);
        if is_rewritten {
            let client = cluster.client();
            cluster.open(client, attr.ino, 1, crate::cluster::RW).unwrap();
            let place = cluster.map_write(client, attr.ino, 0).unwrap();
            cluster.write(&place, 1, 12);
        }
        let version = cluster.meta(chunk).version;
        [first, second].into_iter().for_each(|server| cluster.kill(server));
        cluster.server_mut(first).replicas.clear();
        cluster.revive(first, true);
        cluster.run(if is_rewritten { 300_000 } else { 15_000 });
        assert_eq!(cluster.meta(chunk).version > version, !is_rewritten);
        assert_eq!(ranges(&mut cluster), [((0, 5_000), false)]);
    }
}
