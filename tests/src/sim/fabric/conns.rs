//! Connections that behave like TCP. Each direction is ordered, and the two ends notice a break at different times. A
//! partition holds frames back until it heals or the connection is abandoned.
//!
//! Between two processes, one connection also stands for their bulk connections: in half of the runs, requests for file data and
//! their replies overtake other frames, and are overtaken.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::conn::Role;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::header::{CallId, Flags, Header};
use dfs_proto::ids::{BootId, ServerNum};
use dfs_proto::request::Op;
use dfs_proto::security::Authn;

use super::queue::Due;
use super::rates::Direction;
use super::{Event, Fabric, Incarnation, Node, NodeEvent};

/// Identifies a connection. Numbers are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct ConnRef(pub u64);
/// Identifies a call. This is also its call ID on the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct CallRef(pub u64);
/// An attempt to connect.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct DialRef(pub u64);

/// The identity that the dialling end presents.
#[derive(Clone, Debug)]
pub struct Origin {
    pub node: Node,
    pub role: Role,
    pub name: String,
    pub server: Option<ServerNum>,
    pub boot: Option<BootId>,
}

/// How a call ended.
#[derive(Debug)]
pub enum CallEnd {
    Reply(Frame),
    Deadline,
    Closed,
    /// No connection could be opened. `dead` means that the failure proves the process dead.
    Unreachable {
        dead: bool,
    },
}

/// The timeout of a dial.
const DIAL_LIMIT_US: u64 = 2_000_000;
/// Keepalives or retransmissions detect a peer whose machine is down within this time.
const LOST_PEER_MAX_US: u64 = 10_000_000;
/// The minimum latency within a host, and between hosts.
const LOCAL_US: u64 = 30;
const NEAR_US: u64 = 100;
/// The ends of a connection.
const DIALLER: usize = 0;
const LISTENER: usize = 1;

#[derive(Debug)]
struct Conn {
    nodes: [Node; 2],
    incarnations: [Incarnation; 2],
    /// The credential of each end when it was dialled.
    authn: [Authn; 2],
    open: [bool; 2],
    /// The arrival time of the last item sent to each end. Later items cannot overtake it.
    last_us: [u64; 2],
    /// When the last item of each end leaves its rate-limited link.
    left_us: [u64; 2],
    /// The items that a partition holds back from each end.
    held: [VecDeque<Item>; 2],
    dial: Option<DialRef>,
}

/// The unit of transmission on a connection.
#[derive(Debug)]
enum Item {
    Frame(Frame),
    Welcome,
    End,
}

impl Item {
    fn payload_len(&self) -> usize {
        if let Item::Frame(frame) = self { frame.payload.len() } else { 0 }
    }

    /// Returns whether the item could take a bulk connection. Its size is ignored, because most runs have small chunks.
    fn may_be_bulk(&self) -> bool {
        matches!(self, Item::Frame(frame) if matches!(frame.header.op, Op::Read | Op::Write | Op::Forward))
    }
}

/// A scheduled network event.
#[derive(Debug)]
pub struct Transit(Step);

#[derive(Debug)]
enum Step {
    /// The first packet of a connection reaches the listener.
    Connect {
        conn: ConnRef,
        origin: Origin,
    },
    Arrive {
        conn: ConnRef,
        to: usize,
        item: Item,
    },
    /// An item has left its sender's rate-limited link.
    Leave {
        conn: ConnRef,
        from: usize,
        item: Item,
    },
    /// A dial timed out or was refused.
    DialOver {
        conn: ConnRef,
        dial: DialRef,
        refused: bool,
    },
    Deadline {
        call: CallRef,
    },
    /// One end abandons the connection.
    Break {
        conn: ConnRef,
        side: usize,
    },
}

