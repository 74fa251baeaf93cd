//! Reads the files of `/proc` that can wait for this mount, on threads that serve no requests.
//!
//! - Before Linux 6.8, `cgroup` waits for any move between cgroups. A move into a cpuset waits for the process's page faults.
//! - `syscall` waits for an exec, which waits for the flushes of the files that it closes.
//! - `mem` waits for the process's page faults.

use std::io;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use tokio::sync::oneshot;

/// Further reads are dropped while this many wait.
const QUEUED_MAX: usize = 1024;
/// How long a check for a page fault waits for the reader thread to read `/proc`.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

type Read = Box<dyn FnOnce() + Send>;

/// A thread and its queue.
pub(super) struct Reader(OnceLock<SyncSender<Read>>);

/// Inspects threads that may be doing anything.
static ANY: Reader = Reader(OnceLock::new());
/// Inspects the callers of requests. They wait for their reply, so its reads hardly ever block.
pub(super) static CALLERS: Reader = Reader(OnceLock::new());

/// Reads the callers' memory, for which any other thread of their process can make it wait.
pub(super) static MEMORY: Reader = Reader(OnceLock::new());

/// Starts the threads. Call it before serving requests, because a move between cgroups also blocks the creation of threads.
pub(crate) fn start() -> io::Result<()> {
    for reader in [&ANY, &CALLERS, &MEMORY] {
        let (queue, reads) = sync_channel::<Read>(QUEUED_MAX);
        std::thread::Builder::new()
            .name("procfs".into())
            .spawn(|| reads.into_iter().for_each(|read| read()))?;
        drop(reader.0.set(queue));
    }
    Ok(())
}

impl Reader {
    /// Runs `read` later or never. The caller must limit its wait for the result.
    pub(super) fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        drop(self.0.get().map(|queue| queue.try_send(Box::new(move || drop(done.send(read()))))));
        result
    }
}

/// Passes the lines that name a thread's cgroups to `then`, later or never.
pub(crate) fn cgroups(pid: u32, then: impl FnOnce(Option<String>) + Send + 'static) {
    drop(ANY.run(move || then(super::read(pid, "cgroup"))));
}

/// Returns whether the thread is blocked outside a system call, or its state could not be read in time.
pub(crate) async fn may_be_in_page_fault(pid: u32) -> bool {
    let result = ANY.run(move || super::read(pid, "syscall").is_some_and(|call| call.starts_with("-1")));
    !matches!(tokio::time::timeout(READ_TIMEOUT, result).await, Ok(Ok(false)))
}
