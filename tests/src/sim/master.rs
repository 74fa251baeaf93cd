//! A master's process: the production core and log on a simulated disk. This module replaces the binary's driver, and
//! draws every delay at random.

pub(super) mod checkpoint;
mod peers;
mod transfers;

use std::collections::{BTreeMap, VecDeque};

use dfs_master::core::raft::Envelope;
use dfs_master::core::state::checkpoint::{ReadError, StateCheckpoint};
use dfs_master::core::{
    After, CallNum, ConnId, Core, CoreConfig, Effect, Input, Now, Peer, Recovered, RecoveredCheckpoint, ReqId,
};
use dfs_master::wal::{
    self, CheckpointStore, EntryId, Identity, LogConfig, LogEntry, LogWriter, Marker, NodeId, Options,
    Record, RecordNum,
};
use dfs_proto::actor::Sender;
use dfs_proto::control::Delete;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::CallId;
use dfs_proto::ids::{LogIndex, RequestId, Term};
use dfs_proto::request::Op;
use dfs_proto::security::{Authn, Bootstrap};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use dfs_sim_disk::SimDisk;

use super::fabric::{CallEnd, CallRef, ConnRef, Fabric, Links, Node, NodeEvent, Origin};
use super::ledger::Ledger;
use crate::model::Tick;

/// Large enough for a batch of recoveries, and small enough that a run uses several segments.
const SEGMENT_BYTES: u64 = 128 << 10;
const TICK_US: u64 = 100_000;
/// How long a record may stay unsynced when its reply is sent after write(2).
const INTERVAL_US: u64 = 10_000;

const WALL_ZERO_S: i64 = 1_700_000_000;
const YEAR_S: i64 = 365 * 86_400;

const TIMER_TICK: u64 = 0;
const TIMER_SYNC: u64 = 1;
const TIMER_CHECKPOINT: u64 = 2;
const TIMER_FETCH: u64 = 3;
const TIMER_RESIGN: u64 = 4;
const TIMER_UNCORK: u64 = 5;
const TIMER_TRANSFER: u64 = 6;
const TIMER_TURN: u64 = 7;

/// Returns the log's settings, which are the same in every run.
#[must_use]
pub fn log_config() -> LogConfig {
    LogConfig::with_segments_of(SEGMENT_BYTES)
}

/// A master's machine, which outlives its processes.
#[derive(Debug)]
pub struct Master {
    node: Node,
    disk: SimDisk,
    config: CoreConfig,
    running: Option<Running>,
    /// The write time of the oldest record that a killed process left unsynced.
    unsynced_since: Option<Tick>,
    /// Wall-clock seconds at the start of the run.
    wall_zero: i64,
    /// The record in the directory of a secure cluster's first master. The core ignores it once it is logged.
    pub(super) bootstrap: Option<Bootstrap>,
}

#[derive(Debug)]
struct Running {
    node: Node,
    core: Core,
    log: LogWriter<SimDisk>,
    identity: Identity,
    waiting: BTreeMap<(ConnRef, ReqId), CallId>,
    next_req: u64,
    calls: BTreeMap<CallRef, CallNum>,
    unsynced: VecDeque<(RecordNum, u64)>,
    held: Vec<Held>,
    sync: Sync,
    checkpoint: Option<(LogIndex, Term, StateCheckpoint)>,
    inputs: VecDeque<Input>,
    /// The write time of each record that counts as committed before it is synced.
    written: VecDeque<(LogIndex, Tick)>,
    /// The log's entries that the ledger has yet to see applied.
    unapplied: BTreeMap<LogIndex, LogEntry>,
    installed: LogIndex,
    peers: Links,
    fetching: Option<(Node, EntryId)>,
    transfers: VecDeque<transfers::Transfer>,
    hangs_until: u64,
    is_stopping: bool,
    retired: Option<bool>,
}