#[derive(Debug)]
struct Call {
    node: Node,
    incarnation: Incarnation,
    conn: Option<(ConnRef, usize)>,
    deadline: Due,
    /// Replaces the deadline once the reply is on a rate-limited link, where it makes steady progress.
    total_at_us: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Conns {
    next: u64,
    conns: BTreeMap<ConnRef, Conn>,
    calls: BTreeMap<CallRef, Call>,
}

impl Conns {
    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

fn frame_of(out: Outgoing, call: CallId, flags: Flags, deadline_ms: u32) -> Frame {
    let payload = match out.payload.parts() {
        [] => bytes::Bytes::new(),
        [one] => one.clone(),
        many => many.concat().into(),
    };
    let header = Header {
        op: out.op,
        flags: out.flags.with(flags),
        status: out.status,
        call,
        words: out.words,
        deadline_ms,
        load: out.load,
        meta_len: u32::try_from(out.meta.len()).unwrap_or(u32::MAX),
        payload_len: u32::try_from(payload.len()).unwrap_or(u32::MAX),
    };
    Frame { header, meta: out.meta, payload }
}

impl Fabric {
    /// Dials; [`NodeEvent::Dialled`] follows.
    pub fn dial(&mut self, origin: Origin, to: Node) -> DialRef {
        let dial = DialRef(self.conns.number());
        let conn = ConnRef(self.conns.number());
        let from = origin.node;
        let entry = Conn {
            nodes: [from, to],
            incarnations: [self.incarnation(from), Incarnation::default()],
            authn: [from, to].map(|node| self.identities.get(&node).copied().unwrap_or_default()),
            open: [true, false],
            last_us: [0, 0],
            left_us: [0, 0],
            held: [VecDeque::new(), VecDeque::new()],
            dial: Some(dial),
        };
        self.conns.conns.insert(conn, entry);
        let over = Step::DialOver { conn, dial, refused: false };
        self.at(DIAL_LIMIT_US, Event::Net(Transit(over)));
        let latency = self.latency_us(from, to);
        self.at(latency, Event::Net(Transit(Step::Connect { conn, origin })));
        dial
    }

    /// Sends a request; [`NodeEvent::CallEnded`] follows, within the deadline.
    pub fn call(&mut self, node: Node, conn: ConnRef, out: Outgoing, deadline_us: u64) -> CallRef {
        let call = self.new_call(node, deadline_us);
        self.start_call(call, conn, out, deadline_us);
        call
    }

    /// Creates a call that has no connection yet, and starts its deadline.
    pub(super) fn new_call(&mut self, node: Node, deadline_us: u64) -> CallRef {
        let call = CallRef(self.conns.number());
        let incarnation = self.incarnation(node);
        let deadline = self.add(deadline_us, Event::Net(Transit(Step::Deadline { call })));
        self.conns.calls.insert(call, Call { node, incarnation, conn: None, deadline, total_at_us: None });
        call
    }

    /// Lets a call wait for up to `total_us` from now if its reply makes progress.
    pub fn allow_slow_reply(&mut self, call: CallRef, total_us: u64) {
        if let Some(call) = self.conns.calls.get_mut(&call).filter(|_| self.rates.is_some()) {
            call.total_at_us = Some(self.now_us + total_us);
        }
    }

    fn reply_begins(&mut self, call: CallRef) {
        let Some(mut pending) = self.conns.calls.remove(&call) else { return };
        if let Some(at_us) = pending.total_at_us.take() {
            self.queue.cancel(pending.deadline);
            pending.deadline =
                self.add(at_us.saturating_sub(self.now_us), Event::Net(Transit(Step::Deadline { call })));
        }
        self.conns.calls.insert(call, pending);
    }

    pub(super) fn start_call(&mut self, call: CallRef, conn: ConnRef, out: Outgoing, deadline_us: u64) {
        let Some(pending) = self.conns.calls.get_mut(&call) else { return };
        let Some(side) = self.conns.conns.get(&conn).and_then(|conn| conn.side_of(pending.node)) else {
            self.end_call(call, CallEnd::Closed);
            return;
        };
        pending.conn = Some((conn, side));
        let deadline_ms = u32::try_from(deadline_us / 1000).unwrap_or(u32::MAX);
        let frame = frame_of(out, CallId(call.0), Flags::NONE, deadline_ms);
        self.send(conn, side, Item::Frame(frame));
    }

