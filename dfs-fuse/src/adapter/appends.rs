//! Keeps the requests of one append together and in order.
//!
//! The kernel splits a call at 1 MiB or 256 buffers. For a synchronous call, it sends one request after the other, and the
//! cluster's append lock is held until the last ([`Rest`]).
//!
//! The kernel splits a large asynchronous write into requests and sends them all at once. An append goes to the end
//! of the file whatever its offset, so the requests must run one at a time, by offset. The kernel holds the inode lock
//! for the whole call, so all queued requests of an inode belong to one call.
//!
//! The device delivers requests in order, but another reader thread may hold an earlier one that it has not
//! dispatched yet. A request therefore first waits until every other reader has dispatched or is idle.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dfs_client::AppendLock;
use dfs_client::net::tcp::TcpNet;
use dfs_proto::ids::Ino;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::procfs::{self, call::WriteCall};

/// fuser names its reader threads with this prefix and their index.
pub(crate) const READER_NAME: &str = "fuser-";
/// The pause between checks of a running reader.
pub(super) const RECHECK: Duration = Duration::from_millis(1);
/// Checks before the first pause. A reader that has a processor needs only microseconds.
const QUICK_CHECKS: u32 = 8;
/// The time that a reader gets if `/proc` does not show its state.
const BLIND_WAIT: Duration = Duration::from_millis(20);
/// The time for which other appends wait for a call's next request. The call may have ended at an unreadable buffer.
const NEXT_PART_WAIT: Duration = Duration::from_secs(2);

thread_local! {
    static READER: Option<usize> = std::thread::current().name().and_then(|name| name.strip_prefix(READER_NAME)?.parse().ok());
}

/// Returns the index of the calling reader thread.
pub(super) fn reader_index() -> Option<usize> {
    READER.with(|index| *index)
}

/// The appends in progress on a mount.
#[derive(Debug)]
pub(super) struct Appends {
    /// By inode and the kernel's offset.
    queue: Mutex<BTreeSet<(Ino, u64)>>,
    finished: Notify,
    readers: Vec<Reader>,
    /// Each with the time at which its request is overdue. No other lock is taken under it.
    rests: Mutex<HashMap<Ino, (Rest, Instant)>>,
}

/// The part of a synchronous append that the kernel has yet to send.
#[derive(Debug)]
pub(super) struct Rest {
    pub(super) call: WriteCall,
    pub(super) handle: u64,
    /// The kernel's offset for the next request.
    pub(super) offset: u64,
    pub(super) bytes: u64,
    /// `None` once that request is overdue. The rest is still counted, so that the next call is not mistaken for it.
    pub(super) lock: Option<AppendLock<TcpNet>>,
}

#[derive(Debug, Default)]
struct Reader {
    /// Odd from the end of a handler until the thread returns to the device.
    phase: AtomicU64,
    proc_dir: OnceLock<Option<PathBuf>>,
}

/// A request's entry in the queue. Dropping it lets the next request run.
#[derive(Debug)]
pub(super) struct Ticket {
    appends: Arc<Appends>,
    key: (Ino, u64),
    reader: Option<usize>,
}

impl Appends {
    pub(super) fn new(readers: usize) -> Appends {
        let readers = std::iter::repeat_with(Reader::default).take(readers).collect();
        Appends { queue: Mutex::default(), finished: Notify::new(), readers, rests: Mutex::default() }
    }

    /// Keeps a call's lock for its next request.
    pub(super) fn await_rest(self: &Arc<Self>, ino: Ino, rest: Rest) {
        let (appends, due) = (Arc::clone(self), Instant::now() + NEXT_PART_WAIT);
        self.rests.lock().insert(ino, (rest, due));
        tokio::spawn(async move {
            tokio::time::sleep_until(due).await;
            // The file may have the rest of a later request by now.
            let overdue = |(rest, its_due): &mut (Rest, Instant)| rest.lock.take_if(|_| *its_due <= due);
            let lock = appends.rests.lock().get_mut(&ino).map(overdue);
            drop(lock);
        });
    }

