//! Compares a few thousand random calls on several mounts with a local directory. The `differential` program runs more.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::path::PathBuf;

use dfs_tests::cluster::binaries;
use dfs_tests::real::differential::{Options, Report, Workload, run};

fn assert_matches_local(options: Options) -> Report {
    let dir = dfs_tests::cluster::scratch_dir();
    let report = run(&Options { dir, bin: binaries(), ..options }).unwrap();
    assert!(report.difference.is_none(), "{}", report.difference.unwrap());
    assert!(report.steps > report.errors, "{report}");
    println!("{report}");
    report
}

fn options(mounts: u16, steps: u64) -> Options {
    let (dir, bin) = (PathBuf::new(), PathBuf::new());
    Options {
        seed: 1,
        steps,
        mounts,
        workload: Workload::Names,
        defaults: false,
        faults: false,
        write_behind: false,
        disk_caches: false,
        dir,
        bin,
    }
}

/// Step 10,303 inspects a file whose mode change is deferred until its close.
#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn namespace_matches_a_local_directory_on_three_mounts() {
    assert_matches_local(options(3, 11_000));
}

/// Step 14,210 renames onto a directory that the other mount has moved, with a file open in it.
#[test]
fn namespace_matches_a_local_directory_on_two_mounts() {
    assert_matches_local(options(2, 15_000));
}

/// `scripts/test-long.sh` runs more steps, and the other workloads.
#[test]
fn namespace_matches_a_local_directory_on_two_writebehind_mounts() {
    assert_matches_local(Options { write_behind: true, ..options(2, 2000) });
}

/// Seed 2 has chunks of 2 MiB, and seed 3 of 256 KiB.
#[test]
fn bytes_of_files_on_two_mounts_match_a_local_directory() {
    for seed in [2, 3] {
        assert_matches_local(Options { seed, workload: Workload::Files, ..options(2, 2000) });
    }
}

#[test]
fn bytes_of_files_on_two_mounts_with_disk_caches_match_a_local_directory() {
    let report = assert_matches_local(Options {
        seed: 2,
        workload: Workload::Files,
        disk_caches: true,
        ..options(2, 2000)
    });
    assert!(report.cached_bytes > 8 << 20, "only {} bytes came from the caches", report.cached_bytes);
}

#[test]
fn namespace_matches_a_local_directory_with_kills_and_pauses() {
    assert_matches_local(Options { faults: true, ..options(3, 2000) });
}

fn data_matches_ext4(options: Options) {
    let kills = options.faults;
    let report = assert_matches_local(Options { workload: Workload::Data, ..options });
    assert!(report.exclusive_bytes.min(report.shared_bytes) > 8 << 20, "too little was written: {report}");
    // The rotation of kills reaches every kind of process within four turns.
    assert_eq!(report.faults >= 4, kills, "{report}");
}

#[test]
fn data_matches_ext4_at_defaults_on_two_mounts() {
    data_matches_ext4(Options { seed: 1, defaults: true, ..options(2, 800) });
}

#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn data_matches_ext4_at_defaults_on_three_mounts() {
    data_matches_ext4(Options { seed: 2, defaults: true, ..options(3, 800) });
}

#[test]
#[ignore = "scripts/test-long.sh runs it"]
fn data_matches_ext4_at_defaults_with_kills_on_two_mounts() {
    data_matches_ext4(Options { seed: 4, defaults: true, faults: true, ..options(2, 500) });
}

#[test]
fn data_matches_ext4_at_defaults_with_kills_on_three_mounts() {
    data_matches_ext4(Options { seed: 3, defaults: true, faults: true, ..options(3, 500) });
}

#[test]
fn data_matches_ext4_with_seeded_settings() {
    data_matches_ext4(Options { seed: 6, ..options(2, 500) });
}
