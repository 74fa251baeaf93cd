//! The driver: feeds inputs to the core and performs its effects. It makes no decisions.
//!
//! One lock protects the core, the log writer and the pending effects. Whichever thread holds it steps the core. A step
//! takes microseconds, including the log write. The connections' inputs reach it in batches ([`inbox`]), and messages to
//! clients and chunk servers are queued under the lock, but encrypted and written after it ([`lock`]). `fdatasync` and
//! checkpoints have threads of their own ([`sync`], [`checkpoints`]).
//!
//! Lock order: no other lock is held while waiting for the driver's lock.

mod audit_log;
mod inbox;
mod leader;
mod line_file;
mod lock;
mod membership;
mod fetch;
mod log_mirror;
mod held;
mod load_log;
pub(crate) mod names;
mod ops;
mod peers;
mod security;
mod service;
mod tickets;
mod checkpoints;
mod space;
mod stats;
mod sync;
mod tool;
pub(crate) mod clock;
pub(crate) mod log_reader;
pub(crate) mod memory;
pub(crate) mod start;

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dfs_disk::real::RealDisk;
use dfs_master::core::{After, CallNum, ConnId, Core, Effect, Input, ReqId};
use dfs_master::wal::{Identity, LogWriter, Record, RecordNum};
use dfs_proto::conn::{Conn, Corked, Hello, Responder, Role, Step, Timeouts};
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::LogIndex;
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::trace;
use dfs_proto::units::Micros;
use parking_lot::{Condvar, Mutex};

use self::stats::StepCause;
use crate::driver::held::Held;
use crate::driver::peers::Peers;
use crate::driver::start::{Keys, Started};

pub(crate) use audit_log::AuditLog;
pub(crate) use load_log::LoadLog;
pub(crate) use service::Service;
pub(crate) use stats::Stats;

/// The driver, shared by the connections' tasks, the clock's task and the sync and checkpoint threads.
#[derive(Debug)]
pub(crate) struct Driver {
    inner: Mutex<Inner>,
    /// No other lock is taken under this one.
    inbox: Mutex<inbox::Inbox>,
    /// The ID of the next request that is passed to the core.
    next_req: AtomicU64,
    /// Wakes the sync thread when the log needs a sync.
    dirty: Condvar,
    disk: RealDisk,
    identity: Identity,
    runtime: tokio::runtime::Handle,
    peers: Peers,
    leader_link: leader::LeaderLink,
    read_limiter: log_mirror::ReadLimiter,
    load_log: Option<LoadLog>,
    audit_log: Option<AuditLog>,
    stats: Stats,
    keys: Keys,
    /// The admin port's address, if there is one.
    pub(crate) admin_address: OnceLock<SocketAddr>,
}

#[derive(Debug)]
struct Inner {
    core: Core,
    log: LogWriter<RealDisk>,
    conns: HashMap<ConnId, Conn>,
    /// Requests that await the core's reply.
    pending: HashMap<(ConnId, ReqId), PendingReply>,
    /// Persist effects that are written and await a sync, with the last record of each.
    unsynced: VecDeque<(RecordNum, u64)>,
    /// Effects that wait for the log to be durable.
    held: Held,
    inputs: VecDeque<Input>,
    /// The connections that are written when the lock is released.
    corked: Corked,
    sync: sync::Schedule,
    checkpoint_running: bool,
    /// Consecutive failed checkpoints.
    checkpoints_failed: u32,
    /// The reason why the master has halted.
    failed: Option<String>,
    /// Set when this member has left its group.
    retired: Option<Result<(), start::Unusable>>,
    stopping: bool,
    published: security::Published,
}

/// The recipient of a pending reply.
#[derive(Debug)]
enum PendingReply {
    /// A peer on a connection.
    Peer { reply: Responder, op: Op, began: Micros },
    /// The in-process admin client.
    Local(tokio::sync::oneshot::Sender<tool::Outcome>),
}

impl Driver {
    pub(crate) fn new(
        Started { core, log, disk, identity, keys }: Started,
        (load_log, audit_log): (Option<LoadLog>, Option<AuditLog>),
        runtime: tokio::runtime::Handle,
    ) -> Arc<Driver> {
        let inner = Inner {
            core,
            log,
            conns: HashMap::new(),
            pending: HashMap::new(),
            unsynced: VecDeque::new(),
            held: Held::default(),
            inputs: VecDeque::new(),
            corked: Corked::default(),
            sync: sync::Schedule::default(),
            checkpoint_running: false,
            checkpoints_failed: 0,
            failed: None,
            retired: None,
            stopping: false,
            published: security::Published::default(),
        };
        let hello = Hello::new(Role::Master, "master", Some(identity.cluster)).with_keyring(&keys.keyring);
        Arc::new(Driver {
            inner: Mutex::new(inner),
            inbox: Mutex::default(),
            next_req: AtomicU64::new(0),
            dirty: Condvar::new(),
            disk,
            identity,
            runtime,
            peers: Peers::new(hello),
            leader_link: leader::LeaderLink::default(),
            read_limiter: log_mirror::ReadLimiter::default(),
            load_log,
            audit_log,
            stats: Stats::new(),
            keys,
            admin_address: OnceLock::new(),
        })
    }

