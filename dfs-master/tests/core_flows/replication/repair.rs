//! The choice of a target for a missing replica.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::{SuspectReport, Suspicion};

use crate::cluster::Cluster;

fn backfill(cluster: &mut Cluster) {
    let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
    all.into_iter().for_each(|server| cluster.complete_backfills(server));
}

#[test]
fn target_whose_backfills_fail_is_eventually_skipped() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, old) = (location.chunk(), location.members[2]);
    // This server has a stale replica, which makes it the first choice.
    cluster.server_mut(old.server).backfills_fail = true;
    cluster.kill(old.server);
    cluster.server_mut(old.server).replicas.get_mut(&chunk).unwrap().digest = 99;
    cluster.revive(old.server, true);
    cluster.until(5_000, |cluster| cluster.members(chunk).len() == 2);
    cluster.until(30_000, |cluster| {
        backfill(cluster);
        cluster.members(chunk).len() == 3
    });
    assert!(!cluster.members(chunk).contains(old.server));
}

#[test]
fn replica_on_another_disk_of_the_same_server_accepts_writes() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, location) = cluster.written_file(client, "f");
    let (chunk, broken) = (location.chunk(), location.members[1]);
    let report = SuspectReport {
        server: broken.server,
        boot: broken.boot,
        chunk: Some(chunk),
        what: Suspicion::ReadOnly,
    };
    let conn = cluster.server(broken.server).conn;
    cluster.call(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
    cluster.until(5_000, |cluster| cluster.members(chunk).len() == 2);
    cluster.until(30_000, |cluster| {
        backfill(cluster);
        cluster.members(chunk).len() == 3
    });
    assert!(cluster.map_write(client, attr.ino, 0).is_ok(), "it was excluded again");
}

#[test]
fn members_learn_of_a_promotion_whose_backfill_a_previous_leader_began() {
    let mut cluster = Cluster::new(2, 3);
    let client = cluster.client();
    let (_, location) = cluster.written_file(client, "f");
    let (chunk, primary) = (location.chunk(), location.members[0].server);
    let added = cluster.add_server(3, &[]);
    cluster.until(60_000, |cluster| !cluster.server(primary).backfill_requests.is_empty());
    cluster.restart(0);
    cluster.rejoin_all();
    assert_eq!(cluster.finish_learners(primary), [added]);
    for member in &location.members {
        assert_eq!(cluster.server(member.server).replicas[&chunk].config, cluster.meta(chunk).config);
    }
}
