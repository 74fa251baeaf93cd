//! The cluster of one run and its recorded history. The world dispatches events to the nodes, and injects the planned
//! faults.

use std::collections::BTreeMap;

use dfs_master::core::{CoreConfig, MetadataSync};
use dfs_proto::admin::ClusterReport;
use dfs_proto::conn::Role;
use dfs_proto::ids::{ClusterId, DiskId, Ino, LogIndex, NodeId, OsBootId, ServerNum};
use dfs_proto::request::Op;
use dfs_proto::security::PrincipalRole;
use dfs_sim_disk::SimDisk;
use tokio::sync::oneshot;

use super::chunk_map::ChunkMap;
use super::client::ClientNode;
use super::coding::{self, Coding};
use super::copies::Backfills;
use super::crowd::Crowd;
use super::describe;
use super::equal::Comparisons;
use super::fabric::{Event, Fabric, Node, NodeEvent};
use super::faults::{FAILED_SYNCS, FULL_DISK, Fault, IoCrash, OUTAGE_US, Plan, RESTORED_DISK};
use super::geometry::Geometry;
use super::leases::Leases;
use super::master::Master;
use super::masters::Masters;
use super::protection::{Protection, Settings};
use super::scale::Scale;
use super::schedule::Schedule;
use super::security::{self, Revocations};
use super::server::{Server, Setup};
use super::trace::Trace;
use super::work::appends::AppendLog;
use super::work::locks::Holder;
use super::work::logs::Log;
use super::work::races::Races;
use super::work::teams::Team;
use super::work::trees::Site;
use super::work::turns::Turns;
use super::{Options, Outcome};
use crate::model::history::History;
use crate::model::names::Directory;
use crate::model::shared::SharedDirectory;
use crate::model::stamp::Content;
use crate::model::{Actor, FileNum, Tick, Violation};

/// Far more than a run writes, because full disks are a separate fault.
pub(super) const DISK_BYTES: u64 = 1 << 30;
/// The delay after which systemd restarts a server that failed to start.
const RESTART_US: u64 = 1_000_000;

/// The parameters of a run, drawn from the seed.
#[derive(Clone, Copy, Debug)]
pub struct Shape {
    pub crowd: Option<Crowd>,
    pub geometry: Geometry,
    pub content: Content,
    pub masters: u16,
    /// The group forms while applications run and faults strike, instead of before.
    pub grows_late: bool,
    /// The operator removes and replaces masters, and orders hand-overs.
    pub reshapes: bool,
    pub servers: u16,
    pub goal: u8,
    pub clients: u16,
    pub files: u32,
    pub chaos_us: u64,
    pub metadata_sync: MetadataSync,
    /// Several programs on each client work quickly on one file and truncate it often, so many calls overlap.
    pub crowded: bool,
    /// The syncs of one server's disk fail now and then.
    pub bad_disk: bool,
    /// The syncs of all servers' disks fail, at about the same time.
    pub bad_disks: bool,
    /// Servers report a high load, and a few reads make a chunk hot. Replicas are added and removed constantly.
    pub heat: bool,
    /// Disks are so small that replicas move between them.
    pub small_disks: bool,
    /// Each server has two disks, and moves its replicas between them.
    pub two_disks: bool,
    /// Clients have disk caches.
    pub caches: bool,
    /// The operator puts servers in maintenance, and stops them.
    pub maintains: bool,
    /// The operator changes the goals of files and of the root directory.
    pub goals: bool,
    /// The operator evicts healthy clients.
    pub evicts: bool,
    /// The operator sets rate limits.
    pub rate_limits: bool,
    /// A further client hands over to successors.
    pub restarts: bool,
    /// A client loses its link to the master for longer than the session lease.
    pub outage: bool,
    /// All clients append to one log and truncate it.
    pub appends: bool,
    /// One more client builds directory trees, and another watches them.
    pub trees: bool,
    /// Clients also work in a team's directory, and follow each other's logs.
    pub sharing: bool,
    /// One more client races calls on files to which another has appended.
    pub races: bool,
    /// Connections carry identities, and the operator revokes clients.
    pub secure: bool,
    /// Each start of a master finds its wall clock wrong by years.
    pub wrong_clocks: bool,
    /// The only planned fault is the restore of one server's disk from an older image.
    pub restores: bool,
    /// The run is the restore of a metadata backup.
    pub restores_metadata: bool,
    /// The run is the pause of one client with its clock.
    pub stalls: bool,
    pub protection: Settings,
    pub coding: Option<coding::Settings>,
    pub scale: Scale,
}

