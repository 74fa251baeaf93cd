//! Raises the limit of open files, and handles running out of descriptors.
//!
//! Accepted RPC connections get a quarter of the limit, the admin port an eighth and chunk files half. If descriptors
//! run out anyway, disk operations wait while idle files and connections are closed. If that frees none, the daemon
//! exits: a restart loses nothing, whereas a reported disk error would discard healthy replicas.

use std::io;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use dfs_proto::conn::{descriptor_limit, evict_idle_connection};
use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::clock;

const RETRY_PAUSE: Duration = Duration::from_millis(10);
/// 30 s in total, which outlasts idle admin connections and unfinished handshakes.
const RETRIES_MAX: u32 = 3000;
/// A shortage is over when no open has failed for this long.
const SHORTAGE_ENDS: Duration = Duration::from_secs(3);

static LAST_FAILURE: Mutex<Option<Instant>> = Mutex::new(None);
static RECLAIM: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Raises the soft limit to the hard limit and enables retries. Call it before serving any port.
pub fn init() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        log::warn!("cannot raise the limit of open files above {}: {error}", descriptor_limit());
    }
    dfs_disk::descriptors::retry_with(wait);
}

/// Sets the process's function for closing cached files. It runs inside a failed open, under the caller's locks.
pub fn reclaim_with(reclaim: impl Fn() + Send + Sync + 'static) {
    RECLAIM.get_or_init(|| Box::new(reclaim));
}

/// Returns whether disk operations are waiting for descriptors, in which case their delay is not the disk's fault.
#[must_use]
pub fn exhausted() -> bool {
    let last = *LAST_FAILURE.lock();
    last.is_some_and(|at| clock::now().saturating_duration_since(at) < SHORTAGE_ENDS)
}

fn wait(error: &io::Error, retries: u32) {
    const ADVICE: &str = "raise LimitNOFILE= or `ulimit -Hn`";
    let limit = descriptor_limit();
    if retries >= RETRIES_MAX {
        log::error!(limit; "exiting: out of file descriptors for {:?}: {error}; {ADVICE}", RETRY_PAUSE * retries);
        std::process::exit(1);
    }
    if !exhausted() {
        log::warn!(limit; "out of file descriptors: {error}; closing idle files and connections; {ADVICE}");
    }
    *LAST_FAILURE.lock() = Some(clock::now());
    if let Some(reclaim) = RECLAIM.get() {
        reclaim();
    }
    evict_idle_connection();
    std::thread::sleep(RETRY_PAUSE);
}
