//! Threads that open files on a mount under test.
//!
//! A child process inherits copies of its parent's descriptors, and the kernel flushes each copy at exec. Flushing a
//! file on a mount needs the cluster. While the cluster is down, the exec would hang, even that of the daemon that
//! should bring it back. Every thread that opens files on a mount therefore has its own descriptor table.

use std::io;
use std::thread::{Builder, JoinHandle};

/// The first descriptor after stdin, stdout and stderr.
const FIRST: libc::c_uint = 3;

/// The user and group ID of the workload, which has no privileges.
pub const USER: u32 = 65534;

/// Makes the calling thread [`USER`], without capabilities. Other threads stay root.
///
/// # Errors
/// When the process is not root.
pub fn become_user() -> io::Result<()> {
    become_user_in(USER)
}

/// Works like [`become_user`], with `group` as the user's only group.
///
/// # Errors
/// When the process is not root.
pub fn become_user_in(group: u32) -> io::Result<()> {
    let [user, group] = [USER, group].map(libc::c_long::from);
    // The C library's wrappers would change every thread.
    for (call, id) in [(libc::SYS_setgroups, 0), (libc::SYS_setresgid, group), (libc::SYS_setresuid, user)] {
        // SAFETY: the calls take integers, except for the list of `setgroups`, which is not read at length 0.
        if unsafe { libc::syscall(call, id, id, id) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Starts a thread with its own descriptor table, which holds only the standard descriptors.
///
/// # Errors
/// When the thread cannot be created.
pub fn spawn<T: Send + 'static>(
    name: String,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    Builder::new().name(name).spawn(|| {
        own_descriptors().expect("Linux 5.9 or newer");
        run()
    })
}

fn own_descriptors() -> io::Result<()> {
    // SAFETY: the call gives this new thread, which has opened nothing, a private table and closes only the copies in
    // it. The descriptors of other threads are unaffected.
    let result =
        unsafe { libc::close_range(FIRST, libc::c_uint::MAX, libc::CLOSE_RANGE_UNSHARE.cast_signed()) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
