//! One core with its log, servers and clients. Time advances only on request.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use dfs_master::core::state::checkpoint::{CheckpointDecoder, StateCheckpoint};
use dfs_master::core::state::chunks::{ChunkMeta, Members};
use dfs_master::core::state::command::{Command, Record};
use dfs_master::core::{
    After, ConnId, Core, CoreConfig, Effect, Input, LoadSecond, Now, Peer, Recovered, RecoveredCheckpoint,
    ReqId,
};
use dfs_master::wal;
use dfs_master::wal::checkpoint::{BLOCK_MAX, Section};
use dfs_master::wal::entry::{ConfState, HardState, LogEntry, NodeId};
use dfs_proto::chunk::Member;
use dfs_proto::conn::Role;
use dfs_proto::control::{Heartbeat, HeartbeatReply, Inventory, LearnerReady, Registered};
use dfs_proto::header::Words;
use dfs_proto::ids::{
    ChunkId, ClusterId, Handle, Ino, KeyId, LogIndex, OsBootId, RequestId, ServerNum, SessionId, Term,
};
use dfs_proto::meta::{
    Access, Attr, Callback, CalledBack, ChunkPlace, CloseSession, Commit, Create, Created, Creds, KeepAlive,
    MapWrite, Open, OpenClaim, OpenSession, Opened, ResumeSession, SessionOpened, Setattr,
};
use dfs_proto::request::{Op, Request};
use dfs_proto::security::Authn;
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize, Micros, Timespec};

use crate::fake::{FakeServer, encode};

pub(crate) const TICK_MS: u64 = 50;
pub(crate) const RW: Access = Access { read: true, write: true };
pub(crate) const RO: Access = Access { read: true, write: false };

type Blocks = (LogIndex, Term, Vec<Section>, Vec<(u16, Vec<u8>)>);

/// A client with one session.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Client {
    pub(crate) conn: ConnId,
    pub(crate) session: SessionId,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: Status,
    pub(crate) body: Bytes,
    pub(crate) words: Words,
    pub(crate) after: After,
}

pub(crate) struct Cluster {
    pub(crate) config: CoreConfig,
    pub(crate) core: Core,
    pub(crate) now_ms: u64,
    /// The error of the wall clock.
    pub(crate) wall_off_s: i64,
    pub(crate) servers: Vec<FakeServer>,
    pub(crate) clients: Vec<Client>,
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) hard_state: HardState,
    pub(crate) checkpoint: Option<Blocks>,
    pub(crate) notified: Vec<(ConnId, Op, Bytes)>,
    pub(crate) closed: Vec<ConnId>,
    pub(crate) loads: Vec<LoadSecond>,
    pub(crate) audited: Vec<dfs_master::core::state::audit::Audited>,
    /// The test itself begins each turn.
    pub(crate) turns_held: bool,
    /// The sender of the requests of [`Cluster::send`].
    pub(crate) sender: dfs_proto::actor::Sender,
    replies: BTreeMap<(ConnId, ReqId), Reply>,
    inputs: VecDeque<Input>,
    next: u64,
    rids: BTreeMap<SessionId, u64>,
    /// Clients that acknowledge no callback.
    pub(crate) ignoring_callbacks: Vec<ConnId>,
    /// Sessions that send no keep-alives.
    pub(crate) muted: Vec<SessionId>,
    /// Records are written, but not reported as durable.
    pub(crate) syncs_held: bool,
    /// Inserts a tick after every log write.
    pub(crate) ticking: bool,
    /// Records wait for [`Cluster::write_log`].
    pub(crate) log_held: bool,
    /// Checkpoints never finish.
    pub(crate) checkpoints_hang: bool,
    unwritten: VecDeque<Input>,
}

pub(crate) fn set_size(ino: Ino, size: u64) -> Setattr {
    Setattr {
        ino,
        handle: None,
        mode: None,
        uid: None,
        gid: None,
        size: Some(size),
        atime: None,
        mtime: None,
        creds: Creds::default(),
    }
}

/// Returns an empty commit.
pub(crate) fn commit(ino: Ino) -> Commit {
    Commit {
        ino,
        size_epoch: dfs_proto::ids::SizeEpoch(0),
        size_at_least: None,
        mtime: None,
        atime: None,
        synced: Vec::new(),
        durable: false,
        unused: Vec::new(),
        set: None,
        hole: false,
        synced_size: None,
        skips_first: false,
        released: Vec::new(),
    }
}

