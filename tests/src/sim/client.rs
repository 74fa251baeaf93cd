//! A simulated client: the library's [`Net`] on the simulated network. The production library runs as tasks on a
//! runtime that uses simulated time.
//!
//! A killed client receives no more events. Its tasks wait forever, and are dropped at the end of the run.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::{LinkId, Net, NetError, Notice, Notices, Peer};
use dfs_proto::conn::{Role, Step, Timeouts};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::group::FindLeader;
use dfs_proto::meta::SessionResumed;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::fabric::{CallEnd, CallRef, ConnRef, DialRef, Fabric, Links, Node, NodeEvent, Origin};
use super::{Shared, node_of_address, schedule};

pub(super) const TOOL_DEADLINE: Duration = Duration::from_secs(2);

type CallResult = Result<Frame, NetError>;

/// The input of a master link's reader. The steps stay with the reader, because they must not be run or dropped under the world's lock.
#[derive(Debug)]
enum Arrival {
    Started(CallRef, Step, oneshot::Sender<Result<(), NetError>>),
    Ended(CallRef, CallResult),
    Notice(Notice),
}

type Reader = mpsc::UnboundedSender<Arrival>;

/// The simulation's state for one client.
#[derive(Debug)]
pub struct ClientNode {
    origin: Origin,
    servers: Links,
    calls: BTreeMap<CallRef, oneshot::Sender<CallResult>>,
    exchanges: BTreeMap<CallRef, Reader>,
    dials: BTreeMap<DialRef, (oneshot::Sender<Result<LinkId, NetError>>, Reader)>,
    links: BTreeMap<ConnRef, Reader>,
    /// Dropped when the client is killed, which notifies the program that runs on it.
    _alive: oneshot::Sender<()>,
}

impl ClientNode {
    /// Returns the client, and a receiver that resolves when it is killed.
    #[must_use]
    pub fn new(node: Node, role: Role) -> (ClientNode, oneshot::Receiver<()>) {
        let name = format!("{node:?}");
        let (alive, killed) = oneshot::channel();
        let client = ClientNode {
            origin: Origin { node, role, name, server: None, boot: None },
            servers: Links::default(),
            calls: BTreeMap::new(),
            exchanges: BTreeMap::new(),
            dials: BTreeMap::new(),
            links: BTreeMap::new(),
            _alive: alive,
        };
        (client, killed)
    }

    /// Handles an event on the client's connections.
    pub fn handle_event(&mut self, fabric: &mut Fabric, what: NodeEvent) {
        let me = self.origin.node;
        match what {
            NodeEvent::Dialled { dial, conn, refused } => match self.dials.remove(&dial) {
                Some((waiter, reader)) => {
                    let link = conn.map(|conn| LinkId(conn.0)).ok_or(NetError::Unreachable { dead: false });
                    if let Some(conn) = conn {
                        self.links.insert(conn, reader);
                    }
                    // The caller may have stopped waiting.
                    let _ = waiter.send(link);
                }
                None => {
                    self.servers.dialled(fabric, me, dial, conn, refused);
                }
            },
            NodeEvent::CallEnded { call, end } => {
                if let CallEnd::Reply(frame) = &end
                    && (frame.header.op, frame.header.status) == (Op::ResumeSession, Status::Ok)
                {
                    fabric.reported_tail_loss |=
                        frame.decode::<SessionResumed>().is_ok_and(|resumed| resumed.tail_lost);
                }
                if let Some(waiter) = self.calls.remove(&call) {
                    let _ = waiter.send(result_of(end));
                } else if let Some(reader) = self.exchanges.remove(&call) {
                    let _ = reader.send(Arrival::Ended(call, result_of(end)));
                }
            }
            NodeEvent::Frame { frame, .. } if frame.header.op == Op::GroupChanged => {}
            NodeEvent::Frame { conn, frame } => {
                if let Some(reader) = self.links.get(&conn) {
                    let _ = reader.send(Arrival::Notice(Notice::Frame(LinkId(conn.0), frame)));
                }
            }
            NodeEvent::Closed { conn } => {
                if let Some(reader) = self.links.remove(&conn) {
                    let _ = reader.send(Arrival::Notice(Notice::Closed(LinkId(conn.0))));
                }
                self.servers.closed(conn);
            }
            NodeEvent::Opened { conn, .. } => fabric.close(me, conn),
            NodeEvent::Timer(_) => {}
        }
    }

