//! Unreadable replicas in the production configuration: three masters, TLS, the trash on and default chunks.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::rot::packs::packed_on;
use dfs_tests::rot::{self, DATA_AT, Held, TABLE_AT};

const SERVERS: [&str; 3] = ["cs1", "cs2", "cs3"];

/// Starts a cluster with a replica on each server, so a failed replica must be replaced in place.
fn production() -> Cluster {
    Cluster::production(&["--replicas", "3"])
}

/// Runs a script in the test's directory, with the mount in `$M`.
fn run(cluster: &Cluster, script: &str) -> String {
    sh(&cluster.local(""), &format!("M={}; {script}", cluster.mount().display()))
}

/// Finalizes all chunks with a snapshot, and restarts the servers so that they have no file open.
fn finalize_and_restart(cluster: &Cluster) {
    let _output = cluster.dfs(&["snapshot", "create", &cluster.mount().display().to_string(), "s"]);
    cluster.dev("stop", &["mount"]);
    restart(cluster, &SERVERS, || {});
    cluster.dev("start", &["mount"]);
    cluster.wait_for("all servers", |status| status["servers_up"] == 3 && status["chunks_unavailable"] == 0);
}

fn restart(cluster: &Cluster, servers: &[&str], meanwhile: impl FnOnce()) {
    servers.iter().for_each(|server| drop(cluster.dev("stop", &[server])));
    meanwhile();
    servers.iter().for_each(|server| drop(cluster.dev("start", &[server])));
}

fn held(cluster: &Cluster, name: &str) -> Held {
    rot::chunks_of(cluster, &cluster.path(name)).remove(0)
}

fn file_on(cluster: &Cluster, name: &str, server: &str) -> PathBuf {
    rot::chunk_file(cluster, server, held(cluster, name).chunk)
}

fn truncate(path: &Path, len: u64) {
    File::options().write(true).open(path).unwrap().set_len(len).unwrap();
}

fn wait_for_repair(cluster: &Cluster) {
    cluster.wait_for("the repair", |status| {
        status["replicas_failed"] == 0
            && status["blocks_damaged"] == 0
            && cluster.try_dfs(&["fsck"]).status.success()
    });
}

fn wait_for_findings(cluster: &Cluster) {
    let finds = |check: &&str| cluster.try_dfs(&[check]).status.code() == Some(1);
    cluster.wait_for("findings of both checks", |_| ["damaged", "fsck"].iter().all(finds));
}