    /// Ends a call; a late reply is dropped.
    pub(super) fn end_call(&mut self, call: CallRef, end: CallEnd) {
        if let Some(Call { node, incarnation, deadline, .. }) = self.conns.calls.remove(&call) {
            self.queue.cancel(deadline);
            self.at(0, Event::To { node, incarnation, what: NodeEvent::CallEnded { call, end } });
        }
    }

    /// Sends a one-way message.
    pub fn notify(&mut self, node: Node, conn: ConnRef, out: Outgoing) {
        if let Some(side) = self.conns.conns.get(&conn).and_then(|conn| conn.side_of(node)) {
            let frame = frame_of(out, CallId(0), Flags::ONE_WAY, 0);
            self.send(conn, side, Item::Frame(frame));
        }
    }

    /// Replies to a request.
    pub fn reply(&mut self, node: Node, conn: ConnRef, call: CallId, out: Outgoing) {
        if let Some(side) = self.conns.conns.get(&conn).and_then(|conn| conn.side_of(node)) {
            self.reply_begins(CallRef(call.0));
            self.send(conn, side, Item::Frame(frame_of(out, call, Flags::REPLY, 0)));
        }
    }

    /// Returns whether the node's own end of the connection is open.
    #[must_use]
    pub fn is_open(&self, node: Node, conn: ConnRef) -> bool {
        self.conns.conns.get(&conn).and_then(|conn| conn.side_of(node)).is_some()
    }

    /// Returns the node at the other end, unless the node's own end has closed.
    #[must_use]
    pub fn peer(&self, node: Node, conn: ConnRef) -> Option<Node> {
        let conn = self.conns.conns.get(&conn)?;
        Some(conn.nodes[1 - conn.side_of(node)?])
    }

    /// Returns the credential of the other end, unless the node's own end has closed.
    #[must_use]
    pub fn peer_authn(&self, node: Node, conn: ConnRef) -> Option<Authn> {
        let conn = self.conns.conns.get(&conn)?;
        Some(conn.authn[1 - conn.side_of(node)?])
    }

    /// Closes the node's end, which fails its calls. The node gets no `Closed` event.
    pub fn close(&mut self, node: Node, conn: ConnRef) {
        let Some(side) = self.conns.conns.get(&conn).and_then(|conn| conn.side_of(node)) else { return };
        self.send(conn, side, Item::End);
        self.shut(conn, side, false);
    }

    /// Breaks the connections between two nodes. Each end notices independently, within `within_us`.
    pub fn break_between(&mut self, a: Node, b: Node, within_us: u64) {
        let between = |nodes: [Node; 2]| nodes == [a, b] || nodes == [b, a];
        let conns: Vec<ConnRef> =
            self.conns.conns.iter().filter(|(_, conn)| between(conn.nodes)).map(|(conn, _)| *conn).collect();
        for conn in conns {
            for side in [DIALLER, LISTENER] {
                let delay = self.between(0, within_us.max(1));
                self.at(delay, Event::Net(Transit(Step::Break { conn, side })));
            }
        }
    }

    /// Resends the items that a partition held back, after it has healed.
    pub(super) fn release(&mut self, from: Node, to: Node) {
        let mut released = Vec::new();
        for (conn, entry) in &mut self.conns.conns {
            for side in [DIALLER, LISTENER] {
                if entry.nodes[side] == to && entry.nodes[1 - side] == from {
                    released.extend(entry.held[side].drain(..).map(|item| (*conn, side, item)));
                }
            }
        }
        for (conn, side, item) in released {
            self.send(conn, 1 - side, item);
        }
    }

