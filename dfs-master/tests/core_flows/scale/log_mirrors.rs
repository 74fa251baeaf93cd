//! The choice of log mirrors, and the orders to the other servers.

use std::collections::BTreeSet;

use dfs_proto::admin::DrainServer;
use dfs_proto::conn::Role;
use dfs_proto::control::{CopyReport, MirrorGap, MirrorOrder};
use dfs_proto::ids::{Generation, ServerNum};

use super::servers::racked;
use crate::cluster::Cluster;

fn chosen(cluster: &Cluster) -> Vec<ServerNum> {
    cluster.core.state().servers.log_mirrors().to_vec()
}

fn report_mirrors(cluster: &mut Cluster, gap: Option<MirrorGap>) {
    for server in chosen(cluster) {
        cluster.server_mut(server).copy = CopyReport {
            generation: Generation(1),
            whole_ms: Some(0),
            gap,
            listed: Some(Default::default()),
            ..CopyReport::default()
        };
    }
    cluster.run(2_100);
}

fn order_of_others(cluster: &mut Cluster) -> MirrorOrder {
    let at = cluster.servers.iter().position(|it| it.alive && !chosen(cluster).contains(&it.num)).unwrap();
    assert!(!cluster.core.may_read_log(cluster.servers[at].conn));
    cluster.heartbeat(at).unwrap().mirror
}

#[test]
fn five_servers_need_no_choice() {
    let mut cluster = racked(5, 5, |_| {});
    cluster.run(10_000);
    assert_eq!(chosen(&cluster), []);
    assert!((0..5).all(|at| cluster.heartbeat(at).unwrap().mirror == MirrorOrder::Update));
}

#[test]
fn others_delete_their_mirrors_only_once_the_chosen_ones_are_complete() {
    let mut cluster = racked(20, 5, |_| {});
    cluster.run(10_000);
    for (gap, order) in [
        (Some(MirrorGap::Files), MirrorOrder::Keep),
        (Some(MirrorGap::Age), MirrorOrder::Delete),
        (None, MirrorOrder::DeleteAll),
    ] {
        report_mirrors(&mut cluster, gap);
        assert_eq!(order_of_others(&mut cluster), order);
    }
    let before = chosen(&cluster);
    cluster.restart(0);
    cluster.rejoin_all();
    assert_eq!(order_of_others(&mut cluster), MirrorOrder::Keep, "a new leader knows too little");
    cluster.run(10_000);
    assert_eq!(chosen(&cluster), before);
}

#[test]
fn mirror_that_was_to_be_deleted_does_not_count_when_its_server_is_chosen_again() {
    let mut cluster = racked(20, 5, |_| {});
    cluster.run(10_000);
    report_mirrors(&mut cluster, None);
    let before = chosen(&cluster);
    // The others' last heartbeats report complete mirrors, and are answered with the order to delete them.
    let complete = cluster.server(before[0]).copy.clone();
    cluster.servers.iter_mut().for_each(|server| server.copy = complete.clone());
    cluster.run(1_000);
    cluster.servers.iter_mut().for_each(|server| server.cut_off = !before.contains(&server.num));
    let (tool, server) = (cluster.connect(Role::Tool), before[0]);
    cluster.call(tool, &DrainServer { server, drain: true, force: false, disk: None }).unwrap();
    cluster.run(2_500);
    assert!(!chosen(&cluster).contains(&server));
    assert_eq!(cluster.heartbeat(cluster.at(server)).unwrap().mirror, MirrorOrder::Keep);
}

#[test]
fn dead_and_full_mirrors_are_replaced_in_their_racks() {
    let mut cluster = racked(20, 5, |_| {});
    cluster.run(10_000);
    report_mirrors(&mut cluster, None);
    let before = chosen(&cluster);
    cluster.kill(before[0]);
    cluster.server_mut(before[1]).copy.trouble = Some("no disk has space".to_owned());
    cluster.run(20_000);
    assert_eq!((chosen(&cluster), order_of_others(&mut cluster)), (before.clone(), MirrorOrder::Keep));
    cluster.run(45_000);
    let after = chosen(&cluster);
    assert_eq!(Vec::from_iter(after.iter().copied().filter(|it| before.contains(it))), before[2..]);
    assert_eq!(BTreeSet::from_iter(after.iter().map(|server| server.0 % 5)).len(), 5);
    let addresses = Vec::from_iter(after.iter().map(|server| cluster.server(*server).tcp.clone()));
    assert_eq!(cluster.heartbeat(cluster.at(before[1])).unwrap().mirror_list, Some(addresses));
}