impl Shape {
    /// Adapts the drawn shape to a run that replaces the usual programs.
    fn for_scenario(self, fabric: &mut Fabric, options: &Options) -> Shape {
        let shape = options.crowd.map_or(self, |crowd| crowd.shape(self, fabric));
        let shape = if options.races { super::work::races::shape(shape, options) } else { shape };
        if options.restore_metadata { super::restore::shape(shape) } else { shape }
    }

    /// Adds the restore of a disk. That loses synced data, so nothing else may leave a chunk with only that replica, or make
    /// the master forget the restore.
    fn with_restore(self) -> Shape {
        Shape {
            restores: true,
            grows_late: false,
            reshapes: false,
            heat: false,
            maintains: false,
            goals: false,
            trees: false,
            sharing: false,
            races: false,
            coding: None,
            ..self
        }
    }
}

/// A newly created client.
#[derive(Debug)]
pub struct NewClient {
    pub node: Node,
    pub os_boot: OsBootId,
    /// Resolves when the client is killed.
    pub killed: oneshot::Receiver<()>,
    pub seed: u64,
}

/// The whole state of one run.
#[derive(Debug)]
pub struct World {
    pub fabric: Fabric,
    pub shape: Shape,
    pub masters: Masters,
    pub(super) master_config: CoreConfig,
    pub servers: Vec<Server>,
    clients: BTreeMap<Node, ClientNode>,
    next_client: u16,
    /// The faults are over, so programs must end.
    pub quiet: bool,
    /// Each actor's directory.
    pub homes: BTreeMap<Actor, Ino>,
    /// The shared files.
    pub files: Vec<(FileNum, Ino)>,
    /// The master's last status report, and any other reason why the cluster has not converged.
    pub last_report: Option<ClusterReport>,
    pub pending_work: String,
    /// The number of polls since the last one that saw a replica move.
    pub stable_polls: u32,
    /// The number of scrub passes that each disk of each server must reach.
    pub scrubs_due: BTreeMap<ServerNum, BTreeMap<DiskId, u64>>,
    pub history: History,
    /// The model of each actor's own directory.
    pub directories: BTreeMap<Actor, Directory>,
    /// The directory that all clients change.
    pub shared_dir: Option<Ino>,
    pub shared_names: SharedDirectory,
    /// The locks that programs hold.
    pub(super) locks: Vec<Holder>,
    pub(super) appends: AppendLog,
    pub(super) logs: Vec<Log>,
    pub(super) turns: Turns,
    pub(super) races: Races,
    pub(super) schedule: Schedule,
    pub(super) team: Team,
    pub(super) revocations: Revocations,
    pub(super) protection: Protection,
    pub(super) coding: Coding,
    pub(super) comparisons: Comparisons,
    pub(super) leases: Leases,
    pub(super) caches: super::caches::Caches,
    pub(super) sites: Vec<Site>,
    pub violations: Vec<Violation>,
    pub plan: Plan,
    /// The crashes that are armed, each for the moment at which its node's disk stops.
    armed_crashes: BTreeMap<Node, IoCrash>,
    pub operations: u64,
    /// The number of faults in each class.
    faults: BTreeMap<&'static str, u64>,
    power_cuts: u64,
    /// A power cut may have lost acknowledged changes. That of a group's member never does.
    lossy_power_cut: bool,
    /// The number of power cuts in which the master lost records.
    pub tails_lost: u64,
    /// The clients whose requests the master has refused because they needed a removed server. A delayed reply or a later `fsync` can
    /// report that after the server was readmitted.
    pub refused_for_removal: std::collections::BTreeSet<Node>,
    /// Calls that succeeded on a handle from an earlier session.
    pub calls_after_reopen: u64,
    pub successors: super::Successors,
    over: bool,
    /// Load-driven backfills.
    pub backfills: Backfills,
    /// Whether this run injects faults.
    pub(super) injects_faults: bool,
    pub(super) crowd_us: u64,
    /// The last log record that the oracles have checked.
    pub(super) watched: LogIndex,
    /// The chunk map at that record.
    pub(super) chunk_map: ChunkMap,
    /// The master has been restored from a backup.
    pub(super) is_rolled_back: bool,
    pub(super) adoptions: [u64; 4],
}

