//! Groups of masters with default settings: what applications see when masters fail.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]
#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

mod application;
mod members;
mod open_files;
mod pipelined;
mod stale;
mod workload;

use std::time::Duration;

use dfs_tests::cluster::Cluster;
use rustix::process::Signal;

use self::application::begin;
use self::open_files::OpenFiles;
use self::workload::Workload;

/// The second failover starts from state that the clients restored after the first.
const FAILOVERS: usize = 2;

/// Runs the workload on two mounts while `fail` removes the leader. `restore` brings it back once work has continued.
fn survive(fail: impl Fn(&Cluster, &str), restore: impl Fn(&Cluster, &str)) {
    let cluster = Cluster::threaded(&["--masters", "3"]);
    let second = cluster.mount_process("second", &cluster.dev("addr", &[]));
    let files = OpenFiles::open(&cluster.mount(), second.root());
    let workload = Workload::start(&[&cluster.mount(), second.root()]);
    for _ in 0..FAILOVERS {
        let old = cluster.leader();
        fail(&cluster, &old);
        cluster.wait_for_successor(&old);
        workload.wait_for_progress();
        files.verify();
        restore(&cluster, &old);
        cluster.wait_for_masters();
    }
    files.verify();
    files.finish();
    finish(&cluster, workload);
}

/// Verifies the workload through a mount with empty caches, and the metadata with fsck.
fn finish(cluster: &Cluster, workload: Workload) {
    workload.finish(cluster.mount_process("fresh", &cluster.dev("addr", &[])).root());
    cluster.assert_consistent();
}

fn start(cluster: &Cluster, master: &str) {
    cluster.dev("start", &[master]);
}

fn kill(cluster: &Cluster, master: &str) {
    cluster.dev("kill", &[master]);
}

#[test]
fn applications_survive_a_killed_leader() {
    survive(kill, start);
}

#[test]
fn applications_survive_a_frozen_leader() {
    survive(|cluster, leader| cluster.send_signal(leader, Signal::STOP), Cluster::resume);
}

#[test]
fn applications_survive_a_terminated_leader() {
    survive(|cluster, leader| drop(cluster.dev("stop", &[leader])), start);
}

#[test]
fn applications_survive_a_hand_over() {
    survive(|cluster, _| drop(cluster.dfs(&["master", "hand-over"])), |_, _| ());
}

#[test]
fn minority_accepts_no_change_and_work_continues_with_a_majority() {
    let cluster = Cluster::group(3, &[]);
    let workload = Workload::start(&[&cluster.mount()]);
    // The rest of the report depends on which servers have registered with the leader.
    let settings = || cluster.json(&["policy", "show"])["set"].clone();
    let (policy, followers) = (settings(), cluster.followers());
    assert_eq!(policy["max_replicas"], 16);
    followers.iter().for_each(|follower| kill(&cluster, follower));

    // The leader's lease may still be valid, but it cannot commit.
    let dir = cluster.path("waiting");
    let mkdir = begin(|| std::fs::create_dir(dir));
    assert!(mkdir.is_blocked_for(Duration::from_secs(3)));
    let refused = cluster.try_dfs(&["policy", "set", "--max-replicas", "7"]);
    assert!(!refused.status.success(), "{refused:?}");
    assert!(mkdir.is_blocked_for(Duration::ZERO));

    start(&cluster, &followers[0]);
    mkdir.finish().unwrap();
    assert_eq!(settings(), policy);
    finish(&cluster, workload);
}

#[test]
fn mounts_given_one_address_survive_the_death_of_that_master() {
    let cluster = Cluster::group(3, &[]);
    let (leader, follower) = (cluster.leader(), cluster.followers().remove(0));
    let of_leader = cluster.mount_process("of-leader", &cluster.addr_of(&leader));
    let of_follower = cluster.mount_process("of-follower", &cluster.addr_of(&follower));
    let workload = Workload::start(&[of_leader.root(), of_follower.root()]);
    kill(&cluster, &leader);
    workload.wait_for_progress();
    start(&cluster, &leader);
    cluster.wait_for_masters();

    // The second mount must also reconnect while its only configured master is dead.
    kill(&cluster, &follower);
    workload.wait_for_progress();
    drop(cluster.dfs(&["master", "hand-over"]));
    finish(&cluster, workload);
}

#[test]
fn five_masters_survive_two_deaths() {
    let cluster = Cluster::group(5, &[]);
    let second = cluster.mount_process("second", &cluster.dev("addr", &[]));
    let files = OpenFiles::open(&cluster.mount(), second.root());
    let workload = Workload::start(&[&cluster.mount(), second.root()]);
    for _ in 0..2 {
        kill(&cluster, &cluster.leader());
        workload.wait_for_progress();
        files.verify();
    }
    cluster.wait_for_group("two masters are down", |group| {
        group.masters.iter().filter(|master| master.up == Some(true)).count() == 3
    });
    files.finish();
    finish(&cluster, workload);
}
