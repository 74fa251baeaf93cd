//! The client's settings, and its callbacks into the embedding program.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{Ino, OsBootId};
use tokio::sync::oneshot;

/// How long operations are repeated while the cluster does not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Patience {
    /// For ever: `hard`.
    Hard,
    /// At most so long; then [`crate::Error::TimedOut`]: `soft,timeo=`.
    Soft(Duration),
}

/// A client's settings. [`Config::new`] gives the defaults.
#[derive(Clone, Debug)]
pub struct Config {
    /// Host name and mount point, for people.
    pub name: String,
    /// The kernel's boot id: a chunk server with the same one is on this host.
    pub os_boot: OsBootId,
    /// Seed of the only randomness there is: which two replicas are compared, and jitter of waits.
    pub seed: u64,
    pub patience: Patience,
    /// Bytes that dirty data and read-ahead may hold together.
    pub memory_bytes: usize,
    /// Longest wait for the first session in [`crate::Client::connect`].
    pub connect_timeout: Duration,
    /// One try of a request to the master.
    pub master_deadline: Duration,
    /// One try of a request to a chunk server.
    pub chunk_deadline: Duration,
    /// How often an otherwise silent session speaks.
    pub keepalive: Duration,
    /// To read on hold too, when what there is may be old. Nothing can be written then.
    pub recover: bool,
    /// Grants of closed files that are kept; the oldest goes back when there are more.
    pub idle_grants: usize,
    /// Files written and closed here, and never synced, of which that is remembered; the oldest are synced when there are more.
    pub owed_files: usize,
    pub hedging: Hedging,
}

/// When a slow read is asked of a second replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hedging {
    /// Not before so many reads of its size have shown what is slow.
    pub known_after: u32,
    /// One read in so many, at most.
    pub one_in: u32,
}

impl Default for Hedging {
    /// Fewer than 60 say nothing of their slowest twentieth, which is three of them; and a cluster that is slow as a
    /// whole gets a twentieth more to do, not twice as much.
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
            // Some 8 MiB.
            owed_files: 1 << 16,
            hedging: Hedging::default(),
        }
    }
}

/// What the kernel was told and is not so any more.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changed {
    /// The attributes of these.
    pub inos: Vec<Ino>,
    /// Names in directories, and the attributes of those.
    pub names: Vec<(Ino, Vec<u8>)>,
    /// All names in these directories.
    pub dirs: Vec<Ino>,
    /// The pages of these open files, and their sizes, which are these now.
    pub files: Vec<(Ino, u64)>,
}

/// What the library asks of the program around it. Calls come from tasks of the runtime and must not block.
pub trait Upcalls: Send + Sync + 'static {
    /// Invalidates the kernel's pages and attributes of an inode whose grant has ended. The grant returns to the master
    /// once `done` is acknowledged or dropped.
    fn invalidate(&self, ino: Ino, done: Ack);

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

    /// Returns whether a kernel authorizes every call before it reaches the client. If so, the master accepts calls
    /// that the caller's uid and groups alone would not allow, except those reserved for an inode's owner.
    fn kernel_checks_permissions(&self) -> bool {
        false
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
    fn invalidate(&self, _ino: Ino, done: Ack) {
        done.ack();
    }

    fn changed(&self, _changed: Changed, done: Ack) {
        done.ack();
    }

    fn forget_all(&self, done: Ack) {
        done.ack();
    }

    fn groups(&self, _pid: u32) -> Option<Vec<u32>> {
        None
    }
}

/// Says that an invalidation is done. Dropping it says so too.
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
        // Nobody waits any more when the session ended meanwhile.
        let _ = self.done.send(());
    }
}

/// The upcalls as the library keeps them.
pub type SharedUpcalls = Arc<dyn Upcalls>;

/// Who asks for an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    pub uid: u32,
    pub gid: u32,
    /// For [`Upcalls::groups`] and [`Upcalls::process`].
    pub pid: u32,
}