fn shape_of(seed: u64, fabric: &mut Fabric, options: &Options) -> Shape {
    let crowded = seed.is_multiple_of(4);
    let servers = u16::try_from(3 + fabric.rng.below(3)).unwrap_or(3);
    let goal = if fabric.one_in(4) { 2 } else { 3 };
    let chaos_ms = options.chaos_ms.unwrap_or_else(|| 3_000 + fabric.rng.below(9_000));
    // Replicas above the goal need spare servers, and time to be added and removed.
    let heat = seed % 3 == 1;
    let (servers, chaos_ms) =
        if heat { (servers.max(goal.into()) + 1, chaos_ms * 2) } else { (servers, chaos_ms) };
    let clients = u16::try_from(1 + fabric.rng.below(3)).unwrap_or(1);
    let files = u32::try_from(1 + fabric.rng.below(3)).unwrap_or(1);
    let outage = seed % 11 == 6;
    let outage_us = if outage { OUTAGE_US } else { 0 };
    let masters = options
        .masters
        .unwrap_or([1, 1, 3, 1, 1, 3, 1, 5, 1, 1, 3, 1, 3][usize::try_from(seed % 13).unwrap_or(0)]);
    let secure = options.secure || seed % 17 % 4 == 1;
    let geometry = Geometry::draw(seed);
    let protection = Settings::draw(seed, geometry, options);
    let coding = coding::Settings::draw(seed, geometry, goal, options);
    // Chunks need some seconds without a writer to turn cold.
    let (servers, chaos_ms) =
        coding.map_or((servers, chaos_ms), |it| (servers.max(it.servers()), chaos_ms.max(10_000)));
    let caches = options.caches.unwrap_or(seed % 47 % 4 == 2);
    let chaos_ms = if caches { chaos_ms.max(10_000) } else { chaos_ms };
    let content = match options.twins {
        None => Content::of_seed(seed),
        Some(true) => Content::twins(seed),
        Some(false) => Content::Mixed,
    };
    let shape = Shape {
        crowd: None,
        content,
        geometry,
        masters,
        grows_late: masters > 1 && fabric.one_in(3),
        reshapes: masters > 1 && fabric.rng.coin(),
        servers,
        goal,
        clients: if protection.snapshots || options.sharing { clients.max(2) } else { clients },
        files: if crowded { 1 } else { files } + u32::from(caches),
        chaos_us: outage_us + if crowded { chaos_ms * 500 } else { chaos_ms * 1000 },
        metadata_sync: if fabric.rng.coin() { MetadataSync::Always } else { MetadataSync::Interval },
        crowded,
        // With a lower goal, a chunk may continue with only this disk's replica.
        bad_disk: seed % 16 == 9 && goal == 3,
        bad_disks: seed % 64 == 41,
        heat,
        small_disks: seed % 4 == 2,
        two_disks: options.two_disks.unwrap_or(seed % 43 % 4 == 1),
        caches,
        maintains: seed % 5 == 3,
        goals: seed % 5 == 2,
        evicts: seed % 7 == 4,
        rate_limits: seed % 53 % 4 == 3,
        restarts: seed % 23 % 5 == 1 && !outage,
        outage,
        appends: seed % 9 == 2,
        // More clients would draw the outage away from those with open files.
        trees: (options.trees || ((seed % 29).is_multiple_of(2) && !outage)) && seed % 4 != 2,
        sharing: (options.sharing || (seed % 37).is_multiple_of(4)) && seed % 4 != 2,
        races: seed % 59 % 5 == 3 && !outage && seed % 4 != 2,
        secure,
        wrong_clocks: secure && seed % 19 < 6,
        restores: false,
        restores_metadata: false,
        stalls: options.stall,
        protection,
        coding,
        scale: Scale::draw(seed, options),
    };
    let restores = options.restore || (seed % 41 == 40 && coding.is_none() && !options.trees);
    if restores { shape.with_restore() } else { shape }
}

