//! A chunk server's process: the production core and store on a simulated disk. This module replaces the binary's
//! driver. Disk operations take effect at random times and in any order, as they do on a disk's threads.

mod disks;
mod master_link;
mod mirror;
mod oracle;
mod requests;
mod seeds;

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_chunkserver::core::io::{
    CallToken, DiskDone, DiskFault, DiskIx, DiskOp, DiskSetup, DiskTask, DiskToken, Effect, Identity, Input,
    PeerReply, PeerToken,
};
use dfs_chunkserver::core::{Core, ReadTicket};
use dfs_chunkserver::exec::{self, Context};
use dfs_chunkserver::store::{Expect, Label, Mhwm, ReadBlocks, Store, StoreConfig, StoreError, Stored};
use dfs_disk::Disk;
use dfs_proto::chunk::{
    Committed, CopyRange, ForwardKind, ForwardSync, Member, ReadRequest, Synced, entries_from_bytes,
    flag_durable, is_durable,
};
use dfs_proto::conn::Role;
use dfs_proto::control::CopyReport;
use dfs_proto::frame::Outgoing;
use dfs_proto::header::{Header, Words};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, DiskId, Generation, OsBootId, PrincipalId, ServerId, ServerNum,
};
use dfs_proto::request::{Op, Request};
use dfs_proto::security::Trust;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_sim_disk::{Call, SimDisk};

use super::fabric::{CallEnd, CallRef, ConnRef, Fabric, Links, Node, NodeEvent, Origin};
use super::geometry::Geometry;
use super::world::DISK_BYTES;
use disks::{OpenDisk, Partition};
use master_link::MasterLink;
use mirror::{Answer, Awaited, Mirror};
use oracle::Oracle;

/// The deadline of one call to another server.
const PEER_DEADLINE_US: u64 = 2_000_000;
/// The deadline of a call that makes a learner fetch from the members.
const PULL_DEADLINE_US: u64 = 8_000_000;
/// The simulated time that a store takes for a second.
const MAINTENANCE_ROUND_US: u64 = 200_000;

/// A server's fixed settings.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub num: u16,
    pub cluster: ClusterId,
    pub geometry: Geometry,
    /// It mirrors the log when the master orders that.
    pub mirrors: bool,
    pub two_disks: bool,
}

/// A chunk server's machine, which outlives its processes.
#[derive(Debug)]
pub struct Server {
    setup: Setup,
    node: Node,
    id: ServerId,
    disk: SimDisk,
    os_boot: OsBootId,
    running: Option<Box<Running>>,
}

#[derive(Debug)]
struct Running {
    node: Node,
    origin: Origin,
    core: Core,
    disks: Vec<OpenDisk>,
    /// Syncs of its disk fail.
    failing: bool,
    /// Its disk hangs until this time.
    hangs_until: u64,
    context: Context,
    server: ServerId,
    cluster: ClusterId,
    boot: BootId,
    master: MasterLink,
    mirror: Option<Mirror>,
    /// The security settings that the leader last sent to this process.
    trust: Trust,
    peers: Links,
    peer_calls: BTreeMap<CallRef, PeerCall>,
    /// Copies whose sources are being read, with the client that asked.
    copies: BTreeMap<CallRef, (CallToken, CopyRange, Option<PrincipalId>)>,
    /// Requests whose replies are pending.
    calls: BTreeMap<CallToken, (ConnRef, Header)>,
    next: u64,
    reads: BTreeMap<CallToken, ReadRequest>,
    todo: BTreeMap<u64, Todo>,
    /// The time of the core's next wakeup.
    wake: Option<Micros>,
    oracle: Oracle,
}

/// The action of a timer.
#[derive(Debug)]
enum Todo {
    Disk(DiskTask),
    DiskDone(DiskToken, DiskDone),
    Read(CallToken, ReadTicket),
    ReadEnd(CallToken, ReadTicket, Result<ReadBlocks, dfs_chunkserver::core::io::DiskFault>),
    Wake(Micros),
    Heartbeat,
    Redial,
    Maintain,
    Unsettle,
    /// The next part for this registration.
    Inventory(u64),
    Mirror(Awaited),
}

