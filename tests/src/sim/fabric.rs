//! The environment of all nodes: the event queue, clocks, randomness and the network. It carries frames without
//! interpreting them.
//!
//! Invariants:
//! - Events are handled in the order of (time, number), so a seed determines the run.
//! - Frames in one direction of a connection arrive in order, and at most once.

mod conns;
mod cuts;
mod links;
mod queue;
mod rates;

pub use conns::{CallEnd, CallRef, ConnRef, DialRef, Origin, Transit};
pub use cuts::Cuts;
pub use links::Links;
pub use rates::Rates;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::task::Waker;

use dfs_proto::frame::Frame;
use dfs_proto::ids::ServerNum;
use dfs_proto::request::Op;
use dfs_proto::security::Authn;
use dfs_proto::units::Micros;
use dfs_sim_disk::Rng;

use super::mirrors::Mirrors;
use super::trace::Trace;
use conns::Conns;
use queue::{Due, Queue};

/// A process's identity in the cluster, which survives restarts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Node {
    Master(u16),
    Server(u16),
    /// Never restarted: a new client takes a new number.
    Client(u16),
}

/// The incarnation of a node's process. Events for an earlier incarnation are dropped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Default)]
pub struct Incarnation(pub u32);

/// An event that a process receives.
#[derive(Debug)]
pub enum NodeEvent {
    /// Another node has opened a connection to this one.
    Opened {
        conn: ConnRef,
        origin: Origin,
    },
    /// A dial of this node ended.
    Dialled {
        dial: DialRef,
        conn: Option<ConnRef>,
        refused: bool,
    },
    /// A request or a one-way message.
    Frame {
        conn: ConnRef,
        frame: Frame,
    },
    /// A call of this node ended.
    CallEnded {
        call: CallRef,
        end: CallEnd,
    },
    Closed {
        conn: ConnRef,
    },
    /// A timer of this node. The node defines the number's meaning.
    Timer(u64),
}

/// A scheduled event.
#[derive(Debug)]
pub enum Event {
    To {
        node: Node,
        incarnation: Incarnation,
        what: NodeEvent,
    },
    Net(Transit),
    /// The step of the fault plan with this index is due.
    Fault(usize),
}

#[derive(Debug, Default)]
struct Process {
    incarnation: Incarnation,
    up: bool,
    /// Its machine is up, whether or not the process runs.
    kernel: bool,
    /// The events that are queued while the process is paused.
    backlog: Option<Vec<NodeEvent>>,
    /// The process will be paused in the middle of its next two-step operation.
    pause_requested: bool,
    /// The time since which its whole machine is stalled, including its clock.
    stalled_us: Option<u64>,
    /// The reading of its clock at the end of its last stall.
    stall_ended: Micros,
    /// The tasks of a client that wait for the end of the stall.
    stalled_tasks: Vec<Waker>,
    /// The stall ends with a step of the time of day, as when a hypervisor's agent sets it.
    sets_time: bool,
    /// The sum of all steps of its time of day.
    stepped_us: u64,
    /// Its clock, relative to simulated time.
    clock: Clock,
    /// The extra latency of a slow link, in both directions.
    slow_us: u64,
}

/// A clock with its own offset and rate. Its drift is within the fault model's 1 %.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    zero_us: u64,
    /// Its drift in parts per million. A negative drift makes it slow.
    drift_ppm: i64,
    /// The total time for which it was stalled.
    stalled_total_us: u64,
}

impl Clock {
    /// Returns its reading at the simulated time `now_us`.
    #[must_use]
    pub fn read(&self, now_us: u64) -> Micros {
        let now = now_us.saturating_sub(self.stalled_total_us);
        Micros((self.zero_us + now).saturating_add_signed(now.cast_signed() * self.drift_ppm / 1_000_000))
    }

    /// Returns the simulated time until it reads `at`, rounded up.
    #[must_use]
    pub fn until(&self, at: Micros, now_us: u64) -> u64 {
        let left = i128::from(at.0) - i128::from(self.read(now_us).0);
        let real = left * 1_000_000 / (1_000_000 + i128::from(self.drift_ppm));
        u64::try_from(real + 1).unwrap_or(0)
    }
}