    /// Feeds one input to the core, and performs all resulting effects.
    pub(crate) fn input(self: &Arc<Driver>, input: Input) {
        let mut inner = self.catch_up();
        inner.inputs.push_back(input);
        self.drive(&mut inner);
    }

    fn number(&self) -> ReqId {
        ReqId(self.next_req.fetch_add(1, Ordering::Relaxed))
    }

    /// Feeds [`Inner::inputs`] to the core, including those that its effects add.
    fn drive(self: &Arc<Driver>, inner: &mut Inner) {
        let mut effects = Vec::new();
        while let Some(input) = inner.inputs.pop_front() {
            if inner.failed.is_some() {
                return;
            }
            let (began, cause) = (clock::now(), StepCause::of(&input));
            inner.core.step(began, input, &mut effects);
            self.perform_all(inner, &mut effects);
            // This can close the connection of the request that changed the settings, so its reply is queued first.
            self.publish_trust(inner);
            self.stats.stepped(cause, began.mono);
        }
    }

    fn perform_all(self: &Arc<Driver>, inner: &mut Inner, effects: &mut Vec<Effect>) {
        for effect in effects.drain(..) {
            if inner.failed.is_none() {
                self.perform(inner, effect);
            }
        }
    }

    fn perform(self: &Arc<Driver>, inner: &mut Inner, effect: Effect) {
        match effect {
            Effect::Persist { number, records, must_sync } => {
                self.persist(inner, number, &records, must_sync)
            }
            Effect::Reply { conn, req, op, status, detail, body, dirs, words, flags, after } => {
                let out =
                    Outgoing { status, flags, words, meta: body, ..Outgoing::new(op) }.with_payload(dirs);
                self.send(inner, conn, after, Send::Reply { req, out, detail });
            }
            Effect::Call { conn, call, op, body, deadline_ms, after } => {
                let out = Outgoing::new(op).with_meta(body);
                let deadline = Duration::from_millis(u64::from(deadline_ms));
                self.send(inner, conn, after, Send::Call { call, out, deadline });
            }
            Effect::Notify { conn, op, body, after } => {
                self.send(inner, conn, after, Send::Notify { out: Outgoing::new(op).with_meta(body) });
            }
            Effect::Checkpoint { index, term, image } => self.start_checkpoint(inner, index, term, image),
            Effect::LogLoad { second } => {
                if let Some(log) = &self.load_log {
                    log.push(second);
                }
            }
            Effect::Audit { records } => {
                if let Some(log) = &self.audit_log {
                    log.push(records);
                }
            }
            Effect::AuditSkipped { index } => self.audit_log.iter().for_each(|log| log.skip(index)),
            Effect::EndTurn => self.end_turn(),
            Effect::CloseConn { conn: tool::CONN } => inner.reopen_tool(),
            Effect::CloseConn { conn } => {
                if let Some(conn) = inner.conns.get(&conn) {
                    conn.flush_and_close();
                }
            }
            Effect::SendPeer { address, envelope } => {
                // Not corked: the followers' disks should not wait for this master's log write.
                self.peers.send(&self.runtime, address, envelope.encode())
            }
            Effect::FetchCheckpoint { address, id } => self.start_fetch(inner, address, id),
            Effect::Retire { rolled_back } => self.retire(inner, rolled_back),
        }
    }

    fn persist(self: &Arc<Driver>, inner: &mut Inner, number: u64, batch: &[Record], must_sync: bool) {
        self.stats.records.add(batch.len() as u64);
        if let Err(error) = inner.log.append(batch) {
            let why =
                format!("cannot write the log: {error}; free space or replace the disk, then start again");
            return self.fail(inner, &why);
        }
        if must_sync {
            inner.unsynced.push_back((inner.log.written().record, number));
            inner.sync.request(sync::Urgency::Now);
        } else {
            inner.inputs.push_back(Input::Persisted { number });
            inner.sync.request(sync::Urgency::Soon);
        }
    }

    /// Sends a message now, or once the log is durable up to `after`. A held call or notification also holds back later
    /// ones on its connection, because a chunk server's events are ordered.
    fn send(self: &Arc<Driver>, inner: &mut Inner, conn: ConnId, after: After, send: Send) {
        let durable = inner.log.durable().entry.index;
        let index = match after {
            After::Durable(index) if index > durable => Some(index),
            After::Now | After::Durable(_) => None,
        };
        match inner.held.must_wait(conn, index, &send) {
            Some(index) => {
                inner.held.push(index, conn, send);
                inner.sync.request(sync::Urgency::Now);
            }
            None => self.send_now(inner, conn, send),
        }
    }

