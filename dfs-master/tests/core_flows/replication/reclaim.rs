//! Space that awaits deletion: `df` counts it, and writers expedite the deletion and wait for it.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkVersion, Ino, ServerNum};
use dfs_proto::meta::{CloseSession, Creds, Statfs, SuspectReport, Suspicion, Unlink};
use dfs_proto::status::Status;

use crate::cluster::{Client, Cluster};
use crate::replication::space::{report_no_space, set_free_percent};

const ALL: [ServerNum; 3] = [ServerNum(1), ServerNum(2), ServerNum(3)];
const FILE_BYTES: u64 = 16 * 4096;

fn cluster() -> (Cluster, Client) {
    let mut cluster = Cluster::with(3, 3, |config| config.gc_delay_ms = 3_600_000);
    let client = cluster.client();
    (cluster, client)
}

/// Writes and unlinks a file. Returns the client that still has it open.
fn unlinked_file(cluster: &mut Cluster) -> Client {
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "old");
    cluster.commit_synced(client, &attr, &location, FILE_BYTES);
    let unlink = Unlink { parent: Ino::ROOT, name: b"old".to_vec().into(), creds: Creds::default() };
    cluster.call(client.conn, &unlink).unwrap();
    client
}

fn deleted_file(cluster: &mut Cluster) {
    let client = unlinked_file(cluster);
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
}

fn deletions(cluster: &Cluster) -> usize {
    cluster.servers.iter().map(|server| server.deleted.len()).sum()
}

#[test]
fn df_counts_a_deleted_file_once_and_an_open_one_not_at_all() {
    let (mut cluster, client) = cluster();
    let free = |cluster: &mut Cluster| cluster.call(client.conn, &Statfs {}).unwrap().free_bytes;
    set_free_percent(&mut cluster, &ALL, 50);
    let before = free(&mut cluster);
    let holder = unlinked_file(&mut cluster);
    cluster.run(3_000);
    assert_eq!(free(&mut cluster), before);
    cluster.call(holder.conn, &CloseSession { settled: true }).unwrap();
    for _ in 0..3 {
        assert_eq!(free(&mut cluster), before + FILE_BYTES + 3 * 4096);
        cluster.run(2_000);
    }
    assert_eq!(deletions(&cluster), 0);
}

#[test]
fn refused_writer_waits_for_the_deletion_and_keeps_its_replicas() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    deleted_file(&mut cluster);
    set_free_percent(&mut cluster, &ALL, 1);
    cluster.until(2_000, |cluster| {
        assert_eq!(report_no_space(cluster, client, &location), Err(Status::Recovering));
        deletions(cluster) > 0
    });
    set_free_percent(&mut cluster, &ALL, 2);
    assert_eq!(report_no_space(&mut cluster, client, &location).unwrap().members, location.members);
}

#[test]
fn steady_deletions_do_not_keep_a_writer_on_a_refusing_primary_that_reports_space() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    set_free_percent(&mut cluster, &ALL, 50);
    let began = cluster.now_ms;
    cluster.until(20_000, |cluster| {
        deleted_file(cluster);
        assert_ne!(report_no_space(cluster, client, &location), Err(Status::NoSpace));
        cluster.run(400);
        !cluster.members(location.chunk()).contains(location.members[0].server)
    });
    assert!((15_000..17_000).contains(&(cluster.now_ms - began)), "{}", cluster.now_ms - began);
}

#[test]
fn allocation_waits_instead_of_losing_a_replica() {
    let (mut cluster, client) = cluster();
    let (attr, _) = cluster.written_file(client, "f");
    deleted_file(&mut cluster);
    set_free_percent(&mut cluster, &ALL[..1], 1);
    assert_eq!(cluster.map_write(client, attr.ino, 1), Err(Status::Recovering));
    cluster.run(50);
    assert_eq!(cluster.map_write(client, attr.ino, 1), Err(Status::Recovering));
    assert_eq!(crate::control::routine::stalls(&cluster), ["MapWrite server-space"]);
    cluster.run(2_000);
    assert_eq!(deletions(&cluster), 1, "servers with free space keep the delay");
    set_free_percent(&mut cluster, &ALL[..1], 2);
    assert_eq!(cluster.map_write(client, attr.ino, 1).unwrap().members.len(), 3);
}

#[test]
fn full_secondary_stays_while_it_deletes() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    deleted_file(&mut cluster);
    let (conn, full) = (cluster.server(location.members[0].server).conn, location.members[1]);
    set_free_percent(&mut cluster, &[full.server], 1);
    let report = SuspectReport {
        server: full.server,
        boot: full.boot,
        chunk: Some(location.chunk()),
        what: Suspicion::Silent,
    };
    for _ in 0..8 {
        cluster.call(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
        cluster.run(500);
    }
    assert_eq!((deletions(&cluster), cluster.meta(location.chunk()).version), (1, ChunkVersion(1)));
}

#[test]
fn deletions_that_free_nothing_delay_a_writer_briefly_if_other_servers_have_space() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    let primary = location.members[0].server;
    // One file for each second, all with a replica on the primary.
    let holders: Vec<Client> = (0..15).map(|_| unlinked_file(&mut cluster)).collect();
    set_free_percent(&mut cluster, &[primary], 1);
    let waited_s = holders.iter().position(|holder| {
        cluster.call(holder.conn, &CloseSession { settled: true }).unwrap();
        cluster.run(1_000);
        report_no_space(&mut cluster, client, &location) != Err(Status::Recovering)
    });
    assert!(matches!(waited_s, Some(10..=12)), "{waited_s:?}");
    assert!(!cluster.members(location.chunk()).contains(primary));
}

#[test]
fn enospc_is_immediate_if_deletions_cannot_free_enough() {
    let (mut cluster, client) = cluster();
    let (attr, location) = cluster.written_file(client, "f");
    deleted_file(&mut cluster);
    set_free_percent(&mut cluster, &ALL, 0);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::NoSpace));
    assert_eq!(cluster.map_write(client, attr.ino, 1), Err(Status::NoSpace));
}

#[test]
fn wait_ends_if_the_deletion_frees_nothing() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    deleted_file(&mut cluster);
    set_free_percent(&mut cluster, &ALL, 1);
    cluster.until(7_000, |cluster| report_no_space(cluster, client, &location) == Err(Status::NoSpace));
    assert!(deletions(&cluster) > 0);
}

#[test]
fn without_a_snapshot_nothing_is_deleted_and_the_wait_ends() {
    let (mut cluster, client) = cluster();
    let (_, location) = cluster.written_file(client, "f");
    cluster.checkpoints_hang = true;
    deleted_file(&mut cluster);
    set_free_percent(&mut cluster, &ALL, 1);
    assert_eq!(report_no_space(&mut cluster, client, &location), Err(Status::Recovering));
    cluster.until(31_000, |cluster| report_no_space(cluster, client, &location) == Err(Status::NoSpace));
    assert_eq!(deletions(&cluster), 0);
}