    fn start(
        &mut self,
        fabric: &mut Fabric,
        to: &Peer,
        out: Outgoing,
        timeouts: Timeouts,
    ) -> Result<CallRef, NetError> {
        let me = self.origin.node;
        let [deadline_us, total_us] = [timeouts.stall, timeouts.total]
            .map(|limit| u64::try_from(limit.as_micros()).unwrap_or(u64::MAX));
        let call = match to {
            Peer::Master(link) => {
                let conn = ConnRef(link.0);
                if !fabric.is_open(me, conn) {
                    return Err(NetError::Closed);
                }
                fabric.call(me, conn, out, deadline_us)
            }
            Peer::Server(addr) => {
                let node = node_of_address(&addr.tcp).ok_or(NetError::Unreachable { dead: false })?;
                self.servers.call(fabric, &self.origin, node, out, deadline_us)
            }
        };
        if total_us > deadline_us {
            fabric.allow_slow_reply(call, total_us);
        }
        Ok(call)
    }
}

fn result_of(end: CallEnd) -> CallResult {
    match end {
        CallEnd::Reply(frame) if frame.header.status == Status::Ok => Ok(frame),
        CallEnd::Reply(frame) => Err(NetError::Status(frame.header.status, frame.detail())),
        CallEnd::Deadline => Err(NetError::Deadline),
        CallEnd::Closed => Err(NetError::Closed),
        CallEnd::Unreachable { dead } => Err(NetError::Unreachable { dead }),
    }
}

/// One client's view of the simulated network.
#[derive(Clone, Debug)]
pub struct SimNet {
    shared: Arc<Shared>,
    node: Node,
    /// The master links that this process has made, or `None` once it has crashed.
    links: Arc<Mutex<Option<Vec<LinkId>>>>,
}

impl SimNet {
    #[must_use]
    pub fn new(shared: Arc<Shared>, node: Node) -> SimNet {
        SimNet { shared, node, links: Arc::new(Mutex::new(Some(Vec::new()))) }
    }

    /// Runs `act` on this client's state. Returns `None` once the client was killed.
    fn act<R>(&self, act: impl FnOnce(&mut ClientNode, &mut Fabric) -> R) -> Option<R> {
        self.links.lock().as_ref()?;
        self.shared.act(|world| world.with_client(self.node, act))
    }

    /// Ends this process alone. Others on its node continue.
    pub(super) fn crash(&self) {
        let links = self.links.lock().clone();
        links.into_iter().flatten().for_each(|link| self.hang_up(link));
        *self.links.lock() = None;
    }

    pub(super) fn wall_clock(&self) -> Micros {
        self.shared.act(|world| world.fabric.time_of_day(self.node))
    }