#[derive(Debug)]
struct Held {
    index: LogIndex,
    conn: ConnId,
    send: Send,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Sync {
    Idle,
    Soon,
    Running,
    /// Another sync was requested while one is running.
    Again,
}

#[derive(Debug)]
enum Send {
    Reply { req: ReqId, out: Outgoing, detail: String },
    Call { call: CallNum, out: Outgoing, deadline_us: u64 },
    Notify { out: Outgoing },
}

impl Send {
    fn is_reply(&self) -> bool {
        matches!(self, Send::Reply { .. })
    }
}

/// The reasons why a master cannot start. Each is a violation.
#[derive(Debug, thiserror::Error)]
pub enum MasterError {
    #[error("the log: {0}")]
    Log(String),
    #[error("the core: {0}")]
    Core(String),
}

impl Master {
    /// Creates a master's directory, without starting the master.
    ///
    /// # Errors
    /// When the directory cannot be created.
    pub fn init(node: Node, disk: SimDisk, config: CoreConfig) -> Result<Master, MasterError> {
        let config =
            CoreConfig { name: format!("{node:?}"), address: Some(super::address_of(node)), ..config };
        let identity = Identity {
            cluster: config.cluster,
            generation: config.generation,
            chunk_size: config.chunk_size,
            goal: config.goal,
            created: 0,
        };
        wal::init(&disk, &identity, log_config()).map_err(|error| MasterError::Log(error.to_string()))?;
        // End the initializing process, which releases its lock.
        disk.crash_process();
        Ok(Master {
            node,
            disk,
            config,
            running: None,
            unsynced_since: None,
            wall_zero: WALL_ZERO_S,
            bootstrap: None,
        })
    }

    #[must_use]
    pub fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// Replaces the disk of a stopped master with an image that was taken while it ran.
    pub(super) fn with_disk(self, disk: SimDisk) -> Master {
        disk.crash_process();
        Master { disk, unsynced_since: None, ..self }
    }

    #[must_use]
    pub fn node(&self) -> Node {
        self.node
    }

    /// Returns the core, while the process runs.
    #[must_use]
    pub fn core(&self) -> Option<&Core> {
        self.running.as_ref().map(|running| &running.core)
    }

    /// Returns whether its log was rolled back, once the core has told the process to stop for good.
    pub(super) fn retired(&self) -> Option<bool> {
        self.running.as_ref()?.retired
    }

    pub(super) fn id(&self) -> NodeId {
        self.config.node
    }

    /// Delays syncs until this time of the simulation. The process keeps running.
    pub(super) fn hang_disk(&mut self, until_us: u64) {
        if let Some(running) = &mut self.running {
            running.hangs_until = until_us;
        }
    }

    /// Sets the wall clock up to 40 years wrong in either direction.
    pub(super) fn misset_clock(&mut self, fabric: &mut Fabric) {
        self.wall_zero = WALL_ZERO_S + (fabric.rng.below(81).cast_signed() - 40) * YEAR_S;
    }

    /// Delivers SIGTERM.
    pub(super) fn resign(&mut self, fabric: &mut Fabric) {
        if let Some(running) = &mut self.running {
            running.is_stopping = true;
            fabric.timer(self.node, 0, TIMER_RESIGN);
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.is_stopping)
    }

    /// Recovers the log and starts the process.
    ///
    /// # Errors
    /// When the log or the core rejects the disk's contents.
    pub fn start(&mut self, fabric: &mut Fabric) -> Result<(), MasterError> {
        let clock = match fabric.has_kernel(self.node) {
            true => fabric.clock(self.node),
            false => fabric.new_clock(),
        };
        fabric.start(self.node, clock);
        let disk = self.disk.reopen();
        let log_error = |error: &dyn std::fmt::Display| MasterError::Log(error.to_string());
        let found = wal::recover(&disk, Options::default()).map_err(|error| log_error(&error))?;
        let (found, recovered) = read_log(found).map_err(|error| log_error(&error))?;
        let identity = *found.identity();
        let log = found.into_writer(log_config()).map_err(|error| log_error(&error))?;
        let seed = fabric.rng.bits();
        let mut secret = self.config.secret;
        secret[..8].copy_from_slice(&seed.to_le_bytes());
        let config = CoreConfig { seed, secret, audit_from: Some(LogIndex(0)), ..self.config.clone() };
        let unapplied = recovered.entries.iter().map(|entry| (entry.index, entry.clone())).collect();
        let now = self.now(fabric);
        let core = Core::new(config, recovered, now).map_err(|error| MasterError::Core(error.to_string()))?;
        self.running = Some(Running {
            node: self.node,
            core,
            log,
            identity,
            waiting: BTreeMap::new(),
            next_req: 0,
            calls: BTreeMap::new(),
            unsynced: VecDeque::new(),
            held: Vec::new(),
            sync: Sync::Idle,
            checkpoint: None,
            inputs: self.bootstrap.iter().map(|record| Input::Bootstrap(Box::new(record.clone()))).collect(),
            written: VecDeque::new(),
            unapplied,
            installed: LogIndex(0),
            peers: Links::default(),
            fetching: None,
            transfers: VecDeque::new(),
            hangs_until: 0,
            is_stopping: false,
            retired: None,
        });
        // Recovery has synced the records that it found.
        self.unsynced_since = None;
        fabric.timer(self.node, 0, TIMER_TICK);
        Ok(())
    }