/// The event queue, processes and network of a simulation.
#[derive(Debug)]
pub struct Fabric {
    now_us: u64,
    queue: Queue,
    pub rng: Rng,
    pub trace: Trace,
    processes: BTreeMap<Node, Process>,
    conns: Conns,
    pub cuts: Cuts,
    /// For each node, the operation whose next reply breaks its connection instead of arriving.
    pub lost_replies: BTreeMap<Node, Op>,
    /// The server's host on which each colocated client runs.
    hosts: BTreeMap<Node, u16>,
    /// The server numbers that the master has assigned. Every node can resolve them.
    numbers: BTreeMap<ServerNum, Node>,
    /// The credentials that nodes present on new connections. A node without an entry uses plaintext.
    pub identities: BTreeMap<Node, Authn>,
    /// The masters that consider themselves the leader.
    pub leaders: Vec<Node>,
    /// A client was told that the log has lost its tail.
    pub reported_tail_loss: bool,
    /// The nodes to which a master has replied `DiskFailed` in the current event.
    pub reported_failed_disks: Vec<Node>,
    /// Servers report a high load.
    pub heat: bool,
    /// Servers with two disks drain and fill them in turn.
    pub moves_replicas: bool,
    /// The disk size that servers report; every other server reports twice as much. The files fill a large part of it,
    /// so replicas are rebalanced.
    pub disks_of: Option<u64>,
    /// Counters for the run's [`Outcome`](super::Outcome), which outlive the servers' processes.
    pub unpackings: u64,
    pub disk_moves: u64,
    pub corrupt_seeds: u64,
    /// The events that only checked whether a disk still hangs. They are the simulator's work, not the cluster's.
    pub hang_polls: u64,
    /// The labels of each server that has any.
    pub labels: BTreeMap<Node, Vec<(String, String)>>,
    /// The replicas whose deletion a master has ordered since the oracles last ran.
    pub ordered_deletions: Vec<dfs_proto::ids::ChunkId>,
    pub(super) audit: super::users::AuditOracle,
    pub beats_during_inventory: u64,
    /// Without these, links have only latency.
    pub rates: Option<Rates>,
    /// File data may be reordered against other frames.
    has_bulk_connections: bool,
    /// Reads that the learner of a lane has served.
    pub lane_reads: u64,
    /// The oracles for log mirrors, which masters and servers both feed.
    pub mirrors: Mirrors,
    /// An invariant that a node has violated, with a description. The world then ends the run.
    pub broken: Option<(&'static str, String)>,
}

impl Fabric {
    #[must_use]
    pub fn new(seed: u64, trace: Trace) -> Fabric {
        Fabric {
            now_us: 0,
            queue: Queue::default(),
            rng: Rng::new(seed),
            trace,
            processes: BTreeMap::new(),
            conns: Conns::default(),
            cuts: Cuts::default(),
            lost_replies: BTreeMap::new(),
            hosts: BTreeMap::new(),
            numbers: BTreeMap::new(),
            identities: BTreeMap::new(),
            leaders: Vec::new(),
            reported_tail_loss: false,
            reported_failed_disks: Vec::new(),
            heat: false,
            moves_replicas: true,
            disks_of: None,
            unpackings: 0,
            hang_polls: 0,
            disk_moves: 0,
            corrupt_seeds: 0,
            labels: BTreeMap::new(),
            ordered_deletions: Vec::new(),
            audit: Default::default(),
            beats_during_inventory: 0,
            rates: None,
            has_bulk_connections: seed % 2 == 1,
            lane_reads: 0,
            mirrors: Mirrors::default(),
            broken: None,
        }
    }

    #[must_use]
    pub fn now_us(&self) -> u64 {
        self.now_us
    }

    /// Returns the current reading of the node's clock.
    #[must_use]
    pub fn clock_of(&self, node: Node) -> Micros {
        self.processes.get(&node).map_or(Micros(self.now_us), |process| process.clock.read(self.now_us))
    }

    /// Starts a node's process with `clock`. Events for its earlier incarnations are dropped.
    pub fn start(&mut self, node: Node, clock: Clock) -> Incarnation {
        let process = self.processes.entry(node).or_default();
        process.incarnation.0 += 1;
        process.up = true;
        process.kernel = true;
        process.backlog = None;
        process.clock = clock;
        process.stall_ended = Micros(0);
        // Clear a stall that was injected while the machine was down.
        process.stalled_us = None;
        process.pause_requested = false;
        process.incarnation
    }

