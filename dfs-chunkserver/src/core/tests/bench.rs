//! The test bench: cores, their stores, and the message queue between them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use dfs_proto::checksum::crc32c;
use dfs_proto::chunk::{Capability, ForwardKind, Member, Range, ReadRequest, Rights, SyncChunk, WriteMeta};
use dfs_proto::control::{
    ActiveConfig, AddLearner, Apply, Fence, FenceAnswer, FenceChunk, HeartbeatReply, LearnerReady, OpRecord,
    Registered, ReportTrouble, ServerEvent, Zero,
};
use dfs_proto::ids::{
    BootId, ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, Ino, KeyId, LogIndex, OpId,
    OpenNum, OsBootId, Seq, ServerId, ServerNum, SessionId, SizeEpoch, Term,
};
use dfs_proto::key::IssuedKey;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize, MasterMs, Micros};
use dfs_sim_disk::SimDisk;

use crate::core::data::primary::COMMIT_DELAY_US;
use crate::core::io::{
    CallToken, DiskIx, DiskSetup, DiskTask, Effect, Identity, Input, PeerReply, PeerToken, Reply,
};
use crate::core::{Core, ReadEnd, ReadStart};
use crate::exec::{self, Context};
use crate::store::{Expect, Label, ReadMode, Store, StoreConfig};

pub(crate) const CHUNK: ChunkId = ChunkId(7);
pub(crate) const CHUNK_SIZE: u32 = 64 << 10;
pub(crate) const TERM: Term = Term(1);
const CLUSTER: ClusterId = ClusterId(1);
const LEASE_MS: u64 = 6_000;
const CONTEXT: Context = Context { os_boot: OsBootId(5), now_s: 0 };

pub(crate) struct Node {
    pub(crate) core: Core,
    pub(crate) store: Store<SimDisk>,
    pub(crate) disk: SimDisk,
    /// The store on its disk in [`Bench::second_disks`].
    pub(crate) second: Option<Store<SimDisk>>,
    pub(crate) boot: BootId,
    events: u64,
    reported_read_only: bool,
}

impl Node {
    fn store_on(&self, disk: DiskIx) -> &Store<SimDisk> {
        self.second.as_ref().filter(|_| disk == DiskIx(1)).unwrap_or(&self.store)
    }
}

/// A message or disk operation in flight.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    Disk {
        on: ServerNum,
        task: DiskTask,
    },
    /// A request between servers. `input` is its form at the receiver.
    Peer {
        from: ServerNum,
        to: Member,
        token: PeerToken,
        input: Input,
    },
    Committed {
        to: Member,
        input: Input,
    },
    Reply {
        to: ServerNum,
        token: PeerToken,
        reply: PeerReply,
    },
}

pub(crate) struct Bench {
    chunk_size: ChunkSize,
    pack_limit: u32,
    pub(crate) now: Micros,
    pub(crate) nodes: BTreeMap<ServerNum, Node>,
    pub(crate) second_disks: BTreeMap<ServerNum, SimDisk>,
    queue: VecDeque<Packet>,
    pub(crate) held: Vec<Packet>,
    hold: Option<fn(&Packet) -> bool>,
    /// Servers that are partitioned from all others.
    pub(crate) partitioned: Vec<ServerNum>,
    next_call: u64,
    /// The sender of each peer request that is being served.
    calls: BTreeMap<CallToken, (ServerNum, PeerToken)>,
    pub(crate) replies: BTreeMap<CallToken, Reply>,
    /// The file's size epoch, as the master would have it.
    size_epoch: SizeEpoch,
    pub(crate) retry_reads: Vec<CallToken>,
    pub(crate) troubles: Vec<(ServerNum, ReportTrouble)>,
    pub(crate) learners: Vec<LearnerReady>,
    /// Sent in registration replies. Capabilities that expire by then predate the registration.
    pub(crate) given_since: MasterMs,
    /// Bytes that primaries sent to learners.
    pub(crate) pushed: usize,
    /// Bytes that learners fetched.
    pub(crate) pulled: usize,
    /// Bytes of checksums that primaries sent for comparison.
    pub(crate) compared: usize,
}

/// Returns the key that all servers share here. Other tests check that each has its own.
pub(crate) fn key() -> IssuedKey {
    IssuedKey::derive(&[3; 16], ServerNum(1), KeyId(1))
}

