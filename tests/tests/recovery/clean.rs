//! The documented restore of a backup leaves a cluster in which nothing looks like a fault.

use std::path::PathBuf;

use dfs_tests::cluster::{Cluster, sh};

#[test]
fn restore_ends_with_clean_fsck_healthy_disks_and_finalized_chunks() {
    let options = [
        "--secure",
        "--tcp",
        "--",
        "master",
        "--close-after=2",
        "--session-lease-ms=4000",
        "--lease-ms=2000",
        "--gc-delay=1",
    ];
    let cluster = Cluster::up(&options);
    let backup = back_up_and_continue(&cluster);
    cluster.dev("stop", &["mount"]);
    cluster.dev("kill", &["master"]);
    std::fs::rename(cluster.master_dir(), cluster.local("lost")).unwrap();
    _ = cluster.dfs(&["restore", backup.to_str().unwrap(), "--to", cluster.master_dir().to_str().unwrap()]);
    cluster.dev("start", &["master"]);
    cluster.wait_for("the hold", |status| {
        let count = |key: &str| status[key].as_u64().unwrap();
        !status["hold"].is_null() && count("servers_waiting") + count("servers_up") == 3
    });
    let index = cluster.json(&["status"])["last_index"].to_string();
    _ = cluster.dfs(&["recover", "--accept-metadata-loss", &index]);
    cluster.wait_for("the servers", |status| status["servers_up"] == 3 && status["chunks_unavailable"] == 0);

    let unknown = |text: &[u8]| {
        String::from_utf8_lossy(text).lines().filter(|line| line.starts_with("unknown:")).count()
    };
    cluster.wait_for("the inventories", |status| {
        status["replicas_unknown"] != 0
            && status["replicas_unknown"] == unknown(&cluster.try_dfs(&["fsck"]).stdout)
    });
    _ = cluster.dfs(&["recover", "--delete-unknown", "--yes"]);
    cluster.dev("start", &["mount"]);
    // The lost log had raised the write and size epochs of these files.
    sh(
        &cluster.mount(),
        "timeout 60 cat * > /dev/null
        for name in *truncated appended recent-changed; do
          echo xyz | timeout 60 dd of=$name conv=notrunc,fsync; truncate -s 1 $name; truncate -s 3 $name
          printf 'x\\0\\0' | cmp - $name
        done",
    );
    cluster.wait_for("a calm cluster", |status| {
        ["chunks_open", "chunks_recovering", "chunks_below_goal", "replicas_unknown"]
            .iter()
            .all(|key| status[key] == 0)
            && status["data"]["deleting_chunks"] == 0
    });
    _ = cluster.dfs(&["fsck"]);
    for server in cluster.json(&["server", "list"])["servers"].as_array().unwrap() {
        assert_eq!(
            (&server["disks"][0]["errors"], &server["disks"][0]["failed"]),
            (&0.into(), &().into()),
            "{}",
            cluster.logs()
        );
    }
}

/// Takes a backup, and then changes its files in every way that leaves a trace on the chunk servers.
fn back_up_and_continue(cluster: &Cluster) -> PathBuf {
    let files = "kept overwritten appended truncated emptied removed cloned";
    sh(
        &cluster.mount(),
        &format!("for name in {files}; do head -c 300000 /dev/urandom > $name; done; sync *"),
    );
    cluster.wait_for("finalization", |status| status["chunks_open"] == 0 && status["chunks"] == 7);
    sh(
        &cluster.mount(),
        "for name in recent recent-changed recent-truncated; do echo abc > $name; done; touch empty empty-filled; sync *",
    );
    let backup = cluster.local("backup");
    _ = cluster.dfs(&["backup", &backup.to_string_lossy()]);
    sh(
        &cluster.mount(),
        "echo b | dd of=overwritten conv=notrunc; for name in appended recent-changed empty-filled; do echo b >> $name; done
        truncate -s 1000 truncated; truncate -s 2 recent-truncated; truncate -s 1 recent-truncated
        : > emptied; rm removed; cp cloned copy; echo b >> copy
        for number in $(seq 10); do echo lost > lost$number; touch nothing$number; done; sync *",
    );
    cluster.wait_for("finalization", |status| status["chunks_open"] == 0);
    sh(
        &cluster.mount(),
        "echo c >> appended; echo c >> recent-changed; for number in $(seq 10); do : > blank$number; done; sync *",
    );
    // A drain raises configuration numbers, and leaves stale replicas that the restored log takes for members.
    _ = cluster.dfs(&["server", "drain", "cs1", "--wait"]);
    _ = cluster.dfs(&["server", "undrain", "cs1"]);
    // A crash of all servers raises the versions of the open chunks.
    for verb in ["kill", "start"] {
        ["cs1", "cs2", "cs3"].iter().for_each(|server| drop(cluster.dev(verb, &[server])));
    }
    sh(&cluster.mount(), "echo d >> appended; echo d >> recent-changed; sync *");
    backup
}