    /// Kills the process, or cuts its power. If records are lost, returns the write time of the oldest.
    pub fn stop(&mut self, fabric: &mut Fabric, power: bool) -> Option<Tick> {
        fabric.stop(self.node, !power);
        let ended = self.running.take();
        let lost =
            ended.and_then(|running| running.written.front().map(|(_, tick)| *tick)).or(self.unsynced_since);
        self.unsynced_since = lost.filter(|_| !power);
        if power {
            self.disk.power_cut();
            lost
        } else {
            self.disk.crash_process();
            None
        }
    }

    #[must_use]
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns whether an injected crash has stopped the disk under the running process.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.running.is_some() && self.disk.stopped()
    }

    fn now(&self, fabric: &Fabric) -> Now {
        let wall = fabric.now_us();
        let sec = self.wall_zero + i64::try_from(wall / 1_000_000).unwrap_or(0);
        let nsec = u32::try_from(wall % 1_000_000).unwrap_or(0) * 1000;
        Now { mono: fabric.clock_of(self.node), wall: Timespec { sec, nsec } }
    }

    /// Handles an event. `tick` is the model's time, and `source` the disk from which a checkpoint transfer reads.
    pub(super) fn handle_event(
        &mut self,
        fabric: &mut Fabric,
        ledger: &mut Ledger,
        (tick, what): (Tick, NodeEvent),
        source: Option<&SimDisk>,
    ) {
        let now = self.now(fabric);
        let Some(running) = &mut self.running else { return };
        match what {
            NodeEvent::Opened { conn, origin } => {
                let peer = peer_of(origin, fabric.peer_authn(self.node, conn).unwrap_or_default());
                fabric.welcome(self.node, conn);
                running.inputs.push_back(Input::Connected { conn: ConnId(conn.0), peer });
            }
            NodeEvent::Frame { conn, frame } if matches!(frame.header.op, Op::ListLog | Op::ReadLog) => {
                running.start_transfer(fabric, (self.config.node, &self.disk), conn, frame);
            }
            NodeEvent::Frame { conn, frame } => {
                // The driver corks for one turn of its runtime. A longer time lets more events fall into a batch.
                if running.core.state().group.is_replicated() && fabric.one_in(4) {
                    running.core.cork();
                    let delay = fabric.between(0, 2_000);
                    fabric.timer(self.node, delay, TIMER_UNCORK);
                }
                running.request(fabric, conn, frame);
            }
            NodeEvent::CallEnded { call, end } => {
                let Some(call) = running.calls.remove(&call) else { return };
                running.inputs.push_back(Input::CallResult { call, result: result_of(end) });
            }
            NodeEvent::Closed { conn } => {
                running.peers.closed(conn);
                running.waiting.retain(|(of, _), _| *of != conn);
                running.inputs.push_back(Input::Disconnected { conn: ConnId(conn.0) });
            }
            NodeEvent::Timer(TIMER_TICK) => {
                fabric.timer(self.node, TICK_US, TIMER_TICK);
                running.inputs.push_back(Input::Tick);
            }
            NodeEvent::Timer(TIMER_SYNC) => running.sync_due(fabric),
            NodeEvent::Timer(TIMER_CHECKPOINT) => running.write_checkpoint(&self.disk),
            NodeEvent::Timer(TIMER_FETCH) => running.finish_fetch(&self.disk, source),
            NodeEvent::Timer(TIMER_RESIGN) => running.inputs.push_back(Input::Resign),
            NodeEvent::Timer(TIMER_TURN) => running.inputs.push_back(Input::NextTurn),
            NodeEvent::Timer(TIMER_UNCORK) => {
                let mut effects = Vec::new();
                running.core.uncork(&mut effects);
                running.perform_all(fabric, tick, &self.disk, &mut effects);
            }
            NodeEvent::Timer(TIMER_TRANSFER) => {
                running.resume_transfer(fabric, (self.config.node, &self.disk))
            }
            NodeEvent::Timer(_) => {}
            NodeEvent::Dialled { dial, conn, refused } => {
                running.peers.dialled(fabric, self.node, dial, conn, refused);
            }
        }
        running.drive(fabric, ledger, now, tick, &self.disk);
    }
}

