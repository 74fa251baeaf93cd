//! Many small files share a few packs on the servers, survive a kill, and give their space back when deleted.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "tests use plain file writes")]

use std::fs;

use dfs_tests::cluster::{Cluster, sh};

const FILES: usize = 1500;
const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];

fn contents(n: usize) -> Vec<u8> {
    format!("{n:08}").repeat(512).into_bytes()
}

/// Returns the number and the total length of the files that hold replicas.
fn on_servers(cluster: &Cluster) -> (usize, usize) {
    let find = r"find cs?/disk/chunks cs?/disk/packs -ignore_readdir_race -type f -printf '%s\n'";
    let lengths = sh(&cluster.local("cluster"), find);
    (lengths.lines().count(), lengths.lines().map(|len| len.parse::<usize>().unwrap()).sum())
}

fn kill_servers_and_read(cluster: &Cluster, step: usize) {
    SERVERS.iter().for_each(|server| drop(cluster.dev("kill", &[server])));
    SERVERS.iter().for_each(|server| drop(cluster.dev("start", &[server])));
    let second = cluster.mount_again();
    for n in (0..FILES).step_by(step) {
        assert!(fs::read(second.0.join(n.to_string())).unwrap() == contents(n), "file {n}");
    }
}

#[test]
fn small_files_are_packed_survive_a_kill_and_return_their_space() {
    // The servers have their default settings. By default, the master would delay deletions for an hour.
    let cluster = Cluster::up(&["--", "master", "--gc-delay", "1"]);
    cluster.turn_trash_off();
    (0..FILES).for_each(|n| fs::write(cluster.path(&n.to_string()), contents(n)).unwrap());
    let (files, full) = on_servers(&cluster);
    assert!(
        files <= 9 && (2 * FILES * 4096..2 * FILES * 6000).contains(&full),
        "{files} files, {full} bytes"
    );
    kill_servers_and_read(&cluster, 1);
    (0..FILES).filter(|n| n % 10 > 0).for_each(|n| fs::remove_file(cluster.path(&n.to_string())).unwrap());
    cluster.wait_for("compaction", |_| on_servers(&cluster).1 < full / 2);
    kill_servers_and_read(&cluster, 10);
    assert_eq!(cluster.json(&["status"])["replicas_unknown"], 0);
}