pub(crate) fn sealed(cap: Capability) -> Capability {
    cap.sealed(key().seal(&cap))
}

pub(crate) fn active(version: u32, config: u32, members: Vec<Member>) -> ActiveConfig {
    ActiveConfig {
        coded: false,
        disputed: dfs_proto::contents::BlockSet::default(),
        chunk: CHUNK,
        version: ChunkVersion(version),
        config: ConfigNum(config),
        open_num: OpenNum(1),
        size_epoch: SizeEpoch(0),
        members,
        ino: Ino(2),
        index: ChunkIndex(0),
        ops: Vec::new(),
        seq: Seq(0),
        closed: false,
        goal: 0,
        lossy: ChunkVersion(0),
    }
}

pub(crate) fn num(n: u16) -> ServerNum {
    ServerNum(n)
}

impl Bench {
    /// Creates `n` registered servers with leases, numbered from 1.
    pub(crate) fn new(n: u16) -> Bench {
        Bench::with_chunks_of(CHUNK_SIZE, n)
    }

    pub(crate) fn with_chunks_of(chunk_size: u32, n: u16) -> Bench {
        Bench::with_store(chunk_size, 0, n)
    }

    /// Like [`Bench::new`], but the stores pack small replicas.
    pub(crate) fn with_packs(n: u16) -> Bench {
        Bench::with_store(CHUNK_SIZE, StoreConfig::default().pack_limit, n)
    }

    fn with_store(chunk_size: u32, pack_limit: u32, n: u16) -> Bench {
        let mut bench = Bench {
            pack_limit,
            chunk_size: ChunkSize::try_from(chunk_size).unwrap(),
            now: Micros(1_000_000),
            nodes: BTreeMap::new(),
            second_disks: BTreeMap::new(),
            queue: VecDeque::new(),
            held: Vec::new(),
            hold: None,
            partitioned: Vec::new(),
            next_call: 0,
            calls: BTreeMap::new(),
            replies: BTreeMap::new(),
            size_epoch: SizeEpoch(0),
            retry_reads: Vec::new(),
            troubles: Vec::new(),
            learners: Vec::new(),
            given_since: MasterMs(0),
            pushed: 0,
            pulled: 0,
            compared: 0,
        };
        for n in 1..=n {
            bench.start(num(n), SimDisk::new(u64::from(n), 1 << 30), BootId(u64::from(n) * 100), true);
        }
        bench
    }

    fn start(&mut self, server: ServerNum, disk: SimDisk, boot: BootId, fresh: bool) {
        let label = Label {
            cluster: CLUSTER,
            generation: Generation(1),
            disk: DiskId(u128::from(server.0)),
            server: ServerId(u128::from(server.0)),
        };
        if fresh {
            Store::init(&disk, &label).unwrap();
        }
        let config = StoreConfig {
            chunk_size: self.chunk_size,
            open_files: 100,
            pack_limit: self.pack_limit,
            ..StoreConfig::default()
        };
        let expect = Expect { cluster: CLUSTER, server: None, os_boot: CONTEXT.os_boot };
        let (store, opened) = Store::open(disk.clone(), expect, config).unwrap();
        let mut found = exec::found(&opened, DiskIx(0), CONTEXT.os_boot);
        let second = self.second_disks.get(&server).map(|disk| {
            let (store, opened) = Store::open(disk.reopen(), expect, config).unwrap();
            found.extend(exec::found(&opened, DiskIx(1), CONTEXT.os_boot));
            store
        });
        let identity =
            Identity { boot, generation: Generation(1), max_term: Term(0), max_index: LogIndex(0) };
        let scrub = exec::scrub_mark(&store, CONTEXT.now_s);
        let setup = DiskSetup { id: label.disk, free_bytes: 1 << 30, reflinks: true, scrub };
        let mut core = Core::new(identity, vec![setup; 1 + second.iter().len()], found);
        core.set_recent_max(0);
        self.nodes
            .insert(server, Node { core, store, disk, second, boot, events: 0, reported_read_only: false });
        self.register(server);
        self.beat(server);
    }

    /// Restarts every server with a second, empty disk.
    pub(crate) fn with_second_disks(mut self) -> Bench {
        for server in self.nodes.keys().copied().collect::<Vec<_>>() {
            let disk = SimDisk::new(100 + u64::from(server.0), 1 << 30);
            Store::init(&disk, &Label { disk: DiskId(100), ..*self.nodes[&server].store.label() }).unwrap();
            self.second_disks.insert(server, disk);
            self.restart(server);
        }
        self
    }

