//! Recovery from a few crash images; `scripts/reliability.sh` checks thousands. Needs root, loop devices and FUSE.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::path::PathBuf;

use dfs_tests::crash::{Options, run};

#[test]
fn crash_images_contain_all_synced_data() {
    let report = run(&Options { images: 50, seed: 1, dir: PathBuf::from("/dev/shm") }).unwrap();
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
    assert_eq!((report.images, report.unmountable), (50, 0), "{report}");
    assert!(report.flushes > 100, "the work is too short to mean anything: {report}");
}
