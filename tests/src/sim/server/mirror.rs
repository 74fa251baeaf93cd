//! Runs the production task of a chunk server's log mirror. The server's events poll it, not the runtime, so it pauses
//! and dies with its process. The task waits for one thing at a time, which it asks for through a mailbox.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use dfs_chunkserver::log_mirror::{MirrorHost, MirrorStatus, mirroring, raise_mark, survey};
use dfs_chunkserver::store::Mhwm;
use dfs_proto::conn::{CallError, Reply};
use dfs_proto::control::{CopyReport, HeartbeatReply, MirrorGap};
use dfs_proto::frame::Outgoing;
use dfs_proto::group::{GroupView, MasterAddr};
use dfs_proto::ids::{Generation, LogIndex};
use dfs_proto::request::Request;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use dfs_sim_disk::SimDisk;
use tokio::sync::watch;

use super::{Running, Setup, Todo, disk_delay_us};
use crate::sim::fabric::{CallEnd, CallRef, ConnRef, DialRef, Fabric, Node, Origin};
use crate::sim::{mirrors, node_of_address};

/// The task's clock runs this much faster, so that its timeouts expire within a run.
const SPEED: u64 = 5;
/// The most by which a pause ends late. It keeps the polls of an idle mirror few.
const LATE_MAX_US: u64 = 1_000_000;
const SCRUB_PERIOD_MS: u64 = 60_000;
/// One in this many reports of progress is checked, besides the last one of each process.
const CHECK_EVERY: u64 = 8;

/// The mirroring task of one process.
pub(super) struct Mirror {
    task: Pin<Box<dyn Future<Output = ()> + Send>>,
    host: Arc<Host>,
    disk: SimDisk,
    status: MirrorStatus,
    master: watch::Sender<Option<ConnRef>>,
    awaited: Option<Awaited>,
    /// The last index that the task has reported.
    reported: LogIndex,
}

impl std::fmt::Debug for Mirror {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mirror").field("awaited", &self.awaited).finish_non_exhaustive()
    }
}

/// The event that answers the task's last request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Awaited {
    Pause(u64),
    Disk,
    Dial(DialRef),
    Call(CallRef),
}

enum Ask {
    Pause(Duration),
    Disk,
    Dial(Node),
    Call(ConnRef, Outgoing, Duration),
}

pub(super) enum Answer {
    Due,
    Dialled(Option<ConnRef>),
    Call(CallEnd),
}

#[derive(Default)]
struct Mailbox {
    now: Micros,
    masters: Vec<MasterAddr>,
    ask: Option<Ask>,
    answer: Option<Answer>,
    closed: Vec<ConnRef>,
    mirrored: Option<Mhwm>,
}

struct Host {
    spread: usize,
    mailbox: Mutex<Mailbox>,
}

impl Host {
    fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        self.mailbox.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn ask(&self, ask: Ask) -> Answer {
        // The task may have abandoned its previous request.
        self.mailbox().answer = None;
        self.mailbox().ask = Some(ask);
        std::future::poll_fn(|_| self.mailbox().answer.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

impl MirrorHost for Host {
    type Conn = ConnRef;

    fn now(&self) -> Micros {
        self.mailbox().now
    }

    async fn sleep(&self, pause: Duration) {
        self.ask(Ask::Pause(pause)).await;
    }

    fn masters(&self) -> Vec<MasterAddr> {
        self.mailbox().masters.clone()
    }

    fn spread(&self) -> usize {
        self.spread
    }

    async fn dial(&self, address: &str, _: Duration) -> Result<ConnRef, String> {
        match self.ask(Ask::Dial(node_of_address(address).ok_or("no such address")?)).await {
            Answer::Dialled(Some(conn)) => Ok(conn),
            _ => Err(format!("{address} is unreachable")),
        }
    }

    fn close(&self, conn: &ConnRef) {
        self.mailbox().closed.push(*conn);
    }

    async fn call<R: Request>(
        &self,
        conn: &ConnRef,
        request: &R,
        limit: Duration,
    ) -> Result<Reply<R::Reply>, CallError> {
        let out = Outgoing::request(request)?;
        match self.ask(Ask::Call(*conn, out, limit)).await {
            Answer::Call(CallEnd::Reply(frame)) if frame.header.status == Status::Ok => {
                Ok(Reply { header: frame.header, body: frame.decode()?, payload: frame.payload })
            }
            Answer::Call(CallEnd::Reply(frame)) => {
                Err(CallError::Status(frame.header.status, frame.detail()))
            }
            Answer::Call(CallEnd::Deadline) => Err(CallError::Deadline),
            _ => Err(CallError::Closed),
        }
    }

    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        self.ask(Ask::Disk).await;
        Ok(work())
    }

    fn scrub_period_ms(&self) -> u64 {
        SCRUB_PERIOD_MS
    }

    fn is_idle(&self, _: usize) -> bool {
        true
    }

    fn record_durable(&self, _: usize, mirrored: Mhwm) {
        self.mailbox().mirrored = Some(mirrored);
    }
}

fn fast_clock(fabric: &Fabric, node: Node) -> Micros {
    Micros(fabric.clock_of(node).0 * SPEED)
}

fn simulated_us(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX) / SPEED
}

impl Mirror {
    pub(super) fn open(setup: Setup, disk: &SimDisk, fabric: &Fabric) -> Mirror {
        let mailbox = Mailbox { now: fast_clock(fabric, Node::Server(setup.num)), ..Mailbox::default() };
        let host = Arc::new(Host { spread: setup.num.into(), mailbox: Mutex::new(mailbox) });
        let (status, (master, conns)) = (MirrorStatus::default(), watch::channel(None));
        let task = mirroring(vec![disk.clone()], setup.cluster, conns, status.clone(), Arc::clone(&host));
        // The runtime's budget would make the task yield, and nothing would wake it.
        let task = Box::pin(tokio::task::unconstrained(task));
        Mirror { task, host, disk: disk.clone(), status, master, awaited: None, reported: LogIndex(0) }
    }

