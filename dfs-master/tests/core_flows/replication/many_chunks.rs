//! Finalization and repair do not wait for the pass over all chunks.
//!
//! The pass examines one chunk per tick here, so it needs 100 s, as it would for 8 million chunks with the default slice.

use dfs_proto::admin::ClusterStatus;
use dfs_proto::conn::Role;
use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::{SuspectReport, Suspicion};

use crate::cluster::Cluster;

const CHUNKS: usize = 2_000;

/// Returns a cluster whose scan has just begun a pass, and its newest chunk, which is open. The chunk has one replica on
/// the returned server, which holds nothing else.
fn cluster_in_a_long_pass() -> (Cluster, ChunkId, ServerNum) {
    let mut cluster = Cluster::with(2, 2, |config| config.repair_delay_ms = 7_000);
    cluster.finalized_files("old", CHUNKS);
    cluster.config.scan_slice = 1;
    cluster.restart(0);
    cluster.rejoin_all();
    let added = cluster.add_server(3, &[]);
    cluster.servers[0].free_bytes = Some(0);
    cluster.run(1_100);
    let chunk = cluster.idle_files("new", 1)[0];
    assert!(cluster.members(chunk).contains(added));
    cluster.servers[0].free_bytes = None;
    (cluster, chunk, added)
}

fn is_being_copied(cluster: &mut Cluster, chunk: ChunkId) -> bool {
    cluster.servers.iter().any(|server| server.backfill_requests.iter().any(|request| request.chunk == chunk))
}

#[test]
fn new_chunk_is_finalized_and_repaired_after_a_death_within_one_pass() {
    let (mut cluster, chunk, server) = cluster_in_a_long_pass();
    let delay_ms = cluster.config.close_after_ms;
    cluster.until(delay_ms + delay_ms / 3 + 2_000, |cluster| !cluster.meta(chunk).open);
    cluster.kill(server);
    cluster.run(5_000);
    assert!(cluster.members(chunk).contains(server), "the repair delay is not over");
    cluster.until(4_500, |cluster| is_being_copied(cluster, chunk));
}

#[test]
fn repair_follows_an_inventory_that_lacks_a_replica() {
    let (mut cluster, chunk, server) = cluster_in_a_long_pass();
    cluster.until(45_000, |cluster| !cluster.meta(chunk).open);
    cluster.kill(server);
    cluster.server_mut(server).replicas.clear();
    cluster.revive(server, false);
    cluster.until(2_500, |cluster| is_being_copied(cluster, chunk));
}

#[test]
fn repair_follows_the_report_of_a_read_only_disk() {
    let (mut cluster, chunk, server) = cluster_in_a_long_pass();
    cluster.run(1_100);
    let (conn, boot) = (cluster.server(server).conn, cluster.server(server).boot);
    let report = SuspectReport { server, boot, chunk: Some(chunk), what: Suspicion::Stranded };
    cluster.call(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
    cluster.until(200, |cluster| is_being_copied(cluster, chunk));
}

#[test]
fn pass_ends_while_files_are_created_in_every_tick() {
    let mut cluster = Cluster::new(2, 2);
    let (client, tool) = (cluster.client(), cluster.connect(Role::Tool));
    for number in 0..600 {
        let (attr, location) = cluster.written_file(client, &number.to_string());
        cluster.commit_synced(client, &attr, &location, 100);
        cluster.run(50);
    }
    // The counts are at most 10 s old, which is 200 files.
    let counted = cluster.call(tool, &ClusterStatus {}).unwrap().chunks_open;
    assert!(counted >= 390, "{counted} open chunks");
}
