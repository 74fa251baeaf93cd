//! Counts the master's requests and log records over the whole life of small files.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use dfs_tests::admin;
use dfs_tests::cluster::sh;

use super::rig::{ATTEMPTS, Rig};

const FILES: u32 = 400;
/// Several processes keep up a burst on a slow machine too.
const WRITERS: u32 = 8;
const MEMBER: &str = "setpriv --reuid 5001 --regid 5001 --clear-groups bash -ec";
/// The requests whose number depends only on the time.
const PERIODIC: &str =
    "heartbeat keep_alive report_activity renew_dirs reserve heat server_list servers cluster_status";

/// Returns the index of the last record that a master has applied.
fn records(rig: &Rig) -> f64 {
    let of = |master| {
        let address = fs::read_to_string(rig.cluster.local(&format!("cluster/run/master{master}.admin")));
        let page = admin::get(address.unwrap().trim(), "/metrics").unwrap().body;
        let sample = page.lines().find_map(|line| line.strip_prefix("dfs_master_log_applied_records "));
        sample.unwrap().parse::<f64>().unwrap()
    };
    (1..=3).map(of).fold(0.0, f64::max)
}

/// Returns the requests of `work` by operation, their sum as "requests", and "records".
fn cost(rig: &Rig, name: &str, work: impl FnOnce()) -> Box<dyn Fn(&str) -> f64> {
    let (before, logged) = (rig.requests(), records(rig));
    work();
    let mut counts: BTreeMap<String, f64> = rig.requests();
    counts.retain(|op, count| {
        *count -= before.get(op).unwrap_or(&0.0);
        *count > 0.0 && PERIODIC.split(' ').all(|periodic| periodic != op)
    });
    counts.extend([("requests".into(), counts.values().sum()), ("records".into(), records(rig) - logged)]);
    println!("{name}: {counts:?}");
    Box::new(move |op| counts.get(op).copied().unwrap_or(0.0))
}

fn as_member(dir: &Path, script: &str) -> String {
    sh(dir, &format!("{MEMBER} '{script}'"))
}

/// Returns whether the counts are within their bounds. A stalled machine ends bursts and grants, which then start over.
fn life_is_cheap(rig: &Rig, [writer, reader]: [&Path; 2], dir: &str) -> bool {
    let files = f64::from(FILES);
    rig.wait_for_grants(writer);
    let write = cost(rig, "write", || {
        let each = format!("for n in $(seq $first {WRITERS} {FILES}); do echo $n > {dir}/$n; done");
        as_member(writer, &format!("mkdir {dir}; for first in $(seq {WRITERS}); do {each} & done; wait"));
    });
    let finalize = cost(rig, "finalize", || rig.dfs(&["sync"], writer, &[]));
    let read = cost(rig, "read", || {
        let expected: Vec<String> = (1..=FILES).map(|n| n.to_string()).collect();
        assert!(as_member(reader, &format!("cd {dir}; cat $(seq {FILES})")).lines().eq(expected));
    });
    let remove = cost(rig, "remove", || _ = as_member(reader, &format!("rm -r {dir}; sync .")));
    let purge = cost(rig, "purge", || rig.dfs(&["trash", "purge"], &reader.join(dir), &["--yes"]));
    let life =
        |what| [&write, &finalize, &read, &remove, &purge].map(|of| of(what)).iter().sum::<f64>() / files;
    println!("for each file: {:.2} requests, {:.2} records", life("requests"), life("records"));
    // A close waits for its batch of changes, and how many closes share one depends on the time.
    let batches = write("apply_changes");
    write("create_staged") <= files / 8.0
        && write("release") <= files / 8.0
        && write("requests") <= batches + files / 2.0
        && write("records") <= batches + files / 2.0
        && finalize("records") + purge("records") <= files / 4.0
}

#[test]
fn small_files_share_requests_and_records() {
    let rig = Rig::up(&[]);
    sh(&rig.cluster.mount(), "install -d -m 777 team; setfacl -m d:g:5002:rwx team");
    rig.dfs(&["quota", "set"], &rig.cluster.path("team"), &["--bytes", "1G", "--inodes", "100000"]);
    let mounts = ["writer", "reader"].map(|name| rig.mount(name, "tcp"));
    let teams = mounts.each_ref().map(|mount| mount.root().join("team"));
    let is_cheap = |attempt: usize| life_is_cheap(&rig, [&teams[0], &teams[1]], &attempt.to_string());
    assert!((0..ATTEMPTS / 2).any(is_cheap), "the counts are in the output");
    rig.fsck();
}
