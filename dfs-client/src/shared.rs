//! What all parts of a client share: settings, network, session, the table of inodes, and memory.
//!
//! Lock order: the table, then an inode's state, then a handle's binding, then any of the others, which are leaves: held for a
//! look-up and never together.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use dfs_proto::ids::Ino;
use dfs_proto::units::Micros;
use tokio::sync::Notify;

use crate::cache::{Absent, AttrCache, CallbackAcks, Listings};
use crate::config::{Config, SharedUpcalls};
use crate::file::{Kept, Releases, Returns, Suspended};
use crate::inode::Inode;
use crate::io::Owed;
use crate::lease::Leases;
use crate::memory::Memory;
use crate::metrics::Counters;
use crate::namespace::DirChanges;
use crate::net::Net;
use crate::prefetch::{Early, Walks};
use crate::rng::Rng;
use crate::rpc::{Directory, Timed};
use crate::session::Session;

/// See the module.
pub(crate) struct Shared<N: Net> {
    pub(crate) config: Config,
    pub(crate) net: N,
    pub(crate) upcalls: SharedUpcalls,
    /// Threads outside the runtime start tasks too.
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) session: Session,
    pub(crate) inodes: Mutex<BTreeMap<Ino, Arc<Inode>>>,
    /// Inodes with bytes to write or sizes to commit.
    pub(crate) dirty: Mutex<BTreeMap<Ino, Arc<Inode>>>,
    pub(crate) attrs: Mutex<AttrCache>,
    pub(crate) memory: Memory,
    pub(crate) servers: Mutex<Directory>,
    /// Wakes the reads that wait for a server's window.
    pub(crate) window_changed: Notify,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) counts: Counters,
    pub(crate) releases: Releases,
    /// Grants going back that an open under way may be about to bring.
    pub(crate) returns: Mutex<Returns>,
    /// Inodes without open handles whose grant is kept, oldest first by number.
    pub(crate) idle: Mutex<BTreeMap<u64, Arc<Inode>>>,
    pub(crate) counter: AtomicU64,
    /// What is owed for inodes that were forgotten. Taken after `inodes` and an inode's state.
    pub(crate) owed: Mutex<Owed>,
    pub(crate) dir_changes: Mutex<DirChanges>,
    /// Names known not to be there. A leaf, but for a look at the link.
    pub(crate) absent: Mutex<Absent>,
    pub(crate) leases: Mutex<Leases>,
    pub(crate) early_opens: Mutex<Early>,
    pub(crate) kept: Mutex<Kept>,
    pub(crate) suspended: Mutex<Suspended>,
    pub(crate) listings: Mutex<Listings>,
    pub(crate) walks: Mutex<Walks>,
    pub(crate) acks: Mutex<CallbackAcks>,
    /// When a chunk was last found to have moved off an unresponsive server.
    pub(crate) moved: Mutex<Option<Micros>>,
    pub(crate) timed: Mutex<Timed>,
}

impl<N: Net> std::fmt::Debug for Shared<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<N: Net> Shared<N> {
    pub(crate) fn now(&self) -> Micros {
        self.net.now()
    }

    /// Goes on beside whoever asks, and for the same program.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // In a box, as it would be held twice else: before its first step, and from then on.
        drop(self.runtime.spawn(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// A number that was never given before.
    pub(crate) fn number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }
}
