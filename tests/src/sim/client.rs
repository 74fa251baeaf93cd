//! A simulated client: the library's [`Net`] on the simulated network. The production library runs as tasks on a
//! runtime that uses simulated time.
//!
//! A killed client receives no more events. Its tasks wait forever, and are dropped at the end of the run.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::{LinkId, Net, NetError, Notice, Notices, Peer};
use dfs_proto::conn::{Role, Timeouts};
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::group::FindLeader;
use dfs_proto::meta::SessionResumed;
use dfs_proto::request::{Op, Request};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use super::fabric::{CallEnd, CallRef, ConnRef, DialRef, Fabric, Links, Node, NodeEvent, Origin};
use super::{Shared, node_of_address, schedule};

pub(super) const TOOL_DEADLINE: Duration = Duration::from_secs(2);

type CallResult = Result<Frame, NetError>;

/// The simulation's state for one client.
#[derive(Debug)]
pub struct ClientNode {
    origin: Origin,
    servers: Links,
    calls: BTreeMap<CallRef, oneshot::Sender<CallResult>>,
    dials: BTreeMap<DialRef, (oneshot::Sender<Result<LinkId, NetError>>, Notices)>,
    links: BTreeMap<ConnRef, Notices>,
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
                Some((waiter, notices)) => {
                    let link = conn.map(|conn| LinkId(conn.0)).ok_or(NetError::Unreachable { dead: false });
                    if let Some(conn) = conn {
                        self.links.insert(conn, notices);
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
                }
            }
            NodeEvent::Frame { frame, .. } if frame.header.op == Op::GroupChanged => {}
            NodeEvent::Frame { conn, frame } => {
                if let Some(notices) = self.links.get(&conn) {
                    let _ = notices.try_send(Notice::Frame(LinkId(conn.0), frame));
                }
            }
            NodeEvent::Closed { conn } => {
                if let Some(notices) = self.links.remove(&conn) {
                    let _ = notices.try_send(Notice::Closed(LinkId(conn.0)));
                }
                self.servers.closed(conn);
            }
            NodeEvent::Opened { conn, .. } => fabric.close(me, conn),
            NodeEvent::Timer(_) => {}
        }
    }

    fn call(
        &mut self,
        fabric: &mut Fabric,
        to: &Peer,
        out: Outgoing,
        timeouts: Timeouts,
    ) -> Result<oneshot::Receiver<CallResult>, NetError> {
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
        let (waiter, result) = oneshot::channel();
        self.calls.insert(call, waiter);
        Ok(result)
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
}

impl SimNet {
    #[must_use]
    pub fn new(shared: Arc<Shared>, node: Node) -> SimNet {
        SimNet { shared, node }
    }

    /// Runs `act` on this client's state. Returns `None` once the client was killed.
    fn act<R>(&self, act: impl FnOnce(&mut ClientNode, &mut Fabric) -> R) -> Option<R> {
        self.shared.act(|world| world.with_client(self.node, act))
    }

    pub(super) fn wall_clock(&self) -> Micros {
        self.shared.act(|world| world.fabric.time_of_day(self.node))
    }

    /// Starts a task of a program on this client, as the current user.
    pub(super) fn spawn(&self, tasks: &mut JoinSet<()>, task: impl Future<Output = ()> + Send + 'static) {
        tasks.spawn(self.schedule(dfs_proto::trace::carry(Box::pin(task))));
    }

    /// Returns a channel that passes notices on in order, but late, so that replies overtake them.
    fn delay_notices(&self, notices: Notices) -> Notices {
        let ((late, mut receiver), shared) =
            (mpsc::channel(notices.max_capacity()), Arc::clone(&self.shared));
        tokio::spawn(async move {
            while let Some(notice) = receiver.recv().await {
                shared.sleep_us(shared.act(|world| world.fabric.rng.below(20_000))).await;
                let _ = notices.try_send(notice);
            }
        });
        late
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
        let is_slow = self.shared.act(|world| world.leases.slow.contains(&self.node));
        let notices = if is_slow { self.delay_notices(notices) } else { notices };
        let dialled = self.act(|client, fabric| {
            let (waiter, result) = oneshot::channel();
            let leader = fabric.find_leader();
            let dial = fabric.dial(client.origin.clone(), leader);
            client.dials.insert(dial, (waiter, notices));
            result
        });
        let Some(result) = dialled else { return pending().await };
        let Ok(link) = result.await else { return pending().await };
        let link = link?;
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

    async fn transfer(&self, to: &Peer, out: Outgoing, timeouts: Timeouts) -> Result<Frame, NetError> {
        match self.act(|client, fabric| client.call(fabric, to, out, timeouts)) {
            Some(Ok(result)) => match result.await {
                Ok(result) => result,
                Err(_) => pending().await,
            },
            Some(Err(error)) => Err(error),
            None => pending().await,
        }
    }
}
