//! Reads the files of `/proc` that can wait for this mount, on a thread that no reply needs.
//!
//! - Before Linux 6.8, `cgroup` waits for any move between cgroups. A move into a cpuset waits for the process's page faults.
//! - `syscall` waits for an exec, which waits for the flushes of the files that it closes.

use std::io;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use tokio::sync::oneshot;

/// Further reads are dropped while this many wait.
const QUEUED_MAX: usize = 1024;
/// The time that a waiting call gives the thread.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

type Read = Box<dyn FnOnce() + Send>;

static QUEUE: OnceLock<SyncSender<Read>> = OnceLock::new();

/// Starts the thread. Call it before serving requests, because a move between cgroups also blocks the creation of threads.
pub(crate) fn start() -> io::Result<()> {
    let (queue, reads) = sync_channel::<Read>(QUEUED_MAX);
    std::thread::Builder::new().name("procfs".into()).spawn(|| reads.into_iter().for_each(|read| read()))?;
    drop(QUEUE.set(queue));
    Ok(())
}

fn read(pid: u32, file: &'static str, then: impl FnOnce(Option<String>) + Send + 'static) {
    drop(QUEUE.get().map(|queue| queue.try_send(Box::new(move || then(super::read(pid, file))))));
}

/// Passes the lines that name a thread's cgroups to `then`, later or never.
pub(crate) fn cgroups(pid: u32, then: impl FnOnce(Option<String>) + Send + 'static) {
    read(pid, "cgroup", then);
}

/// Returns whether the thread is blocked outside a system call, or its state could not be read in time.
pub(crate) async fn may_be_in_page_fault(pid: u32) -> bool {
    let (done, result) = oneshot::channel();
    read(pid, "syscall", |call| _ = done.send(call.is_some_and(|call| call.starts_with("-1"))));
    !matches!(tokio::time::timeout(READ_TIMEOUT, result).await, Ok(Ok(false)))
}