    /// Removes the rest of the file's last call, for a request that holds the inode's lock. Such a request either continues the call, or proves that it has ended.
    pub(super) fn take_rest(&self, ino: Ino) -> Option<Rest> {
        let mut rests = self.rests.lock();
        if rests.is_empty() { None } else { rests.remove(&ino).map(|(rest, _)| rest) }
    }

    pub(super) fn released(&self, ino: Ino, handle: u64) {
        let rest = self.rests.lock().extract_if(|of, (rest, _)| (*of, rest.handle) == (ino, handle)).next();
        drop(rest);
    }

    /// Returns whether a call is between two of its requests.
    pub(super) fn is_within_call(&self) -> bool {
        self.rests.lock().values().any(|(rest, _)| rest.lock.is_some())
    }

    /// Advances this reader's phase: after each handler, and again before it reads the next request.
    pub(super) fn advance_reader(&self) {
        if let Some(reader) = READER.with(|index| self.readers.get((*index)?)) {
            reader.phase.fetch_add(1, Ordering::Release);
        }
    }

    /// Queues a request. Must be called from its handler.
    pub(super) fn enqueue(self: &Arc<Self>, ino: Ino, offset: u64) -> Ticket {
        self.queue.lock().insert((ino, offset));
        Ticket { appends: Arc::clone(self), key: (ino, offset), reader: reader_index() }
    }

    /// Returns the number of requests that the readers have dispatched.
    pub(super) fn dispatched(&self) -> u64 {
        self.readers.iter().map(|reader| reader.phase.load(Ordering::Acquire) / 2).sum()
    }

    /// Waits until all readers but one have dispatched the requests that they hold now.
    pub(super) async fn drain_readers(&self, except: Option<usize>) {
        let mut is_known = true;
        for index in (0..self.readers.len()).filter(|index| Some(*index) != except) {
            is_known &= self.drain_reader(index).await;
        }
        if !is_known {
            tokio::time::sleep(BLIND_WAIT).await;
        }
    }

    /// Waits until a reader has dispatched any request that it holds now. Returns false if its state is unknown.
    async fn drain_reader(&self, index: usize) -> bool {
        let Reader { phase, proc_dir } = &self.readers[index];
        let dispatched = phase.load(Ordering::Acquire) | 1;
        let mut checks = 0;
        while phase.load(Ordering::Acquire) < dispatched {
            let dir = proc_dir.get_or_init(|| procfs::own_thread(&format!("{READER_NAME}{index}")));
            match dir.as_deref().and_then(procfs::awaits_input) {
                Some(true) => break,
                Some(false) if checks < QUICK_CHECKS => tokio::task::yield_now().await,
                Some(false) => tokio::time::sleep(RECHECK).await,
                None => return false,
            }
            checks += 1;
        }
        true
    }
}

impl Ticket {
    /// Waits until the earlier requests of the same call have finished.
    pub(super) async fn turn(&self) {
        self.appends.drain_readers(self.reader).await;
        loop {
            let finished = self.appends.finished.notified();
            if self.appends.queue.lock().range((self.key.0, 0)..self.key).next().is_none() {
                return;
            }
            finished.await;
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.appends.queue.lock().remove(&self.key);
        self.appends.finished.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log that is truncated again and again has its appends at the same offsets.
    #[tokio::test(start_paused = true)]
    async fn call_keeps_its_lock_when_an_earlier_one_at_its_offset_would_be_overdue() {
        let (appends, call) = (Arc::new(Appends::new(0)), WriteCall::of(1024));
        let rest = || Rest { call, handle: 1, offset: 256, bytes: 768, lock: Some(AppendLock::default()) };
        for _ in 0..2 {
            appends.take_rest(Ino(7));
            appends.await_rest(Ino(7), rest());
            tokio::time::sleep(NEXT_PART_WAIT * 3 / 4).await;
            assert!(appends.is_within_call());
        }
        tokio::time::sleep(NEXT_PART_WAIT / 2).await;
        assert!(!appends.is_within_call());
    }
}