#[derive(Debug)]
enum PeerCall {
    Forward(PeerToken),
    Sync(PeerToken),
}

impl Server {
    /// Creates a server with an empty disk, without starting it.
    ///
    /// # Errors
    /// When the disk cannot be initialized.
    pub fn init(setup: Setup, disk: SimDisk, fabric: &mut Fabric) -> Result<Server, String> {
        let id = ServerId(u128::from(setup.num) + 1);
        if setup.two_disks {
            disk.create_dir_all(disks::SECOND)
                .and_then(|()| disk.sync_dir(""))
                .map_err(|error| error.to_string())?;
        }
        for (at, partition) in (1..).zip(Partition::all(setup, &disk)) {
            let disk = DiskId(0x1000 * at + u128::from(setup.num));
            let label = Label { cluster: setup.cluster, generation: Generation(1), disk, server: id };
            Store::init(&partition, &label).map_err(|error| error.to_string())?;
        }
        // End the initializing process, which releases its lock.
        disk.crash_process();
        let os_boot = OsBootId(u128::from(fabric.rng.bits()));
        Ok(Server { setup, node: Node::Server(setup.num), id, disk, os_boot, running: None })
    }

    #[must_use]
    pub fn node(&self) -> Node {
        self.node
    }

    #[must_use]
    pub fn os_boot(&self) -> OsBootId {
        self.os_boot
    }

    #[must_use]
    pub fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// Returns the store in which the running process has a chunk, for oracles.
    #[must_use]
    pub fn store_of(&self, chunk: ChunkId) -> Option<&Store<Partition>> {
        self.running.as_ref().map(|running| &running.disk_of(chunk).store)
    }

    /// Returns where the running process has a replica's bytes, with paths on [`Server::disk`].
    #[must_use]
    pub fn stored(&self, chunk: ChunkId) -> Option<Result<Stored, StoreError>> {
        let OpenDisk { store, partition, .. } = self.running.as_ref()?.disk_of(chunk);
        Some(store.stored(chunk).map(|stored| Stored {
            head_file: partition.locate(&stored.head_file),
            data_file: partition.locate(&stored.data_file),
            ..stored
        }))
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether the process has handled an event since the last call.
    pub fn take_has_run(&mut self) -> bool {
        self.running.as_mut().is_some_and(|running| std::mem::take(&mut running.oracle.has_run))
    }

    /// Returns what the running process reports of its log mirror.
    #[must_use]
    pub fn mirror_report(&self, fabric: &Fabric) -> Option<CopyReport> {
        self.running.as_ref()?.mirror_report(fabric)
    }

    /// Returns the version at which the server is an active member of a chunk, with or without a lease.
    #[must_use]
    pub fn active_version(&self, chunk: ChunkId) -> Option<ChunkVersion> {
        self.running.as_ref()?.core.serves(chunk)
    }

    /// Returns whether the server has a valid lease by its own clock, and that clock has not been stalled.
    #[must_use]
    pub fn has_lease(&self, fabric: &Fabric) -> bool {
        let requested =
            self.running.as_ref().and_then(|running| running.oracle.lease_sent_at(running.now(fabric)));
        requested.is_some_and(|requested| !fabric.stalled_since(self.node, requested))
    }

    /// Returns the server's number, if it is running and a master has assigned one.
    #[must_use]
    pub fn server_num(&self) -> Option<ServerNum> {
        self.running.as_ref()?.core.server_num()
    }

    /// Returns the server's number, and the replicas that it has deleted since the last call.
    pub fn take_trashed(&mut self) -> Option<(ServerNum, Vec<ChunkId>)> {
        let running = self.running.as_mut()?;
        Some((running.core.server_num()?, std::mem::take(&mut running.oracle.trashed)))
    }

    /// Returns whether the disk has failed replicas or a sync since the last call, which loses unsynced data.
    pub fn lost_replicas(&mut self) -> bool {
        let Some(running) = self.running.as_mut() else { return false };
        let failed = running.stores().map(|store| store.metrics().failed).sum();
        let sync_failed = std::mem::take(&mut running.oracle.sync_failed);
        std::mem::replace(&mut running.oracle.failed, failed) < failed || sync_failed
    }

    /// Makes every sync of the disk fail until the next process starts.
    pub fn fail_syncs(&mut self) {
        self.disk.fail(Call::Sync, "");
        if let Some(running) = &mut self.running {
            running.failing = true;
        }
    }

    /// Makes the disk hang until `until_us`, or until the next process starts.
    pub fn hang_disk(&mut self, until_us: u64) {
        if let Some(running) = &mut self.running {
            running.hangs_until = until_us;
        }
    }

    /// Returns whether a fault has filled the disk.
    #[must_use]
    pub fn is_filled(&self) -> bool {
        self.disk.reopen().space().is_ok_and(|space| space.total < DISK_BYTES)
    }

    /// Returns a disk that was drained or filled to service.
    pub fn settle_disks(&mut self, fabric: &mut Fabric) {
        self.running.iter_mut().for_each(|running| running.settle(fabric));
    }

    /// Restores the disk's full capacity.
    pub fn restore_capacity(&self) {
        self.disk.set_capacity(DISK_BYTES);
    }

    /// Returns whether syncs are set to fail, or one has failed for any process since the machine booted.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.failing || running.stores().any(Store::suspect))
    }

