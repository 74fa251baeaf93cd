//! Syncs on a real filesystem that has failed. Kernels differ in which calls report the failure, so these tests also
//! run under the oldest supported one. Needs root, FUSE and loop devices.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::File;
use std::io::IoSlice;
use std::os::unix::fs::FileExt;

use dfs_disk::real::RealDisk;
use dfs_disk::{Disk, DiskFile, Open};
use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::volume::{FsKind, Volume};
use tempfile::TempDir;

const DEFAULT_CHUNK_SIZE: u64 = 64 << 20;

fn volume(kind: FsKind) -> (TempDir, Volume) {
    let dir = TempDir::with_prefix("dfs-failed.").unwrap();
    let volume = Volume::create(kind, &dir.path().join("image"), 8 << 30, &dir.path().join("fs")).unwrap();
    (dir, volume)
}

fn assert_every_sync_fails(kind: FsKind, fail: fn(&Volume) -> anyhow::Result<()>) {
    let (_dir, volume) = volume(kind);
    let disk = RealDisk::new(volume.path()).unwrap();
    disk.sync_all().unwrap();
    let file = disk.open("new", Open::New).unwrap();
    file.write_at(&[IoSlice::new(&[7; 8192])], 0).unwrap();
    // A direct read writes the pages back, so only the journal's part is left to sync.
    disk.open_past_cache("new").unwrap().read_at(&mut [0; 8192], 0).unwrap();
    fail(&volume).unwrap();
    // The kernel may report an error to the first call only.
    for _ in 0..2 {
        let results = [disk.sync_all(), file.sync_data(), disk.sync_dir("")];
        assert!(results.iter().all(Result::is_err), "{kind}: {results:?}");
    }
}

#[test]
fn every_sync_fails_after_a_journal_abort() {
    assert_every_sync_fails(FsKind::Ext4, Volume::abort_journal);
}

#[test]
fn every_sync_fails_after_a_shutdown() {
    assert_every_sync_fails(FsKind::Ext4, Volume::cut);
    assert_every_sync_fails(FsKind::Xfs, Volume::cut);
}

#[test]
#[ignore = "needs Linux 6.19; scripts/test-long.sh runs it"]
fn every_sync_fails_after_a_shutdown_on_btrfs() {
    assert_every_sync_fails(FsKind::Btrfs, Volume::cut);
}

#[test]
fn sync_fails_on_a_read_only_superblock() {
    let (dir, volume) = volume(FsKind::Ext4);
    let disk = RealDisk::new(volume.path()).unwrap();
    disk.sync_all().unwrap();
    sh(dir.path(), "mount -o remount,ro fs");
    assert_eq!(disk.sync_all().unwrap_err().raw_os_error(), Some(libc::EROFS));
    assert_eq!(disk.sync_dir("").unwrap_err().raw_os_error(), Some(libc::EROFS));
}

#[test]
fn fsync_of_many_chunks_fails_after_a_journal_abort() {
    let (_dir, volume) = volume(FsKind::Ext4);
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    cluster.dev("stop", &["cs1"]);
    let disk = volume.path().join("disk");
    sh(&cluster.local("cluster/cs1"), &format!("mv disk {disk:?}; ln -s {disk:?} disk"));
    cluster.dev("start", &["cs1"]);

    let file = File::create(cluster.path("file")).unwrap();
    let write = |byte| (0..20).try_for_each(|n| file.write_all_at(&[byte; 4096], n * DEFAULT_CHUNK_SIZE));
    write(1).unwrap();
    file.sync_all().unwrap();
    volume.abort_journal().unwrap();
    let error = write(2).and_then(|()| file.sync_all()).expect_err("fsync acknowledged lost data");
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
}