impl Running {
    fn request(&mut self, fabric: &mut Fabric, conn: ConnRef, frame: Frame) {
        let header = frame.header;
        if header.op == Op::Ping {
            fabric.reply(self.node, conn, header.call, Outgoing::reply_to(&header));
            return;
        }
        if header.op == Op::Replicate {
            let envelope = Envelope::decode(&frame.meta).expect("a master's message decodes");
            return self.inputs.push_back(Input::Peer { envelope: Box::new(envelope) });
        }
        let req = ReqId(self.next_req);
        self.next_req += 1;
        self.waiting.insert((conn, req), header.call);
        self.inputs.push_back(Input::Request {
            conn: ConnId(conn.0),
            req,
            op: header.op,
            rid: RequestId(header.words.word0),
            done: RequestId(header.words.word1),
            sender: Sender::from_words(&header.words),
            via: Default::default(),
            body: frame.meta,
        });
    }

    fn drive(&mut self, fabric: &mut Fabric, ledger: &mut Ledger, now: Now, tick: Tick, disk: &SimDisk) {
        let mut effects = Vec::new();
        while let Some(input) = self.inputs.pop_front() {
            if disk.stopped() || self.retired.is_some() {
                return;
            }
            self.core.step(now, input, &mut effects);
            self.perform_all(fabric, tick, disk, &mut effects);
            if !disk.stopped() {
                ledger.observe(&self.core, self.installed, &mut self.unapplied);
            }
        }
    }