    /// Handles a network event.
    pub fn transit(&mut self, Transit(step): Transit) {
        match step {
            Step::Connect { conn, origin } => self.on_connect(conn, origin),
            Step::Arrive { conn, to, item } => self.arrive(conn, to, item),
            Step::Leave { conn, from, item } => self.transmit(conn, from, item),
            Step::DialOver { conn, dial, refused } => self.dial_over(conn, dial, refused),
            Step::Deadline { call } => self.end_call(call, CallEnd::Deadline),
            Step::Break { conn, side } => self.shut(conn, side, true),
        }
    }

    fn on_connect(&mut self, conn: ConnRef, origin: Origin) {
        let Some([from, to]) = self.conns.conns.get(&conn).map(|conn| conn.nodes) else { return };
        if self.cuts.is_cut(from, to) || self.cuts.is_cut(to, from) {
            return;
        }
        if !self.is_up(to) {
            // A machine that is down does not even refuse the connection.
            if self.has_kernel(to)
                && let Some(dial) = self.conns.conns.get(&conn).and_then(|conn| conn.dial)
            {
                let latency = self.latency_us(to, from);
                self.at(latency, Event::Net(Transit(Step::DialOver { conn, dial, refused: true })));
            }
            return;
        }
        let incarnation = self.incarnation(to);
        if let Some(entry) = self.conns.conns.get_mut(&conn) {
            entry.incarnations[LISTENER] = incarnation;
            entry.open[LISTENER] = true;
        }
        self.at(0, Event::To { node: to, incarnation, what: NodeEvent::Opened { conn, origin } });
    }

    /// Accepts a connection in the listener's process. Only then does the dial succeed.
    pub fn welcome(&mut self, node: Node, conn: ConnRef) {
        if let Some(side) = self.conns.conns.get(&conn).and_then(|conn| conn.side_of(node)) {
            self.send(conn, side, Item::Welcome);
        }
    }

    fn dial_over(&mut self, conn: ConnRef, dial: DialRef, refused: bool) {
        let Some(entry) = self.conns.conns.get_mut(&conn).filter(|entry| entry.dial == Some(dial)) else {
            return;
        };
        entry.dial = None;
        let (node, incarnation) = (entry.nodes[DIALLER], entry.incarnations[DIALLER]);
        self.send(conn, DIALLER, Item::End);
        self.shut(conn, DIALLER, false);
        let what = NodeEvent::Dialled { dial, conn: None, refused };
        self.at(0, Event::To { node, incarnation, what });
    }

    fn arrive(&mut self, conn: ConnRef, to: usize, item: Item) {
        let Some(entry) = self.conns.conns.get_mut(&conn) else { return };
        let (node, from) = (entry.nodes[to], entry.nodes[1 - to]);
        if self.cuts.is_cut(from, node) || !entry.held[to].is_empty() {
            entry.held[to].push_back(item);
            return;
        }
        if !entry.open[to] {
            return;
        }
        let incarnation = entry.incarnations[to];
        match item {
            Item::Welcome => {
                let Some(dial) = entry.dial.take() else { return };
                let what = NodeEvent::Dialled { dial, conn: Some(conn), refused: false };
                self.at(0, Event::To { node, incarnation, what });
            }
            Item::End => self.shut(conn, to, true),
            Item::Frame(frame)
                if frame.header.is_reply() && self.lost_replies.get(&node) == Some(&frame.header.op) =>
            {
                self.lost_replies.remove(&node);
                self.send(conn, to, Item::End);
                self.shut(conn, to, true);
            }
            Item::Frame(frame) if frame.header.is_reply() => {
                self.end_call(CallRef(frame.header.call.0), CallEnd::Reply(frame));
            }
            Item::Frame(frame) => {
                self.at(0, Event::To { node, incarnation, what: NodeEvent::Frame { conn, frame } })
            }
        }
    }