#[test]
fn unreadable_files_and_packs_are_reported_and_repaired_without_a_scrub() {
    let cluster = production();
    run(
        &cluster,
        "mkdir src; cd src; for f in header missing empty short table; do head -c 1M /dev/urandom > $f; done
        for f in $(seq 12); do head -c 9000 /dev/urandom > small$f; done
        head -c 90000 /dev/urandom > grown; head -c 900 grown > $M/grown; sync $M/grown
        tail -c +901 grown >> $M/grown
        cp -t $M header missing empty short table small*",
    );
    let scrubbed = rot::scrub(&cluster);
    assert_eq!([rot::sum(&scrubbed, "rewritten"), rot::sum(&scrubbed, "found")], [0, 0]);
    finalize_and_restart(&cluster);
    assert_eq!(cluster.json(&["status"])["replicas_failed_total"], 0);
    assert!(!cluster.dfs(&["events"]).contains("replica-damaged"));

    // The other servers are stopped, so that the reads must find the damage on cs1.
    let files = ["header", "missing", "empty", "short", "table"].map(|name| file_on(&cluster, name, "cs1"));
    let intact = files.clone().map(|file| fs::read(file).unwrap());
    rot::SLOTS_AT.iter().for_each(|at| rot::flip(&files[0], at + 50, 0).unwrap());
    fs::remove_file(&files[1]).unwrap();
    truncate(&files[2], 0);
    truncate(&files[3], DATA_AT + 4096);
    rot::flip(&files[4], TABLE_AT + 600, 0).unwrap();
    let pack = packed_on(&cluster, "cs1").remove(&held(&cluster, "small1").chunk).unwrap().head_file;
    truncate(&pack, 0);
    ["cs2", "cs3"].iter().for_each(|server| drop(cluster.dev("stop", &[server])));
    let reads = "echo header missing empty short table small1 | tr ' ' '\\n' | xargs -P6 -I@ cmp src/@ $M/@";
    std::thread::scope(|scope| {
        scope.spawn(|| run(&cluster, reads));
        // One read has found all twelve replicas in the pack.
        cluster.wait_for("the reports", |status| {
            status["replicas_failed"].as_u64() >= Some(15)
                && status["blocks_damaged"].as_u64() >= Some(2)
                && cluster.dfs(&["status"]).contains("awaiting repair")
        });
        ["cs2", "cs3"].iter().for_each(|server| drop(cluster.dev("start", &[server])));
    });
    wait_for_repair(&cluster);
    let data = usize::try_from(TABLE_AT).unwrap();
    cluster.wait_for("the repaired files", |_| {
        files
            .iter()
            .zip(&intact)
            .all(|(file, old)| fs::read(file).is_ok_and(|new| new.get(data..) == old.get(data..)))
    });
    assert!(cluster.dfs(&["events", "--kind", "replica-damaged"]).contains("cs1"));

    // A pack that cannot be opened at a start.
    let pack = packed_on(&cluster, "cs2").remove(&held(&cluster, "small1").chunk).unwrap().head_file;
    restart(&cluster, &["cs2"], || {
        fs::remove_file(&pack).unwrap();
        fs::create_dir(&pack).unwrap();
    });
    wait_for_repair(&cluster);
    assert!(!cluster.dfs(&["events"]).contains("disk-failed"));
    run(&cluster, "diff -r src $M; diff -r src $M/.snapshots/s");
}

#[test]
fn data_without_a_good_replica_is_neither_served_nor_deleted() {
    let cluster = production();
    run(&cluster, "head -c 1M /dev/urandom > src; cp src $M/corrupt; cp src $M/away");
    finalize_and_restart(&cluster);

    // All replicas are unreadable for a while.
    let replica_files = SERVERS.map(|server| file_on(&cluster, "away", server));
    replica_files.iter().for_each(|file| fs::rename(file, file.with_extension("away")).unwrap());
    fs::read(cluster.path("away")).unwrap_err();
    cluster.wait_for("the loss", |status| status["chunks_unavailable"] == 1);
    wait_for_findings(&cluster);
    assert!(cluster.dfs(&["file", "info", &cluster.path("away").display().to_string()]).contains("damaged"));
    replica_files.iter().for_each(|file| fs::rename(file.with_extension("away"), file).unwrap());
    wait_for_repair(&cluster);
    run(&cluster, "cmp src $M/away");

    // Block 7 is corrupt everywhere. The loss of one replica forces a recovery, and so does the second restart.
    let corrupt = SERVERS.map(|server| file_on(&cluster, "corrupt", server));
    restart(&cluster, &SERVERS, || {
        corrupt.iter().for_each(|file| rot::flip(file, DATA_AT + 7 * 4096, 0).unwrap());
        fs::remove_file(&corrupt[0]).unwrap();
    });
    for round in 0..2 {
        if round > 0 {
            restart(&cluster, &SERVERS, || {});
        }
        cluster.wait_for("the corrupt block", |status| status["blocks_hopeless"].as_u64() > Some(0));
        run(
            &cluster,
            "if dd if=$M/corrupt of=/dev/null bs=4k skip=7 count=1 iflag=direct; then exit 1; fi
            dd if=$M/corrupt bs=512k skip=1 iflag=direct status=none | cmp - src 0 512K",
        );
    }
    wait_for_findings(&cluster);
}
