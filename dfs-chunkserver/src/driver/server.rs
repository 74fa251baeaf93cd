//! Feeds inputs to the core, and sends its effects to disks, peers, callers and the master.
//!
//! The core's lock is held for one step, never across I/O or a send. Effects run in order on the thread that delivered
//! the input, so a FORWARD is sent before the local disk is written.

use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};

use dfs_proto::chunk::{Capability, Committed};
use dfs_proto::conn::Responder;
use dfs_proto::control::{DiskReport, LearnerReady, ReportTrouble, is_slow, usual_latency_us};
use dfs_proto::header::Header;
use dfs_proto::ids::PrincipalId;
use dfs_proto::profile::ProfiledMutex;
use dfs_proto::status::Status;
use dfs_proto::trace;
use dfs_proto::units::Micros;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, mpsc};

use crate::clock;
use crate::core::Core;
use crate::core::io::{
    CallToken, DiskDone, DiskFault, DiskIx, DiskTask, Effect, Input, PeerReply, PeerToken, Reply,
};
use crate::driver::disks::{DiskHandle, Inline};
use crate::driver::load::LoadMeter;
use crate::driver::peers::Peers;
use crate::driver::reads::ReadCall;

/// Most reports queued for the master. The core repeats unresolved ones.
pub(crate) const REPORTS_MAX: usize = 1024;

pub(crate) struct Server {
    state: ProfiledMutex<State>,
    /// The open disks. A drained one leaves, and its index is not used again.
    disks: RwLock<BTreeMap<DiskIx, Arc<DiskHandle>>>,
    /// The configured disks that are not open, because they are drained or have failed at startup.
    pub(crate) closed: Mutex<Vec<DiskReport>>,
    /// Set once, before anything is served: the pool's handler is the server itself.
    peers: OnceLock<Peers>,
    pub(crate) load: LoadMeter,
    reports: mpsc::Sender<Report>,
    /// The server must register again.
    pub(crate) reregister: AtomicBool,
    /// Asks for an early measurement of the disks' free space.
    pub(crate) remeasure: Notify,
    pub(crate) runtime: tokio::runtime::Handle,
    /// The time at which the timer task next wakes.
    armed: AtomicU64,
    rearm: Notify,
}

/// A report from the core to the master.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Report {
    Trouble(ReportTrouble),
    Learner(LearnerReady),
}

struct State {
    core: Core,
    next_call: u64,
    calls: HashMap<CallToken, Pending>,
}

/// A request that awaits the core's reply.
pub(crate) enum Pending {
    Call(PendingCall),
    Read(ReadCall),
}

/// The state needed to reply to a call.
pub(crate) struct PendingCall {
    pub(crate) reply: Responder,
    pub(crate) header: Header,
    pub(crate) began: Micros,
}

impl Server {
    pub(crate) fn new(
        core: Core,
        disks: Vec<Arc<DiskHandle>>,
        load: LoadMeter,
        reports: mpsc::Sender<Report>,
        runtime: tokio::runtime::Handle,
    ) -> Server {
        load.set_disks(disks.len());
        Server {
            state: ProfiledMutex::new("core", State { core, next_call: 0, calls: HashMap::new() }),
            disks: RwLock::new(disks.into_iter().map(|disk| (disk.ix, disk)).collect()),
            closed: Mutex::default(),
            peers: OnceLock::new(),
            load,
            reports,
            reregister: AtomicBool::new(false),
            runtime,
            armed: AtomicU64::new(u64::MAX),
            rearm: Notify::new(),
            remeasure: Notify::new(),
        }
    }

    pub(crate) fn disks(&self) -> Vec<Arc<DiskHandle>> {
        self.disks.read().values().cloned().collect()
    }

    pub(crate) fn disk(&self, ix: DiskIx) -> Option<Arc<DiskHandle>> {
        self.disks.read().get(&ix).cloned()
    }

    /// Adds a disk, or with `None` removes it.
    pub(crate) fn set_disk(&self, ix: DiskIx, disk: Option<Arc<DiskHandle>>) {
        let mut disks = self.disks.write();
        match disk {
            Some(disk) => disks.insert(ix, disk),
            None => disks.remove(&ix),
        };
        self.load.set_disks(disks.len());
    }

    pub(crate) fn set_peers(&self, peers: Peers) {
        drop(self.peers.set(peers));
    }

    pub(crate) fn peers(&self) -> &Peers {
        self.peers.get().expect("the peers are set before any task starts")
    }

