//! [`Shared`]: the settings and services that every folder may use, and one private state per folder.
//!
//! Lock order: the inode table, an inode's state, a handle's binding, then any other lock. The others are held only for
//! a lookup. They are not held together, except where a field's comment says so.

use std::future::Future;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::units::Micros;

use crate::cache::Caches;
use crate::chunk::ChunkOps;
use crate::config::{Config, SharedUpcalls};
use crate::file::Files;
use crate::inode::{InodeTable, LockQuotas};
use crate::io::Io;
use crate::lease::Leases;
use crate::memory::Memory;
use crate::metrics::Counters;
use crate::namespace::Namespace;
use crate::net::Net;
use crate::prefetch::Prefetch;
use crate::rng::Rng;
use crate::rpc::Rpc;
use crate::session::Session;

/// The state of one client.
pub(crate) struct Shared<N: Net> {
    pub(crate) config: Config,
    pub(crate) net: N,
    pub(crate) upcalls: SharedUpcalls,
    /// Lets threads outside the runtime start tasks.
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) memory: Memory,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) counts: Counters,
    counter: AtomicU64,

    pub(crate) namespace: Namespace,
    pub(crate) prefetch: Prefetch,
    pub(crate) files: Files,
    pub(crate) io: Io,
    pub(crate) chunks: ChunkOps,
    pub(crate) cache: Caches,
    pub(crate) inodes: InodeTable,
    pub(crate) lock_quotas: LockQuotas,
    pub(crate) rpc: Rpc,
    pub(crate) leases: Mutex<Leases>,
    pub(crate) session: Session,
}

impl<N: Net> std::fmt::Debug for Shared<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("config", &self.config).finish_non_exhaustive()
    }
}

impl<N: Net> Shared<N> {
    /// Creates the state of a client without a session. Must run within a tokio runtime.
    pub(crate) fn new(config: Config, net: N, upcalls: SharedUpcalls) -> Shared<N> {
        Shared {
            runtime: tokio::runtime::Handle::current(),
            memory: Memory::new(config.memory_bytes),
            rng: Mutex::new(Rng::new(config.seed)),
            counts: Counters::default(),
            counter: AtomicU64::new(0),
            namespace: Namespace::default(),
            prefetch: Prefetch::default(),
            files: Files::default(),
            io: Io::default(),
            chunks: ChunkOps::default(),
            cache: Caches::default(),
            inodes: InodeTable::default(),
            lock_quotas: LockQuotas::default(),
            rpc: Rpc::new(&config),
            leases: Mutex::default(),
            session: Session::new(),
            config,
            net,
            upcalls,
        }
    }

    pub(crate) fn now(&self) -> Micros {
        self.net.now()
    }

    /// Starts a background task that is traced as part of the current request.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // In a box, as it would be held twice else: before its first step, and from then on.
        drop(self.runtime.spawn(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// Returns a number that is unique in this client.
    pub(crate) fn number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }
}