    /// Returns whether an injected crash has stopped the disk under the running process.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.running.is_some() && self.disk.stopped()
    }

    /// Opens the disk and starts the process.
    ///
    /// # Errors
    /// When the store rejects the disk.
    pub fn start(&mut self, fabric: &mut Fabric) -> Result<(), String> {
        let clock = match fabric.has_kernel(self.node) {
            true => fabric.clock(self.node),
            false => fabric.new_clock(),
        };
        let expect = Expect { cluster: self.setup.cluster, server: Some(self.id), os_boot: self.os_boot };
        let Geometry { chunk_size, pack_limit, pack_size, .. } = self.setup.geometry;
        let config = StoreConfig { chunk_size, pack_limit, pack_size, ..StoreConfig::default() };
        let (mut disks, mut setups, mut found) = (Vec::new(), Vec::new(), Vec::new());
        for (ix, partition) in (0..).map(DiskIx).zip(Partition::all(self.setup, &self.disk.reopen())) {
            let (store, opened) = Store::open(partition.clone(), expect, config)
                .map_err(|error| format!("{}: {error}", self.num()))?;
            let free_bytes = store.space().map_err(|error| error.to_string())?.free;
            let scrub = exec::scrub_mark(&store, fabric.now_us() / 1_000_000);
            setups.push(DiskSetup { id: store.label().disk, free_bytes, reflinks: true, scrub });
            found.extend(exec::found(&opened, ix, self.os_boot));
            disks.push(OpenDisk::new(ix, partition, store));
        }
        fabric.start(self.node, clock);
        let marks = disks.iter().map(|disk| disk.store.mhwm()).fold(Mhwm::default(), Mhwm::raised_to);
        let boot = BootId(fabric.rng.bits());
        let (generation, max_term, max_index) = (marks.generation, marks.max_term, marks.max_meta_index);
        let identity = Identity { boot, generation, max_term, max_index };
        let mut core = Core::new(identity, setups, found);
        core.set_recent_max(self.setup.geometry.recent_replicas);
        let origin = Origin {
            node: self.node,
            role: Role::ChunkServer,
            name: self.num(),
            server: None,
            boot: Some(boot),
        };
        self.running = Some(Box::new(Running {
            node: self.node,
            origin,
            core,
            disks,
            failing: false,
            hangs_until: 0,
            context: Context { os_boot: self.os_boot, now_s: fabric.now_us() / 1_000_000 },
            server: self.id,
            cluster: self.setup.cluster,
            boot,
            master: MasterLink::new(self.setup.geometry.inventory_part),
            mirror: self.setup.mirrors.then(|| Mirror::open(self.setup, &self.disk, fabric)),
            trust: Trust::default(),
            peers: Links::default(),
            peer_calls: BTreeMap::new(),
            copies: BTreeMap::new(),
            calls: BTreeMap::new(),
            next: 0,
            reads: BTreeMap::new(),
            todo: BTreeMap::new(),
            wake: None,
            oracle: Oracle::default(),
        }));
        if let Some(running) = &mut self.running {
            running.check_disks(fabric);
            running.measure(fabric);
            running.maintain(fabric);
            running.dial_master(fabric);
            running.unsettle(fabric);
        }
        Ok(())
    }

    fn num(&self) -> String {
        format!("server-{}", self.setup.num)
    }

    /// Kills the process, or cuts its power.
    pub fn stop(&mut self, fabric: &mut Fabric, power: bool) {
        let report = self.mirror_report(fabric);
        fabric.stop(self.node, !power);
        self.running = None;
        if power {
            self.disk.power_cut();
            self.os_boot = OsBootId(u128::from(fabric.rng.bits()));
        } else {
            self.disk.crash_process();
        }
        if let Some(report) = report {
            fabric.mirrors.judged.checked_stopped += 1;
            if let Err(why) = fabric.mirrors.check(&self.disk, &report) {
                fabric.broken = Some(("mirror", format!("{:?} has stopped: {why:#}", self.node)));
            }
        }
    }

    /// Replaces the disk of the stopped server with an earlier image of it.
    pub fn restore(&mut self, image: SimDisk) {
        image.crash_process();
        self.disk = image;
    }

    /// Handles an event.
    pub fn handle_event(&mut self, fabric: &mut Fabric, what: NodeEvent) {
        let Some(running) = &mut self.running else { return };
        running.oracle.has_run = true;
        let mirror_awaits = |event| running.mirror.as_ref().is_some_and(|mirror| mirror.awaits(event));
        match what {
            NodeEvent::Opened { conn, .. } => fabric.welcome(self.node, conn),
            NodeEvent::Dialled { dial, conn, .. } if mirror_awaits(Awaited::Dial(dial)) => {
                running.answer_mirror(fabric, Awaited::Dial(dial), Answer::Dialled(conn));
            }
            NodeEvent::CallEnded { call, end } if mirror_awaits(Awaited::Call(call)) => {
                running.answer_mirror(fabric, Awaited::Call(call), Answer::Call(end));
            }
            NodeEvent::Dialled { dial, conn, refused } => {
                if !running.master_dialled(fabric, dial, conn) {
                    running.peers.dialled(fabric, self.node, dial, conn, refused);
                }
            }
            NodeEvent::Frame { conn, frame } => running.request(fabric, conn, frame),
            NodeEvent::CallEnded { call, end } => running.on_call_end(fabric, call, end),
            NodeEvent::Closed { conn } => {
                running.peers.closed(conn);
                running.master_closed(fabric, conn);
                running.calls.retain(|_, (of, _)| *of != conn);
            }
            NodeEvent::Timer(number) => {
                if let Some(todo) = running.todo.remove(&number) {
                    running.due(fabric, todo);
                }
            }
        }
    }
}