    /// Draws the clock of a freshly booted kernel.
    pub fn new_clock(&mut self) -> Clock {
        // Half the fault model's 1 %, so that the drift between two clocks stays within it.
        let drift_ppm = i64::try_from(self.rng.below(10_001)).unwrap_or(0) - 5000;
        Clock { zero_us: 1_000_000 + self.rng.below(1 << 40), drift_ppm, stalled_total_us: 0 }
    }

    #[must_use]
    pub fn clock(&self, node: Node) -> Clock {
        self.processes.get(&node).map(|process| process.clock).unwrap_or_default()
    }

    /// Ends a process. If its kernel is alive, its peers learn of that at once.
    pub fn stop(&mut self, node: Node, kernel_alive: bool) {
        self.end_stall(node);
        if let Some(process) = self.processes.get_mut(&node) {
            process.up = false;
            process.kernel = kernel_alive;
            process.backlog = None;
        }
        self.close_all(node, kernel_alive);
        if let Some(process) = self.processes.get_mut(&node) {
            process.incarnation.0 += 1;
        }
    }

    #[must_use]
    pub fn has_kernel(&self, node: Node) -> bool {
        self.processes.get(&node).is_some_and(|process| process.kernel)
    }

    /// Cuts one direction.
    pub fn cut(&mut self, from: Node, to: Node) {
        self.cuts.cut(from, to);
    }

    /// Heals one direction, and delivers the frames that the partition held back.
    pub fn heal(&mut self, from: Node, to: Node) {
        self.cuts.heal(from, to);
        self.release(from, to);
    }

    #[must_use]
    pub fn is_up(&self, node: Node) -> bool {
        self.processes.get(&node).is_some_and(|process| process.up)
    }

    #[must_use]
    pub fn is_paused(&self, node: Node) -> bool {
        self.processes.get(&node).is_some_and(|process| process.backlog.is_some())
    }

    /// Pauses a process as SIGSTOP does. Its events are queued from now on.
    pub fn pause(&mut self, node: Node) {
        if let Some(process) = self.processes.get_mut(&node) {
            process.backlog.get_or_insert_with(Vec::new);
        }
    }

    /// Pauses a process in the middle of its next two-step operation.
    pub fn pause_between_steps(&mut self, node: Node) {
        if let Some(process) = self.processes.get_mut(&node) {
            process.pause_requested = true;
        }
    }

    /// Marks the point between two steps, at which a requested pause takes effect.
    pub fn between_steps(&mut self, node: Node) {
        let stops = |process: &mut Process| std::mem::take(&mut process.pause_requested);
        if self.processes.get_mut(&node).is_some_and(stops) {
            self.pause(node);
        }
    }

    /// Stalls a virtual machine. This is like [`Fabric::pause`], but also stops its clock.
    pub fn stall(&mut self, node: Node) {
        let now_us = self.now_us;
        if let Some(process) = self.processes.get_mut(&node).filter(|process| process.backlog.is_none()) {
            process.backlog = Some(Vec::new());
            process.stalled_us = Some(now_us);
        }
    }

    /// Stalls a client. With `sets_time`, its time of day is right again when it wakes.
    pub fn stall_client(&mut self, node: Node, sets_time: bool) {
        self.stall(node);
        self.processes.entry(node).or_default().sets_time = sets_time;
    }

    /// Returns whether the node is stalled, and if so wakes `task` when that ends.
    pub fn park_if_stalled(&mut self, node: Node, task: &Waker) -> bool {
        let stalled = self.processes.get_mut(&node).filter(|process| process.stalled_us.is_some());
        stalled.map(|process| process.stalled_tasks.push(task.clone())).is_some()
    }

    /// Returns the reading of the node's wall clock.
    #[must_use]
    pub fn time_of_day(&self, node: Node) -> Micros {
        Micros(self.clock_of(node).0 + self.processes.get(&node).map_or(0, |process| process.stepped_us))
    }

    /// Sets the node's wall clock forward.
    pub fn step_time(&mut self, node: Node, by_us: u64) {
        self.processes.entry(node).or_default().stepped_us += by_us;
    }

    /// Ends a stall. The machine's monotonic clock does not show that time has passed.
    fn end_stall(&mut self, node: Node) {
        let now_us = self.now_us;
        let Some(process) = self.processes.get_mut(&node) else { return };
        if let Some(since) = process.stalled_us.take() {
            process.clock.stalled_total_us += now_us - since;
            process.stall_ended = process.clock.read(now_us);
            process.stepped_us += if process.sets_time { now_us - since } else { 0 };
            process.stalled_tasks.drain(..).for_each(Waker::wake);
        }
    }

