//! The client's settings, and its callbacks into the embedding program.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Ino, LogIndex, OsBootId, RequestId, SessionId, Term};
use dfs_proto::meta::{Creds, SetTime};
use tokio::sync::oneshot;

use crate::handover::QueueAtRisk;

/// The retry mode: how long operations are retried while the cluster is unresponsive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// Forever (`hard`).
    Hard,
    /// For at most this long, and then [`crate::Error::TimedOut`] (`soft,timeo=`).
    Soft(Duration),
}

/// The calls that may return before the master has their change, in directories that no other client uses. See
/// [`Client::lease_directories`](crate::Client::lease_directories).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Queueing {
    Off,
    /// Creations, removals and attribute changes. A rename, an fsync and the flush of a written file wait for all earlier ones.
    Changes,
    /// Also renames and flushes.
    WriteBehind,
}

/// A client's settings. [`Config::new`] gives the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// The host name and mount point, for display.
    pub name: String,
    /// The kernel's boot id: a chunk server with the same one is on this host.
    pub os_boot: OsBootId,
    /// Seeds all randomness: the two replicas that a read compares, and the backoff jitter.
    pub seed: u64,
    pub patience: Patience,
    /// Bytes that dirty data and read-ahead may hold together.
    pub memory_bytes: usize,
    /// The timeout for the first session in [`crate::Client::connect`].
    pub connect_timeout: Duration,
    /// The timeout of one attempt at the master.
    pub master_deadline: Duration,
    /// The timeout of one attempt at a chunk server.
    pub chunk_deadline: Duration,
    /// The keepalive interval of an idle session.
    pub keepalive: Duration,
    /// Allows reads while the master is on hold, when the data may be outdated. Writes fail during a hold.
    pub recover: bool,
    /// The most closed files that keep their grant. Beyond that, the oldest grants are returned.
    pub idle_grants: usize,
    /// The most closed files whose unsynced writes are tracked. Beyond that, the client syncs the oldest.
    pub owed_files: usize,
    /// The most handles, locks or synced chunks in one request. The master serves nobody else while it applies them.
    pub items_per_request: usize,
    pub hedging: Hedging,
}

/// The limits on sending a slow read to a second replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hedging {
    /// The number of reads of a size class that must be measured before any is hedged.
    pub known_after: u32,
    /// At most one in this many reads is hedged.
    pub one_in: u32,
}

impl Default for Hedging {
    /// With fewer than 60 samples, the slowest 5 % are fewer than three reads and mean nothing. One hedge in 20 adds 5
    /// % to the load of a uniformly slow cluster, instead of doubling it.
    fn default() -> Hedging {
        Hedging { known_after: 60, one_in: 20 }
    }
}

impl Config {
    /// Returns the default settings, with the values that have no default.
    #[must_use]
    pub fn new(name: impl Into<String>, os_boot: OsBootId, seed: u64) -> Config {
        Config {
            name: name.into(),
            os_boot,
            seed,
            patience: Patience::Hard,
            memory_bytes: 256 << 20,
            connect_timeout: Duration::from_secs(10),
            master_deadline: Duration::from_secs(5),
            chunk_deadline: Duration::from_secs(5),
            keepalive: Duration::from_secs(5),
            recover: false,
            idle_grants: 4096,
            // About 8 MiB.
            owed_files: 1 << 16,
            items_per_request: 8192,
            hedging: Hedging::default(),
        }
    }
}

/// The entries that a kernel must invalidate.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changed {
    /// Inodes whose attributes have changed.
    pub inos: Vec<Ino>,
    /// Changed names, with their directories. The attributes of those directories have changed too.
    pub names: Vec<(Ino, Vec<u8>)>,
    /// Directories in which all names are invalid.
    pub dirs: Vec<Ino>,
    /// Open files whose pages are invalid, with their new sizes.
    pub files: Vec<(Ino, u64)>,
}

