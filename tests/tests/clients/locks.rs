//! File locks between clients: fcntl(2), flock(2), waits, signals, killed processes and a master restart.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]
#![allow(clippy::disallowed_methods, reason = "what is measured is the machine's own time")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::thread::JoinHandleExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use dfs_tests::cluster::{Cluster, sh};
use dfs_tests::real::clock;

const READ: i32 = libc::F_RDLCK;
const WRITE: i32 = libc::F_WRLCK;
const NONE: i32 = libc::F_UNLCK;

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// Calls fcntl(2) on bytes `start..start + len`. A `len` of 0 extends to the end of the file.
fn fcntl(file: &File, command: i32, kind: i32, (start, len): (i64, i64)) -> io::Result<libc::flock> {
    let kind = i16::try_from(kind).unwrap();
    let whence = i16::try_from(libc::SEEK_SET).unwrap();
    let mut lock = libc::flock { l_type: kind, l_whence: whence, l_start: start, l_len: len, l_pid: 0 };
    // SAFETY: the descriptor is open, and all lock commands take this structure.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if result == 0 { Ok(lock) } else { Err(io::Error::last_os_error()) }
}

fn set(file: &File, kind: i32, range: (i64, i64)) -> Result<(), i32> {
    fcntl(file, libc::F_SETLK, kind, range).map(|_| ()).map_err(|error| error.raw_os_error().unwrap())
}

fn wait(file: &File, kind: i32, range: (i64, i64)) -> Result<(), i32> {
    fcntl(file, libc::F_SETLKW, kind, range).map(|_| ()).map_err(|error| error.raw_os_error().unwrap())
}

fn flock(file: &File, how: i32) -> Result<(), i32> {
    // SAFETY: the descriptor is open.
    let result = unsafe { libc::flock(file.as_raw_fd(), how) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error().raw_os_error().unwrap()) }
}

/// Polls until `ready` holds. A process does not wait for the release that follows its last close.
#[track_caller]
fn eventually(what: &str, ready: impl Fn() -> bool) {
    clock::within(Duration::from_secs(10), what, ready);
}

#[test]
fn ranges_are_locked_across_clients() {
    let cluster = Cluster::shared();
    let mounted = cluster.mount_again();
    let (one, two) = (open(&cluster.path("f")), open(&mounted.0.join("f")));
    assert_eq!(set(&one, WRITE, (0, 100)), Ok(()));
    assert_eq!(set(&two, READ, (99, 1)), Err(libc::EAGAIN));
    assert_eq!(set(&two, WRITE, (100, 0)), Ok(()));
    let seen = fcntl(&two, libc::F_GETLK, READ, (0, 0)).unwrap();
    assert_eq!((i32::from(seen.l_type), seen.l_start, seen.l_len), (WRITE, 0, 100));
    let seen = fcntl(&one, libc::F_GETLK, READ, (50, 0)).unwrap();
    assert_eq!((i32::from(seen.l_type), seen.l_start, seen.l_len), (WRITE, 100, 0));
    // Unlock the middle of the range, and downgrade another part.
    assert_eq!(set(&one, NONE, (10, 10)), Ok(()));
    assert_eq!(set(&one, READ, (50, 50)), Ok(()));
    assert_eq!(set(&two, WRITE, (10, 10)), Ok(()));
    assert_eq!(set(&two, READ, (50, 50)), Ok(()));
    assert_eq!(set(&one, WRITE, (50, 1)), Err(libc::EAGAIN));
    let free = fcntl(&one, libc::F_GETLK, WRITE, (20, 30)).unwrap();
    assert_eq!(i32::from(free.l_type), NONE);
    // Closing any descriptor of a file releases the process's locks on it.
    drop(open(&mounted.0.join("f")));
    assert_eq!(set(&one, WRITE, (0, 0)), Ok(()));
}

