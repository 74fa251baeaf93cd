//! Servers with several disks, and slow disks.

use dfs_proto::admin::{ClusterReport, ClusterStatus, DrainServer};
use dfs_proto::chunk::Member;
use dfs_proto::conn::Role;
use dfs_proto::control::{DiskOrders, DiskReport, DiskState, ReportTrouble};
use dfs_proto::ids::DiskId;
use dfs_proto::meta::{CloseSession, SuspectReport, Suspicion};

use crate::cluster::Cluster;

fn disk(id: u128) -> DiskReport {
    DiskReport {
        disk: DiskId(100 + id),
        path: format!("/d{id}"),
        total_bytes: 1 << 40,
        free_bytes: 1 << 39,
        state: Some(DiskState::InService),
        ..DiskReport::default()
    }
}

fn status(cluster: &mut Cluster) -> ClusterReport {
    let tool = cluster.connect(Role::Tool);
    cluster.call(tool, &ClusterStatus {}).unwrap()
}

fn orders(cluster: &mut Cluster) -> DiskOrders {
    cluster.heartbeat(0).unwrap().disks
}

/// Returns what a heartbeat gets that has one disk waiting for the budget.
fn budget(cluster: &mut Cluster) -> u64 {
    cluster.servers[0].more_disks.push(DiskReport { wants_budget: true, ..disk(99) });
    let bytes = orders(cluster).budget_bytes;
    cluster.servers[0].more_disks.pop();
    bytes
}

fn refusal(cluster: &mut Cluster, disk: DiskId, drain: bool) -> Option<String> {
    let (tool, server) = (cluster.connect(Role::Tool), cluster.servers[0].num);
    cluster.call(tool, &DrainServer { server, drain, force: false, disk: Some(disk) }).unwrap().refused
}

#[test]
fn slow_disk_gets_no_new_chunks_until_it_recovers_or_its_server_has_another() {
    let mut cluster = Cluster::new(4, 3);
    let slow = cluster.servers[0].num;
    let mut round = 0;
    let mut placed = |cluster: &mut Cluster| {
        cluster.run(5_000);
        round += 1;
        let chunks = cluster.idle_files(&format!("r{round}-"), 20);
        (status(cluster).disks_slow, chunks.iter().any(|chunk| cluster.members(*chunk).contains(slow)))
    };
    cluster.servers.iter_mut().for_each(|server| server.latency_us = 300_000);
    assert_eq!(placed(&mut cluster), (0, true), "all are equally slow");
    cluster.servers[1..].iter_mut().for_each(|server| server.latency_us = 5_000);
    assert_eq!(placed(&mut cluster), (1, false));
    cluster.servers[0].more_disks.push(disk(1));
    assert_eq!(placed(&mut cluster), (1, true));
    (cluster.servers[0].more_disks, cluster.servers[0].latency_us) = (Vec::new(), 5_000);
    assert_eq!(placed(&mut cluster), (0, true));
}

#[test]
fn drain_order_is_validated_and_repeated_until_the_server_reports_it() {
    let mut cluster = Cluster::new(3, 3);
    let (first, second) = (cluster.servers[0].disks()[0].disk, disk(1).disk);
    assert!(refusal(&mut cluster, first, true).unwrap().contains("no other usable disk"));
    assert!(refusal(&mut cluster, second, true).unwrap().contains("does not report the disk"));
    cluster.servers[0].more_disks.push(disk(1));
    cluster.run(5_000);
    assert_eq!(refusal(&mut cluster, second, true), None);
    assert!(refusal(&mut cluster, first, true).is_some(), "its replicas would have nowhere to go");
    cluster.run(5_000);
    assert_eq!(orders(&mut cluster).drains, [(second, true)]);
    cluster.servers[0].more_disks[0].state = Some(DiskState::Draining);
    assert_eq!(orders(&mut cluster).drains, []);
    assert_eq!(refusal(&mut cluster, second, false), None);
    assert_eq!(orders(&mut cluster).drains, [(second, false)]);
}

#[test]
fn concurrent_repairs_grow_with_the_disks_and_hold_back_balancing() {
    for (disks, backfills) in [(1, 4), (8, 32), (36, 128)] {
        let mut cluster = Cluster::new(1, 2);
        let chunks = cluster.finalized_files("f", 300);
        cluster.servers[0].more_disks = (1..disks).map(disk).collect();
        cluster.run(5_000);
        let target = cluster.add_server(9, &[]);
        cluster.server_mut(target).more_disks = (1..disks).map(disk).collect();
        cluster.run(8_000);
        let learning = chunks.iter().filter(|chunk| !cluster.meta(**chunk).learners.is_empty()).count();
        assert_eq!((learning, budget(&mut cluster)), (backfills, 0));

        let source = cluster.servers[0].num;
        cluster.complete_backfills(source);
        cluster.run(2_000);
        let repair = status(&mut cluster).repair.unwrap();
        assert!(repair.left < 300 && repair.left_ms.is_some(), "{repair:?}");
        cluster.until(60_000, |cluster| {
            cluster.complete_backfills(source);
            status(cluster).repair.is_none()
        });
        assert!(chunks.iter().all(|chunk| cluster.members(*chunk).len() == 2));
        assert!(orders(&mut cluster).budget_bytes == 0 && budget(&mut cluster) > 0);
    }
}

#[test]
fn replica_on_a_draining_disk_stays_writable_and_leaves_once_it_is_copied() {
    let mut cluster = Cluster::with(1, 1, |config| config.gc_delay_ms = 3_600_000);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let (chunk, Member { server, boot }) = (location.chunk(), location.members[0]);
    cluster.servers[0].more_disks.push(DiskReport { state: Some(DiskState::Draining), ..disk(1) });
    cluster.run(3_000);
    let reports = vec![SuspectReport { server, boot, chunk: Some(chunk), what: Suspicion::Stranded }];
    let trouble = ReportTrouble { reports, failed: Vec::new() };
    cluster.call(cluster.servers[0].conn, &trouble).unwrap();
    assert!(cluster.map_write(client, attr.ino, 0).is_ok());
    let other = cluster.add_server(9, &[]);
    cluster.until(120_000, |cluster| {
        cluster.complete_backfills(server);
        cluster.members(chunk).iter().eq([other])
    });
    cluster.commit_synced(client, &attr, &location, 100);
    cluster.call(client.conn, &CloseSession { settled: true }).unwrap();
    cluster.clients.pop();
    cluster.run(60_000);
    assert!(!cluster.server(server).replicas.is_empty());
    cluster.call(cluster.servers[0].conn, &trouble).unwrap();
    cluster.until(120_000, |cluster| cluster.server(server).replicas.is_empty());
}