fn core_config(fabric: &mut Fabric, shape: Shape) -> CoreConfig {
    if shape.crowd.is_some() {
        return CoreConfig { goal: shape.goal, ..CoreConfig::new(ClusterId(0x0df5)) };
    }
    CoreConfig {
        chunk_size: shape.geometry.chunk_size,
        inflight_max: shape.geometry.inflight_max,
        scan_slice: shape.geometry.scan_slice,
        goal: shape.goal,
        // A third of the defaults, so that a run has three times as many expirations.
        server_lease_ms: 2_000,
        heartbeat_ms: 333,
        session_lease_ms: 10_000,
        metadata_lease_ms: 2_500,
        cache_lease_ms: 800,
        entries_kept: if shape.masters > 1 && fabric.rng.coin() { 4 } else { 1_000 },
        repair_delay_ms: 1_500 + fabric.rng.below(3_000),
        key_life_ms: 1_000 + fabric.rng.below(8_000),
        // Only finalized chunks are cached.
        close_after_ms: (200 + fabric.rng.below(2_000)) / if shape.caches { 10 } else { 1 },
        gc_delay_ms: 1_000 + fabric.rng.below(3_000),
        metadata_sync: shape.metadata_sync,
        checkpoint_records: 20 + fabric.rng.below(300),
        cold_min_bytes: 1,
        turn_units: 1 << (2 * fabric.rng.below(4)),
        trash_keep_s: shape.protection.trash_keep_s,
        ..CoreConfig::new(ClusterId(0x0df5))
    }
}

fn init_servers(fabric: &mut Fabric, shape: Shape, cluster: ClusterId) -> (Vec<Server>, Vec<Violation>) {
    let (mut servers, mut violations) = (Vec::new(), Vec::new());
    for num in 0..shape.servers {
        let disk = SimDisk::new(fabric.rng.bits(), DISK_BYTES);
        fabric.labels.extend(shape.coding.map(|it| (Node::Server(num), it.labels(num, shape.servers))));
        let Shape { geometry, two_disks, scale, .. } = shape;
        let setup = Setup { num, cluster, geometry, mirrors: scale.log_mirrors.is_some(), two_disks };
        match Server::init(setup, disk, fabric) {
            Ok(server) => servers.push(server),
            Err(why) => violations.push(Violation::new("start", None, why)),
        }
    }
    (servers, violations)
}

impl World {
    #[must_use]
    pub fn new(seed: u64, options: &Options) -> World {
        let mut fabric = Fabric::new(seed, Trace::new(options.text, options.echo));
        let shape = shape_of(seed, &mut fabric, options).for_scenario(&mut fabric, options);
        fabric.heat = shape.heat;
        fabric.disks_of = shape.small_disks.then_some(128 * u64::from(shape.geometry.chunk_size.bytes()));
        let config = shape.scale.apply(core_config(&mut fabric, shape));
        let disk = SimDisk::new(fabric.rng.bits(), DISK_BYTES);
        let first =
            Master::init(Node::Master(0), disk, config.clone()).expect("an empty disk takes a cluster");
        let (servers, violations) = init_servers(&mut fabric, shape, config.cluster);
        // A cluster that is mostly up lets the builder reach far more of its own faults.
        let is_spared = !options.faults || (shape.trees && (seed % 31).is_multiple_of(3));
        // Races are judged only up to the first fault that may lose data.
        let is_spared = is_spared || (options.races && !seed.is_multiple_of(4));
        let mut world = World {
            plan: if is_spared { Plan::default() } else { Plan::draw(&mut fabric, shape) },
            fabric,
            shape,
            masters: Masters::new(first),
            master_config: config,
            servers,
            clients: BTreeMap::new(),
            next_client: 0,
            quiet: false,
            homes: BTreeMap::new(),
            files: Vec::new(),
            last_report: None,
            pending_work: String::new(),
            stable_polls: 0,
            scrubs_due: BTreeMap::new(),
            history: History::new(shape.content),
            directories: BTreeMap::new(),
            shared_dir: None,
            shared_names: SharedDirectory::default(),
            locks: Vec::new(),
            appends: AppendLog::default(),
            logs: Vec::new(),
            turns: Turns::default(),
            races: Races::default(),
            schedule: Schedule::draw(seed, options),
            team: Team::default(),
            revocations: Revocations::default(),
            protection: Protection::default(),
            coding: Coding::default(),
            comparisons: Comparisons::default(),
            leases: Leases::default(),
            caches: Default::default(),
            sites: Vec::new(),
            violations,
            armed_crashes: BTreeMap::new(),
            operations: 0,
            faults: BTreeMap::new(),
            power_cuts: 0,
            lossy_power_cut: false,
            tails_lost: 0,
            refused_for_removal: Default::default(),
            calls_after_reopen: 0,
            successors: super::Successors::default(),
            backfills: Backfills::default(),
            injects_faults: options.faults,
            crowd_us: 0,
            over: false,
            watched: LogIndex(0),
            chunk_map: ChunkMap::default(),
            is_rolled_back: false,
            adoptions: [0; 4],
        };
        world.note([0, 0, 0], || format!("{shape:?}"));
        if shape.secure {
            world.provision();
        }
        world.start_all();
        world
    }

