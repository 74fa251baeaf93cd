//! [`Env`]: the settings and services that every folder may use. It holds no filesystem state.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::task::{JoinHandle, JoinSet};

use crate::activity::Activity;
use crate::clock::Clock;
use crate::config::{Config, Patience, SharedUpcalls};
use crate::data_cache::DataCache;
use crate::deadline::Until;
use crate::memory::Memory;
use crate::metrics::Counters;
use crate::net::Net;
use crate::rng::Rng;

/// The environment of one client.
pub(crate) struct Env<N: Net> {
    pub(crate) config: Config,
    pub(crate) net: N,
    pub(crate) clock: Arc<Clock>,
    pub(crate) upcalls: SharedUpcalls,
    /// Lets threads outside the runtime start tasks. It is private, so that every task passes through [`Net::schedule`].
    runtime: tokio::runtime::Handle,
    pub(crate) memory: Memory,
    pub(crate) rng: Mutex<Rng>,
    pub(crate) counts: Counters,
    pub(crate) activity: Activity,
    /// See [`Client::read_in_bulk`](crate::Client::read_in_bulk).
    pub(crate) reads_in_bulk: AtomicBool,
    /// See [`Client::allow_shared_databases`](crate::Client::allow_shared_databases).
    pub(crate) shares_databases: AtomicBool,
    /// See [`Client::cache_data_in`](crate::Client::cache_data_in).
    pub(crate) data_cache: OnceLock<Arc<dyn DataCache>>,
    counter: AtomicU64,
}

impl<N: Net> Env<N> {
    /// Creates the environment on the current tokio runtime, and panics outside one.
    pub(crate) fn new(config: Config, net: N, upcalls: SharedUpcalls) -> Env<N> {
        Env {
            runtime: tokio::runtime::Handle::current(),
            clock: Arc::new(Clock::new(&net)),
            memory: Memory::new(config.memory_bytes),
            rng: Mutex::new(Rng::new(config.seed)),
            counts: Counters::default(),
            activity: Activity::default(),
            reads_in_bulk: AtomicBool::new(false),
            shares_databases: AtomicBool::new(false),
            data_cache: OnceLock::new(),
            counter: AtomicU64::new(0),
            config,
            net,
            upcalls,
        }
    }

    pub(crate) fn reads_in_bulk(&self) -> bool {
        self.reads_in_bulk.load(Ordering::Relaxed)
    }

    /// Returns the deadline of an operation that starts now.
    pub(crate) fn default_deadline(&self) -> Until {
        match self.config.patience {
            Patience::Hard => Until::NEVER,
            Patience::Soft(limit) => Until::within(limit),
        }
    }

    pub(crate) fn now(&self) -> Micros {
        self.clock.now(&self.net)
    }

    /// Starts a background task that is traced as part of the current request.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        // Unboxed, the wrapper would store the future twice: once before its first poll, and once after.
        drop(self.spawn_joinable(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// Starts a task that continues if its handle is dropped.
    pub(crate) fn spawn_joinable<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.runtime.spawn(self.net.schedule(task))
    }

    /// Starts a task that is cancelled if `tasks` is dropped.
    pub(crate) fn spawn_in<T: Send + 'static>(
        &self,
        tasks: &mut JoinSet<T>,
        task: impl Future<Output = T> + Send + 'static,
    ) {
        tasks.spawn_on(self.net.schedule(task), &self.runtime);
    }

    /// Returns a number that is unique in this client.
    pub(crate) fn number(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed) + 1
    }
}
