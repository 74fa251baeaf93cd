//! Members that return with an outdated directory.

use std::process::Command;

use dfs_tests::cluster::{Cluster, binaries, sh};

/// The default interval of 400,000 records would take minutes to reach.
const FREQUENT_CHECKPOINTS: &[&str] = &["--", "master", "--snapshot-records", "100"];

#[test]
fn follower_catches_up_from_a_checkpoint_and_then_leads() {
    let cluster = Cluster::group(3, FREQUENT_CHECKPOINTS);
    let late = cluster.followers().remove(0);
    cluster.dev("kill", &[&late]);
    sh(&cluster.mount(), "mkdir dir{1..600}; for n in {1..50}; do echo $n > dir$n/file; done");
    cluster.dev("start", &[&late]);
    cluster.wait_for_masters();
    assert!(
        cluster.log_of(&late).contains("continuing from the leader's checkpoint"),
        "{late} did not need a checkpoint"
    );

    // The restart shows that the installed checkpoint is durable.
    cluster.dev("kill", &[&late]);
    cluster.dev("start", &[&late]);
    // The killed process counts as up for 2 s. Only the new one can acknowledge a further record.
    sh(&cluster.mount(), "touch dir1/marker; sync dir1/marker dir1");
    cluster.wait_for_group("every member has every record", |group| {
        group.masters.iter().all(|master| master.up == Some(true) && master.behind == Some(0))
    });
    let old = cluster.leader();
    drop(cluster.dfs(&["master", "hand-over", &late]));
    cluster.dev("kill", &[&old]);
    assert_eq!(cluster.leader(), late);
    let fresh = cluster.mount_process("fresh", &cluster.addr_of(&late));
    sh(
        fresh.root(),
        "[ $(ls | wc -l) = 600 ]; cat dir{1..50}/file | cmp - <(seq 50); rmdir dir600; echo new > dir1/file",
    );
    assert_eq!(sh(&cluster.mount(), "cat dir1/file"), "new\n");
    cluster.assert_consistent();
}

#[test]
fn rolled_back_directory_is_refused() {
    let cluster = Cluster::group(3, &[]);
    let member = cluster.followers().remove(0);
    let state = cluster.local("cluster");
    cluster.dev("stop", &[&member]);
    sh(&state, &format!("cp -a {member} ../older"));
    cluster.dev("start", &[&member]);
    sh(&cluster.mount(), "mkdir dir{1..50}");
    cluster.wait_for_group("every member has every record", |group| {
        group.masters.iter().all(|master| master.up == Some(true) && master.behind.unwrap_or(0) == 0)
    });
    cluster.dev("stop", &[&member]);
    sh(&state, &format!("rm -r {member}; mv ../older {member}"));

    // The first start learns of the rollback from the leader, and the second from the member's own directory.
    for _ in 0..2 {
        let mut run = Command::new("timeout");
        run.arg("30").arg(binaries().join("dfs-master")).args(["run", "--admin", "off", "--name", &member]);
        let output = run
            .args(["--listen", &cluster.addr_of(&member), "--data"])
            .arg(cluster.dir_of(&member))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("rolled back"), "{output:?}");
    }
    sh(&cluster.mount(), "rmdir dir{1..50}");
    assert!(cluster.json(&["status"])["hold"].is_null());
}
