//! Random steps on mounts of one cluster answer as a local directory does: a few thousand; `scripts/show/semantics-2.sh` does more.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::path::PathBuf;

use dfs_tests::cluster::binaries;
use dfs_tests::real::differential::{Options, run};

fn is_as_a_local_directory(options: Options) {
    let dir = std::env::var_os("TMPDIR").map_or_else(|| PathBuf::from("/var/tmp"), PathBuf::from);
    let report = run(&Options { dir, bin: binaries(), ..options }).unwrap();
    assert!(report.difference.is_none(), "{}", report.difference.unwrap());
    assert!(report.steps > report.errors, "{report}");
    println!("{report}");
}

fn options(mounts: u16, steps: u64) -> Options {
    let (dir, bin) = (PathBuf::new(), PathBuf::new());
    Options { seed: 1, steps, mounts, files: false, faults: false, dir, bin }
}

/// Step 10,303 looks at a file whose mode waits for its close.
#[test]
fn names_and_files_on_three_mounts() {
    is_as_a_local_directory(options(3, 11_000));
}

/// Step 14,210 renames onto a directory that the other mount has moved, with a file open in it.
#[test]
fn names_and_files_on_two_mounts() {
    is_as_a_local_directory(options(2, 15_000));
}

#[test]
fn bytes_of_files_on_two_mounts() {
    is_as_a_local_directory(Options { files: true, ..options(2, 3000) });
}

#[test]
fn while_daemons_and_mounts_are_killed_and_paused() {
    is_as_a_local_directory(Options { faults: true, ..options(3, 2000) });
}
