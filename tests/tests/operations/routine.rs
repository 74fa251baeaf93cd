//! Routine operations with real processes: events, disk replacement, server removal, unknown replicas and space usage.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use dfs_tests::cluster::{Cluster, refusal, sh};

const MIB: u64 = 1 << 20;

fn with_files(args: &[&str]) -> Cluster {
    let cluster = Cluster::up(args);
    sh(
        &cluster.mount(),
        "for n in 1 2 3 4; do head -c 1M /dev/urandom >f$n; done; sync f?; md5sum f? >../sums",
    );
    cluster
}

fn assert_intact(cluster: &Cluster) {
    sh(&cluster.mount_again().0, "timeout -s KILL 50 md5sum -c ../sums");
    assert!(cluster.dfs(&["fsck"]).contains("clean"));
}

fn events(cluster: &Cluster, kind: &str) -> String {
    cluster.dfs(&["events", "--since", "1h30m", "--kind", kind])
}

fn wait_for_event(cluster: &Cluster, kind: &str) {
    cluster.wait_for(kind, |_| !events(cluster, kind).is_empty());
}

#[test]
fn only_disk_is_replaced_during_maintenance() {
    let cluster = with_files(&[]);
    let name = cluster.holders(&cluster.path("f1")).remove(0);
    let _ = cluster.dfs(&["server", "maintenance", &name, "--for", "1h30m"]);
    cluster.dev("stop", &[&name]);
    sh(&cluster.local("cluster").join(&name), "rm -r disk; mkdir disk");
    cluster.dev("start", &[&name]);
    let _ = cluster.dfs(&["server", "maintenance", &name, "--end"]);
    for kind in ["server-stopped", "server-replaced", "repair-started", "repair-finished"] {
        wait_for_event(&cluster, kind);
    }
    assert_eq!(cluster.server_addrs().len(), 3);
    assert_intact(&cluster);
}

#[test]
fn dead_server_is_logged_removed_and_readmitted() {
    let cluster = with_files(&[]);
    let name = cluster.holders(&cluster.path("f1")).remove(0);
    assert!(refusal(&cluster.try_dfs(&["server", "remove", &name])).contains("it is running"));
    let mirror_age = |status: &serde_json::Value| {
        let mut mirrors = status["copies"].as_array().unwrap().iter();
        mirrors.find(|mirror| mirror["server"] == name.as_str()).unwrap()["whole_ms"].as_u64()
    };
    cluster.wait_for("a log mirror", |status| mirror_age(status).is_some());
    cluster.dev("kill", &[&name]);
    wait_for_event(&cluster, "server-down");
    cluster.wait_for("the mirror to age", |status| mirror_age(status) > Some(4_000));
    assert_eq!(events(&cluster, "SERVER_DOWN"), events(&cluster, "server-down"));
    assert!(
        refusal(&cluster.try_dfs(&["events", "--kind", "meteor"])).contains("server-down, server-joined")
    );
    sh(&cluster.local("cluster/log"), "grep -q 'is down: connection lost' master*");
    let _ = cluster.dfs(&["server", "remove", &name]);
    wait_for_event(&cluster, "repair-finished");
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    cluster.wait_for("two servers", |status| status["servers_up"] == 2 && status["servers_known"] == 2);
    assert_eq!(cluster.server_addrs().len(), 2);
    assert_eq!(events(&cluster, "server-joined").lines().count(), 3);
    let commands = events(&cluster, "command");
    assert!(commands.matches('@').count() == 2 && commands.matches("refused").count() == 1, "{commands}");
    assert_intact(&cluster);
    cluster.dev("start", &[&name]);
    wait_for_event(&cluster, "server-readmitted");
    assert_eq!(cluster.server_addrs().len(), 3);
}

#[test]
fn unknown_replicas_are_deleted_after_a_restore() {
    let cluster = with_files(&["--", "master", "--gc-delay", "1"]);
    let backup = cluster.local("backup").display().to_string();
    let _ = cluster.dfs(&["backup", &backup]);
    // The servers remember that this session ended, so its id must not be reused after the restore.
    drop(cluster.mount_again());
    sh(&cluster.mount(), "echo data >later; sync later; sleep 2");
    cluster.dev("stop", &["mount"]);
    cluster.dev("stop", &["master"]);
    std::fs::remove_dir_all(cluster.master_dir()).unwrap();
    let _ = cluster.dfs(&["restore", &backup, "--to", cluster.master_dir().to_str().unwrap()]);
    cluster.dev("start", &["master"]);
    cluster.wait_for("a long hold", |status| {
        status["uptime_ms"].as_u64() > Some(10_000) && status["servers_waiting"] == 3
    });
    assert!(!cluster.dfs(&["server", "list"]).contains("down") && !cluster.dfs(&["status"]).contains("down"));
    assert!(
        refusal(&cluster.try_dfs(&["recover", "--delete-unknown", "--yes", "--force"])).contains("on hold")
    );
    let last = cluster.json(&["recover"])["last_index"].to_string();
    let _ = cluster.dfs(&["recover", "--accept-metadata-loss", &last]);
    assert_eq!(cluster.json(&["recover", "--list-unknown"])["chunks"].as_array().unwrap().len(), 1);
    assert!(!cluster.try_dfs(&["recover", "--delete-unknown"]).status.success(), "not confirmed");
    assert_eq!(cluster.json(&["recover", "--delete-unknown", "--yes"])["replicas"], 2);
    cluster.wait_for("the deletion", |status| {
        status["replicas_unknown"] == 0 && status["data"]["deleting_chunks"] == 0
    });
    assert_eq!(
        sh(&cluster.local("cluster"), "find cs?/disk/chunks -type f -printf '%f\\n' | sort -u | wc -l")
            .trim(),
        "4"
    );
    assert_eq!(events(&cluster, "server-down"), "");
    assert_intact(&cluster);
}

