//! Simulates a whole cluster in one thread from one seed. The production cores, stores, logs and client library run on
//! a network, disks and clocks that the seed controls.
//!
//! A run has two phases. During chaos, programs work while faults are injected. After healing, the cluster must
//! converge within a bound, and must have kept every guarantee that [`crate::model`] defines. A quarter of the runs add
//! a third phase, [`protection::degraded`].
//!
//! Invariant: a run is a function of its seed and options. Nothing depends on a real clock, thread-local randomness or
//! the order of a hash map.
//!
//! Reading order: [`fabric`] (events, time, network), [`master`], [`masters`], [`server`], [`client`] (the nodes),
//! `schedule`, `kernel`, [`faults`], [`copies`], [`operator`], `membership`, `security`, [`protection`], [`coding`], [`leases`], [`work`] (the programs),
//! [`watch`] and `equal` (checks after every event), [`verify`] (checks after healing), [`mirrors`], [`trace`],
//! [`geometry`] and [`scale`] (sizes, timeouts and thresholds).

pub mod trace;
pub mod caches;
mod chunk_map;
mod conflicts;
pub mod copies;
pub mod crowd;
pub mod describe;
mod equal;
pub mod fabric;
pub mod leases;
mod ledger;
pub mod master;
pub mod masters;
pub mod mirrors;
mod restore;
mod rot;
pub mod scale;
mod schedule;
pub mod server;
pub mod client;
mod kernel;
pub mod faults;
pub mod geometry;
pub mod options;
pub mod operator;
mod membership;
mod security;
pub mod coding;
pub mod protection;
pub mod work;
mod users;
pub mod verify;
pub mod watch;
pub mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

pub use options::Options;
pub use world::World;

use crate::model::{Violation, register};
use fabric::Node;

/// A time after the end of any run.
const FOREVER_US: u64 = 1 << 50;

/// The results of one run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    pub seed: u64,
    pub violations: Vec<Violation>,
    /// The hash of the trace. Identical runs have the same hash.
    pub hash: u64,
    pub events: u64,
    /// The number of faults in each class.
    pub faults: BTreeMap<&'static str, u64>,
    pub operations: u64,
    pub power_cuts: u64,
    /// Load-driven backfills that began, and reads that overlapped one.
    pub copies: u64,
    pub copies_met: u64,
    /// Backfills that ran in a pipeline with others.
    pub parallel_copies: u64,
    /// Reads that the learner of a lane has served.
    pub lane_reads: u64,
    /// The time until the last client of a crowd had finished.
    pub crowd_us: u64,
    /// Calls that succeeded on a handle from an earlier session.
    pub calls_after_reopen: u64,
    /// Wake-ups of clients' tasks that were delayed.
    pub delays: u64,
    /// Races of calls on one file that were judged.
    pub races: u64,
    pub successors: Successors,
    pub cache_use: caches::CacheUse,
    /// The changes of the audit log that were checked.
    pub audited: u64,
    /// Changes of replicas that were packed.
    pub unpackings: u64,
    /// Replicas that moved between the disks of a server.
    pub disk_moves: u64,
    /// Backfills that started from a corrupt clone of another replica.
    pub corrupt_seeds: u64,
    /// Heartbeats between the parts of an inventory, not counting those after failovers.
    pub beats_during_inventory: u64,
    /// Changes of the serving master.
    pub failovers: u64,
    /// Calls of revoked clients that had to fail.
    pub revoked_calls: u64,
    pub judged: protection::Judged,
    pub conversions: coding::Conversions,
    pub reached: leases::Reached,
    pub mirroring: mirrors::Mirroring,
    /// For each path that only large clusters take, whether a leader took it.
    pub large_paths: [bool; 5],
    /// The adoptions after a restore of the metadata: of a chunk's stripe, its successor's stripe, its replicas and its successor's.
    pub adoptions: [u64; 4],
    pub simulated_us: u64,
    /// The last events, if the options enabled text.
    pub tail: Vec<String>,
}

/// The clients that were replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Successors {
    /// Sessions that passed to another client.
    pub handovers: u64,
    /// Crashed clients that got a successor.
    pub takeovers: u64,
    /// Crashed clients whose queue a successor has sent.
    pub queues_sent: u64,
}