#[test]
fn whole_files_are_locked_across_clients() {
    let cluster = Cluster::shared();
    let mounted = cluster.mount_again();
    let (one, two) = (open(&cluster.path("f")), File::open(mounted.0.join("f")).unwrap());
    assert_eq!(flock(&one, libc::LOCK_SH), Ok(()));
    assert_eq!(flock(&two, libc::LOCK_SH | libc::LOCK_NB), Ok(()));
    assert_eq!(flock(&one, libc::LOCK_EX | libc::LOCK_NB), Err(libc::EWOULDBLOCK));
    assert_eq!(flock(&two, libc::LOCK_UN), Ok(()));
    assert_eq!(flock(&one, libc::LOCK_EX | libc::LOCK_NB), Ok(()));
    assert_eq!(flock(&two, libc::LOCK_SH | libc::LOCK_NB), Err(libc::EWOULDBLOCK));
    // The lock belongs to the open file description, so duplicated descriptors share it.
    let again = open(&cluster.path("f"));
    assert_eq!(flock(&again, libc::LOCK_EX | libc::LOCK_NB), Err(libc::EWOULDBLOCK));
    let copy = one.try_clone().unwrap();
    drop(one);
    assert_eq!(flock(&two, libc::LOCK_EX | libc::LOCK_NB), Err(libc::EWOULDBLOCK));
    drop(copy);
    eventually("release at the last close", || flock(&two, libc::LOCK_EX | libc::LOCK_NB) == Ok(()));
}

/// The result of a lock wait, and the time at which it ended.
type WaitResult = (Result<(), i32>, Instant);

/// Spawns a thread that waits for a lock and sends the result.
fn waiter(file: File, kind: i32) -> (thread::JoinHandle<File>, mpsc::Receiver<WaitResult>) {
    let (sender, results) = mpsc::channel();
    let thread = thread::spawn(move || {
        let result = wait(&file, kind, (0, 0));
        sender.send((result, Instant::now())).unwrap();
        file
    });
    (thread, results)
}

/// Returns the number of locks, held or awaited, of each session.
fn locks_of(cluster: &Cluster) -> Vec<u64> {
    let sessions = cluster.json(&["session", "list"]);
    sessions["sessions"].as_array().unwrap().iter().map(|s| s["locks"].as_u64().unwrap()).collect()
}

#[test]
fn timed_waiter_gets_the_lock_promptly_after_its_release() {
    let cluster = Cluster::up(&[]);
    let mounted = cluster.mount_again();
    let one = open(&cluster.path("f"));
    let mut delays = Vec::new();
    for _ in 0..20 {
        assert_eq!(set(&one, WRITE, (0, 0)), Ok(()));
        let (thread, results) = waiter(open(&mounted.0.join("f")), WRITE);
        eventually("two locks", || locks_of(&cluster).iter().sum::<u64>() == 2);
        let freed = Instant::now();
        assert_eq!(set(&one, NONE, (0, 0)), Ok(()));
        let (result, at) = results.recv_timeout(Duration::from_secs(10)).unwrap();
        assert_eq!(result, Ok(()));
        delays.push(at - freed);
        drop(thread.join().unwrap());
        eventually("no lock", || locks_of(&cluster).iter().sum::<u64>() == 0);
    }
    // A waiter that only polls is late by up to 1 s in every round. A busy machine delays a few.
    assert!(delays.iter().filter(|delay| **delay >= Duration::from_millis(500)).count() <= 2, "{delays:?}");
}

extern "C" fn nothing(_signal: i32) {}

