//! Writes that span several requests or much of a chunk, on real mounts with default settings.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock;

const MIB: u64 = 1 << 20;

/// This is logrotate's `copytruncate`, with the writer on another machine.
#[test]
fn appends_stay_whole_while_another_client_truncates() {
    const RECORD: usize = 3000;
    // The second record after each truncation crosses a request boundary.
    const START: u64 = MIB - 4000;
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let rotator = File::create_new(cluster.path("log")).unwrap();
    let mut log = File::options().append(true).open(second.0.join("log")).unwrap();
    for round in 0..60 {
        rotator.set_len(START).unwrap();
        let began = clock::now();
        log.write_all(&[1; RECORD]).unwrap();
        // The rounds sweep the truncation across the duration of an append, whatever the machine's speed.
        let delay = clock::now().saturating_sub(began) * round / 60;
        thread::scope(|scope| {
            scope.spawn(|| (2..=4).for_each(|byte| log.write_all(&[byte; RECORD]).unwrap()));
            thread::sleep(delay);
            rotator.set_len(START).unwrap();
        });
        let mut found = vec![0; usize::try_from(rotator.metadata().unwrap().len() - START).unwrap()];
        rotator.read_exact_at(&mut found, START).unwrap();
        let runs: Vec<_> = found.chunk_by(|a, b| a == b).map(|run| (run[0], run.len())).collect();
        assert!([1, 2, 3, 4].map(|byte| (byte, RECORD)).ends_with(&runs), "round {round}: {runs:?}");
    }
}

#[test]
fn scattered_write_allocates_only_its_own_blocks() {
    let cluster = Cluster::production(&[]);
    let file = File::create_new(cluster.path("sparse")).unwrap();
    file.write_all_at(b"old", 0).unwrap();
    file.sync_all().unwrap();
    // One request overwrites a block and fills two distant holes.
    for offset in [0, MIB, 60 * MIB] {
        file.write_all_at(b"new", offset).unwrap();
    }
    file.sync_all().unwrap();
    let sizes = sh(&cluster.local("cluster"), r"find . -name '*.chunk' -printf '%k\n'");
    let kib: Vec<u64> = sizes.lines().map(|line| line.parse().unwrap()).collect();
    assert!(!kib.is_empty() && kib.iter().all(|kib| *kib < 1024), "replicas take {kib:?} KiB");
}

/// The chunk server must delay or repeat a read that overlaps a write.
#[test]
fn read_within_one_request_never_mixes_two_writes() {
    const LEN: usize = 1 << 19;
    let cluster = Cluster::shared_production();
    let second = cluster.mount_again();
    let reader = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .custom_flags(libc::O_DIRECT)
        .open(cluster.path("file"))
        .unwrap();
    let writer = File::options().write(true).open(second.0.join("file")).unwrap();
    writer.write_all_at(&vec![0; LEN], 0).unwrap();
    thread::scope(|scope| {
        let writing =
            scope.spawn(|| (1..=200).for_each(|byte| writer.write_all_at(&vec![byte; LEN], 0).unwrap()));
        let mut found = vec![0; LEN];
        loop {
            let (before, finished) = (found[0], writing.is_finished());
            reader.read_exact_at(&mut found, 0).unwrap();
            assert!(
                found[0] >= before && found == vec![found[0]; LEN],
                "stale or mixed after write {before}"
            );
            if finished {
                break;
            }
        }
        assert_eq!(found[0], 200);
    });
}

#[test]
fn zeroing_a_chunk_shared_with_a_copy_changes_only_that_file() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_again();
    sh(
        &cluster.local(""),
        "head -c 3M /dev/urandom >before; cp before after; fallocate -p -o 5000 -l 1M after",
    );
    sh(&cluster.mount(), "cp ../before source; sync source");
    let chunk = |name: &str| {
        let info = cluster.json(&["file", "info", &cluster.path(name).display().to_string()]);
        info["chunks"][0].get("chunk").unwrap().clone()
    };
    // A chunk can be shared once it is finalized, half a minute after its last write.
    let shared = clock::poll(Duration::from_secs(120), || {
        thread::sleep(Duration::from_secs(2));
        sh(&cluster.mount(), "cp source untouched");
        Ok((chunk("untouched") == chunk("source")).then_some(()))
    });
    assert!(shared.unwrap().is_some(), "cp never shared the chunk");
    sh(&cluster.mount(), "cp source punched; cp source zeroed");
    for (name, mode) in [("punched", "-p"), ("zeroed", "-z"), ("source", "-p")] {
        assert_eq!(chunk(name), chunk("untouched"));
        sh(&cluster.mount(), &format!("fallocate {mode} -o 5000 -l 1M {name}; cmp {name} ../after"));
        sh(&second.0, &format!("cmp {name} ../after; cmp untouched ../before"));
    }
}