    /// Kills the process and starts another on the same disks.
    pub(crate) fn restart(&mut self, server: ServerNum) {
        let old = self.nodes.remove(&server).unwrap();
        old.disk.crash_process();
        self.second_disks.get(&server).into_iter().for_each(SimDisk::crash_process);
        let (disk, boot) = (old.disk.reopen(), BootId(old.boot.0 + 1));
        drop(old);
        self.queue.retain(|packet| !matches!(packet, Packet::Disk { on, .. } if *on == server));
        self.start(server, disk, boot, false);
    }

    pub(crate) fn register(&mut self, server: ServerNum) {
        let body = Registered {
            num: server,
            cluster: CLUSTER,
            generation: Generation(1),
            term: TERM,
            chunk_size: self.chunk_size,
            lease_ms: LEASE_MS,
            heartbeat_ms: 1000,
            key: key(),
            given_since: self.given_since,
            continued: false,
        };
        self.nodes.get_mut(&server).unwrap().events = 0;
        self.step(server, Input::Registered(body));
    }

    /// Delivers a heartbeat reply that grants a lease.
    pub(crate) fn beat(&mut self, server: ServerNum) {
        let body = HeartbeatReply {
            t_send: self.now,
            granted: true,
            term: TERM,
            now: MasterMs(self.now.as_ms()),
            durable: LogIndex(1),
            events: Vec::new(),
            key: None,
            mirror: dfs_proto::control::MirrorOrder::Update,
            mirror_list: None,
            disks: dfs_proto::control::DiskOrders::default(),
        };
        self.step(server, Input::Heartbeat(body));
    }

    pub(crate) fn member(&self, n: u16) -> Member {
        Member { server: num(n), boot: self.nodes[&num(n)].boot }
    }

    pub(crate) fn members(&self, list: &[u16]) -> Vec<Member> {
        list.iter().map(|n| self.member(*n)).collect()
    }

    pub(crate) fn cap(&self, version: u32, config: u32) -> Capability {
        Capability {
            chunk: CHUNK,
            session: SessionId(1),
            ino: Ino(2),
            index: ChunkIndex(0),
            expires: MasterMs(self.now.as_ms() + 30_000),
            version: ChunkVersion(version),
            config: ConfigNum(config),
            open_num: OpenNum(1),
            size_epoch: SizeEpoch(0),
            rights: Rights { read: true, write: true },
            key: KeyId(0),
            mac: [0; 16],
        }
    }

    fn call(&mut self) -> CallToken {
        self.next_call += 1;
        CallToken(self.next_call)
    }

    /// Sends a request, and runs the bench until it is idle.
    pub(crate) fn request(&mut self, server: u16, input: impl FnOnce(CallToken) -> Input) -> CallToken {
        let call = self.call();
        self.step(num(server), input(call));
        self.run();
        call
    }

    /// Fills a range with one byte value, under op id `op`.
    pub(crate) fn write(&mut self, at: u16, cap: Capability, op: u64, range: Range, byte: u8) -> CallToken {
        self.write_new(at, cap, op, range, byte, Vec::new())
    }

    pub(crate) fn write_new(
        &mut self,
        at: u16,
        cap: Capability,
        op: u64,
        range: Range,
        byte: u8,
        create: Vec<Member>,
    ) -> CallToken {
        let (meta, payload) = write_of(cap, op, range, byte, create);
        self.request(at, |call| Input::Write { call, meta, payload, durable: None })
    }

    /// Zeroes a range, under op id `op`.
    pub(crate) fn punch(&mut self, at: u16, cap: Capability, op: u64, range: Range) -> CallToken {
        let meta = WriteMeta {
            capability: sealed(cap),
            op: OpId(op),
            done: OpId(op.saturating_sub(8).max(1)),
            ranges: vec![range],
            crcs: Vec::new(),
            zeros: true,
            create: Vec::new(),
            note: None,
        };
        self.request(at, |call| Input::Write { call, meta, payload: Bytes::new(), durable: None })
    }

    /// Sends the first write of a chunk with these members.
    pub(crate) fn create(&mut self, members: &[u16]) {
        let create = self.members(members);
        let call =
            self.write_new(members[0], self.cap(1, 1), 1, Range { offset: 0, len: CHUNK_SIZE }, 1, create);
        assert_eq!(self.replies[&call], Reply::Written { chunk: CHUNK, seq: Seq(1), truncated: None });
    }

