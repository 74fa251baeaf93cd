//! Compares lock independence, conversion and release at close with the local filesystem.
//!
//! This is a single test, because a process started by a parallel test would briefly keep the descriptors open.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use dfs_tests::cluster::Cluster;
use dfs_tests::real::clock;
use libc::{F_OFD_GETLK, F_OFD_SETLK, F_RDLCK, F_SETLK, F_UNLCK, F_WRLCK};

const ROUNDS: usize = 200;
/// How long a conflicting request waits for the kernel's report of a last close.
const RELEASE_WAIT: Duration = Duration::from_millis(250);

fn open(path: &Path) -> File {
    File::options().read(true).write(true).create(true).truncate(false).open(path).unwrap()
}

/// Runs a lock command on the whole file.
fn fcntl(file: &File, command: i32, kind: i32) -> io::Result<libc::flock> {
    let mut lock =
        libc::flock { l_type: kind.try_into().unwrap(), l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: the descriptor is open, and all lock commands take this structure.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    if result == 0 { Ok(lock) } else { Err(io::Error::last_os_error()) }
}

fn has_fcntl_lock(probe: &File) -> bool {
    i32::from(fcntl(probe, F_OFD_GETLK, F_WRLCK).unwrap().l_type) != F_UNLCK
}

fn has_flock(probe: &File) -> bool {
    match probe.try_lock() {
        Ok(()) => probe.unlock().map(|()| false).unwrap(),
        Err(std::fs::TryLockError::WouldBlock) => true,
        Err(error) => panic!("{error}"),
    }
}

/// Closes a descriptor, and returns whether its lock ends with it. The lock may be seen only by a probe that has waited in vain.
fn ends_with(file: File, is_locked: impl Fn() -> bool) -> bool {
    let closed = clock::now();
    drop(file);
    let ends_late = || clock::poll(Duration::from_secs(10), || Ok((!is_locked()).then_some(()))).unwrap();
    !is_locked() || (clock::now() >= closed + RELEASE_WAIT && ends_late().is_some())
}

fn locks_end_at_close(path: &Path, probe: &File) {
    for round in 0..ROUNDS {
        let reader = File::open(path).unwrap();
        for other in [reader.try_clone().unwrap(), File::open(path).unwrap()] {
            fcntl(&reader, F_SETLK, F_RDLCK).unwrap();
            assert!(has_fcntl_lock(probe));
            drop(other);
            assert!(!has_fcntl_lock(probe), "POSIX lock, round {round}");
        }
        let writer = open(path);
        fcntl(&writer, F_OFD_SETLK, F_WRLCK).unwrap();
        assert!(ends_with(writer, || has_fcntl_lock(probe)), "OFD lock, round {round}");
        reader.try_lock().unwrap();
        assert!(ends_with(reader, || has_flock(probe)), "flock, round {round}");
    }
}

fn kinds_are_independent(path: &Path, probe: &File) {
    let (file, held) = (open(path), || (has_flock(probe), has_fcntl_lock(probe)));
    for command in [F_SETLK, F_OFD_SETLK] {
        file.try_lock().unwrap();
        assert_eq!(held(), (true, false));
        fcntl(&file, command, F_WRLCK).unwrap();
        file.unlock().unwrap();
        assert_eq!(held(), (false, true));
        file.try_lock().unwrap();
        drop(file.try_clone().unwrap());
        assert_eq!(held(), (true, command == F_OFD_SETLK));
        fcntl(&file, command, F_UNLCK).unwrap();
        assert_eq!(held(), (true, false));
    }
}

fn failed_flock_upgrade_drops_the_shared_lock(path: &Path, probe: &File) {
    let file = open(path);
    file.try_lock_shared().unwrap();
    probe.try_lock_shared().unwrap();
    file.try_lock().unwrap_err();
    assert!(!has_flock(probe));
}

#[test]
fn locks_behave_as_on_a_local_filesystem() {
    let cluster = Cluster::up(&[]);
    let second = cluster.mount_again();
    let (local, near, far) = (cluster.local("f"), cluster.path("f"), second.0.join("f"));
    for (path, probed) in [(&local, &local), (&near, &near), (&near, &far)] {
        println!("locking {}, probing {}", path.display(), probed.display());
        let probe = open(probed);
        locks_end_at_close(path, &probe);
        kinds_are_independent(path, &probe);
        failed_flock_upgrade_drops_the_shared_lock(path, &probe);
    }
    // Both kinds survive a master restart side by side.
    let (one, two) = (open(&near), open(&far));
    one.try_lock().unwrap();
    fcntl(&two, F_OFD_SETLK, F_WRLCK).unwrap();
    cluster.dev("kill", &["master"]);
    cluster.dev("start", &["master"]);
    assert!(has_flock(&two) && has_fcntl_lock(&one));
    // The reported pid has no class tag. (FUSE does not mark OFD locks, for which ext4 reports -1.)
    assert_eq!(fcntl(&two, libc::F_GETLK, F_WRLCK).unwrap().l_pid.cast_unsigned(), std::process::id());
    one.unlock().unwrap();
    assert!(!has_flock(&two) && has_fcntl_lock(&one));
}