    /// Gives the masters their credential, and the first one its bootstrap record.
    fn provision(&mut self) {
        let identity = security::first_identity(self.master_config.cluster, PrincipalRole::Master);
        self.fabric.identities.extend((0..self.shape.masters).map(|num| (Node::Master(num), identity)));
        if let Some(first) = self.masters.get_mut(Node::Master(0)) {
            first.bootstrap = Some(security::bootstrap());
        }
    }

    /// Returns the number of servers that have every acknowledged write.
    #[must_use]
    pub fn min_write(&self) -> usize {
        if self.shape.goal >= 3 { 2 } else { 1 }
    }

    /// Returns whether a fault so far may have lost unsynced data.
    #[must_use]
    pub fn may_have_lost(&self) -> bool {
        // Beside full disks, a restored one can have had a chunk's only replica.
        let is_alone = self.shape.small_disks && self.faults.contains_key(RESTORED_DISK);
        self.lossy_power_cut || self.faults.contains_key(FAILED_SYNCS) || is_alone
    }

    /// Returns whether some chunk cannot be read or recovered without a server that the operator has removed.
    #[must_use]
    pub fn needs_removed_server(&self) -> bool {
        self.masters.state().is_some_and(|state| {
            state.chunks.iter_from(dfs_proto::ids::ChunkId(0)).any(|(_, meta)| {
                let left = meta.layout.holders().filter(|server| !state.servers.is_removed(*server)).count();
                let needed = meta.layout.stripe().map_or(1, |stripe| stripe.shape.code.data.into());
                left < needed || (!meta.is_active() && left < meta.layout.holders().count())
            })
        })
    }

    /// Returns whether disks may be, or may have been, full or unable to accept new data.
    #[must_use]
    pub fn may_lack_space(&self) -> bool {
        self.shape.small_disks
            || [FULL_DISK, FAILED_SYNCS].iter().any(|class| self.faults.contains_key(class))
    }

    /// Records an event in the trace.
    pub fn note(&mut self, numbers: [u64; 3], text: impl FnOnce() -> String) {
        let now = self.fabric.now_us();
        self.fabric.trace.event(now, numbers, text);
    }

    /// Records a violation and ends the run.
    pub fn violate(&mut self, oracle: &'static str, what: String) {
        let at = self.history.now();
        self.note([99, 0, 0], || format!("VIOLATION {oracle}: {what}"));
        self.violations.push(Violation::new(oracle, Some(at), what));
        self.over = true;
    }

    pub fn end(&mut self) {
        self.over = true;
    }

