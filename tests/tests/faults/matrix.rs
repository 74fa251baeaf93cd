//! A selection of rows of the fault matrix; `scripts/reliability.sh` runs all. Needs root, network namespaces, FUSE and
//! nftables.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::path::PathBuf;
use std::time::Duration;

use dfs_tests::cluster::binaries;
use dfs_tests::real::matrix::{Options, rows, run};

/// What other tests beside this one may cost.
const SLACK: Duration = Duration::from_secs(4);
/// Leaves processor time for those tests.
const PACE: u32 = 2;

fn is_green(name: &str) {
    let row = rows().find(|row| row.name == name).unwrap();
    let dir = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    let report = run(row, &Options { seed: 1, dir, bin: binaries(), slack: SLACK, pace: PACE }).unwrap();
    assert!(report.violations.is_empty(), "{report}\n{:#?}", report.violations);
    assert!(report.chunks > 0 && report.synced > 0, "{report}");
}

#[test]
fn a_killed_primary_that_comes_back_at_once() {
    is_green("restart-primary");
}

#[test]
fn a_killed_master() {
    is_green("kill-master");
}

#[test]
fn protected_files_change_with_corrupt_headers_and_a_failover() {
    is_green("failover-headers");
}

#[test]
fn a_disk_whose_writes_fail() {
    is_green("eio-write");
}

#[test]
fn servers_that_reach_all_but_each_other() {
    is_green("cut-servers");
}

#[test]
fn protected_files_change_while_a_disk_is_full() {
    is_green("protected-full");
}

#[test]
fn a_server_that_is_left_out_while_disks_are_full() {
    is_green("full-pause");
}

#[test]
fn a_leader_that_is_cut_off_from_its_followers() {
    is_green("leader-cut");
}

#[test]
fn a_leader_whose_disk_hangs() {
    is_green("leader-disk-hung");
}
