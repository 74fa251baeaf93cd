//! The client's call on its own mount, which makes the kernel take a file's size from a reply.
//!
//! No notification lowers the kernel's size, and the kernel discards the reply to a getattr that races with any other call. It always
//! applies the reply to a setattr. A thread of this process therefore calls `fchownat(-1, -1)`, and the client replies without changing
//! anything. That call also takes the inode's lock, so its request proves that no write call is in progress.
//!
//! A read-only mount refuses that call, and a read that holds a page cannot wait for the lock, whose holder may need that page. In those
//! cases, the thread repeats a `stat` until the kernel has applied its reply. Without local changes, few calls race with it.
//!
//! The thread finds the file under a name in the mount's root that is too long for a real one, and that no other thread can look up.
//! Unlike a file handle, this needs no privilege.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::mpsc::channel;

use dfs_proto::ids::Ino;
use dfs_proto::units::NAME_MAX;
use parking_lot::RwLock;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, chownat, open, statx};
use rustix::io::Errno;

/// The most attempts with `stat`.
const TRIES: usize = 100;

/// The IDs of the threads that make the calls.
static THREADS: RwLock<Vec<u32>> = RwLock::new(Vec::new());

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Call {
    /// Takes effect once no write call is in progress.
    Chown,
    /// Needs no lock, but takes effect only if no local change gets in the way.
    Stat,
}

/// Starts a thread for [`reset_size`], and returns a function that has it make one call.
///
/// The thread gives up its share of the process's descriptors. If an unsupervised client is killed during a call, the device is
/// therefore closed, which ends that call. The thread can use neither the log nor the runtime.
pub(super) fn start(mount_point: &Path) -> io::Result<impl FnMut(Ino, Call) -> io::Result<()> + use<>> {
    let (mount_point, (calls, queued), (done, results)) = (mount_point.to_owned(), channel(), channel());
    std::thread::Builder::new().name("own-call".into()).spawn(move || {
        THREADS.write().push(rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned());
        // SAFETY: the call closes only copies, in a table that it creates for this thread.
        unsafe { libc::syscall(libc::SYS_close_range, 0, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
        queued.into_iter().try_for_each(|(ino, call)| done.send(reset_size(&mount_point, ino, call)))
    })?;
    Ok(move |ino, call| {
        let _in_progress = crate::device::begin_notification();
        calls.send((ino, call)).map_err(io::Error::other)?;
        results.recv().map_err(io::Error::other)?
    })
}

/// Returns whether a request comes from [`reset_size`].
pub(crate) fn is_own(pid: u32) -> bool {
    THREADS.read().contains(&pid)
}

/// Returns the inode that a lookup names, if it comes from [`reset_size`].
pub(crate) fn target(pid: u32, name: &OsStr) -> Option<Ino> {
    (name.len() > NAME_MAX && is_own(pid)).then(|| name.to_str()?.parse().ok().map(Ino))?
}

/// Makes the call. If that changes the size, it waits for the requests that hold pages of the file.
fn reset_size(mount_point: &Path, ino: Ino, call: Call) -> io::Result<()> {
    let path = mount_point.join(format!("{:01$}", ino.0, NAME_MAX + 1));
    let file = open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    if call == Call::Chown {
        match chownat(&file, "", None, None, AtFlags::EMPTY_PATH) {
            Err(Errno::ROFS) => {}
            result => return Ok(result?),
        }
    }
    let size = |how| statx(&file, "", AtFlags::EMPTY_PATH | how, StatxFlags::SIZE).map(|it| it.stx_size);
    for _ in 0..TRIES {
        if size(AtFlags::STATX_FORCE_SYNC)? >= size(AtFlags::STATX_DONT_SYNC)? {
            return Ok(());
        }
    }
    Err(io::Error::other("the kernel has discarded every reply"))
}