    pub(crate) fn sync(&mut self, at: u16, cap: Capability) -> CallToken {
        let chunks = vec![SyncChunk { capability: sealed(cap), since: cap.version }];
        self.request(at, |call| Input::Sync { call, chunks })
    }

    pub(crate) fn fence(&mut self, at: u16, version: u32) -> Option<FenceAnswer> {
        let chunks = vec![FenceChunk { chunk: CHUNK, version: ChunkVersion(version) }];
        let call = self.request(at, |call| Input::Fence { call, body: Fence { term: TERM, chunks } });
        match self.replies.get(&call) {
            Some(Reply::Fenced(fenced)) => Some(fenced.answers[0].clone()),
            Some(other) => panic!("{other:?}"),
            None => None,
        }
    }

    pub(crate) fn active(&mut self, to: &[u16], version: u32, config: u32, members: Vec<Member>) {
        self.active_with(to, version, config, members, Vec::new(), Seq(0));
    }

    /// Confirms the chunk as finalized, in its first configuration.
    pub(crate) fn confirm_finalized(&mut self, to: &[u16], members: Vec<Member>) {
        let body = ActiveConfig { closed: true, ..active(1, 1, members) };
        for n in to {
            self.event(*n, ServerEvent::Active(body.clone()));
        }
    }

    pub(crate) fn active_with(
        &mut self,
        to: &[u16],
        version: u32,
        config: u32,
        members: Vec<Member>,
        ops: Vec<OpRecord>,
        seq: Seq,
    ) {
        let body = ActiveConfig { ops, seq, size_epoch: self.size_epoch, ..active(version, config, members) };
        for n in to {
            self.event(*n, ServerEvent::Active(body.clone()));
        }
    }

    pub(crate) fn event(&mut self, to: u16, event: ServerEvent) {
        let node = self.nodes.get_mut(&num(to)).unwrap();
        node.events += 1;
        let events = vec![(node.events, event)];
        let applied = node.events;
        let call = self.request(to, |call| Input::Apply { call, body: Apply { term: TERM, events } });
        assert_eq!(self.replies[&call], Reply::Applied { applied });
    }

    pub(crate) fn add_learner(&mut self, at: u16, version: u32, config: u32, learner: u16) {
        self.add_learner_after(at, (version, config), learner, None);
    }

    pub(crate) fn add_learner_after(
        &mut self,
        at: u16,
        (version, config): (u32, u32),
        learner: u16,
        upstream: Option<u16>,
    ) {
        let body = AddLearner {
            seed: None,
            upstream: upstream.map(num),
            term: TERM,
            chunk: CHUNK,
            version: ChunkVersion(version),
            config: ConfigNum(config),
            learner: self.member(learner),
            lane: None,
        };
        let call = self.request(at, |call| Input::AddLearner { call, body });
        assert_eq!(self.replies[&call], Reply::Done);
    }

    pub(crate) fn zero(&mut self, at: u16, offset: u32, epoch: u32) -> CallToken {
        self.size_epoch = self.size_epoch.max(SizeEpoch(epoch));
        let body = Zero {
            term: TERM,
            chunk: CHUNK,
            version: ChunkVersion(1),
            config: ConfigNum(1),
            open_num: OpenNum(1),
            offset,
            size_epoch: SizeEpoch(epoch),
        };
        self.request(at, |call| Input::Zero { call, body })
    }

    /// Reads a block with both checks, and returns its first byte.
    pub(crate) fn read(&mut self, at: u16, cap: Capability, block: u32) -> Result<u8, Status> {
        let request = read_of(cap, block);
        let now = self.now;
        let node = self.nodes.get_mut(&num(at)).unwrap();
        match node.core.begin_read(now, &request) {
            ReadStart::Refused(status) => Err(status),
            ReadStart::Nothing(_) => Ok(0),
            ReadStart::Wait => Err(Status::Busy),
            ReadStart::Go(ticket) => {
                let Range { offset, len } = ticket.range;
                let blocks = node.store_on(ticket.disk).read(ticket.chunk, offset, len, ReadMode::MayBlock);
                let result = blocks.as_ref().map(|_| ()).map_err(exec::fault_of);
                let mut effects = Vec::new();
                let end = node.core.end_read(now, &ticket, result, &mut effects);
                effects.into_iter().for_each(|effect| self.effect(num(at), effect));
                match end {
                    ReadEnd::Send(_) => Ok(blocks.unwrap().data.first().copied().unwrap_or(0)),
                    ReadEnd::Retry => Err(Status::Overloaded),
                    ReadEnd::Refused(status) => Err(status),
                }
            }
        }
    }