    fn send_now(self: &Arc<Driver>, inner: &mut Inner, conn: ConnId, send: Send) {
        let _cork = inner.conns.get(&conn).map(|conn| inner.corked.cork(conn));
        match send {
            Send::Reply { req, out, detail } => match inner.pending.remove(&(conn, req)) {
                None => {}
                // The send fails if the caller has stopped waiting.
                Some(PendingReply::Local(tool)) if out.status == Status::Ok => _ = tool.send(Ok(out.meta)),
                Some(PendingReply::Local(tool)) => _ = tool.send(Err((out.status, detail))),
                Some(PendingReply::Peer { reply, op, began }) => {
                    let is_ok = out.status == Status::Ok;
                    self.stats.ops.record(op, clock::mono().0.saturating_sub(began.0), is_ok);
                    // A failure has a different body, which carries the detail.
                    let failure =
                        || Outgoing { words: out.words, ..Outgoing::failure(out.op, out.status, &detail) };
                    reply.send(if is_ok { out } else { failure() });
                }
            },
            Send::Call { call, out, deadline } => {
                let Some(conn) = inner.conns.get(&conn).cloned() else {
                    inner.inputs.push_back(Input::CallResult { call, result: Err(Status::Disconnected) });
                    return;
                };
                self.start_call(conn, call, out, deadline);
            }
            Send::Notify { out } => {
                let op = out.op;
                if let Some(conn) = inner.conns.get(&conn)
                    && let Err(error) = conn.notify(out)
                {
                    log::debug!("{:?}: notify: {error}", conn.peer().addr);
                    if op == Op::Callback {
                        // A callback is sent once. Without its connection, the client drops all caches instead.
                        conn.close();
                    }
                }
            }
        }
    }

    /// Queues a call at once, and lets its connection's reader pass on a successful reply. Tasks on several threads would
    /// reorder both.
    fn start_call(self: &Arc<Driver>, conn: Conn, call: CallNum, out: Outgoing, deadline: Duration) {
        let (driver, caused_by) = (Arc::clone(self), trace::current());
        let on_reply = Step(Box::new(move |frame| {
            let (_trace, bytes) = (trace::enter(caused_by), frame.meta.len());
            driver.submit(Input::CallResult { call, result: Ok(frame.meta) }, bytes, None);
        }));
        let mut exchange =
            Box::pin(async move { conn.exchange(out, Timeouts::fixed(deadline), Some(on_reply)).await });
        let (driver, _timers) = (Arc::clone(self), self.runtime.enter());
        let started = exchange.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        self.runtime.spawn(trace::carry(async move {
            let result = if let Poll::Ready(result) = started { result } else { exchange.await };
            if let Err(error) = result {
                driver.submit(Input::CallResult { call, result: Err(error.status()) }, 0, None);
            }
        }));
    }

    /// Releases the effects that waited for the log to be durable up to `index`.
    fn durable(self: &Arc<Driver>, inner: &mut Inner, record: RecordNum, index: LogIndex) {
        // The newest write stands for all earlier ones, so a follower acknowledges them in one message.
        let synced = std::iter::from_fn(|| inner.unsynced.pop_front_if(|(last, _)| *last <= record));
        if let Some((_, number)) = synced.last() {
            inner.inputs.push_back(Input::Persisted { number });
        }
        inner.inputs.push_back(Input::Durable { index });
        for (conn, send) in inner.held.release(index) {
            self.send_now(inner, conn, send);
        }
        self.drive(inner);
    }

    /// Lets an idle log record that all of it is durable, so that corruption of its last batch is not mistaken for a
    /// torn tail. Call it about once a second.
    pub(crate) fn note_idle(self: &Arc<Driver>) {
        let mut inner = self.lock();
        let before = inner.log.written();
        match inner.log.note_idle() {
            Ok(()) if inner.log.written() != before => inner.sync.request(sync::Urgency::Soon),
            Ok(()) => {}
            Err(error) => self.fail(&mut inner, &format!("cannot write the log: {error}")),
        }
    }

    fn fail(&self, inner: &mut Inner, why: &str) {
        log::error!("{why}");
        self.halt(inner, why);
    }

    /// Stops the core. Open requests are never answered.
    fn halt(&self, inner: &mut Inner, why: &str) {
        inner.failed.get_or_insert_with(|| why.to_owned());
        self.dirty.notify_all();
        inner.conns.values().for_each(Conn::flush_and_close);
    }

    /// Waits for a while until the audit log has the changes up to this record on its disk. `None` is for all that it has got.
    pub(crate) fn sync_audit_log(&self, index: Option<LogIndex>) {
        self.audit_log.iter().for_each(|log| log.sync(index));
    }

    /// Returns the data directory.
    pub(crate) fn data(&self) -> &std::path::Path {
        self.disk.root()
    }

    /// Returns the reason if the master has halted.
    pub(crate) fn failure(&self) -> Option<String> {
        self.lock().failed.clone()
    }
}

impl Inner {
    /// Refuses a request to a master that has halted.
    fn refuse(&self, conn: ConnId, reply: Responder) {
        // A member of a group is replaced by another, so its peers should look for the leader again.
        if self.core.state().group.is_replicated() {
            return self.conns.get(&conn).into_iter().for_each(Conn::close);
        }
        reply.fail(Status::Io, "the master cannot write its metadata log");
    }
}

/// A message to a peer.
#[derive(Debug)]
enum Send {
    Reply { req: ReqId, out: Outgoing, detail: String },
    Call { call: CallNum, out: Outgoing, deadline: Duration },
    Notify { out: Outgoing },
}