/// The library's callbacks into the embedding program. They run on the runtime's tasks and must not block.
pub trait Upcalls: Send + Sync + 'static {
    /// Invalidates the kernel's pages and attributes of an inode whose grant has ended. The grant returns to the master
    /// once `done` is acknowledged or dropped.
    fn invalidate(&self, ino: Ino, done: Ack);

    /// Reports that a recalled grant is about to return. Writes are no longer buffered, and other clients cannot use the file until the
    /// future ends. That lets a call whose first part was buffered finish undisturbed.
    fn grant_ends(&self, _ino: Ino) -> Option<Pin<Box<dyn Future<Output = ()> + Send>>> {
        None
    }

    /// Returns whether the kernel may have stores into a mapping of the file, which [`Upcalls::invalidate`] would write back.
    fn may_be_dirty(&self, _ino: Ino) -> bool {
        false
    }

    /// Invalidates entries that another client has changed. That client's call returns once `done` is acknowledged or
    /// dropped.
    fn changed(&self, changed: Changed, done: Ack);

    /// Invalidates all names and attributes, and then acknowledges or drops `done`.
    fn forget_all(&self, done: Ack);

    /// Returns the supplementary groups of a process, or `None` if they cannot be found. Called only when a permission
    /// check depends on them.
    fn groups(&self, pid: u32) -> Option<Vec<u32>>;

    /// Identifies the process of a thread, or returns `None` if it is unknown. The trash uses this to tell a deletion from a
    /// program's routine removals.
    fn process(&self, _pid: u32) -> Option<Process> {
        None
    }

    /// Returns the deletion that a caller has declared, which takes the place of [`Upcalls::process`]. Not a stable interface.
    #[doc(hidden)]
    fn deletion(&self, _pid: u32) -> Option<dfs_proto::protect::Remover> {
        None
    }

    /// Returns whether a kernel authorizes every call before it reaches the client. If so, the master accepts calls
    /// that the caller's uid and groups alone would not allow, except those reserved for an inode's owner.
    fn kernel_checks_permissions(&self) -> bool {
        false
    }

    /// Returns whether an application will see the result of the call that is being polled. If not, the call leaves the errors that
    /// are reported only once to the next one.
    fn caller_waits(&self) -> bool {
        true
    }

    /// Reports that one more read or write waits for a rate limit, and how many do now.
    fn transfers_paused(&self, _count: usize) {}

    /// Reports a new session before any request uses it. See [`Handover::after_crash`](crate::Handover::after_crash).
    fn session_opened(&self, _session: SessionId) {}

    /// Reports which calls have yet to report a loss of queued changes. It is called under a lock, and may repeat a value.
    fn queue_at_risk(&self, _at_risk: QueueAtRisk) {}

    /// Reports that the inode's next fsync must fail because a queued change of it or in it was lost, or that it has failed. It is called
    /// under a lock. See [`Handover::with_lost_changes`](crate::Handover::with_lost_changes).
    fn change_at_risk(&self, _ino: Ino, _begins: bool) {}

    /// Offers a queued change for safekeeping before it returns, or a new version of one. This and the next three are called under one
    /// lock, and make up a [`SavedQueue`](crate::SavedQueue). Returns whether there is room for more changes.
    fn change_queued(&self, _number: u64, _encode: &dyn Fn() -> Vec<u8>) -> bool {
        true
    }

    /// Reports that the changes up to `number` are about to be sent under this request id.
    fn changes_sent(&self, _number: u64, _request: RequestId) {}

    /// Reports the last log record that the queued changes may depend on.
    fn changes_follow(&self, _term: Term, _index: LogIndex) {}

    /// Reports that the changes up to `number` were applied or lost. Returns whether there is room for more changes.
    fn changes_resolved(&self, _number: u64) -> bool {
        true
    }
}

/// The result of [`Upcalls::process`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Process {
    /// Equal for the threads of one process, until it executes another program.
    pub id: u64,
    /// Equal for the processes of one program and one parent.
    pub family: u64,
}

/// For programs without a kernel cache: nothing to invalidate, no groups.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoUpcalls;

impl Upcalls for NoUpcalls {
    fn invalidate(&self, _ino: Ino, _done: Ack) {}

    fn changed(&self, _changed: Changed, _done: Ack) {}

    fn forget_all(&self, _done: Ack) {}

    fn groups(&self, _pid: u32) -> Option<Vec<u32>> {
        None
    }
}

/// Acknowledges an invalidation. Dropping it has the same effect.
#[derive(Debug)]
pub struct Ack {
    done: oneshot::Sender<()>,
}

impl Ack {
    /// Creates an ack, and a receiver that resolves once the ack is used or dropped.
    #[must_use]
    pub fn new() -> (Ack, oneshot::Receiver<()>) {
        let (done, waiter) = oneshot::channel();
        (Ack { done }, waiter)
    }

    /// Reports that the kernel has dropped the cached data.
    pub fn ack(self) {
        // The receiver is gone if the session has ended meanwhile.
        let _ = self.done.send(());
    }
}

/// A shared reference to the [`Upcalls`].
pub type SharedUpcalls = Arc<dyn Upcalls>;

/// The user and process that request an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// For [`Upcalls::groups`] and [`Upcalls::process`].
    pub pid: u32,
}

impl Caller {
    /// Returns the caller's credentials without its supplementary groups.
    pub(crate) fn creds(self) -> Creds {
        Creds { uid: self.uid, gid: self.gid, groups: None }
    }
}

/// The attributes to change. `None` leaves an attribute as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetAttrs {
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
}