    /// Holds back all further packets that match.
    pub(crate) fn hold(&mut self, what: fn(&Packet) -> bool) {
        self.hold = Some(what);
    }

    /// Delivers the held packets, and stops holding.
    pub(crate) fn release(&mut self) {
        self.hold = None;
        let held = std::mem::take(&mut self.held);
        self.queue.extend(held);
        self.run();
    }

    /// Delivers the packets that are held now, and holds the next ones. Returns whether there were any.
    pub(crate) fn advance(&mut self) -> bool {
        let held = std::mem::take(&mut self.held);
        let has_any = !held.is_empty();
        held.into_iter().for_each(|packet| self.deliver(packet));
        self.run();
        has_any
    }

    /// Advances time until the secondaries have received their commit notices.
    pub(crate) fn pass_commits(&mut self) {
        self.pass(COMMIT_DELAY_US.div_ceil(1000), &[]);
    }

    /// Advances time, with heartbeats for the servers in `beating`.
    pub(crate) fn pass(&mut self, ms: u64, beating: &[u16]) {
        for _ in 0..ms {
            self.now = self.now.plus_ms(1);
            if self.now.as_ms().is_multiple_of(1000) {
                beating.iter().for_each(|n| self.beat(num(*n)));
            }
            let due: Vec<ServerNum> = self
                .nodes
                .iter()
                .filter(|(_, node)| node.core.next_wake().is_some_and(|at| at <= self.now))
                .map(|(server, _)| *server)
                .collect();
            due.into_iter().for_each(|server| self.step(server, Input::Tick));
            self.run();
        }
    }

    pub(crate) fn step(&mut self, server: ServerNum, input: Input) {
        let mut effects = Vec::new();
        let now = self.now;
        self.nodes.get_mut(&server).unwrap().core.step(now, input, &mut effects);
        for effect in effects {
            self.effect(server, effect);
        }
    }

    fn effect(&mut self, from: ServerNum, effect: Effect) {
        match effect {
            Effect::Disk(task) => self.queue.push_back(Packet::Disk { on: from, task }),
            Effect::Forward { to, token, meta, payload, durable } => {
                if meta.kind == ForwardKind::Fill {
                    self.pushed += payload.len();
                }
                if meta.kind == ForwardKind::Compare {
                    self.compared += meta.crcs.len() * 4;
                }
                let call = self.peer_call(from, token);
                let input = Input::Forward { call, meta, payload, durable };
                self.queue.push_back(Packet::Peer { from, to, token, input });
            }
            Effect::ForwardSync { to, token, chunks, digest } => {
                let call = self.peer_call(from, token);
                let input = Input::ForwardSync { call, chunks, digest };
                self.queue.push_back(Packet::Peer { from, to, token, input });
            }
            Effect::Committed { to, chunks } => {
                self.queue.push_back(Packet::Committed { to, input: Input::Committed(chunks) });
            }
            Effect::RequestRepair { to, request } => {
                self.queue.push_back(Packet::Committed { to, input: Input::RequestRepair(request) });
            }
            Effect::Reply { call, reply } => self.reply(call, reply),
            Effect::RetryRead { call } => self.retry_reads.push(call),
            Effect::Trouble(report) => self.troubles.push((from, report)),
            Effect::LearnerReady(report) => self.learners.push(report),
            Effect::Reregister => {}
        }
    }

    fn peer_call(&mut self, from: ServerNum, token: PeerToken) -> CallToken {
        let call = self.call();
        self.calls.insert(call, (from, token));
        call
    }

    fn reply(&mut self, call: CallToken, reply: Reply) {
        let Some((to, token)) = self.calls.remove(&call) else {
            assert!(self.replies.insert(call, reply).is_none(), "replied twice");
            return;
        };
        let reply = match reply {
            Reply::Failed(status) => PeerReply::Refused(status),
            Reply::Synced { results, digest } => PeerReply::Synced { results, digest },
            Reply::Compared(bits) => PeerReply::Compared(bits),
            Reply::RepairData { entries, data, .. } => {
                self.pulled += data.len();
                PeerReply::RepairData { entries, data }
            }
            Reply::Durable => PeerReply::Durable,
            _ => PeerReply::Ok,
        };
        self.queue.push_back(Packet::Reply { to, token, reply });
    }