#[test]
fn timed_signal_interrupts_a_lock_wait() {
    let action = libc::sigaction {
        sa_sigaction: nothing as *const () as usize,
        // SAFETY: an empty signal set is all zeros.
        sa_mask: unsafe { std::mem::zeroed() },
        sa_flags: 0,
        sa_restorer: None,
    };
    // SAFETY: the handler does nothing.
    assert_eq!(unsafe { libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut()) }, 0);
    let cluster = Cluster::up(&[]);
    let mounted = cluster.mount_again();
    let one = open(&cluster.path("f"));
    assert_eq!(set(&one, WRITE, (0, 0)), Ok(()));
    let (thread, results) = waiter(open(&mounted.0.join("f")), READ);
    eventually("a waiter", || locks_of(&cluster).iter().sum::<u64>() == 2);
    let sent = Instant::now();
    // SAFETY: the thread has not been joined.
    assert_eq!(unsafe { libc::pthread_kill(thread.as_pthread_t(), libc::SIGUSR1) }, 0);
    let (result, at) = results.recv_timeout(Duration::from_secs(10)).unwrap();
    assert_eq!(result, Err(libc::EINTR));
    println!("let go after {} us", (at - sent).as_micros());
    assert!(at - sent < Duration::from_millis(500), "{:?}", at - sent);
    eventually("the wait is cancelled", || locks_of(&cluster).iter().sum::<u64>() == 1);
    drop(thread.join().unwrap());
}

#[test]
fn deadlock_across_clients_returns_edeadlk() {
    let cluster = Cluster::up(&[]);
    let mounted = cluster.mount_again();
    let at = |dir: &Path| (open(&dir.join("a")), open(&dir.join("b")));
    let (one, two) = (at(&cluster.mount()), at(&mounted.0));
    assert_eq!(set(&one.0, WRITE, (0, 0)), Ok(()));
    assert_eq!(set(&two.1, WRITE, (0, 0)), Ok(()));
    let (thread, results) = waiter(open(&cluster.path("b")), WRITE);
    eventually("a waiter", || locks_of(&cluster).iter().sum::<u64>() == 3);
    assert_eq!(wait(&two.0, WRITE, (0, 0)), Err(libc::EDEADLK));
    assert_eq!(set(&two.1, NONE, (0, 0)), Ok(()));
    assert_eq!(results.recv_timeout(Duration::from_secs(10)).unwrap().0, Ok(()));
    drop(thread.join().unwrap());
}