    pub(super) fn awaits(&self, event: Awaited) -> bool {
        self.awaited == Some(event)
    }

    pub(super) fn learn(&self, view: GroupView) {
        if !view.masters.is_empty() {
            self.host.mailbox().masters = view.masters;
        }
    }

    /// Drops the orders of the previous registration.
    pub(super) fn await_order(&self) {
        self.status.await_order();
    }

    pub(super) fn use_master(&self, conn: Option<ConnRef>) {
        self.master.send_replace(conn);
    }

    pub(super) fn obey(&self, reply: &mut HeartbeatReply, generation: Generation) {
        self.status.obey(reply, generation);
    }
}

impl Running {
    pub(super) fn mirror_report(&self, fabric: &Fabric) -> Option<CopyReport> {
        Some(self.mirror.as_ref()?.status.report(fast_clock(fabric, self.node)))
    }

    /// Gives the task the answer that it waits for. Drops the answer to a request that it has abandoned.
    pub(super) fn answer_mirror(&mut self, fabric: &mut Fabric, event: Awaited, answer: Answer) {
        let Some(mirror) = self.mirror.as_mut().filter(|mirror| mirror.awaits(event)) else { return };
        mirror.awaited = None;
        mirror.host.mailbox().answer = Some(answer);
        if event == Awaited::Disk { self.run_mirror_on_disk(fabric) } else { self.run_mirror(fabric) }
    }

    /// Runs the task's disk work, and checks what it has done.
    fn run_mirror_on_disk(&mut self, fabric: &mut Fabric) {
        let (Some(mirror), Some(before)) = (&self.mirror, self.mirror_report(fabric)) else { return };
        let disk = mirror.disk.clone();
        let was_complete = before.gap == Some(MirrorGap::Files) && mirrors::has_complete(&disk);
        self.run_mirror(fabric);
        let Some((report, mirror)) = self.mirror_report(fabric).zip(self.mirror.as_mut()) else { return };
        if disk.stopped() {
            return;
        }
        fabric.mirrors.was_deleted |= was_complete && !mirrors::has_complete(&disk);
        if before.gap != report.gap && report.gap == Some(MirrorGap::Files) {
            fabric.mirrors.judged.changed_sources +=
                u64::from(survey(&disk).is_ok_and(|found| found.len() > 1));
        }
        if std::mem::replace(&mut mirror.reported, report.index) < report.index && fabric.one_in(CHECK_EVERY)
        {
            fabric.mirrors.judged.checked_running += 1;
            if let Err(why) = fabric.mirrors.check(&disk, &report) {
                fabric.broken = Some(("mirror", format!("{:?}: {why:#}", self.node)));
            }
        }
    }

    /// Runs the task until it waits again, and carries out what it asks for.
    pub(super) fn run_mirror(&mut self, fabric: &mut Fabric) {
        let Some(mirror) = &mut self.mirror else { return };
        mirror.host.mailbox().now = fast_clock(fabric, self.node);
        let polled = mirror.task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending(), "the mirroring task runs as long as its server");
        let host = Arc::clone(&mirror.host);
        let mut mailbox = host.mailbox();
        mailbox.closed.drain(..).for_each(|conn| fabric.close(self.node, conn));
        if let Some(mirrored) = mailbox.mirrored.take() {
            // As in the real server, the next round tries again after a failure.
            _ = raise_mark(&self.disks[0].store, self.core.high_water(), mirrored);
        }
        let awaited = match mailbox.ask.take() {
            None => return,
            Some(Ask::Pause(pause)) => {
                let late_us = if pause.is_zero() { 0 } else { fabric.rng.below(LATE_MAX_US) };
                let awaited = Awaited::Pause(self.next);
                self.later(fabric, simulated_us(pause) + late_us, Todo::Mirror(awaited));
                awaited
            }
            Some(Ask::Disk) => {
                let delay = disk_delay_us(fabric);
                self.later(fabric, delay, Todo::Mirror(Awaited::Disk));
                Awaited::Disk
            }
            Some(Ask::Dial(to)) => {
                Awaited::Dial(fabric.dial(Origin { server: None, boot: None, ..self.origin.clone() }, to))
            }
            Some(Ask::Call(conn, out, limit)) => {
                Awaited::Call(fabric.call(self.node, conn, out, simulated_us(limit)))
            }
        };
        self.mirror.iter_mut().for_each(|mirror| mirror.awaited = Some(awaited));
    }
}