    /// Delivers packets until only held ones remain.
    pub(crate) fn run(&mut self) {
        while let Some(packet) = self.queue.pop_front() {
            if self.hold.is_some_and(|hold| hold(&packet)) {
                self.held.push(packet);
            } else {
                self.deliver(packet);
            }
        }
    }

    pub(crate) fn deliver(&mut self, packet: Packet) {
        match packet {
            Packet::Disk { on, task } => {
                let node = self.nodes.get_mut(&on).unwrap();
                let done = exec::execute(node.store_on(task.disk), CONTEXT, &task.op);
                if node.store.suspect() && !std::mem::replace(&mut node.reported_read_only, true) {
                    self.step(on, Input::DiskReadOnly { disk: DiskIx(0) });
                }
                self.step(on, Input::Disk { token: task.token, done });
            }
            Packet::Peer { from, to, token, input } => {
                if self.partitioned.contains(&from)
                    || self.partitioned.contains(&to.server)
                    || !self.nodes.contains_key(&to.server)
                {
                    self.step(from, Input::Peer { token, reply: PeerReply::Unresponsive });
                } else {
                    self.step(to.server, input);
                }
            }
            Packet::Committed { to, input } => {
                if !self.partitioned.contains(&to.server) {
                    self.step(to.server, input);
                }
            }
            Packet::Reply { to, token, reply } => self.step(to, Input::Peer { token, reply }),
        }
    }

    /// Asserts that these servers' replicas are identical and intact.
    pub(crate) fn assert_equal(&self, servers: &[u16]) {
        let tables: Vec<_> =
            servers.iter().map(|n| self.nodes[&num(*n)].store.table(CHUNK).unwrap()).collect();
        for table in &tables {
            assert_eq!(table, &tables[0]);
        }
        for n in servers {
            assert!(self.nodes[&num(*n)].store.verify(CHUNK).unwrap().bad.is_empty());
            assert!(self.bytes(*n) == self.bytes(servers[0]), "the data on server {n} differs");
        }
    }

    /// Returns the data of a server's replica.
    pub(crate) fn bytes(&self, server: u16) -> Vec<u8> {
        let (store, mut bytes) = (&self.nodes[&num(server)].store, Vec::new());
        for offset in (0..store.extent(CHUNK).unwrap()).step_by(4096) {
            bytes.extend_from_slice(&store.read(CHUNK, offset, 4096, ReadMode::MayBlock).unwrap().data);
            bytes.resize(offset as usize + 4096, 0);
        }
        bytes
    }
}

/// Builds a WRITE that fills a range with one byte value.
pub(crate) fn write_of(
    cap: Capability,
    op: u64,
    range: Range,
    byte: u8,
    create: Vec<Member>,
) -> (WriteMeta, Bytes) {
    let payload = Bytes::from(vec![byte; range.len as usize]);
    let meta = WriteMeta {
        capability: sealed(cap),
        op: OpId(op),
        done: OpId(op.saturating_sub(8).max(1)),
        ranges: vec![range],
        crcs: part_crcs(range, &payload),
        zeros: false,
        create,
        note: None,
    };
    (meta, payload)
}

pub(crate) fn read_of(cap: Capability, block: u32) -> ReadRequest {
    ReadRequest {
        capability: sealed(cap),
        range: Range { offset: block * 4096, len: 4096 },
        at_rest: false,
        is_of_lane: false,
    }
}

fn part_crcs(range: Range, data: &[u8]) -> Vec<u32> {
    let mut crcs = Vec::new();
    let mut at = range.offset;
    while at < range.end() {
        let end = (at / 4096 * 4096 + 4096).min(range.end());
        let (from, to) = ((at - range.offset) as usize, (end - range.offset) as usize);
        crcs.push(crc32c(&data[from..to]).0);
        at = end;
    }
    crcs
}

pub(crate) fn is_forward_to(packet: &Packet, server: u16) -> bool {
    matches!(packet, Packet::Peer { to, .. } if to.server == num(server))
}

pub(crate) fn is_disk_of(packet: &Packet, server: u16) -> bool {
    matches!(packet, Packet::Disk { on, .. } if *on == num(server))
}
