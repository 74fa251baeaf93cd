//! The order in which a saturated master serves its users.

use dfs_master::core::{ConnId, Input, ReqId};
use dfs_proto::actor::{Actor, JobTag, Sender};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Getattr, KeepAlive, Release};
use dfs_proto::status::Status;

use crate::cluster::Cluster;
use crate::dir_site::mkdir;

const TURN: usize = 64;

pub(super) fn as_user(cluster: &mut Cluster, uid: u32) {
    cluster.sender = Sender { actor: Actor::user(uid), is_urgent: false };
}

pub(super) fn stats(cluster: &mut Cluster, conn: ConnId, count: usize) -> Vec<(ConnId, ReqId)> {
    (0..count).map(|_| (conn, cluster.start(conn, &Getattr { ino: Ino::ROOT }))).collect()
}

/// Removes the requests that have a reply, and returns their statuses.
pub(super) fn replied(cluster: &mut Cluster, requests: &mut Vec<(ConnId, ReqId)>) -> Vec<Status> {
    let mut statuses = Vec::new();
    requests
        .retain(|(conn, req)| cluster.take_reply(*conn, *req).map(|it| statuses.push(it.status)).is_none());
    statuses
}

/// Returns a master at the start of a turn, which begins no further one by itself.
fn saturable(clients: usize) -> (Cluster, Vec<ConnId>) {
    let mut cluster = Cluster::new(1, 1);
    let conns = (0..clients).map(|_| cluster.client().conn).collect();
    cluster.input(Input::NextTurn);
    cluster.turns_held = true;
    (cluster, conns)
}

#[test]
fn other_user_and_session_upkeep_overtake_a_storm_from_many_clients() {
    let (mut cluster, conns) = saturable(32);
    as_user(&mut cluster, 1);
    let mut storm: Vec<_> = conns.iter().flat_map(|conn| stats(&mut cluster, *conn, 100)).collect();
    assert_eq!(replied(&mut cluster, &mut storm).len(), TURN);
    cluster.call(conns[0], &KeepAlive { servers_epoch: 0 }).unwrap();
    cluster.call(conns[0], &Release { handles: Vec::new(), unsettled: Vec::new() }).unwrap();

    as_user(&mut cluster, 2);
    let mut probe = stats(&mut cluster, conns[0], 1);
    cluster.input(Input::NextTurn);
    assert_eq!(replied(&mut cluster, &mut probe), [Status::Ok]);
    assert_eq!(replied(&mut cluster, &mut storm).len(), TURN - 1, "the storm gets the rest");
}

#[test]
fn users_share_evenly_and_so_do_the_jobs_of_one() {
    let (mut cluster, conns) = saturable(2);
    stats(&mut cluster, conns[0], TURN);
    let mut backlogs = [(1, "a", 1000), (1, "b", 100), (2, "c", 100)].map(|(uid, job, count)| {
        cluster.sender = Sender { actor: Actor { uid: Some(uid), job: JobTag::of(job) }, is_urgent: false };
        stats(&mut cluster, conns[1], count)
    });
    cluster.input(Input::NextTurn);
    assert_eq!(backlogs.each_mut().map(|backlog| replied(&mut cluster, backlog).len()), [16, 16, 32]);
}

#[test]
fn full_queue_refuses_the_longest_backlog_and_nothing_waits_for_ever() {
    let (mut cluster, conns) = saturable(1);
    stats(&mut cluster, conns[0], TURN);
    as_user(&mut cluster, 1);
    let mut storm = stats(&mut cluster, conns[0], 4096);
    assert_eq!(replied(&mut cluster, &mut storm), []);
    as_user(&mut cluster, 2);
    let mut probe = stats(&mut cluster, conns[0], 1);
    assert_eq!(replied(&mut cluster, &mut storm), [Status::Recovering]);
    cluster.run(1_900);
    assert_eq!(replied(&mut cluster, &mut probe), []);
    cluster.run(200);
    assert_eq!(replied(&mut cluster, &mut probe), [Status::Recovering]);
    assert_eq!(replied(&mut cluster, &mut storm), [Status::Recovering; 4095]);
}

#[test]
fn storm_fills_the_log_only_while_no_other_user_is_active() {
    for (is_shared, ahead) in [(false, 1000), (true, 256)] {
        let (mut cluster, conns) = saturable(1);
        as_user(&mut cluster, if is_shared { 2 } else { 1 });
        stats(&mut cluster, conns[0], 1);
        (cluster.turns_held, cluster.log_held) = (false, true);
        as_user(&mut cluster, 1);
        let before = cluster.entries.len();
        let start = |number: u64| cluster.send(conns[0], &mkdir(Ino::ROOT, &number.to_string()), number, 1);
        let mut storm = Vec::from_iter((1..=1000).map(start).map(|req| (conns[0], req)));
        assert_eq!(cluster.entries.len() - before, ahead);
        cluster.log_held = false;
        cluster.write_log();
        assert_eq!(replied(&mut cluster, &mut storm), [Status::Ok; 1000]);
    }
}
