//! What only `-o writebehind` has: a close that does not wait, draining, late errors, and the option itself.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::{refusal, sh};
use dfs_tests::real::clock::{self, eventually};
use dfs_tests::real::volume::{FsKind, Volume, unmount};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::Signal;
use tempfile::TempDir;

use super::rig::{ATTEMPTS, Rig, close, end, errno, put, sync_dir};
use super::tree::{Tree, pattern};

const STEPS: usize = 8;
const LEN: usize = 200_000;
/// Longer than the 3 s that an exiting client gives its buffered writes.
const BEYOND_FINAL_FLUSH: Duration = Duration::from_millis(3500);

/// Pauses the server, and closes a file whose data it therefore lacks. Returns the file's path below the mounts.
fn close_behind(rig: &Rig, mount: &Path, name: &str) -> PathBuf {
    for attempt in 0..ATTEMPTS {
        let name = format!("{name}{attempt}");
        let path = Path::new(&name).join("d0/behind");
        Tree::at(mount, &name).build(STEPS);
        let file = File::create(mount.join(&path)).unwrap();
        sync_dir(mount).unwrap();
        rig.signal_servers(Signal::STOP);
        let closing =
            thread::spawn(move || file.write_all_at(&pattern(0, LEN), 0).and_then(|()| close(file)));
        let has_returned =
            clock::poll(Duration::from_secs(2), || Ok(closing.is_finished().then_some(()))).unwrap();
        if has_returned.is_none() {
            // The grant was idle for too long.
            rig.signal_servers(Signal::CONT);
        }
        closing.join().unwrap().unwrap();
        if has_returned.is_some() {
            return path;
        }
    }
    panic!("every close waited for the server");
}

fn sync_of_a_directory_drains_the_queue(rig: &Rig) {
    let writer = rig.mount("synced", "tcp,writebehind");
    let path = close_behind(rig, writer.root(), "synced");
    let root = writer.root().to_owned();
    let syncing = thread::spawn(move || sync_dir(&root));
    thread::sleep(Duration::from_millis(300));
    let has_waited = !syncing.is_finished();
    rig.signal_servers(Signal::CONT);
    syncing.join().unwrap().unwrap();
    assert!(has_waited && fs::read(rig.cluster.mount().join(path)).unwrap() == pattern(0, LEN));
    end(writer);
}

fn unmount_drains_the_queue(rig: &Rig) {
    let mut writer = rig.mount("unmounted", "tcp,writebehind");
    let path = close_behind(rig, writer.root(), "unmounted");
    unmount(writer.root()).unwrap();
    thread::sleep(BEYOND_FINAL_FLUSH);
    rig.signal_servers(Signal::CONT);
    writer.wait_gone();
    assert!(fs::read(rig.cluster.mount().join(path)).unwrap() == pattern(0, LEN));
}

fn option_is_parsed_and_fixed_at_mount_time(rig: &Rig) {
    let run = |options: &str, at: &Path| {
        let mut command = rig.cluster.command("dfs-fuse");
        command.args(["--master", &rig.masters, "-o", options]).arg(at).output().unwrap()
    };
    let (behind, plain) =
        (rig.mount("behind", "tcp,writebehind"), rig.mount("plain", "tcp,writebehind,nowritebehind"));
    for (mount, same, other) in
        [(&behind, "writebehind", "nowritebehind"), (&plain, "nowritebehind", "writebehind")]
    {
        assert!(run(&format!("remount,{same}"), mount.root()).status.success());
        let message = refusal(&run(&format!("remount,{other}"), mount.root()));
        assert!(message.contains(&format!("option {other} cannot be changed by a remount")), "{message}");
    }
    assert!(refusal(&run("remount,writebehind=1", behind.root())).contains("writebehind"));
    for flag in ["sync", "dirsync"] {
        let (mount, grants) = (rig.mount(flag, &format!("tcp,writebehind,{flag}")), rig.count("grant_dir"));
        Tree::at(mount.root(), flag).build(STEPS);
        assert_eq!(rig.count("grant_dir"), grants, "{flag}");
        end(mount);
    }
    [behind, plain].into_iter().for_each(end);
}

/// Allocates all free space of a local filesystem.
fn fill(ballast: &Path) {
    let file = File::create(ballast).unwrap();
    let space = statvfs(ballast).unwrap();
    // The last blocks may be missing, for the file's own metadata.
    let result = fallocate(&file, FallocateFlags::empty(), 0, space.f_bfree * space.f_frsize);
    assert!(matches!(result, Ok(()) | Err(rustix::io::Errno::NOSPC)), "{result:?}");
}

/// The disk fills up under a grant. Once the master knows, sizes are not queued, and the close reports the error.
fn full_cluster_fails_the_sync_and_keeps_the_old_file(rig: &Rig, ballast: &Path) {
    let writer = rig.mount("full", "tcp,writebehind");
    for attempt in 0..ATTEMPTS {
        let name = format!("full{attempt}/d0");
        let dir = writer.root().join(&name);
        rig.queueing(|| Tree::at(writer.root(), &format!("full{attempt}")).build(STEPS));
        put(&dir.join("good"), b"good").unwrap();
        let file = File::create(dir.join("new")).unwrap();
        sync_dir(&dir).unwrap();
        fill(ballast);
        let closed = file.write_all_at(&pattern(0, LEN), 0).and_then(|()| close(file));
        if closed.is_ok() {
            // The rename fails if the loss is known by then.
            let renamed = errno(fs::rename(dir.join("new"), dir.join("good")));
            assert!(matches!(renamed, 0 | libc::EIO), "{renamed}");
            assert!(matches!(errno(sync_dir(&dir)), libc::EIO | libc::ENOSPC));
        }
        for mount in [writer.root(), &rig.cluster.mount()] {
            assert_eq!(fs::read(mount.join(&name).join("good")).unwrap(), b"good", "{mount:?}");
            assert_eq!(fs::read(mount.join(&name).join("new")).unwrap(), b"", "{mount:?}");
        }
        fs::remove_file(ballast).unwrap();
        eventually("a write succeeds", || {
            put(&dir.join("later"), b"later").and_then(|()| sync_dir(&dir)).is_ok()
        });
        if closed.is_ok() {
            return;
        }
    }
    panic!("every close reported the error itself");
}

#[test]
fn queue_is_drained_on_demand_and_reports_a_full_cluster() {
    let images = TempDir::with_prefix_in("dfs-test.", "/var/tmp").unwrap();
    let at = images.path().join("disk");
    let _volume = Volume::create(FsKind::Ext4, &at.with_extension("img"), 320 << 20, &at).unwrap();
    let rig = Rig::up(&["--servers", "1", "--replicas", "1"]);
    rig.cluster.dev("stop", &["cs1"]);
    sh(&rig.cluster.dir_of("cs1"), &format!("mv disk {0}; ln -s {0}/disk disk", at.display()));
    rig.cluster.dev("start", &["cs1"]);
    option_is_parsed_and_fixed_at_mount_time(&rig);
    sync_of_a_directory_drains_the_queue(&rig);
    unmount_drains_the_queue(&rig);
    full_cluster_fails_the_sync_and_keeps_the_old_file(&rig, &at.join("ballast"));
    rig.fsck();
}