#[test]
fn status_shows_bytes_and_counts_a_shared_filesystem_once() {
    let cluster = with_files(&[]);
    cluster.turn_trash_off();
    sh(&cluster.mount(), "rm f4");
    cluster.wait_for("the scan", |status| {
        status["data"]["stored_bytes"] == 3 * MIB && status["data"]["deleting_chunks"] == 1
    });
    let text = cluster.dfs(&["status"]);
    assert!(
        text.contains("3.0 MiB of file data, 6.0 MiB with replicas") && text.contains("2.0 MiB with"),
        "{text}"
    );
    let size = |path| rustix::fs::statvfs(path).map(|stats| stats.f_blocks * stats.f_frsize).unwrap();
    let local = size(cluster.local("cluster"));
    assert_eq!(cluster.json(&["status"])["total_bytes"], local);
    assert!(size(cluster.mount()).abs_diff(local / 2) < MIB);
    for command in ["discard-damaged", "repair-file"] {
        assert!(cluster.dfs(&[command, cluster.path("f1").to_str().unwrap()]).contains("nothing to discard"));
    }
}

#[test]
fn write_that_waits_for_servers_says_so_in_the_log_in_ops_and_in_an_event() {
    let cluster = Cluster::production(&["--replicas", "3"]);
    ["cs1", "cs2"].into_iter().for_each(|server| _ = cluster.dev("stop", &[server]));
    let mut writer = std::process::Command::new("sh");
    let mut writer =
        writer.args(["-c", "echo data >f && sync f"]).current_dir(cluster.mount()).spawn().unwrap();
    wait_for_event(&cluster, "writes-waiting");
    let words = "a write to /f waits for chunk servers: at least 2 must be in service for its goal of 3";
    assert!(events(&cluster, "writes-waiting").contains(words));
    assert!(cluster.log_of(&cluster.leader()).contains(words));
    let ops = cluster.dfs(&["ops"]);
    assert!(ops.lines().any(|row| row.contains("MapWrite") && row.contains("too-few-servers")), "{ops}");
    cluster.dev("start", &["cs1"]);
    assert!(writer.wait().unwrap().success());
    assert!(!cluster.dfs(&["ops"]).contains("too-few-servers"));
}

fn chunks(cluster: &Cluster, name: &str) -> Vec<serde_json::Value> {
    cluster.json(&["file", "show", cluster.path(name).to_str().unwrap()])["chunks"]
        .as_array()
        .unwrap()
        .clone()
}

#[test]
fn first_chunk_that_was_never_written_is_dropped_at_the_close() {
    let cluster = Cluster::production(&["--chunk-size", "1MiB", "--", "master", "--close-after", "1h"]);
    let other = cluster.mount_again();
    let script = format!(
        "truncate -s 5000 sized; echo x | dd of=skipped bs=1M seek=2 status=none
        exec 3>shared 4<>{}/shared; echo x | dd bs=1M seek=2 conv=notrunc status=none >&3",
        other.0.display()
    );
    sh(&cluster.mount(), &script);
    let counts = || ["sized", "skipped", "shared"].map(|name| chunks(&cluster, name).len());
    cluster.wait_for("the drop of the first chunks", |_| counts() == [0, 1, 1]);
    sh(&other.0, "cmp skipped shared; [ $(tr -d '\\0' <skipped) = x ]; cmp -n 5000 sized /dev/zero");
}

#[test]
fn file_that_has_lost_all_its_data_is_readable_while_one_of_its_servers_is_down() {
    let cluster = Cluster::production(&["--replicas", "3", "--", "master", "--lease-ms", "3s"]);
    let all = |command| ["cs1", "cs2", "cs3"].map(|server| cluster.dev(command, &[server]));
    sh(&cluster.mount(), "head -c 2M /dev/urandom >f");
    all("kill");
    sh(&cluster.local("cluster"), "rm $(find cs?/disk/chunks -name '*.chunk')");
    all("start");
    wait_for_event(&cluster, "crash-loss");
    cluster.wait_for("the finalization", |_| chunks(&cluster, "f")[0]["open"] == false);
    _ = cluster.try_dfs(&["sync", cluster.mount().to_str().unwrap()]);
    _ = cluster.dfs(&["damaged", "--acknowledge"]);
    all("stop");
    ["cs1", "cs2"].into_iter().for_each(|server| _ = cluster.dev("start", &[server]));
    sh(&cluster.mount_again().0, "timeout -s KILL 40 cmp -n 2M f /dev/zero");
}

#[test]
fn repair_that_spans_a_failover_logs_its_end() {
    let cluster = Cluster::production(&["--replicas", "2"]);
    sh(&cluster.mount(), "head -c 1M /dev/urandom >f; sync f");
    _ = cluster.dfs(&["goal", "set", cluster.path("f").to_str().unwrap(), "3"]);
    cluster.wait_for("the third replica", |_| cluster.holders(&cluster.path("f")).len() == 3);
    // A command logs the queued events with its own.
    _ = cluster.dfs(&["master", "hand-over"]);
    wait_for_event(&cluster, "repair-finished");
    assert_eq!(events(&cluster, "repair-started").matches("repair started").count(), 1);
}
