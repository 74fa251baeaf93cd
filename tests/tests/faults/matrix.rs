//! A selection of rows of the fault matrix; `scripts/reliability.sh` runs all. Needs root, network namespaces, FUSE and
//! nftables.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::time::Duration;

use dfs_tests::cluster::binaries;
use dfs_tests::real::matrix::{Options, rows, run};

/// The allowance for delays that concurrent tests cause.
const SLACK: Duration = Duration::from_secs(4);
/// Leaves processor time for those tests.
const PACE: u32 = 2;

/// Seeds 1, 3 and 5 write only twins, each in another format.
fn assert_passes(name: &str, seed: u64) {
    let row = rows().find(|row| row.name == name).unwrap();
    let dir = dfs_tests::cluster::scratch_dir();
    let report = run(row, &Options { seed, dir, bin: binaries(), slack: SLACK, pace: PACE }).unwrap();
    assert!(report.violations.is_empty(), "{report}\n{:#?}", report.violations);
    assert!(report.chunks > 0 && report.synced > 0, "{report}");
}

#[test]
fn workload_survives_a_primary_restart() {
    assert_passes("restart-primary", 1);
}

#[test]
fn workload_survives_a_killed_master() {
    assert_passes("kill-master", 2);
}

#[test]
fn workload_survives_disk_write_errors() {
    assert_passes("eio-write", 5);
}

#[test]
fn workload_survives_a_partition_between_servers() {
    assert_passes("cut-servers", 3);
}

#[test]
fn protected_files_change_while_a_disk_is_full() {
    assert_passes("protected-full", 2);
}

#[test]
fn workload_survives_a_paused_server_while_disks_are_full() {
    assert_passes("full-pause", 2);
}

#[test]
fn workload_survives_a_partitioned_leader() {
    assert_passes("leader-cut", 2);
}

#[test]
fn workload_survives_a_hung_disk_on_the_leader() {
    assert_passes("leader-disk-hung", 2);
}
