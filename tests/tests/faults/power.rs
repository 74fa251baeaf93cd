//! A few power cuts of a cluster on real filesystems; `scripts/reliability.sh` runs hundreds. Needs root and loop devices.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use dfs_tests::cluster::binaries;
use dfs_tests::real::power::{Options, Report, Spread, run};
use dfs_tests::real::volume::FsKind;
use dfs_tests::sandbox::Sandbox;

/// Seeds 1, 3 and 5 write only twins, each in another format.
fn three_cuts(fs: FsKind, spread: Spread, masters: u16, seed: u64) -> Report {
    let dir = dfs_tests::cluster::scratch_dir();
    let options = Options {
        fs,
        spread,
        masters,
        conversions: false,
        cuts: 3,
        seed,
        dir,
        bin: binaries(),
        verbose: false,
    };
    let report = run(&options).unwrap();
    assert!(report.violations.is_empty(), "{:#?}", report.violations);
    assert!(report.cuts >= 3 && report.synced > 0 && report.judged_bytes > 0, "{report}");
    report
}

#[test]
fn synced_data_survives_cuts_of_a_single_machine_on_ext4() {
    three_cuts(FsKind::Ext4, Spread::One, 1, 2);
}

#[test]
fn synced_data_survives_cuts_of_everything_on_xfs() {
    three_cuts(FsKind::Xfs, Spread::One, 3, 5);
}

#[test]
#[ignore = "needs Linux 6.19; scripts/test-long.sh runs it"]
fn synced_data_survives_cuts_on_btrfs() {
    three_cuts(FsKind::Btrfs, Spread::One, 3, 5);
    three_cuts(FsKind::Btrfs, Spread::Each, 3, 2);
}

#[test]
fn group_survives_cuts_of_its_leader_and_of_everything() {
    let report = three_cuts(FsKind::Ext4, Spread::Each, 3, 1);
    assert!(report.of_leader > 0 && report.of_all > 0, "{report}");
}

#[test]
fn power_cut_of_a_single_master_undoes_no_change_of_a_running_client() {
    let mut sandbox = Sandbox::enter("127.0.0.1 localhost");
    sandbox.disk("disk", 600);
    sandbox.sh("dfs-master init --open --data disk/master --replicas 1; ln -s disk/master master");
    sandbox.master(1, "");
    sandbox.mount("mnt", "--master localhost:9400");
    // The cut must follow within the 10 ms of `--metadata-sync interval`.
    let rename_and_cut = "import fcntl, os, struct; disk = os.open('disk', os.O_RDONLY); os.mkdir('mnt/todo'); os.rename('mnt/todo', 'mnt/done'); \
                          fcntl.ioctl(disk, 0x8004587D, struct.pack('I', 2))";
    for round in 0..3 {
        sandbox.sh(&format!("python3 -c \"{rename_and_cut}\""));
        sandbox.kill("master");
        sandbox.sh("umount disk; mount -o loop disk.img disk");
        sandbox.master(1, "");
        sandbox.sh(&format!("mv mnt/done mnt/{round}"));
    }
}
