//! The fair queue. It orders the requests of a saturated master by user, and those of one user by client and job.
//!
//! The master works in turns. It serves requests at once until a turn's units are spent, and then only queues them, so that the
//! driver gets to all other connections. Each turn starts with the flow that has had the least work since it began to wait.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use dfs_proto::actor::{JobTag, RecentUsers};
use dfs_proto::ids::LogIndex;
use dfs_proto::request::Op;
use dfs_proto::request::columns::Retry;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::{Class, Kind, Work};
use crate::core::Core;
use crate::core::engine::request::Deferred;
use crate::core::engine::waiting::REFUSE_AFTER_MS;
use crate::core::io::{ConnId, Effect};

/// The bounds of the queue. Beyond them, the longest backlog loses a request.
const QUEUED_MAX: usize = 4096;
const QUEUED_BYTES_MAX: usize = 16 << 20;
/// A request costs one unit, and one more for this many bytes of a batch (about one change) or of its reply.
const BATCH_BYTES_PER_UNIT: usize = 128;
const REPLY_BYTES_PER_UNIT: usize = 1024;
/// A command on a path can walk a tree for some milliseconds.
const COMMAND_UNITS: u64 = 256;
/// While several users are active, one with this many units in unapplied records proposes no more. The log is ordered, so the others'
/// changes wait for those.
const UNAPPLIED_MAX: u64 = 256;
/// A request that has waited this long since its arrival, for a rate limit too, is refused. Its client repeats it.
const OVERDUE_MS: u64 = 2 * REFUSE_AFTER_MS;
/// A user counts as active for this long after a request.
const ACTIVE_MS: u64 = 2_000;

/// The requests that share one place in the order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Flow {
    /// A client's urgent requests, or all of one that names no users.
    Client(ConnId),
    User(u32),
}

type Lane = (ConnId, JobTag);

/// A request and the time of its arrival.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) request: Deferred,
    pub(crate) work: Work,
    pub(crate) since: Micros,
}

impl Arrival {
    fn flow(&self) -> Flow {
        let user = self.work.sender.actor.uid.filter(|_| !self.work.sender.is_urgent);
        user.map_or(Flow::Client(self.request.caller.conn), Flow::User)
    }

    fn units(&self) -> u64 {
        match self.request.caller.op {
            Op::ApplyChanges => 1 + (self.request.body.len() / BATCH_BYTES_PER_UNIT) as u64,
            _ if self.work.class == Class::Command => COMMAND_UNITS,
            _ => 1,
        }
    }

    fn may_propose(&self) -> bool {
        self.request.caller.op.row().retry == Retry::Mutation
            && self.work.class != Class::Operation(Kind::Open)
    }
}

#[derive(Debug, Default)]
struct Backlog {
    /// The units that the flow has had, on the scale of [`Turns::served`].
    served: u64,
    len: usize,
    bytes: usize,
    /// No lane is empty.
    lanes: BTreeMap<Lane, VecDeque<Arrival>>,
    last_lane: Option<Lane>,
}

impl Backlog {
    fn next(&self) -> Option<(Lane, &Arrival)> {
        let after = self.last_lane.map_or(Bound::Unbounded, Bound::Excluded);
        let (lane, queue) = self.lanes.range((after, Bound::Unbounded)).chain(&self.lanes).next()?;
        Some((*lane, queue.front()?))
    }
}

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// No backlog is empty.
    backlogs: BTreeMap<Flow, Backlog>,
    order: BTreeSet<(u64, Flow)>,
    /// The position of the flow that was served last. A flow without a backlog begins there.
    served: u64,
    len: usize,
    bytes: usize,
    /// The units of the current turn.
    spent: u64,
    /// The units of proposals, by record and by flow.
    proposed: VecDeque<(LogIndex, Flow, u64)>,
    unapplied: BTreeMap<Flow, u64>,
    users: RecentUsers,
}

impl Turns {
    fn must_await_log(&self, arrival: &Arrival, now: Micros) -> bool {
        arrival.may_propose()
            && self.users.are_several(now, ACTIVE_MS)
            && self.unapplied.get(&arrival.flow()).is_some_and(|units| *units >= UNAPPLIED_MAX)
    }

    fn note_applied(&mut self, applied: LogIndex) {
        while let Some((_, flow, units)) = self.proposed.pop_front_if(|(index, ..)| *index <= applied) {
            let left = self.unapplied.remove(&flow).unwrap_or(0) - units;
            self.unapplied.extend((left > 0).then_some((flow, left)));
        }
    }

    fn push(&mut self, arrival: Arrival) {
        let (flow, served) = (arrival.flow(), self.served);
        let backlog = self.backlogs.entry(flow).or_insert_with(|| Backlog { served, ..Backlog::default() });
        self.order.insert((backlog.served, flow));
        (backlog.len, self.len, self.bytes) =
            (backlog.len + 1, self.len + 1, self.bytes + arrival.request.body.len());
        backlog.bytes += arrival.request.body.len();
        let lane = (arrival.request.caller.conn, arrival.work.sender.actor.job);
        backlog.lanes.entry(lane).or_default().push_back(arrival);
    }

    fn remove(
        &mut self,
        flow: Flow,
        lane: Lane,
        pop: fn(&mut VecDeque<Arrival>) -> Option<Arrival>,
    ) -> Option<Arrival> {
        let backlog = self.backlogs.get_mut(&flow)?;
        let queue = backlog.lanes.get_mut(&lane)?;
        let arrival = pop(queue)?;
        if queue.is_empty() {
            backlog.lanes.remove(&lane);
        }
        (backlog.len, self.len, self.bytes) =
            (backlog.len - 1, self.len - 1, self.bytes - arrival.request.body.len());
        backlog.bytes -= arrival.request.body.len();
        if backlog.len == 0 {
            self.order.remove(&(backlog.served, flow));
            self.backlogs.remove(&flow);
        }
        Some(arrival)
    }

