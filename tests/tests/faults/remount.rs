//! The supervisor of mount(8): the end of its mount, and the new mount after an aborted connection. [`super::restart`] has the
//! mounts that survive their client.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "a file of a test need not survive")]

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::mpsc::channel;
use std::time::Duration;

use dfs_tests::cluster::{Cluster, SecondMount, binaries, refusal};
use dfs_tests::real::clock;
use dfs_tests::real::clock::within;
use rustix::fs::{Mode, OFlags};
use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal};

/// The guaranteed time to a remount.
const BACK_WITHIN: Duration = Duration::from_secs(2);
/// The limit for steps without a guaranteed time, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Mounts through the helper, as mount(8) does. Returns the master's address and the mount.
fn mounted(cluster: &Cluster, options: &str) -> (String, SecondMount) {
    let helper = cluster.local("mount.dfs");
    symlink(binaries().join("dfs-fuse"), &helper).unwrap();
    let at = cluster.local("supervised");
    fs::create_dir(&at).unwrap();
    let master = cluster.master_addrs();
    let mut run = Command::new(&helper);
    run.arg(&master).arg(&at).args(["-o", options]);
    assert!(run.status().unwrap().success());
    (master, SecondMount(at))
}

/// Returns the pid and the parent's pid of each process that has `at` as an argument.
fn processes(at: &Path) -> Vec<(u32, u32)> {
    let named = |pid: u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).any(|arg| arg == at.as_os_str().as_encoded_bytes())
    };
    let parent = |pid: u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
    };
    let pids =
        fs::read_dir("/proc").unwrap().filter_map(|entry| entry.unwrap().file_name().to_str()?.parse().ok());
    pids.filter(|pid| named(*pid)).filter_map(|pid| Some((pid, parent(pid)?))).collect()
}

/// Returns the daemon's pid. The daemon is the supervisor's child.
fn daemon(at: &Path) -> Option<u32> {
    let all = processes(at);
    let child = all.iter().find(|(_, parent)| all.iter().any(|(pid, _)| pid == parent))?;
    Some(child.0)
}

/// Returns the pipes that a process has open.
fn pipes(pid: u32) -> HashSet<PathBuf> {
    let open = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let names = open.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok());
    names.filter(|name| name.to_string_lossy().starts_with("pipe:")).collect()
}

fn signal(pid: u32, signal: Signal) -> rustix::io::Result<()> {
    dfs_tests::real::signals::send(Pid::from_raw(i32::try_from(pid).unwrap()).unwrap(), signal)
}

fn kill_9(pid: u32) {
    signal(pid, Signal::KILL).unwrap();
}

fn crash(at: &Path) {
    kill_9(daemon(at).unwrap());
}

/// Keeps a process stopped until it is dropped.
struct Stopped(u32);

impl Stopped {
    fn new(pid: u32) -> Stopped {
        signal(pid, Signal::STOP).unwrap();
        Stopped(pid)
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = signal(self.0, Signal::CONT);
    }
}

/// Aborts the connection of a busy mount, as `umount -f` does.
fn abort(at: &Path) {
    let _busy = rustix::fs::open(at, OFlags::PATH, Mode::empty()).unwrap();
    assert_eq!(rustix::mount::unmount(at, UnmountFlags::FORCE), Err(rustix::io::Errno::BUSY));
}

/// Ends the daemon with `end` while no successor can reach the master. Returns the pid of the waiting successor.
fn end_with_master_paused(cluster: &Cluster, at: &Path, end: fn(&Path)) -> u32 {
    cluster.dev("pause", &["master"]);
    let victim = daemon(at).unwrap();
    end(at);
    // The successor starts threads only after it has checked the mount point.
    let has_threads = |pid: &u32| fs::read_dir(format!("/proc/{pid}/task")).is_ok_and(|all| all.count() > 1);
    let successor = || Ok(daemon(at).filter(|pid| *pid != victim).filter(has_threads));
    clock::poll(TIMEOUT, successor).unwrap().expect("no other daemon")
}

