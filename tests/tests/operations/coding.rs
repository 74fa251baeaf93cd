//! Erasure coding and storage classes with real processes, in the production configuration.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod classes;
mod files;
mod losses;
mod restore;
mod seven_servers;

use std::process::Output;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock;
use serde_json::Value;

const WAIT_LIMIT: Duration = Duration::from_secs(90);

/// Starts a cluster whose chunks turn cold within seconds. `master` has further options of the masters.
fn start(args: &str, master: &str) -> Cluster {
    let gc_delay = if master.contains("--gc-delay") { "" } else { "--gc-delay 1s" };
    let all = format!("{args} -- master --close-after 1s {gc_delay} {master}");
    Cluster::production_on_empty_disk(&all.split_whitespace().collect::<Vec<_>>())
}

/// Runs a script beside the mount point `mnt`, with `dfs` in its path.
fn run(cluster: &Cluster, script: &str) -> String {
    let (bin, state) = (dfs_tests::cluster::binaries(), cluster.local("state"));
    let master = cluster.dev("addr", &[]);
    let env = format!(
        "export PATH='{}':$PATH DFS_STATE_DIR='{}' DFS_MASTER={}",
        bin.display(),
        state.display(),
        master.trim()
    );
    sh(&cluster.local(""), &format!("{env}\n{script}"))
}

/// Compares a file on the mount with a local one, bypassing the page cache.
fn assert_same(cluster: &Cluster, name: &str, local: &str) {
    run(cluster, &format!("dd if=mnt/{name} iflag=direct bs=1M status=none | cmp - {local}"));
}

fn goal_set(cluster: &Cluster, name: &str, args: &str) -> Output {
    let path = cluster.path(name).display().to_string();
    cluster.try_dfs(&[vec!["goal", "set", &path], args.split_whitespace().collect()].concat())
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn chunks(cluster: &Cluster, name: &str) -> Vec<Value> {
    list(&cluster.json(&["file", "show", &cluster.path(name).display().to_string()])["chunks"]).to_vec()
}

fn name_of(holder: &Value) -> String {
    holder["name"].as_str().unwrap().to_owned()
}

/// Returns the servers of a chunk's fragments, in order.
fn fragment_servers(chunk: &Value) -> Vec<String> {
    list(&chunk["stripe"]["fragments"]).iter().map(|fragment| name_of(&fragment["holder"])).collect()
}

fn replica_servers(chunk: &Value) -> Vec<String> {
    list(&chunk["members"]).iter().map(name_of).collect()
}

fn wait_until(what: &str, mut pending: impl FnMut() -> Option<String>) {
    clock::retry(WAIT_LIMIT, what, || pending().map_or(Ok(()), Err));
}

/// Waits until every chunk of the files meets the condition.
fn wait_for_chunks(cluster: &Cluster, names: &[&str], what: &str, is_ready: impl Fn(&Value) -> bool) {
    for name in names {
        wait_until(what, || {
            let all = chunks(cluster, name);
            assert!(!all.is_empty(), "{name} has no chunks");
            all.iter().find(|chunk| !is_ready(chunk)).map(|chunk| format!("{name}: {chunk}"))
        });
    }
}

/// Waits until every chunk of the files is a whole stripe.
fn wait_until_coded(cluster: &Cluster, names: &[&str]) {
    wait_for_chunks(cluster, names, "whole stripes", |chunk| {
        chunk["stripe"].is_object() && chunk["stripe"]["redundancy"] == chunk["stripe"]["code"]["parity"]
    });
}

fn wait_until_consistent(cluster: &Cluster) {
    wait_until("a clean fsck", || {
        Some(cluster.try_dfs(&["fsck"])).filter(|it| !it.status.success()).map(|it| format!("{it:?}"))
    });
}

/// Restarts a server with an empty disk.
fn replace_disk(cluster: &Cluster, server: &str) {
    run(cluster, &format!("dfs dev kill --dir cluster {server} || true; rm -r cluster/{server}/disk"));
    cluster.dev("start", &[server]);
}