    /// Returns whether the node's machine has been stalled since its clock read `since`.
    #[must_use]
    pub fn stalled_since(&self, node: Node, since: Micros) -> bool {
        let process = self.processes.get(&node);
        process.is_some_and(|process| process.stalled_us.is_some() || process.stall_ended >= since)
    }

    /// Resumes a process as SIGCONT does, and delivers its queued events in order.
    pub fn resume(&mut self, node: Node) {
        self.end_stall(node);
        let Some(process) = self.processes.get_mut(&node) else { return };
        process.pause_requested = false;
        let incarnation = process.incarnation;
        for what in process.backlog.take().unwrap_or_default() {
            self.at(0, Event::To { node, incarnation, what });
        }
    }

    pub fn set_slow(&mut self, node: Node, slow_us: u64) {
        self.processes.entry(node).or_default().slow_us = slow_us;
    }

    /// Puts a client on a server's host. It then uses a Unix socket to that server, and dies in that host's power cuts.
    pub fn colocate(&mut self, client: Node, host: u16) {
        self.hosts.insert(client, host);
    }

    /// Returns whether both nodes run on one host.
    #[must_use]
    pub fn same_host(&self, a: Node, b: Node) -> bool {
        let host = |node: Node| match node {
            Node::Server(num) => Some(num),
            Node::Client(_) => self.hosts.get(&node).copied(),
            Node::Master(_) => None,
        };
        host(a).is_some() && host(a) == host(b)
    }

    /// Records the number that the master assigned to a server.
    pub fn name_server(&mut self, num: ServerNum, node: Node) {
        self.numbers.insert(num, node);
    }

    #[must_use]
    pub fn server_of(&self, num: ServerNum) -> Option<Node> {
        self.numbers.get(&num).copied()
    }

    /// Chooses the master that a search for the leader arrives at. It may have been replaced already.
    pub fn find_leader(&mut self) -> Node {
        let which = if self.leaders.len() > 1 { self.rng.below(self.leaders.len() as u64) } else { 0 };
        self.leaders.get(usize::try_from(which).unwrap_or(0)).copied().unwrap_or(Node::Master(0))
    }

    /// Schedules an event.
    pub fn at(&mut self, delay_us: u64, event: Event) {
        self.add(delay_us, event);
    }

    fn add(&mut self, delay_us: u64, event: Event) -> Due {
        self.queue.add(self.now_us + delay_us, event)
    }

    /// Sets a timer for a running node.
    pub fn timer(&mut self, node: Node, delay_us: u64, what: u64) {
        let incarnation = self.incarnation(node);
        self.at(delay_us, Event::To { node, incarnation, what: NodeEvent::Timer(what) });
    }

    #[must_use]
    pub fn incarnation(&self, node: Node) -> Incarnation {
        self.processes.get(&node).map(|process| process.incarnation).unwrap_or_default()
    }

    /// Returns the time of the next event.
    #[must_use]
    pub fn next_due(&self) -> Option<u64> {
        self.queue.next_us()
    }

    /// Takes the next event that is due by `until_us`, and advances the time to it.
    pub fn pop(&mut self, until_us: u64) -> Option<Event> {
        let (at_us, event) = self.queue.pop(until_us)?;
        self.now_us = self.now_us.max(at_us);
        Some(event)
    }

    /// Advances the time. No event may be due before `to_us`.
    pub fn advance(&mut self, to_us: u64) {
        self.now_us = self.now_us.max(to_us);
    }

    /// Returns the event if the process can handle it now. Queues it for a paused process, and drops it for a dead one.
    pub fn admit(&mut self, node: Node, incarnation: Incarnation, what: NodeEvent) -> Option<NodeEvent> {
        match self.processes.entry(node) {
            Entry::Vacant(_) => None,
            Entry::Occupied(mut process) => {
                let process = process.get_mut();
                if !process.up || process.incarnation != incarnation {
                    return None;
                }
                match &mut process.backlog {
                    Some(backlog) => {
                        backlog.push(what);
                        None
                    }
                    None => Some(what),
                }
            }
        }
    }

    /// Draws a number in `low..high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.rng.below(high.saturating_sub(low))
    }

    /// Returns true with a chance of 1 in `n`.
    pub fn one_in(&mut self, n: u64) -> bool {
        self.rng.below(n) == 0
    }
}