impl Running {
    fn now(&self, fabric: &Fabric) -> Micros {
        fabric.clock_of(self.node)
    }

    fn later(&mut self, fabric: &mut Fabric, delay_us: u64, todo: Todo) {
        self.next += 1;
        self.todo.insert(self.next, todo);
        fabric.timer(self.node, delay_us, self.next);
    }

    fn step(&mut self, fabric: &mut Fabric, input: Input) {
        let now = self.now(fabric);
        let mut effects = Vec::new();
        let unpackings = self.core.unpackings();
        self.core.step(now, input, &mut effects);
        fabric.unpackings += self.core.unpackings() - unpackings;
        for effect in effects {
            self.perform(fabric, effect);
        }
        if let Some(at) = self.core.next_wake()
            && self.wake.is_none_or(|wake| at < wake)
        {
            self.wake = Some(at);
            let delay = fabric.clock(self.node).until(at, fabric.now_us());
            self.later(fabric, delay, Todo::Wake(at));
        }
    }

    /// Runs a step of the store's background work. Its clock runs fast, so that packs age and compact within a run.
    fn maintain(&mut self, fabric: &mut Fabric) {
        // As in the real server, a failed step is retried.
        let round = fabric.now_us() / MAINTENANCE_ROUND_US;
        let has_more = self.stores().filter(|store| store.maintain(round).unwrap_or(false)).count() > 0;
        let suspects: Vec<_> = self.stores().flat_map(Store::take_suspects).collect();
        if !suspects.is_empty() {
            self.step(fabric, Input::Suspects(suspects));
        }
        self.check_disks(fabric);
        let delay = fabric.between(1_000, if has_more { 20_000 } else { 2 * MAINTENANCE_ROUND_US });
        self.later(fabric, delay, Todo::Maintain);
    }