    /// Closes one end and fails its calls. With `report`, the node gets a `Closed` event.
    fn shut(&mut self, conn: ConnRef, side: usize, report: bool) {
        let Some(entry) = self.conns.conns.get_mut(&conn) else { return };
        if !entry.open[side] {
            return;
        }
        entry.open[side] = false;
        let (node, incarnation) = (entry.nodes[side], entry.incarnations[side]);
        let dial = if side == DIALLER { entry.dial.take() } else { None };
        if entry.open == [false, false] && entry.dial.is_none() {
            self.conns.conns.remove(&conn);
        }
        let over = |call: &Call| call.conn == Some((conn, side));
        let calls: Vec<CallRef> =
            self.conns.calls.iter().filter(|(_, call)| over(call)).map(|(call, _)| *call).collect();
        for call in calls {
            self.end_call(call, CallEnd::Closed);
        }
        if let Some(dial) = dial {
            let what = NodeEvent::Dialled { dial, conn: None, refused: false };
            self.at(0, Event::To { node, incarnation, what });
        } else if report {
            self.at(0, Event::To { node, incarnation, what: NodeEvent::Closed { conn } });
        }
    }

    /// Closes all ends of a process that has exited.
    pub(super) fn close_all(&mut self, node: Node, kernel_alive: bool) {
        let ends = |(conn, entry): (&ConnRef, &Conn)| entry.side_of(node).map(|side| (*conn, side));
        let mine: Vec<(ConnRef, usize)> = self.conns.conns.iter().filter_map(ends).collect();
        for (conn, side) in mine {
            if kernel_alive {
                self.send(conn, side, Item::End);
            } else {
                let delay = self.between(0, LOST_PEER_MAX_US);
                self.at(delay, Event::Net(Transit(Step::Break { conn, side: 1 - side })));
            }
            self.shut(conn, side, false);
        }
        self.conns.calls.retain(|_, call| call.node != node);
    }

    /// Sends from one end to the other.
    fn send(&mut self, conn: ConnRef, from: usize, item: Item) {
        let Some((rates, entry)) = self.rates.as_mut().zip(self.conns.conns.get_mut(&conn)) else {
            return self.transmit(conn, from, item);
        };
        let left_us = rates
            .pass((entry.nodes[from], Direction::Out), item.payload_len(), self.now_us)
            .max(entry.left_us[from]);
        entry.left_us[from] = left_us;
        self.at(left_us - self.now_us, Event::Net(Transit(Step::Leave { conn, from, item })));
    }

    fn transmit(&mut self, conn: ConnRef, from: usize, item: Item) {
        let to = 1 - from;
        let Some(nodes) = self.conns.conns.get(&conn).map(|entry| entry.nodes) else { return };
        let passed = self
            .rates
            .as_mut()
            .map(|rates| rates.pass((nodes[to], Direction::In), item.payload_len(), self.now_us));
        let mut arrives = passed.unwrap_or(self.now_us) + self.latency_us(nodes[from], nodes[to]);
        let Some(entry) = self.conns.conns.get_mut(&conn) else { return };
        if !(self.has_bulk_connections && item.may_be_bulk()) {
            arrives = arrives.max(entry.last_us[to]);
            entry.last_us[to] = arrives;
        }
        let delay = arrives - self.now_us;
        self.at(delay, Event::Net(Transit(Step::Arrive { conn, to, item })));
    }

    /// Draws the latency of a packet.
    fn latency_us(&mut self, from: Node, to: Node) -> u64 {
        if self.same_host(from, to) {
            return LOCAL_US + self.rng.below(LOCAL_US);
        }
        let slow = [from, to].map(|node| self.processes.get(&node).map_or(0, |process| process.slow_us));
        let spread = match self.rng.below(64) {
            // An occasional retransmission.
            0 => 200_000,
            1..8 => 5_000,
            _ => 400,
        };
        NEAR_US + slow[0] + slow[1] + self.rng.below(spread)
    }
}

impl Conn {
    /// Returns the node's end, if it is open.
    fn side_of(&self, node: Node) -> Option<usize> {
        [DIALLER, LISTENER].into_iter().find(|side| self.nodes[*side] == node && self.open[*side])
    }
}