    /// Runs a closure under the core's lock.
    pub(crate) fn with_core<T>(&self, action: impl FnOnce(&mut Core) -> T) -> T {
        action(&mut self.state.lock().core)
    }

    /// Applies [`Core::unbind`]. Plaintext peers do not take the core's lock for it.
    pub(crate) fn unbind(&self, capability: &mut Capability, holder: Option<PrincipalId>) {
        if holder.is_some() {
            *capability = self.with_core(|core| core.unbind(*capability, holder));
        }
    }

    /// Passes a request to the core.
    pub(crate) fn request(
        self: &Arc<Self>,
        reply: Responder,
        header: Header,
        input: impl FnOnce(CallToken) -> Input,
    ) {
        let began = clock::now();
        let mut effects = Vec::new();
        let pending = {
            let mut state = self.state.lock();
            let call = state.add_pending(Pending::Call(PendingCall { reply, header, began }));
            state.step(began, input(call), &mut effects)
        };
        self.perform_all(effects, pending);
    }

    /// Passes an input that needs no reply to the core.
    pub(crate) fn input(self: &Arc<Self>, input: Input) {
        let mut effects = Vec::new();
        let pending = self.state.lock().step(clock::now(), input, &mut effects);
        self.perform_all(effects, pending);
    }

    /// Performs effects, and the further effects of those that complete inline.
    pub(crate) fn perform_all(self: &Arc<Self>, effects: Vec<Effect>, pending: Vec<Pending>) {
        self.arm();
        let mut inputs = Vec::new();
        self.perform(effects, pending, &mut inputs);
        while !inputs.is_empty() {
            let (mut effects, mut pending) = (Vec::new(), Vec::new());
            {
                let mut state = self.state.lock();
                for input in inputs.drain(..) {
                    pending.append(&mut state.step(clock::now(), input, &mut effects));
                }
            }
            self.arm();
            self.perform(effects, pending, &mut inputs);
        }
    }

    fn perform(self: &Arc<Self>, effects: Vec<Effect>, pending: Vec<Pending>, inputs: &mut Vec<Input>) {
        let mut pending = pending.into_iter();
        for effect in effects {
            match effect {
                Effect::Disk(task) => inputs.extend(self.run_on_disk(task)),
                Effect::Forward { to, token, meta, payload, durable } => {
                    if !payload.is_empty() {
                        self.load.write_queued(clock::now);
                    }
                    let server = Arc::clone(self);
                    let call = async move { server.peers().forward(to, meta, payload, durable).await };
                    inputs.extend(self.call_peer(token, Box::pin(call)));
                }
                Effect::ForwardSync { to, token, chunks, digest } => {
                    let server = Arc::clone(self);
                    let call = async move { server.peers().sync(to, chunks, digest).await };
                    inputs.extend(self.call_peer(token, Box::pin(call)));
                }
                Effect::Committed { to, chunks } => self.peers().committed(to, Committed { chunks }),
                Effect::RequestRepair { to, request } => {
                    let server = Arc::clone(self);
                    self.runtime.spawn(async move { server.peers().request_repair(to, request).await });
                }
                Effect::Reply { call: _, reply } => match pending.next() {
                    Some(Pending::Call(call)) => self.reply(call, &reply),
                    Some(Pending::Read(read)) => self.refuse_read(read, &reply),
                    None => {}
                },
                Effect::RetryRead { call: _ } => match pending.next() {
                    Some(Pending::Read(read)) => self.serve_read(read),
                    Some(Pending::Call(_)) | None => {}
                },
                Effect::Trouble(report) => self.report(Report::Trouble(report)),
                Effect::LearnerReady(report) => self.report(Report::Learner(report)),
                Effect::Reregister => self.reregister.store(true, Ordering::Relaxed),
            }
        }
    }

    fn report(&self, report: Report) {
        if self.reports.try_send(report).is_err() {
            log::warn!("dropped a failure report: the queue to the master is full");
        }
    }

    /// Notifies the core of hung and slow disks, and of disks that became read-only outside its own operations: while
    /// closing files, or after repeated failures.
    pub(crate) fn check_disk_health(self: &Arc<Self>) {
        let (now, disks) = (clock::now(), self.disks());
        let one_works = disks.iter().any(|disk| disk.works(now));
        for disk in &disks {
            disk.check_failures();
            if disk.turned_read_only() {
                self.input(Input::DiskReadOnly { disk: disk.ix });
            }
            if disk.is_excluded(now, one_works) {
                self.input(Input::DiskHangs { disk: disk.ix });
            }
            let peers = disks.iter().filter(|other| other.is_rotating == disk.is_rotating);
            let usual_us = usual_latency_us(peers.map(|other| other.latency_us()));
            self.input(Input::DiskSlow { disk: disk.ix, is_slow: is_slow(disk.latency_us(), usual_us) });
        }
    }

