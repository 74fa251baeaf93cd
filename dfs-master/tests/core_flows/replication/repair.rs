//! Where a replica that is missing is made.

use dfs_proto::control::ReportTrouble;
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::{SuspectReport, Suspicion};

use crate::cluster::Cluster;

fn fill(cluster: &mut Cluster) {
    let all: Vec<ServerNum> = cluster.servers.iter().map(|server| server.num).collect();
    all.into_iter().for_each(|server| cluster.fill_some(server));
}

#[test]
fn a_server_that_can_not_take_a_copy_is_passed_over_in_the_end() {
    let mut cluster = Cluster::new(4, 3);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let (primary, old) = (place.members[0].server, place.members[2]);
    // It has an old replica, and so is the first choice.
    cluster.server_mut(old.server).takes_no_copy = true;
    let (server, boot, chunk) = (old.server, old.boot, place.chunk());
    let report = SuspectReport { server, boot, chunk: Some(chunk), what: Suspicion::Diverged };
    let conn = cluster.server(primary).conn;
    cluster.ask(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
    cluster.until(5_000, |cluster| cluster.members(chunk).len() == 2);
    cluster.until(30_000, |cluster| {
        fill(cluster);
        cluster.members(chunk).len() == 3
    });
    assert!(!cluster.members(chunk).contains(old.server));
}

#[test]
fn a_replica_on_another_disk_of_the_same_server_takes_writes() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (attr, place) = cluster.written_file(client, "f");
    let (chunk, broken) = (place.chunk(), place.members[1]);
    let report = SuspectReport {
        server: broken.server,
        boot: broken.boot,
        chunk: Some(chunk),
        what: Suspicion::ReadOnly,
    };
    let conn = cluster.server(broken.server).conn;
    cluster.ask(conn, &ReportTrouble { reports: vec![report], failed: Vec::new() }).unwrap();
    cluster.until(5_000, |cluster| cluster.members(chunk).len() == 2);
    cluster.until(30_000, |cluster| {
        fill(cluster);
        cluster.members(chunk).len() == 3
    });
    assert!(cluster.map_write(client, attr.ino, 0).is_ok(), "it is left out again");
}

#[test]
fn members_hear_of_a_promotion_whose_backfill_a_previous_leader_began() {
    let mut cluster = Cluster::new(2, 3);
    let client = cluster.client();
    let (_, place) = cluster.written_file(client, "f");
    let (chunk, primary) = (place.chunk(), place.members[0].server);
    let added = cluster.add_server(3, &[]);
    cluster.until(60_000, |cluster| !cluster.server(primary).learners_asked.is_empty());
    cluster.restart(0);
    cluster.rejoin_all();
    assert_eq!(cluster.finish_learners(primary), [added]);
    for member in &place.members {
        assert_eq!(cluster.server(member.server).replicas[&chunk].config, cluster.meta(chunk).config);
    }
}