    #[must_use]
    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Handles everything due by `until_us`.
    pub fn run_until(&mut self, until_us: u64) {
        while !self.over
            && let Some(event) = self.fabric.pop(until_us)
        {
            self.handle(event);
        }
        self.fabric.advance(until_us);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Net(transit) => self.fabric.transit(transit),
            Event::Fault(which) => self.fault_due(which),
            Event::To { node, incarnation, what } => {
                if let Some(what) = self.fabric.admit(node, incarnation, what) {
                    self.trace_event(node, &what);
                    if self.shape.secure {
                        self.watch_security(node, &what);
                    }
                    self.handle_event(node, what);
                    let refused = std::mem::take(&mut self.fabric.reported_failed_disks);
                    if !refused.is_empty() && self.needs_removed_server() {
                        self.refused_for_removal.extend(refused);
                    }
                    self.watch(node);
                }
            }
        }
    }

    fn handle_event(&mut self, node: Node, what: NodeEvent) {
        match node {
            Node::Master(_) => {
                self.watch_shared_requests(&what);
                self.masters.handle_event(&mut self.fabric, node, self.history.now(), what);
                let Some(master) = self.masters.get(node) else { return };
                if master.has_crashed() {
                    self.crash(node);
                } else if let Some(rolled_back) = master.retired() {
                    self.retire(node, master.id(), rolled_back);
                }
            }
            Node::Server(num) => {
                let Some(server) = self.servers.get_mut(usize::from(num)) else { return };
                server.handle_event(&mut self.fabric, what);
                if server.has_crashed() {
                    self.crash(node);
                }
            }
            Node::Client(number) => {
                self.watch_batches(number, &what);
                if let Some(client) = self.clients.get_mut(&node) {
                    client.handle_event(&mut self.fabric, what);
                }
            }
        }
    }

    fn trace_event(&mut self, node: Node, what: &NodeEvent) {
        let number = match node {
            Node::Master(num) => 1 + u64::from(num),
            Node::Server(num) => 100 + u64::from(num),
            Node::Client(num) => 1000 + u64::from(num),
        };
        let (kind, detail) = match what {
            NodeEvent::Opened { conn, .. } => (1, conn.0),
            NodeEvent::Dialled { dial, conn, .. } => (2, dial.0 << 1 | u64::from(conn.is_some())),
            NodeEvent::Frame { frame, .. } => {
                (3, frame.header.words.word0 ^ u64::from(frame.header.op as u16))
            }
            NodeEvent::CallEnded { call, .. } => (4, call.0),
            NodeEvent::Closed { conn } => (5, conn.0),
            NodeEvent::Timer(number) => (6, *number),
        };
        self.note([number, kind, detail], || describe::node_event(node, what));
    }

    /// Starts all masters and servers that are down.
    pub fn start_all(&mut self) {
        self.masters.nodes().into_iter().for_each(|node| self.start_master(node));
        for num in 0..self.servers.len() {
            if !self.servers[num].is_running() {
                self.start_server(num);
            }
        }
    }

    fn start_master(&mut self, node: Node) {
        let Some(master) = self.masters.get_mut(node).filter(|master| !master.is_running()) else { return };
        if self.shape.wrong_clocks {
            master.misset_clock(&mut self.fabric);
        }
        let (started, has_crashed) = (master.start(&mut self.fabric), master.disk().stopped());
        self.note([20, 0, 0], || format!("{node:?} starts"));
        match started {
            Ok(()) => {}
            Err(_) if has_crashed => self.crash(node),
            Err(error) => self.violate("start", format!("{node:?} does not start: {error}")),
        }
    }

    /// Ends a master that was told to leave. Only a removal may cause that: no simulated disk loses synced data.
    fn retire(&mut self, node: Node, id: NodeId, rolled_back: bool) {
        if rolled_back || self.masters.state().is_some_and(|state| state.group.masters.contains_key(&id)) {
            self.violate(
                "I25",
                format!("{node:?} retires although it is a member (rolled back: {rolled_back})"),
            );
        }
        self.lose_master(node);
    }

    /// Stops a master and discards its directory.
    pub(super) fn lose_master(&mut self, node: Node) {
        self.stop(node, false);
        self.masters.take(node);
    }

    fn start_server(&mut self, num: usize) {
        if self.servers[num].is_running() {
            return;
        }
        self.note([21, num as u64, 0], || format!("server {num} starts"));
        self.coding.down_since.remove(&self.servers[num].node());
        // A restart clears the disk's injected errors.
        self.servers[num].disk().heal();
        if let Err(error) = self.servers[num].start(&mut self.fabric) {
            let node = self.servers[num].node();
            if self.servers[num].disk().stopped() {
                return self.crash(node);
            }
            // The space that a server reserves for its start can be lost in a power cut or an interrupted start.
            if self.servers[num].is_filled() && error.contains("No space left") {
                self.servers[num].disk().crash_process();
                return self.plan.add(&mut self.fabric, RESTART_US, Fault::Start(node));
            }
            self.violate("start", format!("server {num} does not start: {error}"));
        }
    }

    /// Restarts a node's process.
    pub fn start(&mut self, node: Node) {
        match node {
            Node::Master(_) => self.start_master(node),
            Node::Server(num) => self.start_server(usize::from(num)),
            Node::Client(_) => {}
        }
    }

    /// Kills a node's process. With `power`, its machine also loses power.
    pub fn stop(&mut self, node: Node, power: bool) {
        self.note([22, u64::from(power), 0], || {
            format!("{node:?} {}", if power { "loses power" } else { "is killed" })
        });
        self.armed_crashes.remove(&node);
        match node {
            Node::Master(_) => {
                let lost = self.masters.get_mut(node).and_then(|master| master.stop(&mut self.fabric, power));
                if let Some(since) = lost {
                    self.tail_lost(since);
                }
            }
            Node::Server(num) => {
                self.servers[usize::from(num)].stop(&mut self.fabric, power);
                self.history.server_ended(num);
                self.coding.down_since.entry(node).or_insert(self.fabric.now_us());
                if power {
                    self.history.server_lost_power(num);
                    let here: Vec<Node> = self
                        .clients
                        .keys()
                        .copied()
                        .filter(|client| self.fabric.same_host(*client, node))
                        .collect();
                    here.into_iter().for_each(|client| self.stop(client, true));
                }
            }
            Node::Client(number) => {
                self.end_queue(number, false);
                self.clients.remove(&node);
                self.fabric.stop(node, !power);
            }
        }
        self.power_cuts += u64::from(power);
        self.lossy_power_cut |= power && !(matches!(node, Node::Master(_)) && self.shape.masters > 1);
    }

    fn tail_lost(&mut self, since: Tick) {
        self.note([23, since.0, 0], || format!("the master lost what it logged after tick {}", since.0));
        self.tails_lost += 1;
        self.lossy_power_cut = true;
        self.history.tail_lost(since);
        let at = self.history.tick();
        self.shared_names.tail_lost(at);
        for directory in self.directories.values_mut() {
            directory.tail_lost(since);
        }
    }

    /// Makes a node's disk stop after some more operations. The process then crashes, possibly with a power cut.
    pub fn arm(&mut self, node: Node, crash: IoCrash) {
        let disk = match node {
            Node::Master(_) => match self.masters.get(node) {
                Some(master) => master.disk(),
                None => return,
            },
            Node::Server(num) => self.servers[usize::from(num)].disk(),
            Node::Client(_) => return,
        };
        disk.stop_after(crash.after_ops);
        self.armed_crashes.insert(node, crash);
    }

    fn crash(&mut self, node: Node) {
        let Some(crash) = self.armed_crashes.remove(&node) else { return };
        self.note([24, crash.after_ops, 0], || {
            format!("{node:?} is struck in the middle of its disk's work")
        });
        self.stop(node, crash.power);
        self.plan.add(&mut self.fabric, crash.down_us, Fault::Start(node));
    }

    pub(super) fn count_fault(&mut self, class: &'static str) {
        *self.faults.entry(class).or_default() += 1;
    }

    /// Makes a client's connection break in place of the next reply to `op`, if this run is injecting faults.
    pub(super) fn break_at_reply(&mut self, client: Node, op: Op) {
        if self.injects_faults && !self.quiet {
            self.count_fault("lost reply");
            self.note([27, op as u64, 0], || format!("FAULT {client:?} will lose a reply to {op:?}"));
            self.fabric.lost_replies.insert(client, op);
        }
    }

    fn fault_due(&mut self, which: usize) {
        let Some(fault) = self.plan.take(which) else { return };
        if let Some(class) = fault.class() {
            self.count_fault(class);
        }
        self.note([25, which as u64, 0], || format!("FAULT {fault:?}"));
        fault.inject(self);
    }

    /// Ends every fault: starts all nodes and heals all partitions. No planned fault is injected afterwards.
    pub fn heal(&mut self) {
        // Servers stop reporting a high load.
        self.fabric.heat = false;
        self.fabric.moves_replicas = false;
        self.servers.iter_mut().for_each(|server| server.settle_disks(&mut self.fabric));
        self.note([26, 0, 0], || "HEAL".to_owned());
        self.plan.clear();
        self.fabric.lost_replies.clear();
        for (from, to) in self.fabric.cuts.all() {
            self.fabric.heal(from, to);
        }
        let mut nodes: Vec<Node> = self.servers.iter().map(Server::node).collect();
        nodes.extend(self.clients.keys().copied());
        nodes.extend((0..self.shape.masters).map(Node::Master));
        for (node, crash) in std::mem::take(&mut self.armed_crashes) {
            // Crash now, because that is the only way to disarm the disk.
            self.stop(node, crash.power);
        }
        for node in nodes {
            if self.masters.get(node).is_some_and(Master::is_stopping) {
                self.stop(node, false);
            }
            self.fabric.set_slow(node, 0);
            self.fabric.resume(node);
            self.masters.get_mut(node).into_iter().for_each(|master| master.hang_disk(0));
        }
        for server in &mut self.servers {
            server.hang_disk(0);
            server.restore_capacity();
        }
        self.start_all();
        // An operator reboots a machine whose disk failed a sync, which discards its unreliable page cache.
        let failing: Vec<Node> =
            self.servers.iter().filter(|server| server.is_failing()).map(Server::node).collect();
        for node in failing {
            self.stop(node, true);
            self.start(node);
        }
    }

    /// Creates a client and registers it with the fabric, optionally on a server's host.
    pub fn new_client(&mut self, role: Role, host: Option<u16>) -> NewClient {
        let node = Node::Client(self.next_client);
        self.next_client += 1;
        let clock = match host {
            Some(num) => self.fabric.clock(Node::Server(num)),
            None => self.fabric.new_clock(),
        };
        self.fabric.start(node, clock);
        if let Some(num) = host {
            self.fabric.colocate(node, num);
        }
        if self.shape.secure && role == Role::Tool {
            let admin = security::first_identity(self.master_config.cluster, PrincipalRole::Admin);
            self.fabric.identities.insert(node, admin);
        }
        let (client, killed) = ClientNode::new(node, role);
        self.clients.insert(node, client);
        let os_boot = match host {
            Some(num) => self.servers[usize::from(num)].os_boot(),
            None => OsBootId(u128::from(self.fabric.rng.bits())),
        };
        NewClient { node, os_boot, killed, seed: self.fabric.rng.bits() }
    }

    /// Returns the running clients.
    #[must_use]
    pub fn live_clients(&self) -> Vec<Node> {
        self.clients.keys().copied().collect()
    }

    #[must_use]
    pub fn is_alive(&self, client: Node) -> bool {
        self.clients.contains_key(&client)
    }

    pub(super) fn with_client<R>(
        &mut self,
        node: Node,
        act: impl FnOnce(&mut ClientNode, &mut Fabric) -> R,
    ) -> Option<R> {
        self.clients.get_mut(&node).map(|client| act(client, &mut self.fabric))
    }

    /// Returns the results of the run.
    pub fn outcome(&mut self) -> Outcome {
        // These clients refer to this world, so clearing them breaks a reference cycle.
        self.locks.clear();
        self.leases.clear();
        Outcome {
            seed: 0,
            violations: std::mem::take(&mut self.violations),
            hash: self.fabric.trace.hash(),
            events: self.fabric.trace.events(),
            faults: std::mem::take(&mut self.faults),
            operations: self.operations,
            power_cuts: self.power_cuts,
            copies: self.backfills.begun,
            copies_met: self.backfills.met,
            parallel_copies: self.backfills.parallel,
            lane_reads: self.fabric.lane_reads,
            crowd_us: self.crowd_us,
            calls_after_reopen: self.calls_after_reopen,
            delays: self.schedule.delays,
            races: self.races.judged,
            successors: self.successors,
            audited: 0,
            cache_use: self.caches.used,
            unpackings: self.fabric.unpackings,
            disk_moves: self.fabric.disk_moves,
            corrupt_seeds: self.fabric.corrupt_seeds,
            beats_during_inventory: self.fabric.beats_during_inventory,
            failovers: self.masters.failovers,
            revoked_calls: self.revocations.late_calls,
            judged: self.protection.judged,
            conversions: self.coding.conversions,
            reached: self.leases.reached,
            mirroring: self.fabric.mirrors.judged,
            large_paths: self.masters.large_paths,
            adoptions: self.adoptions,
            simulated_us: self.fabric.now_us(),
            tail: self.fabric.trace.tail(usize::MAX),
        }
    }
}