    fn due(&mut self, fabric: &mut Fabric, todo: Todo) {
        if matches!(todo, Todo::Disk(_) | Todo::Read(..) | Todo::Maintain | Todo::Mirror(Awaited::Disk))
            && fabric.now_us() < self.hangs_until
        {
            // Poll in short steps, because healing may end the hang early.
            fabric.hang_polls += 1;
            let delay = fabric.between(1_000, 100_000);
            return self.later(fabric, delay, todo);
        }
        match todo {
            Todo::Disk(task) => {
                let execute = |store| exec::execute(store, self.context, &task.op);
                let done = self.store(task.disk).map_or(DiskDone::Failed(DiskFault::Missing), execute);
                self.corrupt_seed(fabric, &task, &done);
                fabric.disk_moves +=
                    u64::from(matches!((&task.op, &done), (DiskOp::Import(_), DiskDone::Done)));
                // A stale file on the other disk is deleted when a backfill has replaced it.
                if let (DiskOp::Trash { chunk, .. }, DiskDone::Done) = (&task.op, &done)
                    && self.core.disk_of(*chunk).is_none_or(|disk| disk == task.disk)
                {
                    self.oracle.trashed.push(*chunk);
                }
                if let DiskDone::Synced(results) = &done {
                    self.oracle.sync_failed |= results.contains(&Err(DiskFault::Io));
                }
                let delay = if fabric.rng.coin() { 0 } else { fabric.between(1, 500) };
                self.later(fabric, delay, Todo::DiskDone(task.token, done));
            }
            Todo::DiskDone(token, done) => {
                self.check_disks(fabric);
                self.step(fabric, Input::Disk { token, done });
            }
            Todo::Read(call, ticket) => self.read_disk(fabric, call, ticket),
            Todo::ReadEnd(call, ticket, read) => self.end_read(fabric, call, &ticket, read),
            // An earlier wakeup has replaced this one. Acting on both would multiply the timers.
            Todo::Wake(at) if self.wake != Some(at) => {}
            Todo::Wake(_) => {
                self.wake = None;
                self.step(fabric, Input::Tick);
            }
            Todo::Heartbeat => self.heartbeat(fabric),
            Todo::Inventory(registration) => self.send_inventory_part(fabric, registration),
            Todo::Maintain => self.maintain(fabric),
            Todo::Unsettle => self.unsettle(fabric),
            Todo::Mirror(event) => self.answer_mirror(fabric, event, Answer::Due),
            Todo::Redial => self.dial_master(fabric),
        }
    }

    fn perform(&mut self, fabric: &mut Fabric, effect: Effect) {
        match effect {
            Effect::Disk(task) => {
                let delay = disk_delay_us(fabric);
                self.later(fabric, delay, Todo::Disk(task));
            }
            Effect::Forward { to, token, meta, payload, durable } => {
                let words = Words { word0: meta.chunk.0, ..Words::default() };
                let out =
                    Outgoing::new(Op::Forward).with_words(words).with_meta(Bytes::from(meta.to_bytes()));
                let limit = if meta.kind == ForwardKind::Pull { PULL_DEADLINE_US } else { PEER_DEADLINE_US };
                let out = flag_durable(out.with_payload(payload), durable);
                self.call_peer(fabric, to, out, PeerCall::Forward(token), limit);
            }
            Effect::ForwardSync { to, token, chunks, digest } => {
                // This driver carries the digest, and the request for it, in the frame's words.
                let words = Words { word2: u32::from(digest), ..Words::default() };
                let out = encoded(&ForwardSync { chunks }).with_words(words);
                self.call_peer(fabric, to, out, PeerCall::Sync(token), PEER_DEADLINE_US);
            }
            Effect::Committed { to, chunks } => {
                if let Some(node) = fabric.server_of(to.server) {
                    self.peers.notify(fabric, &self.origin, node, encoded(&Committed { chunks }));
                }
            }
            Effect::RequestRepair { to, request: ask } => {
                if let Some(node) = fabric.server_of(to.server) {
                    self.peers.notify(fabric, &self.origin, node, encoded(&ask));
                }
            }
            Effect::Reply { call, reply } => self.reply(fabric, call, reply),
            Effect::RetryRead { call } => {
                if let Some(request) = self.reads.get(&call).copied() {
                    self.begin_read(fabric, call, request);
                }
            }
            Effect::Trouble(report) => self.report_to_master(fabric, encoded(&report)),
            Effect::LearnerReady(ready) => self.learner_ready(fabric, ready),
            Effect::Reregister => self.register(fabric),
        }
    }