/// Starts a process that locks `path` until it is killed. Returns once it holds the lock.
fn holder(path: &Path) -> std::process::Child {
    let mut child = Command::new("flock")
        .arg(path)
        .args(["-c", "echo locked; exec sleep 600"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    io::BufRead::read_line(&mut io::BufReader::new(child.stdout.take().unwrap()), &mut line).unwrap();
    assert_eq!(line, "locked\n");
    child
}

#[test]
fn killed_process_leaves_no_lock() {
    let cluster = Cluster::up(&[]);
    let mounted = cluster.mount_again();
    let file = open(&cluster.path("f"));
    let mut child = holder(&mounted.0.join("f"));
    assert_eq!(flock(&file, libc::LOCK_EX | libc::LOCK_NB), Err(libc::EWOULDBLOCK));
    // The shell that `flock` runs has inherited the descriptor.
    sh(&cluster.mount(), &format!("pkill -KILL -P {} || true", child.id()));
    child.kill().unwrap();
    child.wait().unwrap();
    eventually("release at the holder's exit", || flock(&file, libc::LOCK_EX | libc::LOCK_NB) == Ok(()));
    // Killing a waiting process cancels its wait.
    let mut waiting = Command::new("flock").arg(mounted.0.join("f")).args(["-c", "true"]).spawn().unwrap();
    eventually("a waiter", || locks_of(&cluster).iter().sum::<u64>() == 2);
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    eventually("the wait is cancelled", || locks_of(&cluster).iter().sum::<u64>() == 1);
}

#[test]
fn locks_survive_a_master_restart_and_end_with_their_session() {
    let cluster = Cluster::up(&[]);
    let mounted = cluster.mount_again();
    let (one, two) = (open(&cluster.path("f")), open(&mounted.0.join("f")));
    assert_eq!(set(&one, WRITE, (0, 100)), Ok(()));
    let (thread, results) = waiter(open(&mounted.0.join("f")), WRITE);
    eventually("a waiter", || locks_of(&cluster).iter().sum::<u64>() == 2);
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    assert_eq!(set(&two, READ, (0, 1)), Err(libc::EAGAIN), "the restarted master knows the lock");
    assert_eq!(set(&two, READ, (200, 1)), Ok(()));
    assert!(results.try_recv().is_err(), "the wait ended early");
    assert_eq!(set(&one, NONE, (0, 50)), Ok(()));
    assert_eq!(set(&two, WRITE, (0, 50)), Ok(()));
    // The client that holds the rest of the range dies for good.
    cluster.dev("kill", &["mount"]);
    let (result, _at) = results.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(result, Ok(()), "locks end with their session");
    drop(thread.join().unwrap());
    drop(one);
}

#[test]
fn local_locks_exclude_another_client_also_after_a_failover() {
    let cluster = Cluster::production(&[]);
    let second = cluster.mount_process("second", &cluster.dev("addr", &[]));
    let count = || locks_of(&cluster).iter().sum::<u64>();
    let lock =
        |file: &File| assert_eq!((set(file, WRITE, (0, 10)), flock(file, libc::LOCK_EX)), (Ok(()), Ok(())));
    let contend = |name: &str, one: File| {
        let two = open(&second.root().join(name));
        assert_eq!(set(&two, READ, (9, 1)), Err(libc::EAGAIN), "{name}");
        assert_eq!(flock(&two, libc::LOCK_SH | libc::LOCK_NB), Err(libc::EWOULDBLOCK), "{name}");
        assert_eq!(fcntl(&two, libc::F_GETLK, READ, (0, 0)).unwrap().l_len, 10, "{name}");
        drop(one);
        assert_eq!((wait(&two, WRITE, (0, 0)), flock(&two, libc::LOCK_EX)), (Ok(()), Ok(())), "{name}");
    };
    let [recalled, truncated, claimed, later] =
        ["recalled", "truncated", "claimed", "later"].map(|name| open(&cluster.path(name)));
    [&recalled, &truncated, &claimed].into_iter().for_each(lock);
    assert_eq!(count(), 0, "the locks are local");
    contend("recalled", recalled);
    sh(second.root(), "python3 -c 'import os; os.truncate(\"truncated\", 5)'");
    eventually("the truncation's recall reports two locks", || count() == 2);
    contend("truncated", truncated);

    let leader = cluster.leader();
    cluster.dev("kill", &[&leader]);
    cluster.wait_for_successor(&leader);
    contend("claimed", claimed);
    eventually("no lock", || count() == 0);
    lock(&later);
    assert_eq!(count(), 0, "the reclaimed grant allows local locks");
    contend("later", later);
}

#[test]
fn fcntl_and_flock_each_protect_a_shared_counter() {
    const EACH: u64 = 100;
    let cluster = Cluster::shared();
    let mounted = cluster.mount_again();
    for name in ["by-fcntl", "by-flock"] {
        std::fs::write(cluster.path(name), b"0").unwrap();
        let add = |dir: &Path| {
            let path = dir.join(name);
            thread::spawn(move || {
                for _ in 0..EACH {
                    let file = open(&path);
                    let fcntl = name == "by-fcntl";
                    if fcntl { wait(&file, WRITE, (0, 1)) } else { flock(&file, libc::LOCK_EX) }.unwrap();
                    let mut text = [0; 20];
                    let len = file.read_at(&mut text, 0).unwrap();
                    let count: u64 = std::str::from_utf8(&text[..len]).unwrap().parse().unwrap();
                    file.write_all_at((count + 1).to_string().as_bytes(), 0).unwrap();
                    if fcntl { set(&file, NONE, (0, 1)) } else { flock(&file, libc::LOCK_UN) }.unwrap();
                }
            })
        };
        let threads = [add(&cluster.mount()), add(&mounted.0)];
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        assert_eq!(std::fs::read_to_string(cluster.path(name)).unwrap(), (2 * EACH).to_string());
    }
}