    /// Removes a request of the longest backlog, if the queue exceeds its bounds.
    fn pop_excess(&mut self) -> Option<Arrival> {
        if self.len <= QUEUED_MAX && self.bytes <= QUEUED_BYTES_MAX {
            return None;
        }
        let size = |it: &Backlog| if self.len > QUEUED_MAX { it.len } else { it.bytes };
        let (flow, backlog) = self.backlogs.iter().max_by_key(|(_, it)| size(it))?;
        let (lane, _) = backlog.next()?;
        self.remove(*flow, lane, VecDeque::pop_back)
    }

    fn pop_next(&mut self, now: Micros) -> Option<Arrival> {
        let (served, flow, lane) = self.order.iter().find_map(|(served, flow)| {
            let (lane, arrival) = self.backlogs.get(flow)?.next()?;
            (!self.must_await_log(arrival, now)).then_some((*served, *flow, lane))
        })?;
        self.served = self.served.max(served);
        self.backlogs.entry(flow).and_modify(|backlog| backlog.last_lane = Some(lane));
        self.remove(flow, lane, VecDeque::pop_front)
    }

    fn take_overdue(&mut self, now: Micros) -> Vec<Arrival> {
        let mut overdue = Vec::new();
        for (flow, backlog) in &self.backlogs {
            for (lane, queue) in &backlog.lanes {
                let late = queue.iter().take_while(|it| now.ms_since(it.since) >= OVERDUE_MS);
                overdue.extend(late.map(|_| (*flow, *lane)));
            }
        }
        overdue.into_iter().filter_map(|(flow, lane)| self.remove(flow, lane, VecDeque::pop_front)).collect()
    }

    fn charge(&mut self, flow: Flow, units: u64) {
        self.spent += units;
        if let Some(backlog) = self.backlogs.get_mut(&flow) {
            self.order.remove(&(backlog.served, flow));
            // A flow that has waited for the log has not saved up turns.
            backlog.served = backlog.served.max(self.served) + units;
            self.order.insert((backlog.served, flow));
        }
    }
}

impl Core {
    /// Returns the request if it may be served at once, and otherwise queues it.
    pub(crate) fn await_turn(&mut self, arrival: Arrival) -> Option<Arrival> {
        let (turns, now) = (&mut self.sharing.turns, self.now.mono);
        if arrival.work.class == Class::Support {
            return Some(arrival);
        }
        turns.users.note(arrival.work.sender.actor, now);
        if turns.len == 0 && turns.spent < self.config.turn_units && !turns.must_await_log(&arrival, now) {
            return Some(arrival);
        }
        let session = arrival.work.session;
        turns.push(arrival);
        while let Some(excess) = self.sharing.turns.pop_excess() {
            self.fail(excess.request.caller, Status::Recovering);
        }
        // Its handler refuses the request of an ended session.
        session.into_iter().for_each(|session| _ = self.renew_session(session));
        None
    }

    /// Returns the next queued request that this turn may serve.
    pub(crate) fn next_in_turn(&mut self) -> Option<Arrival> {
        let turns = &mut self.sharing.turns;
        turns.note_applied(self.state.applied);
        (turns.spent < self.config.turn_units).then(|| turns.pop_next(self.now.mono))?
    }

    pub(crate) fn begin_turn(&mut self) {
        self.sharing.turns.spent = 0;
    }

    /// Adds to the cost of the request that is being served, for work that its size does not show.
    pub(crate) fn charge_further(&mut self, units: u64) {
        self.sharing.further_units += units;
    }

    /// Serves a request with `handler`, and charges it.
    pub(crate) fn serve_charged(&mut self, arrival: &Arrival, handler: fn(&mut Core, &Deferred)) {
        let (flow, work, last_proposal) = (arrival.flow(), arrival.work, self.engine.last_proposal());
        let waited_us = self.now.mono.0.saturating_sub(arrival.since.0);
        (self.sharing.serving, self.sharing.further_units) = (Some(work), 0);
        handler(self, &arrival.request);
        self.sharing.serving = None;
        let mut units = arrival.units() + self.sharing.further_units;
        if let (Class::Operation(Kind::Listing), Some(Effect::Reply { body, .. })) =
            (work.class, self.engine.last_effect())
        {
            units += (body.len() / REPLY_BYTES_PER_UNIT) as u64;
        }
        let counts = self.sharing.accounts.of(work.sender.actor, work.session);
        counts.units += units;
        counts.transfers.waited_us = counts.transfers.waited_us.saturating_add(waited_us);
        match work.class {
            Class::Operation(kind) => counts.add_ops(kind, 1),
            Class::Command => counts.add_ops(Kind::Listing, 1),
            Class::Preparation | Class::Support => {}
        }
        let (turns, proposal) = (&mut self.sharing.turns, self.engine.last_proposal());
        if proposal > last_proposal && work.class != Class::Support {
            turns.proposed.push_back((proposal, flow, units));
            *turns.unapplied.entry(flow).or_default() += units;
        }
        let had_units = turns.spent < self.config.turn_units;
        turns.charge(flow, units);
        if had_units && turns.spent >= self.config.turn_units {
            self.engine.emit(Effect::EndTurn);
        }
    }

    pub(super) fn refuse_overdue_turns(&mut self) {
        for overdue in self.sharing.turns.take_overdue(self.now.mono) {
            self.fail(overdue.request.caller, Status::Recovering);
        }
    }
}
