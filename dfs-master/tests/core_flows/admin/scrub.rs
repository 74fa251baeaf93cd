//! How the master handles servers' reports of corrupt blocks.

use dfs_proto::admin::{ClusterStatus, ScrubNow, ScrubStatus};
use dfs_proto::conn::Role;
use dfs_proto::control::{DiskScrub, ReportTrouble, ScrubReport};
use dfs_proto::ids::{ChunkVersion, ServerNum};
use dfs_proto::meta::{SuspectReport, Suspicion};
use dfs_proto::status::Status;

use crate::cluster::Cluster;

/// Creates a file, and lets a secondary of its chunk report a fault in its own replica.
fn reported(what: Suspicion) -> (Cluster, dfs_proto::ids::ChunkId, ServerNum) {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let about = location.members[2];
    let conn = cluster.server(about.server).conn;
    let report =
        SuspectReport { server: about.server, boot: about.boot, chunk: Some(location.chunk()), what };
    cluster.call(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
    cluster.run(500);
    (cluster, location.chunk(), about.server)
}

#[test]
fn corrupt_block_causes_no_reconfiguration() {
    let (cluster, chunk, server) = reported(Suspicion::Corrupt { block: 3 });
    let meta = cluster.meta(chunk);
    assert_eq!(meta.version, ChunkVersion(1), "no config changes for one block");
    assert!(meta.layout.replicas().contains(server));
}

#[test]
fn scrub_reports_are_listed_and_summed() {
    let mut cluster = Cluster::new(2, 2);
    let tool = cluster.connect(Role::Tool);
    let scrub = ScrubReport {
        found: 7,
        damaged: 3,
        hopeless: 1,
        disks: vec![DiskScrub { done: 5, total: 9, ..DiskScrub::default() }],
        ..ScrubReport::default()
    };
    cluster.servers[0].scrub = scrub.clone();
    cluster.servers[1].scrub = ScrubReport { damaged: 2, ..ScrubReport::default() };
    (0..2).for_each(|at| drop(cluster.heartbeat(at)));
    let reports = cluster.call(tool, &ScrubStatus {}).unwrap();
    assert_eq!(reports.servers[0].scrub, scrub);
    let status = cluster.call(tool, &ClusterStatus {}).unwrap();
    assert_eq!((status.blocks_damaged, status.blocks_hopeless), (5, 1));
}

#[test]
fn scrub_targets_one_server_or_all() {
    let mut cluster = Cluster::new(3, 2);
    let tool = cluster.connect(Role::Tool);
    let one = cluster.servers[1].num;
    assert_eq!(cluster.call(tool, &ScrubNow { server: Some(one) }).unwrap().servers, [one]);
    assert_eq!(cluster.call(tool, &ScrubNow { server: None }).unwrap().servers.len(), 3);
    cluster.run(100);
    let requests: Vec<u32> = cluster.servers.iter().map(|server| server.scrub_requests).collect();
    assert_eq!(requests, [1, 2, 1]);
    let unknown = cluster.call(tool, &ScrubNow { server: Some(ServerNum(77)) });
    assert_eq!(unknown.unwrap_err(), Status::NotFound);
}

#[test]
fn offline_server_scrubs_when_it_returns() {
    let mut cluster = Cluster::new(3, 2);
    let tool = cluster.connect(Role::Tool);
    let offline = cluster.servers[1].num;
    cluster.kill(offline);
    assert_eq!(cluster.call(tool, &ScrubNow { server: None }).unwrap().servers.len(), 2);
    cluster.run(1000);
    cluster.revive(offline, true);
    cluster.run(1000);
    let requests: Vec<u32> = cluster.servers.iter().map(|server| server.scrub_requests).collect();
    assert_eq!(requests, [1, 1, 1]);
}