    fn perform_all(&mut self, fabric: &mut Fabric, tick: Tick, disk: &SimDisk, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            if !disk.stopped() && self.retired.is_none() {
                self.perform(fabric, tick, effect);
            }
        }
    }

    fn perform(&mut self, fabric: &mut Fabric, tick: Tick, effect: Effect) {
        match effect {
            Effect::Persist { number, records, must_sync } => {
                if let Some(Record::Entry(last)) = records.last().filter(|_| !must_sync) {
                    self.written.push_back((last.index, tick));
                }
                self.persist(fabric, number, &records, must_sync);
                for record in records {
                    match record {
                        Record::Entry(entry) => {
                            self.unapplied.split_off(&entry.index);
                            self.unapplied.insert(entry.index, entry);
                        }
                        Record::Marker(Marker::Installed(id)) => {
                            self.installed = id.index;
                            self.unapplied.clear();
                        }
                        Record::Marker(_) | Record::HardState(_) => {}
                    }
                }
            }
            Effect::Reply { conn, req, op, status, detail, body, dirs, words, flags, after } => {
                let out =
                    Outgoing { status, flags, words, meta: body, ..Outgoing::new(op) }.with_payload(dirs);
                self.send(fabric, conn, after, Send::Reply { req, out, detail });
            }
            Effect::Call { conn, call, op, body, deadline_ms, after } => {
                if op == Op::Delete {
                    let delete: Delete =
                        dfs_proto::frame::decode_message(&body).expect("a master's message decodes");
                    fabric.ordered_deletions.extend(delete.chunks.iter().map(|chunk| chunk.chunk));
                }
                let out = Outgoing::new(op).with_meta(body);
                let deadline_us = u64::from(deadline_ms) * 1000;
                self.send(fabric, conn, after, Send::Call { call, out, deadline_us });
            }
            Effect::Notify { conn, op, body, after } => {
                self.send(fabric, conn, after, Send::Notify { out: Outgoing::new(op).with_meta(body) });
            }
            Effect::Checkpoint { index, term, image } => {
                if self.checkpoint.is_some() {
                    self.inputs.push_back(Input::CheckpointFailed { index });
                    return;
                }
                if let Some(wrong) = checkpoint::round_trip(&image) {
                    fabric.broken = Some(("checkpoint", wrong));
                }
                self.checkpoint = Some((index, term, image));
                let delay = fabric.between(100, 100_000);
                fabric.timer(self.node, delay, TIMER_CHECKPOINT);
            }
            Effect::CloseConn { conn } => fabric.close(self.node, ConnRef(conn.0)),
            Effect::SendPeer { address, envelope } => self.send_peer(fabric, &address, &envelope),
            Effect::FetchCheckpoint { address, id } => self.start_fetch(fabric, &address, id),
            Effect::Retire { rolled_back } => self.retired = Some(rolled_back),
            Effect::Audit { records } => fabric.audit.add(records),
            Effect::EndTurn => {
                let delay = fabric.between(0, 2_000);
                fabric.timer(self.node, delay, TIMER_TURN);
            }
            Effect::LogLoad { .. } | Effect::AuditSkipped { .. } => {}
        }
    }

    fn persist(&mut self, fabric: &mut Fabric, number: u64, batch: &[Record], must_sync: bool) {
        if self.log.append(batch).is_err() {
            // The disk has stopped, and the world is about to notice.
            return;
        }
        if must_sync {
            self.unsynced.push_back((self.log.written().record, number));
            self.want_now(fabric);
        } else {
            self.inputs.push_back(Input::Persisted { number });
            if self.sync == Sync::Idle {
                self.sync = Sync::Soon;
                fabric.timer(self.node, INTERVAL_US, TIMER_SYNC);
            }
        }
    }

    fn want_now(&mut self, fabric: &mut Fabric) {
        match self.sync {
            Sync::Idle | Sync::Soon => {
                self.sync = Sync::Running;
                let delay = match fabric.one_in(50) {
                    true => fabric.between(5_000, 100_000),
                    false => fabric.between(50, 1_500),
                };
                fabric.timer(self.node, delay, TIMER_SYNC);
            }
            Sync::Running => self.sync = Sync::Again,
            Sync::Again => {}
        }
    }

    fn sync_due(&mut self, fabric: &mut Fabric) {
        if fabric.now_us() < self.hangs_until {
            return fabric.timer(self.node, TICK_US, TIMER_SYNC);
        }
        let again = match self.sync {
            Sync::Idle => return,
            Sync::Soon | Sync::Running => false,
            Sync::Again => true,
        };
        self.sync = Sync::Idle;
        let Ok(synced) = self.log.begin_sync().run() else { return };
        let position = self.log.synced(synced);
        while self.unsynced.front().is_some_and(|(last, _)| *last <= position.record) {
            if let Some((_, number)) = self.unsynced.pop_front() {
                self.inputs.push_back(Input::Persisted { number });
            }
        }
        let index = position.entry.index;
        while self.written.front().is_some_and(|(last, _)| *last <= index) {
            self.written.pop_front();
        }
        self.inputs.push_back(Input::Durable { index });
        let (ready, held) =
            std::mem::take(&mut self.held).into_iter().partition(|held: &Held| held.index <= index);
        self.held = held;
        let ready: Vec<Held> = ready;
        for held in ready {
            self.send_now(fabric, held.conn, held.send);
        }
        if let Some(plan) = self.log.wants_spare()
            && let Ok(spare) = plan.run()
        {
            self.log.give_spare(spare);
        }
        if again {
            self.want_now(fabric);
        }
    }

    fn send(&mut self, fabric: &mut Fabric, conn: ConnId, after: After, send: Send) {
        let durable = self.log.durable().entry.index;
        let own = match after {
            After::Durable(index) if index > durable => Some(index),
            After::Now | After::Durable(_) => None,
        };
        // A held call or notification blocks later ones to the same peer. Replies may overtake each other.
        let before = self.held.iter().filter(|held| held.conn == conn && !held.send.is_reply());
        let before = if send.is_reply() { None } else { before.map(|held| held.index).max() };
        match own.max(before) {
            Some(index) => {
                self.held.push(Held { index, conn, send });
                self.want_now(fabric);
            }
            None => self.send_now(fabric, conn, send),
        }
    }

    fn send_now(&mut self, fabric: &mut Fabric, conn: ConnId, send: Send) {
        let at = ConnRef(conn.0);
        match send {
            Send::Reply { req, out, detail } => {
                let Some(call) = self.waiting.remove(&(at, req)) else { return };
                let words = out.words;
                let out = match out.status {
                    Status::Ok => out,
                    status => Outgoing { words, ..Outgoing::failure(out.op, status, &detail) },
                };
                let refused = fabric.peer(self.node, at).filter(|_| out.status == Status::DiskFailed);
                fabric.reported_failed_disks.extend(refused);
                fabric.reply(self.node, at, call, out);
            }
            Send::Call { call, out, deadline_us } => {
                let reference = fabric.call(self.node, at, out, deadline_us);
                self.calls.insert(reference, call);
            }
            Send::Notify { out } => fabric.notify(self.node, at, out),
        }
    }

    fn write_checkpoint(&mut self, disk: &SimDisk) {
        let Some((index, term, image)) = self.checkpoint.take() else { return };
        let input = match self.try_checkpoint(disk, EntryId { index, term }, &image) {
            Ok(()) => Input::CheckpointDone { index, term },
            Err(_) => Input::CheckpointFailed { index },
        };
        self.inputs.push_back(input);
    }

    fn try_checkpoint(
        &mut self,
        disk: &SimDisk,
        id: EntryId,
        image: &StateCheckpoint,
    ) -> Result<(), wal::CheckpointError> {
        let store = CheckpointStore::new(disk.clone(), &self.identity);
        let mut writer = store.begin(id, image.conf(), image.sections())?;
        image.write(&mut |section, block| writer.block(section, block))?;
        writer.finish()?;
        if let Some(older) = store.prune(id.index)? {
            // A segment that could not be removed is tried again with the next checkpoint.
            let _ = self.log.prune(older).run();
        }
        Ok(())
    }
}