    fn call_peer(&mut self, fabric: &mut Fabric, to: Member, out: Outgoing, what: PeerCall, limit_us: u64) {
        let Some(node) = fabric.server_of(to.server) else {
            let token = match what {
                PeerCall::Forward(token) | PeerCall::Sync(token) => token,
            };
            self.step(fabric, Input::Peer { token, reply: PeerReply::Unresponsive });
            return;
        };
        let call = self.peers.call(fabric, &self.origin, node, out, limit_us);
        if matches!(what, PeerCall::Forward(_)) {
            fabric.allow_slow_reply(call, PULL_DEADLINE_US);
        }
        self.peer_calls.insert(call, what);
    }

    fn on_call_end(&mut self, fabric: &mut Fabric, call: CallRef, end: CallEnd) {
        if let Some((token, copy, holder)) = self.copies.remove(&call) {
            return self.on_source_reply(fabric, token, (&copy, holder), end);
        }
        let Some(what) = self.peer_calls.remove(&call) else {
            self.on_master_reply(fabric, call, end);
            return;
        };
        let (token, answer) = match (what, end) {
            (PeerCall::Forward(token), CallEnd::Reply(frame)) => (
                token,
                match frame.header.status {
                    Status::Ok if !frame.meta.is_empty() => repair_data_of(&frame),
                    Status::Ok if !frame.payload.is_empty() => PeerReply::Compared(frame.payload),
                    Status::Ok if is_durable(&frame.header) => PeerReply::Durable,
                    Status::Ok => PeerReply::Ok,
                    status => PeerReply::Refused(status),
                },
            ),
            (PeerCall::Sync(token), CallEnd::Reply(frame)) => (token, synced(&frame)),
            (PeerCall::Forward(token) | PeerCall::Sync(token), CallEnd::Unreachable { dead: true }) => {
                (token, PeerReply::Dead)
            }
            (
                PeerCall::Forward(token) | PeerCall::Sync(token),
                CallEnd::Deadline | CallEnd::Closed | CallEnd::Unreachable { dead: false },
            ) => (token, PeerReply::Unresponsive),
        };
        self.step(fabric, Input::Peer { token, reply: answer });
    }
}

/// Decodes a member's repair data. A malformed reply counts as a refusal.
fn repair_data_of(frame: &dfs_proto::frame::Frame) -> PeerReply {
    match entries_from_bytes(&frame.meta, frame.payload.len()) {
        Some(entries) => PeerReply::RepairData { entries, data: frame.payload.clone() },
        None => PeerReply::Refused(Status::Malformed),
    }
}

fn synced(frame: &dfs_proto::frame::Frame) -> PeerReply {
    if frame.header.status != Status::Ok {
        return PeerReply::Refused(frame.header.status);
    }
    let Ok(Synced { results }) = frame.decode() else { return PeerReply::Refused(Status::Malformed) };
    let words = frame.header.words;
    let digest = (words.word2 == 1).then(|| u128::from(words.word0) << 64 | u128::from(words.word1));
    PeerReply::Synced { results, digest }
}

/// Encodes a request. This process's own messages always encode.
fn encoded<R: Request>(request: &R) -> Outgoing {
    Outgoing::request(request).expect("a message of our own encodes")
}

/// Draws a disk latency: usually a cache hit, sometimes a seek, and rarely a stall.
fn disk_delay_us(fabric: &mut Fabric) -> u64 {
    match fabric.rng.below(400) {
        0 => fabric.between(20_000, 400_000),
        1..40 => fabric.between(1_000, 15_000),
        _ => fabric.between(10, 300),
    }
}
