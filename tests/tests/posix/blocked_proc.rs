//! A mount must answer while a read of its caller's `/proc` files waits, because that read may wait for the mount.
//!
//! A FIFO that is mounted over a file of the test's own thread stands in for the kernel's lock.

#![allow(clippy::disallowed_methods, reason = "programs write to a mount as they like")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock::{eventually, poll, retry};
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::mount::mount_bind;

const LIMIT: Duration = Duration::from_secs(20);

/// A file that blocks its readers. It disappears with its thread.
struct Blocked(PathBuf);

impl Blocked {
    fn new(cluster: &Cluster) -> Blocked {
        mkfifoat(CWD, cluster.local("fifo"), Mode::RWXU).unwrap();
        Blocked(cluster.local("fifo"))
    }

    /// Covers a file of the calling thread.
    fn cover(&self, file: &str) {
        let thread = fs::read_link("/proc/thread-self").unwrap();
        mount_bind(&self.0, format!("/proc/{}/{file}", thread.file_name().unwrap().display())).unwrap();
    }

    /// Succeeds if a reader waits. The reader continues when the result is dropped.
    fn writer(&self) -> std::io::Result<File> {
        OpenOptions::new().write(true).custom_flags(libc::O_NONBLOCK).open(&self.0)
    }
}

fn happens(holds: impl Fn() -> bool) -> bool {
    poll(LIMIT, || Ok(holds().then_some(()))).unwrap().is_some()
}

#[test]
fn calls_are_served_while_their_cgroup_is_unreadable_and_count_for_their_job_afterwards() {
    let cluster = Cluster::up(&[]);
    let (blocked, calls, stop) = (Blocked::new(&cluster), AtomicUsize::new(0), AtomicBool::new(false));
    let (is_served, is_counted) = thread::scope(|scope| {
        let caller = scope.spawn(|| {
            blocked.cover("cgroup");
            while !stop.load(Ordering::Relaxed) {
                let nth = calls.fetch_add(1, Ordering::Relaxed);
                fs::write(cluster.path(&format!("file{}", nth % 10)), [b'x'; 10_000]).unwrap();
                thread::sleep(Duration::from_millis(10));
            }
        });
        let is_served = happens(|| calls.load(Ordering::Relaxed) > 20);
        let cgroup = b"0::/system.slice/slurmstepd.scope/sEKNKTV3WPV500/step_0/user/task_0\n";
        let answer = || drop(blocked.writer().and_then(|mut fifo| fifo.write_all(cgroup)));
        let is_counted = happens(|| {
            answer();
            cluster.json(&["top", "--by", "job"]).to_string().contains("slurm:sEKNKTV3WPV500")
        });
        stop.store(true, Ordering::Relaxed);
        eventually("the caller ends", || (answer(), caller.is_finished()).1);
        (is_served, is_counted)
    });
    assert!(is_served && is_counted, "served: {is_served}, counted: {is_counted}");
}

/// A read that has waited for a second makes the client check whether it is a page fault.
#[test]
fn read_completes_while_its_system_call_is_unreadable() {
    let cluster = Cluster::up(&["--servers", "1", "--replicas", "1"]);
    let (blocked, second) = (Blocked::new(&cluster), cluster.mount_again_with("threads=1"));
    fs::write(cluster.path("file"), [b'x'; 1 << 20]).unwrap();
    cluster.dev("pause", &["cs1"]);
    let is_served = thread::scope(|scope| {
        let reader = scope.spawn(|| {
            blocked.cover("syscall");
            assert!(fs::read(second.0.join("file")).unwrap() == [b'x'; 1 << 20]);
        });
        let held = retry(LIMIT, "the client reads the file", || blocked.writer());
        cluster.resume("cs1");
        let is_served = happens(|| reader.is_finished());
        drop(held);
        eventually("the reader ends", || (blocked.writer(), reader.is_finished()).1);
        is_served
    });
    assert!(is_served);
}