fn peer_of(Origin { role, name, server, boot, .. }: Origin, authn: Authn) -> Peer {
    Peer { relayed: None, version: None, role, name, server, boot, authn, user: None }
}

fn result_of(end: CallEnd) -> Result<bytes::Bytes, Status> {
    match end {
        CallEnd::Reply(frame) if frame.header.status == Status::Ok => Ok(frame.meta),
        CallEnd::Reply(frame) => Err(frame.header.status),
        CallEnd::Deadline => Err(Status::Deadline),
        CallEnd::Closed | CallEnd::Unreachable { .. } => Err(Status::Disconnected),
    }
}

/// Reads the newest intact checkpoint of a recovered log, and the entries after it.
pub(super) fn read_log(
    mut log: wal::Recovered<SimDisk>,
) -> anyhow::Result<(wal::Recovered<SimDisk>, Recovered)> {
    let checkpoint = loop {
        match load(&log) {
            Ok(checkpoint) => break checkpoint,
            Err(error @ (ReadError::File(wal::CheckpointError::Io { .. }) | ReadError::Decode(_))) => {
                return Err(error.into());
            }
            Err(ReadError::File(error)) => log = log.fall_back(error)?,
        }
    };
    let entries = log.replay(log.base().index).collect::<Result<Vec<_>, _>>()?;
    let hard_state = log.hard_state();
    Ok((log, Recovered { checkpoint, entries, hard_state }))
}

fn load(recovered: &wal::Recovered<SimDisk>) -> Result<Option<RecoveredCheckpoint>, ReadError> {
    let Some(file) = recovered.open_checkpoint()? else { return Ok(None) };
    let meta = file.meta().clone();
    let image = StateCheckpoint::read(file, || {})?;
    Ok(Some(RecoveredCheckpoint { index: meta.id.index, term: meta.id.term, conf: meta.conf, image }))
}