/// Returns a resume request that claims nothing and has seen no record.
pub(crate) fn resume_of(session: SessionId) -> ResumeSession {
    ResumeSession {
        session,
        seen_term: Term(0),
        seen_index: LogIndex(0),
        opens: Vec::new(),
        locks: Vec::new(),
        recover: false,
        promises: true,
        previous: Default::default(),
        name: String::new(),
        os_boot: OsBootId(0),
        known_servers: None,
        part: Default::default(),
    }
}

/// The checkpoint sections that the migration begins. A cluster of 0.3.0 has none of them.
pub(crate) const MIGRATED_SECTIONS: [u16; 5] = [22, 24, 25, 27, 28];

pub(crate) fn now_at(ms: u64) -> Now {
    Now {
        mono: Micros(ms * 1000),
        wall: Timespec { sec: 1_000_000 + i64::try_from(ms / 1000).unwrap(), nsec: 0 },
    }
}

impl Cluster {
    /// Starts a leading master and `servers` servers.
    pub(crate) fn new(servers: usize, goal: u8) -> Cluster {
        Cluster::with(servers, goal, |_| {})
    }

    pub(crate) fn with(servers: usize, goal: u8, change: impl FnOnce(&mut CoreConfig)) -> Cluster {
        let mut config = CoreConfig::new(ClusterId(77));
        config.goal = goal;
        config.chunk_size = ChunkSize::try_from(64 << 10).unwrap();
        config.gc_delay_ms = 5_000;
        // Tests of other features should not wait for the metadata leases of dead clients.
        config.metadata_lease_ms = 0;
        // Most flows expect a removed file to be deleted.
        config.trash_keep_s = 0;
        change(&mut config);
        let core = Core::new(config.clone(), Recovered::default(), now_at(1000)).unwrap();
        let mut cluster = Cluster {
            config,
            core,
            now_ms: 1000,
            wall_off_s: 0,
            servers: Vec::new(),
            clients: Vec::new(),
            entries: Vec::new(),
            hard_state: HardState::default(),
            checkpoint: None,
            notified: Vec::new(),
            closed: Vec::new(),
            loads: Vec::new(),
            audited: Vec::new(),
            turns_held: false,
            sender: Default::default(),
            replies: BTreeMap::new(),
            inputs: VecDeque::new(),
            next: 1,
            rids: BTreeMap::new(),
            ignoring_callbacks: Vec::new(),
            muted: Vec::new(),
            syncs_held: false,
            ticking: false,
            log_held: false,
            checkpoints_hang: false,
            unwritten: VecDeque::new(),
        };
        cluster.input(Input::Tick);
        assert!(cluster.core.is_leading());
        for id in 1..=servers {
            cluster.add_server(id as u128, &[]);
        }
        cluster.run(200);
        cluster
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    pub(crate) fn input(&mut self, input: Input) {
        self.inputs.push_back(input);
        while let Some(input) = self.inputs.pop_front() {
            let mut out = Vec::new();
            let Now { mono, mut wall } = now_at(self.now_ms);
            wall.sec += self.wall_off_s;
            self.core.step(Now { mono, wall }, input, &mut out);
            out.into_iter().for_each(|effect| self.perform(effect));
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Persist { number, records, .. } => {
                let mut last = None;
                for record in records {
                    match record {
                        wal::Record::Entry(entry) => {
                            last = Some(entry.index);
                            self.entries.push(entry);
                        }
                        wal::Record::HardState(hard_state) => self.hard_state = hard_state,
                        wal::Record::Marker(marker) => panic!("a single master wrote {marker:?}"),
                    }
                }
                if self.log_held {
                    return self.unwritten.push_back(Input::Persisted { number });
                }
                self.inputs.push_back(Input::Persisted { number });
                if self.ticking {
                    self.inputs.push_back(Input::Tick);
                }
                if let Some(index) = last.filter(|_| !self.syncs_held) {
                    self.inputs.push_back(Input::Durable { index });
                }
            }
            Effect::Reply { conn, req, status, body, words, after, .. } => {
                self.replies.insert((conn, req), Reply { status, body, words, after });
            }
            Effect::Call { conn, call, op, body, .. } => {
                let server = self
                    .servers
                    .iter_mut()
                    .find(|server| server.conn == conn && server.alive && !server.cut_off);
                if op == Op::CloneChunk && server.as_ref().is_some_and(|server| server.clone_hangs) {
                    return;
                }
                let result = server.map_or(Err(Status::Disconnected), |server| server.serve(op, &body));
                self.inputs.push_back(Input::CallResult { call, result });
            }
            Effect::Notify { conn, op, body, .. } => {
                if op == Op::Callback {
                    self.callback(conn, &body);
                }
                self.notified.push((conn, op, body));
            }
            Effect::Checkpoint { .. } if self.checkpoints_hang => {}
            Effect::Checkpoint { index, term, image } => {
                let mut blocks = Vec::new();
                let written: Result<(), ()> = image.write(&mut |section, block| {
                    assert!(block.len() <= BLOCK_MAX, "{} bytes of section {section}", block.len());
                    blocks.push((section, block.to_vec()));
                    Ok(())
                });
                written.unwrap();
                self.checkpoint = Some((index, term, image.sections(), blocks));
                self.inputs.push_back(Input::CheckpointDone { index, term });
            }
            Effect::CloseConn { conn } => self.closed.push(conn),
            Effect::SendPeer { .. } | Effect::FetchCheckpoint { .. } | Effect::Retire { .. } => {
                panic!("a single master has no peers: {effect:?}")
            }
            Effect::LogLoad { second } => self.loads.push(*second),
            Effect::Audit { records } => self.audited.extend(records),
            Effect::AuditSkipped { .. } => panic!("a single master installs no checkpoint"),
            Effect::EndTurn if self.turns_held => {}
            Effect::EndTurn => self.inputs.push_back(Input::NextTurn),
        }
    }

    /// Acknowledges a callback at once, unless the client ignores callbacks.
    fn callback(&mut self, conn: ConnId, body: &[u8]) {
        let number = rmp_serde::from_slice::<Callback>(body).unwrap().number;
        if !self.ignoring_callbacks.contains(&conn) {
            self.queue(conn, &CalledBack { numbers: vec![number], ..CalledBack::default() }, RequestId(0));
        }
    }

    /// Completes the held log writes, but not the ones that they trigger.
    pub(crate) fn write_log(&mut self) {
        let written = std::mem::take(&mut self.unwritten);
        self.inputs.extend(written);
        self.sync();
    }

    /// Makes the whole log durable.
    pub(crate) fn sync(&mut self) {
        self.syncs_held = false;
        let index = self.entries.last().unwrap().index;
        self.input(Input::Durable { index });
    }

    // ------------------------------------------------------------ time

    /// Lets time pass, with ticks. Once a second, servers send a heartbeat, and clients a keep-alive unless they are
    /// muted.
    pub(crate) fn run(&mut self, ms: u64) {
        let until = self.now_ms + ms;
        while self.now_ms < until {
            self.now_ms += TICK_MS.min(until - self.now_ms);
            if self.now_ms % 1000 < TICK_MS {
                for at in 0..self.servers.len() {
                    if self.servers[at].alive && !self.servers[at].cut_off {
                        if self.closed.contains(&self.servers[at].conn) {
                            self.join(at).unwrap();
                        }
                        self.heartbeat(at);
                    }
                }
                for client in self.clients.clone() {
                    if !self.muted.contains(&client.session) {
                        let _ = self.call(client.conn, &KeepAlive { servers_epoch: 0 });
                    }
                }
            }
            self.input(Input::Tick);
        }
    }

    /// Lets time pass until the condition holds.
    pub(crate) fn until(&mut self, limit_ms: u64, mut condition: impl FnMut(&mut Cluster) -> bool) {
        let end = self.now_ms + limit_ms;
        while !condition(self) {
            assert!(self.now_ms < end, "not so within {limit_ms} ms");
            self.run(TICK_MS);
        }
    }

    // ------------------------------------------------------------ requests

    pub(crate) fn connect(&mut self, role: Role) -> ConnId {
        self.connect_as(role, Authn::Plaintext)
    }

    fn connect_as(&mut self, role: Role, authn: Authn) -> ConnId {
        let conn = ConnId(self.number());
        let peer = Peer { authn, ..Peer::new(role, "peer") };
        self.input(Input::Connected { conn, peer });
        conn
    }

    /// Sends a request with the given IDs. Its reply may come later.
    pub(crate) fn send<R: Request>(&mut self, conn: ConnId, request: &R, rid: u64, done: u64) -> ReqId {
        let req = ReqId(self.number());
        let body = encode(request);
        self.input(Input::Request {
            conn,
            req,
            op: R::OP,
            rid: RequestId(rid),
            done: RequestId(done),
            sender: self.sender,
            via: Default::default(),
            body,
        });
        req
    }

    /// Sends two requests that both arrive before either's record is written. Returns the ID of the second.
    pub(crate) fn send_both<A: Request, B: Request>(&mut self, client: Client, a: &A, b: &B) -> ReqId {
        let last = self.rids.entry(client.session).or_default();
        let (first, second) = (*last + 1, *last + 2);
        *last = second;
        self.queue(client.conn, a, RequestId(first));
        self.send(client.conn, b, second, first)
    }

    /// Queues a request from a peer without a session. The next input arrives before this request's record is written.
    pub(crate) fn send_before<R: Request>(&mut self, conn: ConnId, request: &R) {
        self.queue(conn, request, RequestId(0));
    }

    /// Queues a request that names no user, and is its session's lowest without a reply.
    fn queue<R: Request>(&mut self, conn: ConnId, request: &R, rid: RequestId) -> ReqId {
        let (op, req, body, sender) = (R::OP, ReqId(self.number()), encode(request), Default::default());
        self.inputs.push_back(Input::Request {
            conn,
            req,
            op,
            rid,
            done: rid,
            sender,
            via: Default::default(),
            body,
        });
        req
    }

    /// Sends a tick, and a request that arrives before the replies to any calls that the tick starts.
    pub(crate) fn tick_and_send<R: Request>(&mut self, client: Client, request: &R) -> ReqId {
        self.inputs.push_back(Input::Tick);
        self.send(client.conn, request, 0, 0)
    }

    /// Returns the request ID of the client's last mutation.
    pub(crate) fn last_rid(&self, client: Client) -> u64 {
        self.rids[&client.session]
    }

    pub(crate) fn take_reply(&mut self, conn: ConnId, req: ReqId) -> Option<Reply> {
        self.replies.remove(&(conn, req))
    }

    /// Sends a request with the session's next request ID. Its reply may come later.
    pub(crate) fn start<R: Request>(&mut self, conn: ConnId, request: &R) -> ReqId {
        let session = self.clients.iter().find(|client| client.conn == conn).map(|client| client.session);
        let rid = match session {
            Some(session) if R::MUTATION => {
                let rid = self.rids.entry(session).or_default();
                *rid += 1;
                *rid
            }
            _ => 0,
        };
        self.send(conn, request, rid, rid)
    }

    /// Sends a request, and returns its reply, which must be immediate.
    pub(crate) fn call<R: Request>(&mut self, conn: ConnId, request: &R) -> Result<R::Reply, Status> {
        let req = self.start(conn, request);
        let reply = self.take_reply(conn, req).unwrap_or_else(|| panic!("{request:?} is not answered"));
        match reply.status {
            Status::Ok => Ok(rmp_serde::from_slice(&reply.body).unwrap()),
            status => Err(status),
        }
    }

    pub(crate) fn client(&mut self) -> Client {
        self.client_as(Authn::Plaintext)
    }

    pub(crate) fn client_as(&mut self, authn: Authn) -> Client {
        let conn = self.connect_as(Role::Client, authn);
        let opened: SessionOpened = self
            .call(
                conn,
                &OpenSession {
                    name: "mnt".into(),
                    os_boot: OsBootId(9),
                    promises: true,
                    ..OpenSession::default()
                },
            )
            .unwrap();
        let client = Client { conn, session: opened.session };
        self.clients.push(client);
        client
    }

    pub(crate) fn create(&mut self, client: Client, name: &str, handle: u64) -> Result<Created, Status> {
        let request = Create {
            parent: Ino::ROOT,
            name: name.as_bytes().to_vec().into(),
            mode: 0o644,
            umasked: 0,
            handle: Handle(handle),
            access: RW,
            exclusive: false,
            truncate: false,
            creds: Creds::default(),
        };
        self.call(client.conn, &request)
    }

    pub(crate) fn open(
        &mut self,
        client: Client,
        ino: Ino,
        handle: u64,
        access: Access,
    ) -> Result<Opened, Status> {
        let (handle, creds) = (Handle(handle), Creds::default());
        self.call(client.conn, &Open { ino, handle, access, truncate: false, creds })
    }

    pub(crate) fn map_write(&mut self, client: Client, ino: Ino, index: u64) -> Result<ChunkPlace, Status> {
        self.call(
            client.conn,
            &MapWrite { ino, index: ChunkIndex(index), failed: None, only: None, acked: None, since: None },
        )
    }

    /// Commits `size`, and reports the chunk as synced on all members.
    pub(crate) fn commit_synced(&mut self, client: Client, attr: &Attr, location: &ChunkPlace, size: u64) {
        let commit = Commit {
            size_epoch: attr.size_epoch,
            size_at_least: Some(size),
            synced: vec![location.chunk()],
            durable: true,
            ..commit(attr.ino)
        };
        self.call(client.conn, &commit).unwrap();
    }

    /// Creates a file with one chunk, and writes to all its members.
    pub(crate) fn written_file(&mut self, client: Client, name: &str) -> (Attr, ChunkPlace) {
        let created = self.create(client, name, self.next).unwrap();
        let location = created.opened.first.expect("servers are up");
        self.write(&location, 1, 11);
        (created.opened.attr, location)
    }

    /// Creates files of one committed chunk each, in a session that then ends. Returns the chunks.
    pub(crate) fn idle_files(&mut self, prefix: &str, count: usize) -> Vec<ChunkId> {
        let client = self.client();
        let mut file = |number: usize| {
            let (attr, location) = self.written_file(client, &format!("{prefix}{number}"));
            self.commit_synced(client, &attr, &location, 100);
            location.chunk()
        };
        let chunks = (0..count).map(&mut file).collect();
        self.call(client.conn, &CloseSession { settled: true }).unwrap();
        self.clients.pop();
        chunks
    }

    /// Calls [`Cluster::idle_files`] and waits until the chunks are finalized.
    pub(crate) fn finalized_files(&mut self, prefix: &str, count: usize) -> Vec<ChunkId> {
        let chunks = self.idle_files(prefix, count);
        self.until(60_000, |cluster| chunks.iter().all(|chunk| !cluster.meta(*chunk).open));
        chunks
    }

    /// Applies a write to every member of the location.
    pub(crate) fn write(&mut self, location: &ChunkPlace, applied: u64, digest: u128) {
        let cap = location.capability;
        for member in &location.members {
            let server = self.server_mut(member.server);
            server.write(cap.chunk, cap.version, cap.config, applied, digest);
        }
    }

    // ------------------------------------------------------------ servers

    pub(crate) fn server(&self, num: ServerNum) -> &FakeServer {
        self.servers.iter().find(|server| server.num == num).unwrap()
    }

    pub(crate) fn server_mut(&mut self, num: ServerNum) -> &mut FakeServer {
        self.servers.iter_mut().find(|server| server.num == num).unwrap()
    }

    pub(crate) fn at(&self, num: ServerNum) -> usize {
        self.servers.iter().position(|server| server.num == num).unwrap()
    }

    pub(crate) fn add_server(&mut self, id: u128, labels: &[(&str, &str)]) -> ServerNum {
        let mut server = FakeServer::new(id, ConnId(0));
        server.labels = labels.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        self.servers.push(server);
        let at = self.servers.len() - 1;
        self.join(at).unwrap();
        self.servers[at].num
    }

    /// Connects a server, registers it, and sends its inventory and a heartbeat.
    pub(crate) fn join(&mut self, at: usize) -> Result<(), Status> {
        let conn = self.connect(Role::ChunkServer);
        self.servers[at].conn = conn;
        let register = self.servers[at].register();
        let registered: Registered = self.call(conn, &register)?;
        self.joined(at, registered)
    }

    /// Registers a server, and sends a request on `conn` while the registration is being logged.
    pub(crate) fn join_while<R: Request>(&mut self, at: usize, conn: ConnId, request: &R) {
        let joins = self.connect(Role::ChunkServer);
        self.servers[at].conn = joins;
        let register = self.servers[at].register();
        let req = self.queue(joins, &register, RequestId(0));
        self.call(conn, request).unwrap();
        let registered = self.take_reply(joins, req).unwrap();
        self.joined(at, rmp_serde::from_slice(&registered.body).unwrap()).unwrap();
    }

    fn joined(&mut self, at: usize, registered: Registered) -> Result<(), Status> {
        let conn = self.servers[at].conn;
        let server = &mut self.servers[at];
        server.num = registered.num;
        server.generation = registered.generation;
        server.keys.push(registered.key);
        server.applied = 0;
        let (boot, replicas) = (server.boot, server.inventory());
        self.call(conn, &Inventory { boot, replicas, last: true, turn: false })?;
        self.heartbeat(at);
        Ok(())
    }

    pub(crate) fn heartbeat(&mut self, at: usize) -> Option<HeartbeatReply> {
        let server = &self.servers[at];
        let (conn, boot, applied, disks) = (server.conn, server.boot, server.applied, server.disks());
        let (load, hot, lost) = (server.load, server.hot.clone(), Vec::new());
        let key = server.keys.last().map_or(KeyId(0), |key| key.id);
        let t_send = Micros(self.now_ms * 1000);
        let (scrub, copy) = (server.scrub.clone(), server.copy.clone());
        let hot_detail = self.servers[at].hot_detail.clone();
        let request =
            Heartbeat { boot, t_send, applied, load, disks, hot, hot_detail, lost, key, scrub, copy };
        let reply = self.call(conn, &request).ok()?;
        self.servers[at].keys.extend(reply.key);
        for (number, event) in reply.events.clone() {
            if number > self.servers[at].applied {
                self.servers[at].take(number, event);
            }
        }
        if reply.granted {
            self.servers[at].lease_until_ms = self.now_ms + self.config.server_lease_ms;
        }
        Some(reply)
    }

    /// Kills a server's process, which breaks its connection.
    pub(crate) fn kill(&mut self, num: ServerNum) {
        let at = self.at(num);
        self.servers[at].alive = false;
        let conn = self.servers[at].conn;
        self.input(Input::Disconnected { conn });
    }

    /// Restarts a server's process. With `reboot`, its machine was rebooted too.
    pub(crate) fn revive(&mut self, num: ServerNum, reboot: bool) {
        let at = self.at(num);
        self.servers[at].alive = true;
        self.servers[at].restart(reboot);
        self.join(at).unwrap();
    }

    /// Completes the backfills that were requested from `primary`. Returns the learners that were accepted.
    pub(crate) fn finish_learners(&mut self, primary: ServerNum) -> Vec<ServerNum> {
        let at = self.at(primary);
        let (conn, requests) =
            (self.servers[at].conn, std::mem::take(&mut self.servers[at].backfill_requests));
        let mut done = Vec::new();
        for add in requests {
            let source = self.servers[at].replicas[&add.chunk].clone();
            let target = self.server_mut(add.learner.server);
            target.write(add.chunk, add.version, add.config, source.applied.0, source.digest);
            let (chunk, version, config, learner) = (add.chunk, add.version, add.config, add.learner);
            let ready = LearnerReady { chunk, version, config, learner, ready: true };
            if self.call(conn, &ready).is_ok() {
                done.push(add.learner.server);
            }
        }
        done
    }

    /// Completes the backfills that were requested from `primary`, except for outdated ones.
    pub(crate) fn complete_backfills(&mut self, primary: ServerNum) {
        let mut reported = std::collections::BTreeSet::new();
        let at = self.at(primary);
        let (conn, requests) =
            (self.servers[at].conn, std::mem::take(&mut self.servers[at].backfill_requests));
        for add in requests {
            let (chunk, version, learner) = (add.chunk, add.version, add.learner);
            let source = self.servers[at].replicas.get(&chunk);
            let current = source.filter(|here| here.active && here.version == version);
            let Some(source) = current.cloned() else { continue };
            let config = source.config;
            if config != add.config && !self.meta(chunk).learners.contains(&learner.server) {
                continue;
            }
            if !reported.insert(chunk) {
                // Like a real primary, report one learner per configuration.
                self.servers[at].backfill_requests.push(add);
                continue;
            }
            let target = self.server_mut(learner.server);
            let ready = target.alive && !target.cut_off && target.boot == learner.boot;
            let full = target.backfills_fail;
            if ready {
                target.write(chunk, version, config, source.applied.0, source.digest);
                if let Some(replica) = target.replicas.get_mut(&chunk) {
                    (replica.active, replica.learner, replica.synced) = (false, true, source.synced);
                    replica.blocks = source.blocks;
                }
            }
            let ready = ready && !full;
            let _ = self.call(conn, &LearnerReady { chunk, version, config, learner, ready });
        }
    }

    /// Resumes a client's session with its open files.
    pub(crate) fn resume(&mut self, client: Client, opens: Vec<OpenClaim>) -> Client {
        let conn = self.connect(Role::Client);
        self.call(conn, &ResumeSession { opens, ..resume_of(client.session) }).unwrap();
        let client = Client { conn, ..client };
        self.clients.push(client);
        client
    }

    // ------------------------------------------------------------ the master's restart

    /// Restarts the master from its checkpoint and log, which breaks every connection. The last `lost` records were not
    /// durable.
    pub(crate) fn restart(&mut self, lost: usize) {
        self.entries.truncate(self.entries.len() - lost);
        let recovered = self.recovered();
        self.core = Core::new(self.config.clone(), recovered, now_at(self.now_ms)).unwrap();
        self.clients.clear();
        self.replies.clear();
        self.input(Input::Tick);
        assert!(self.core.is_leading());
    }

    /// Restarts the master twice. The second start uses a checkpoint from the term of the first.
    pub(crate) fn restart_from_checkpoint(&mut self) {
        let records = std::mem::replace(&mut self.config.checkpoint_records, 1);
        self.restart(0);
        self.rejoin_all();
        self.client();
        self.run(1_000);
        assert_eq!(self.checkpoint.as_ref().map(|(_, term, ..)| *term), Some(self.hard_state.term));
        self.config.checkpoint_records = records;
        self.restart(0);
    }

    /// Restarts the master from a checkpoint as an earlier release wrote it, with no records after it.
    pub(crate) fn restart_unmigrated(&mut self) {
        let (index, term) = (self.core.state().applied, self.hard_state.term);
        let image = StateCheckpoint::new(self.core.state().clone(), ConfState::of(&[NodeId(1)]));
        let (mut sections, mut blocks) = (image.sections(), Vec::new());
        let written: Result<(), ()> = image.write(&mut |section, block| {
            blocks.extend((!MIGRATED_SECTIONS.contains(&section)).then(|| (section, block.to_vec())));
            Ok(())
        });
        written.unwrap();
        sections.retain(|section| !MIGRATED_SECTIONS.contains(&section.id));
        (self.checkpoint, self.hard_state.commit) = (Some((index, term, sections, blocks)), index);
        self.restart(0);
    }

    /// Asserts that a master started from the current checkpoint and log has this state hash.
    pub(crate) fn assert_recovers_to(&self, hash: u64) {
        let core = Core::new(self.config.clone(), self.recovered(), now_at(self.now_ms)).unwrap();
        assert_eq!(core.state().hash(), hash);
    }

    fn recovered(&self) -> Recovered {
        let checkpoint = self.checkpoint.as_ref().map(|(index, term, sections, blocks)| {
            let mut reader = CheckpointDecoder::new(sections).unwrap();
            blocks.iter().for_each(|(section, block)| reader.block(*section, block).unwrap());
            let conf = ConfState::of(&[NodeId(1)]);
            RecoveredCheckpoint { index: *index, term: *term, conf, image: reader.finish().unwrap() }
        });
        let base = checkpoint.as_ref().map_or(LogIndex(0), |checkpoint| checkpoint.index);
        let entries = self.entries.iter().filter(|entry| entry.index > base).cloned().collect();
        Recovered { checkpoint, entries, hard_state: self.hard_state }
    }

    /// Counts the logged commands other than events.
    pub(crate) fn changes_logged(&self) -> usize {
        let records = self.entries.iter().filter_map(|entry| Record::decode(&entry.data).ok());
        records.filter(|record| !matches!(record.command, Command::LogEvents { .. })).count()
    }

    pub(crate) fn rejoin_all(&mut self) {
        for at in 0..self.servers.len() {
            if self.servers[at].alive && !self.servers[at].cut_off {
                self.join(at).unwrap();
            }
        }
    }

    pub(crate) fn meta(&self, chunk: ChunkId) -> ChunkMeta {
        self.core.state().chunks.get(chunk).unwrap()
    }

    pub(crate) fn members(&self, chunk: ChunkId) -> Members {
        *self.meta(chunk).layout.replicas()
    }

    pub(crate) fn epoch(&self, ino: Ino) -> dfs_proto::ids::SizeEpoch {
        self.core.state().ns.getattr(ino).unwrap().size_epoch
    }

    pub(crate) fn member(&self, num: ServerNum) -> Member {
        Member { server: num, boot: self.server(num).boot }
    }
}