fn unmount(at: &Path) {
    assert!(Command::new("umount").arg("-l").arg(at).status().unwrap().success());
}

fn is_back(at: &Path) -> bool {
    fs::read_dir(at)
        .is_ok_and(|mut entries| entries.any(|entry| entry.is_ok_and(|e| e.file_name() == "kept")))
}

#[test]
fn timed_killed_daemon_is_replaced_within_2_s() {
    let cluster = Cluster::up(&[]);
    let (_, mount) = mounted(&cluster, "_netdev,nofail");
    let at = mount.0.clone();
    fs::write(at.join("kept"), b"before").unwrap();
    // Three rounds show that a successor is replaced too.
    for round in 0..3 {
        let victim = daemon(&at).unwrap();
        let (began, writes) = channel();
        let path = at.join(format!("written-{round}"));
        let writer = std::thread::spawn(move || {
            let mut file = File::create(path).unwrap();
            let block = vec![7; 1 << 20];
            loop {
                if let Err(error) = file.write_all(&block) {
                    return error;
                }
                // Only the first message is awaited.
                let _ = began.send(());
            }
        });
        writes.recv_timeout(TIMEOUT).unwrap();
        kill_9(victim);
        let took = within(BACK_WITHIN, "mount", || is_back(&at));
        println!("back after {took:?}");
        let code = writer.join().unwrap().raw_os_error();
        // The descriptor has lost buffered writes.
        assert!(matches!(code, Some(libc::ESTALE | libc::ECONNABORTED | libc::EIO)), "{code:?}");
        assert_eq!(fs::read(at.join("kept")).unwrap(), b"before");
        fs::write(at.join(format!("after-{round}")), b"after").unwrap();
        assert_eq!(fs::read(at.join(format!("after-{round}"))).unwrap(), b"after");
    }
}

#[test]
fn nothing_is_written_under_the_mount_point_during_an_outage() {
    let cluster = Cluster::up(&[]);
    let (_, mount) = mounted(&cluster, "soft,timeo=20");
    let at = mount.0.clone();
    fs::write(at.join("kept"), b"before").unwrap();
    end_with_master_paused(&cluster, &at, crash);
    assert_eq!(File::create(at.join("stray")).unwrap_err().raw_os_error(), Some(libc::ETIMEDOUT));
    cluster.dev("resume", &["master"]);
    within(TIMEOUT, "mount", || is_back(&at));
    end_with_master_paused(&cluster, &at, abort);
    let code = File::create(at.join("stray")).unwrap_err().raw_os_error();
    assert!(matches!(code, Some(libc::ENOTCONN | libc::ECONNABORTED)), "{code:?}");
    cluster.dev("resume", &["master"]);
    within(TIMEOUT, "mount", || is_back(&at));
    drop(mount);
    within(TIMEOUT, "end of its processes", || processes(&at).is_empty());
    assert_eq!(fs::read_dir(&at).unwrap().count(), 0, "something was written into the directory underneath");
}

#[test]
fn unmounting_during_an_outage_ends_the_supervisor() {
    for end in [crash, abort] {
        let cluster = Cluster::up(&[]);
        let (_, mount) = mounted(&cluster, "ro");
        let at = mount.0.clone();
        end_with_master_paused(&cluster, &at, end);
        unmount(&at);
        cluster.dev("resume", &["master"]);
        within(TIMEOUT, "end of its processes", || processes(&at).is_empty());
        assert_eq!(fs::read_dir(&at).unwrap().count(), 0);
        // Nothing is left to unmount. If an earlier step fails, the guard removes the mount, which would block the cleanup.
        std::mem::forget(mount);
    }
}