/// The world, and the signal that wakes the event pump when a task changes it.
#[derive(Debug)]
pub struct Shared {
    world: Mutex<World>,
    wake: Notify,
    /// The time at which the pump runs next, unless it is woken.
    alarm_us: AtomicU64,
    start: Instant,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, World> {
        self.world.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn elapsed_us(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Runs `act` on the world at the current simulated time.
    pub fn act<R>(&self, act: impl FnOnce(&mut World) -> R) -> R {
        let mut world = self.lock();
        world.fabric.advance(self.elapsed_us());
        let result = act(&mut world);
        let next_us = world.fabric.next_due().unwrap_or(FOREVER_US);
        if world.is_over() || next_us < self.alarm_us.load(Ordering::Relaxed) {
            self.wake.notify_one();
        }
        result
    }

    /// Sleeps in simulated time.
    pub async fn sleep_us(&self, us: u64) {
        tokio::time::sleep(Duration::from_micros(us)).await;
    }

    /// Handles events as they fall due, until the run is over.
    async fn pump(&self) {
        let mut alarm = pin!(tokio::time::sleep_until(self.start));
        loop {
            {
                let mut world = self.lock();
                world.run_until(self.elapsed_us());
                if world.is_over() {
                    return;
                }
                let next_us = world.fabric.next_due().unwrap_or(FOREVER_US);
                if self.alarm_us.swap(next_us, Ordering::Relaxed) != next_us {
                    alarm.as_mut().reset(self.start + Duration::from_micros(next_us));
                }
            }
            tokio::select! {
                biased;
                () = self.wake.notified() => {}
                () = &mut alarm => {}
            }
        }
    }
}

/// Returns a node's address.
#[must_use]
pub fn address_of(node: Node) -> String {
    match node {
        Node::Master(num) => format!("master-{num}:1"),
        Node::Server(num) => format!("server-{num}:1"),
        Node::Client(num) => format!("client-{num}:1"),
    }
}

/// Returns the master or chunk server at an address.
#[must_use]
pub fn node_of_address(address: &str) -> Option<Node> {
    match address.strip_suffix(":1")?.split_once('-')? {
        ("master", num) => num.parse().ok().map(Node::Master),
        ("server", num) => num.parse().ok().map(Node::Server),
        _ => None,
    }
}

thread_local! {
    /// `None` outside a run.
    static PANICS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}
static HOOK: Once = Once::new();

/// Collects panics. Any panic in a run is a violation, even in a task that is never awaited.
fn note_panics() {
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| match panics {
                Some(panics) => panics.push(info.to_string()),
                None => print(info),
            });
        }));
    });
    PANICS.set(Some(Vec::new()));
}

/// Runs one seed.
///
/// # Panics
/// When the runtime cannot be created.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Outcome {
    note_panics();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    let runtime = runtime.expect("a runtime can be created");
    let world = World::new(seed, options);
    let ended = std::panic::catch_unwind(AssertUnwindSafe(|| runtime.block_on(run_world(world))));
    // The clients' tasks must be dropped before the panics are collected.
    drop(runtime);
    let mut outcome = ended.unwrap_or_default();
    outcome.seed = seed;
    let panics = PANICS.take().unwrap_or_default();
    outcome.violations.splice(0..0, panics.into_iter().map(|text| Violation::new("panic", None, text)));
    outcome
}

async fn run_world(world: World) -> Outcome {
    let shared = Arc::new(Shared {
        world: Mutex::new(world),
        wake: Notify::new(),
        alarm_us: AtomicU64::new(0),
        start: Instant::now(),
    });
    let mut script = tokio::spawn(work::script(Arc::clone(&shared)));
    tokio::select! {
        biased;
        () = shared.pump() => {}
        // After a panic in the script, nothing else would end the run.
        Err(_) = &mut script => {}
    }
    script.abort();
    let mut world = shared.lock();
    let min_write = world.min_write();
    let found = register::check(&world.history, min_write);
    let appended = world.appends.check();
    world.violations.extend(found.into_iter().chain(appended));
    // A restore of the metadata undoes audited changes.
    let state = world.masters.state().filter(|_| world.violations.is_empty() && !world.is_rolled_back);
    let audited = state.map_or(Ok(0), |state| world.fabric.audit.check(state));
    world.violations.extend(audited.clone().err().map(|why| Violation::new("audit", None, why)));
    Outcome { audited: audited.unwrap_or(0), ..world.outcome() }
}