    /// Starts a task of a program on this client, as the current user.
    pub(super) fn spawn(&self, tasks: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
        tasks.spawn(self.schedule(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// Applies the messages of one master link in the order of their arrival. A slow client takes its time over each notice.
    async fn read_link(self, mut arrivals: mpsc::UnboundedReceiver<Arrival>, notices: Notices) {
        let (is_slow, mut steps) =
            (self.shared.act(|world| world.leases.slow.contains(&self.node)), BTreeMap::new());
        while let Some(arrival) = arrivals.recv().await {
            match arrival {
                Arrival::Started(call, step, waiter) => drop(steps.insert(call, (step, waiter))),
                Arrival::Ended(call, result) => {
                    let (Step(step), waiter) = steps.remove(&call).expect("a call ends after its start");
                    let _ = waiter.send(result.map(step));
                }
                Arrival::Notice(notice) => {
                    if is_slow {
                        self.busy_delay().await;
                    }
                    notices(notice);
                }
            }
        }
    }

    /// Sleeps for a random time, like the kernel of a busy machine.
    pub(super) async fn busy_delay(&self) {
        let us = self.shared.act(|world| world.fabric.rng.below(3_000));
        self.shared.sleep_us(us).await;
    }

    /// Sends a request to the master, as a tool does.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn request<R: Request>(&self, link: LinkId, request: &R) -> Result<R::Reply, NetError> {
        self.request_within(link, request, TOOL_DEADLINE).await
    }

    pub(super) async fn request_within<R: Request>(
        &self,
        link: LinkId,
        request: &R,
        deadline: Duration,
    ) -> Result<R::Reply, NetError> {
        let out = Outgoing::request(request).map_err(|_| NetError::Malformed)?;
        let frame = self.call(&Peer::Master(link), out, deadline).await?;
        frame.decode().map_err(|_| NetError::Malformed)
    }
}

impl Net for SimNet {
    fn now(&self) -> Micros {
        self.shared.act(|world| world.fabric.clock_of(self.node))
    }

    fn time_of_day(&self) -> Option<Micros> {
        Some(self.wall_clock())
    }

    async fn dial_master(&self, notices: Notices) -> Result<LinkId, NetError> {
        let (reader, arrivals) = mpsc::unbounded_channel();
        tokio::spawn(self.schedule(self.clone().read_link(arrivals, notices)));
        let dialled = self.act(|client, fabric| {
            let (waiter, result) = oneshot::channel();
            let leader = fabric.find_leader();
            let dial = fabric.dial(client.origin.clone(), leader);
            client.dials.insert(dial, (waiter, reader));
            result
        });
        let Some(result) = dialled else { return pending().await };
        let Ok(link) = result.await else { return pending().await };
        let link = link?;
        self.links.lock().iter_mut().for_each(|links| links.push(link));
        let is_single = self.shared.act(|world| world.shape.masters == 1);
        if is_single || self.request(link, &FindLeader {}).await.is_ok_and(|view| view.serving) {
            return Ok(link);
        }
        self.hang_up(link);
        Err(NetError::Unreachable { dead: false })
    }

    fn hang_up(&self, link: LinkId) {
        self.act(|client, fabric| {
            let conn = ConnRef(link.0);
            client.links.remove(&conn);
            fabric.close(client.origin.node, conn);
        });
    }

    fn schedule<F>(&self, task: F) -> impl Future<Output = F::Output> + Send + use<F>
    where
        F: Future + Send + 'static,
    {
        schedule::on_client(Arc::clone(&self.shared), self.node, task)
    }

    async fn call(&self, to: &Peer, out: Outgoing, deadline: Duration) -> Result<Frame, NetError> {
        self.transfer(to, out, Timeouts::fixed(deadline)).await
    }

    async fn exchange(
        &self,
        link: LinkId,
        out: Outgoing,
        deadline: Duration,
        step: Step,
    ) -> Result<(), NetError> {
        let started = self.act(|client, fabric| {
            let reader = client.links.get(&ConnRef(link.0)).cloned().ok_or(NetError::Closed)?;
            let call = client.start(fabric, &Peer::Master(link), out, Timeouts::fixed(deadline))?;
            client.exchanges.insert(call, reader.clone());
            Ok::<_, NetError>((call, reader))
        });
        let Some((call, reader)) = started.transpose()? else { return pending().await };
        let (waiter, result) = oneshot::channel();
        let _ = reader.send(Arrival::Started(call, step, waiter));
        let Ok(result) = result.await else { return pending().await };
        result
    }

    async fn transfer(&self, to: &Peer, out: Outgoing, timeouts: Timeouts) -> Result<Frame, NetError> {
        let (waiter, result) = oneshot::channel();
        let started = self.act(|client, fabric| {
            client.start(fabric, to, out, timeouts).map(|call| drop(client.calls.insert(call, waiter)))
        });
        let (Some(()), Ok(result)) = (started.transpose()?, result.await) else { return pending().await };
        result
    }
}