#[test]
fn delayed_supervisor_detects_the_unmount() {
    let cluster = Cluster::up(&[]);
    let (_, mount) = mounted(&cluster, "rw");
    let at = mount.0.clone();
    fs::write(at.join("kept"), b"before").unwrap();
    let successor = end_with_master_paused(&cluster, &at, abort);
    let (_, supervisor) = processes(&at).into_iter().find(|(pid, _)| *pid == successor).unwrap();
    // The supervisor is stopped for the successor's whole lifetime.
    let asleep = Stopped::new(supervisor);
    cluster.dev("resume", &["master"]);
    // Only the readiness pipe is the supervisor's own. It has inherited the others from this process.
    let own = &pipes(supervisor) - &pipes(std::process::id());
    let has_reported = || pipes(successor).is_disjoint(&own);
    within(TIMEOUT, "mount", || is_back(&at) && has_reported());
    kill_9(successor);
    // Without an abort, the unmount would wait for the stopped supervisor's next client.
    rustix::mount::unmount(&at, UnmountFlags::FORCE | UnmountFlags::DETACH).unwrap();
    drop(asleep);
    within(TIMEOUT, "end of its processes", || processes(&at).is_empty());
    assert_eq!(fs::read_dir(&at).unwrap().count(), 0);
    std::mem::forget(mount);
}

#[test]
fn filesystem_mounted_in_place_of_a_dead_mount_is_left_alone() {
    let cluster = Cluster::up(&[]);
    let (_, mount) = mounted(&cluster, "rw");
    let at = mount.0.clone();
    end_with_master_paused(&cluster, &at, abort);
    unmount(&at);
    // The tmpfs gets the lowest free device number. That is the dead mount's, unless another test mounts or unmounts
    // just now.
    assert!(Command::new("mount").args(["-t", "tmpfs", "other"]).arg(&at).status().unwrap().success());
    fs::write(at.join("other"), b"not dfs").unwrap();
    cluster.dev("resume", &["master"]);
    within(TIMEOUT, "end of its processes", || processes(&at).is_empty());
    assert_eq!(fs::read(at.join("other")).unwrap(), b"not dfs");
}

#[test]
fn dead_mount_is_replaced_only_on_request() {
    let cluster = Cluster::up(&[]);
    let (master, mount) = mounted(&cluster, "nosupervise");
    let at = mount.0.clone();
    let [(pid, _)] = processes(&at)[..] else { panic!("{:?}", processes(&at)) };
    fs::write(at.join("kept"), b"before").unwrap();
    kill_9(pid);
    within(TIMEOUT, "dead mount", || fs::read_dir(&at).is_err());
    let again = |more: &[&str]| -> Output {
        Command::new(binaries().join("dfs-fuse"))
            .args(["--master", &master])
            .args(more)
            .arg(&at)
            .output()
            .unwrap()
    };
    let message = refusal(&again(&[]));
    assert!(message.contains(&at.display().to_string()), "{message}");
    let replaced = again(&["--replace-dead"]);
    assert!(replaced.status.success(), "{replaced:?}");
    assert!(is_back(&at));
    // A mount that works is not replaced.
    assert!(refusal(&again(&["--replace-dead"])).contains("mounted"), "refused");
}

#[test]
fn forced_unmount_replaces_a_busy_mount_and_ends_an_idle_one() {
    let cluster = Cluster::up(&[]);
    let (_, mount) = mounted(&cluster, "defaults");
    let force = || Command::new("umount").arg("-f").arg(&mount.0).output().unwrap().status.success();
    let mut busy = File::create(mount.0.join("f")).unwrap();
    busy.write_all(b"buffered").unwrap();
    assert!(!force());
    within(TIMEOUT, "new mount", || fs::read(mount.0.join("f")).is_ok_and(|data| data == b"buffered"));
    assert!(daemon(&mount.0).is_some(), "the supervisor is gone");
    drop(busy);
    within(TIMEOUT, "unmount", force);
    within(TIMEOUT, "exit of both processes", || processes(&mount.0).is_empty());
    assert_eq!(fs::read_dir(&mount.0).unwrap().count(), 0);
}
