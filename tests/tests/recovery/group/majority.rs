//! The permanent loss of a majority, and `dfs-master force-new-cluster`.

#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

use std::fs;

use dfs_proto::group::MasterRole;
use dfs_tests::cluster::{names, refusal};

use super::*;

fn force_new(dir: &Path, more: &[&str]) -> Output {
    dfs_master(&[&["force-new-cluster", "--data", utf8(dir)], more].concat())
}

fn checksums(dir: &Path) -> String {
    sh(dir, "find . -type f -print0 | sort -z | xargs -0 cksum")
}

/// Kills two masters, including the leader, once the third has all records. Returns the survivor and the old leader.
fn lose_majority(cluster: &Cluster) -> (String, String) {
    cluster.wait_for_group("all records on all masters", |group| {
        group.masters.iter().all(|master| master.behind == Some(0))
    });
    let (leader, followers) = (cluster.leader(), cluster.followers());
    // The survivor is not node 1, which it has to become.
    let survivor = followers.into_iter().max().unwrap();
    each(cluster, "kill", &MASTERS.into_iter().filter(|master| *master != survivor).collect::<Vec<_>>());
    (survivor, leader)
}

#[test]
fn survivor_recovers_the_cluster_under_a_live_mount_and_grows_back_to_three() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let before = tree(&cluster);
    let (survivor, _) = lose_majority(&cluster);
    let dir = cluster.dir_of(&survivor);
    assert!(refusal(&force_new(&dir, &["--yes"])).contains("another"), "the directory is in use");
    cluster.dev("stop", &[&survivor]);

    let files = checksums(&dir);
    let preview = stdout(force_new(&dir, &[]));
    for text in ["last term", "last record", "other master", "Nothing was changed"] {
        assert!(preview.contains(text), "{preview}");
    }
    assert_eq!(checksums(&dir), files);
    assert!(stdout(force_new(&dir, &["--yes"])).contains("dfs recover"));
    stdout(dfs_master(&["check", "--data", utf8(&dir)]));
    cluster.dev("start", &[&survivor]);
    end_hold(&cluster);
    assert_eq!(tree(&cluster), before);
    populate(&cluster, "alone");

    let _joined = grow(&cluster);
    populate(&cluster, "grown");
    let grown = tree(&cluster);
    wait_for_mirrors(&cluster);
    assert_clean(&cluster);
    // The mount and the servers know the new members only from the survivor.
    cluster.dev("kill", &[&survivor]);
    populate(&cluster, "failed-over");
    sh(&cluster.mount(), "rm -r failed-over");
    assert_eq!(tree(&cluster), grown);
}

#[test]
fn mount_that_was_given_only_a_lost_master_stays_with_the_survivor() {
    let cluster = Cluster::group(3, &[]);
    let mount = cluster.mount_process("through-one", &cluster.addr_of("master1"));
    sh(mount.root(), "echo before > file; sync file");
    let (survivor, _) = lose_majority(&cluster);
    cluster.dev("stop", &[&survivor]);
    stdout(force_new(&cluster.dir_of(&survivor), &["--yes"]));
    cluster.dev("start", &[&survivor]);
    end_hold(&cluster);
    sh(mount.root(), "mkdir after");
    cluster.dev("stop", &[&survivor]);
    cluster.dev("start", &[&survivor]);
    assert_eq!(sh(mount.root(), "mkdir restarted; cat file"), "before\n");
}

#[test]
fn former_member_that_returns_is_rejected() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let (survivor, former) = lose_majority(&cluster);
    cluster.dev("stop", &[&survivor]);
    stdout(force_new(&cluster.dir_of(&survivor), &["--yes"]));
    cluster.dev("start", &[&survivor]);
    end_hold(&cluster);
    let _joined = grow(&cluster);
    let term = cluster.wait_for_masters().term;

    let (dir, address) = (cluster.dir_of(&former), cluster.addr_of(&former));
    let args = ["run", "--data", utf8(&dir), "--listen", &address, "--admin", "off"].map(str::to_owned);
    let mut returned = Daemon::new("returned", cluster.local("cluster/log/returned.log"));
    returned.spawn(&Host::default(), &binaries().join("dfs-master"), &args).unwrap();
    returned.wait_gone().unwrap();
    assert!(cluster.log_of("returned").contains("removed from its group"));
    assert!(refusal(&dfs_master(&args.each_ref().map(String::as_str))).contains("removed"));
    populate(&cluster, "after");

    let group = cluster.wait_for_masters();
    assert_eq!((group.term, names(&group, MasterRole::Leader)), (term, vec![survivor]));
    assert!(
        group.masters.len() == 3 && group.masters.iter().all(|master| master.address != address),
        "{group:?}"
    );
    assert!(cluster.json(&["status"])["hold"].is_null());
    assert!(stdout(force_new(&dir, &[])).contains("has left the group"));
}

#[test]
fn interrupted_or_finished_command_can_be_repeated() {
    let cluster = Cluster::group(3, &[]);
    populate(&cluster, "before");
    let before = tree(&cluster);
    let (survivor, _) = lose_majority(&cluster);
    cluster.dev("kill", &[&survivor]);
    // A crash between the command's two steps leaves this state.
    let dir = cluster.dir_of(&survivor);
    fs::remove_file(dir.join("member.json")).unwrap();
    fs::write(dir.join("snapshot/writing.tmp"), "incomplete").unwrap();
    let run = dfs_master(&["run", "--data", utf8(&dir), "--listen", "127.0.0.1:0", "--admin", "off"]);
    assert!(
        !run.status.success() && String::from_utf8_lossy(&run.stderr).contains("force-new-cluster"),
        "{run:?}"
    );

    for _ in 0..2 {
        assert!(stdout(force_new(&dir, &["--yes"])).contains("belongs to a single master"));
    }
    cluster.dev("start", &[&survivor]);
    end_hold(&cluster);
    assert_eq!(tree(&cluster), before);
}

#[test]
fn single_master_and_other_directories_are_left_unchanged() {
    let cluster = Cluster::up(&[]);
    each(&cluster, "stop", &["mount", "master"]);
    let dir = cluster.master_dir();
    let files = checksums(&dir);
    assert!(stdout(force_new(&dir, &["--yes"])).contains("nothing was changed"));
    assert_eq!(checksums(&dir), files);
    assert!(refusal(&force_new(&cluster.dir_of("cs1"), &["--yes"])).contains("not a master data directory"));
}