    /// Runs the operation inline if it is quick, and otherwise on the disk's threads.
    fn run_on_disk(self: &Arc<Self>, task: DiskTask) -> Option<Input> {
        let DiskTask { disk: at, token, op, is_background } = task;
        let Some(disk) = self.disk(at) else {
            return Some(Input::Disk { token, done: DiskDone::Failed(DiskFault::Missing) });
        };
        let op = match disk.try_inline(op, is_background) {
            Inline::Done(done) => return Some(Input::Disk { token, done }),
            Inline::NotNow(op) => op,
        };
        let (server, handle) = (Arc::clone(self), Arc::clone(&disk));
        disk.submit(op, is_background, move |done| {
            // The core must learn this before the result of the operation that caused it.
            if handle.turned_read_only() {
                server.input(Input::DiskReadOnly { disk: at });
            }
            server.input(Input::Disk { token, done });
        });
        None
    }

    /// Sends a request from this thread at once. A task only waits for the reply.
    fn call_peer(
        self: &Arc<Self>,
        token: PeerToken,
        mut call: Pin<Box<dyn Future<Output = PeerReply> + Send>>,
    ) -> Option<Input> {
        if let Poll::Ready(reply) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return Some(Input::Peer { token, reply });
        }
        let server = Arc::clone(self);
        self.runtime.spawn(trace::carry(async move {
            let reply = call.await;
            server.input(Input::Peer { token, reply });
        }));
        None
    }

    fn reply(&self, call: PendingCall, reply: &Reply) {
        self.load.end(call.header.op, clock::since(call.began), !matches!(reply, Reply::Failed(_)));
        if let Reply::RepairData { data, priority_sources, .. } = reply {
            self.load.backfill_queued(clock::now(), data.len(), *priority_sources);
        }
        if matches!(reply, Reply::Deleted(_) | Reply::Failed(Status::NoSpace | Status::Overloaded)) {
            self.remeasure.notify_one();
        }
        crate::driver::requests::send_reply(call, reply, self.load.header());
    }

    /// Parks a read that waits for a write. Returns the read if too many are parked.
    pub(crate) fn park(&self, read: ReadCall) -> Option<ReadCall> {
        let mut state = self.state.lock();
        let request = read.request;
        let call = state.add_pending(Pending::Read(read));
        if state.core.park_read(call, &request) {
            return None;
        }
        match state.calls.remove(&call) {
            Some(Pending::Read(read)) => Some(read),
            Some(Pending::Call(_)) | None => None,
        }
    }

    fn arm(&self) {
        let next = self.state.lock().core.next_wake().map_or(u64::MAX, |at| at.0);
        if next < self.armed.fetch_min(next, Ordering::Relaxed) {
            self.rearm.notify_one();
        }
    }

    /// Delivers [`Input::Tick`] whenever a timer is due. Never returns.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        loop {
            let next = self.state.lock().core.next_wake();
            self.armed.store(next.map_or(u64::MAX, |at| at.0), Ordering::Relaxed);
            let now = clock::now();
            match next {
                Some(at) if at <= now => self.input(Input::Tick),
                Some(at) => {
                    let pause = std::time::Duration::from_micros(at.0 - now.0);
                    tokio::select! {
                        () = tokio::time::sleep(pause) => {}
                        () = self.rearm.notified() => {}
                    }
                }
                None => self.rearm.notified().await,
            }
        }
    }
}

impl State {
    fn add_pending(&mut self, pending: Pending) -> CallToken {
        self.next_call += 1;
        let call = CallToken(self.next_call);
        self.calls.insert(call, pending);
        call
    }

    /// Runs one step of the core. Returns the requests that its effects reply to, in order.
    fn step(&mut self, now: Micros, input: Input, effects: &mut Vec<Effect>) -> Vec<Pending> {
        let from = effects.len();
        self.core.step(now, input, effects);
        let mut pending = Vec::new();
        for effect in &effects[from..] {
            if let Effect::Reply { call, .. } | Effect::RetryRead { call } = effect {
                // Every call gets exactly one reply, so its entry exists.
                pending.extend(self.calls.remove(call));
            }
        }
        pending
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("disks", &self.disks).finish_non_exhaustive()
    }
}
