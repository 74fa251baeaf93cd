//! The services that every handler needs: proposing a command, replying, calling a peer, and recording an
//! event.
//!
//! Owns the Raft node, the log's progress, the connections, the waiting requests, the outgoing effects, safe mode and the
//! limits on growth. May use only `state`, `raft`, `io` and `config`.

pub(crate) mod log;
pub(crate) mod log_space;
mod persist;
pub(crate) mod reply;
pub(crate) mod safe_mode;
mod events;
mod growth;
pub(crate) mod lease;
mod links;
pub(crate) mod request;
mod checkpoints;
mod chunk_ids;
pub(crate) mod labels;
mod audit;
pub(crate) mod held_replies;
pub(crate) mod waiting;

use std::collections::BTreeMap;

use dfs_proto::ids::{Generation, LogIndex, RequestId, SessionId, Term};
use dfs_proto::units::{MasterMs, Micros};

use self::audit::AuditQueue;
use self::chunk_ids::Ids;
use self::events::Recorder;
use self::growth::Growth;
use self::held_replies::HeldReplies;
use self::links::Link;
use self::log::{LogProgress, Pending};
use self::log_space::LogSpace;
use self::safe_mode::Hold;
use self::waiting::Waiting;
use crate::core::Core;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::io::{CallNum, ConnId, Effect};
use crate::core::raft::RaftNode;
use crate::core::state::State;
use crate::core::state::audit::Audited;

/// The state of consensus and messaging.
#[derive(Debug)]
pub(crate) struct Engine {
    raft: RaftNode,
    log: LogProgress,
    /// Proposals that are not applied yet.
    pending: BTreeMap<LogIndex, Pending>,
    /// The client mutations among them.
    inflight: BTreeMap<(SessionId, RequestId), LogIndex>,
    links: BTreeMap<ConnId, Link>,
    waiting: Waiting,
    /// Calls that have no result yet.
    calls: BTreeMap<CallNum, PendingCall>,
    last_call: CallNum,
    /// The output of the current step.
    effects: Vec<Effect>,
    hold: Hold,
    growth: Growth,
    space: LogSpace,
    audit: AuditQueue,
    /// Whether the last event about the disk said that it was full.
    was_full: bool,
    /// The log reserve that a majority of the voters has, while this master leads a group.
    quorum_reserve: Option<u64>,
    /// When this node became the leader. This field and those below are reset then.
    elected: Micros,
    ids: Ids,
    events: Recorder,
    replies: HeldReplies,
}

impl Engine {
    pub(super) fn new(
        raft: RaftNode,
        log: LogProgress,
        state: &State,
        audited: Vec<Audited>,
        now: Micros,
    ) -> Engine {
        Engine {
            raft,
            log,
            pending: BTreeMap::new(),
            inflight: BTreeMap::new(),
            links: BTreeMap::new(),
            waiting: Waiting::default(),
            calls: BTreeMap::new(),
            last_call: CallNum(0),
            effects: Vec::new(),
            hold: Hold::default(),
            growth: Growth::default(),
            space: LogSpace::default(),
            audit: AuditQueue { records: audited.into(), health: None },
            was_full: false,
            quorum_reserve: None,
            elected: now,
            ids: Ids::of(state),
            events: Recorder::default(),
            replies: HeldReplies::default(),
        }
    }

    pub(crate) fn growth(&self) -> &Growth {
        &self.growth
    }

    pub(crate) fn space(&self) -> LogSpace {
        self.space
    }

    /// Resets the fields that belong to one leader.
    pub(super) fn start_term(&mut self, state: &State, now: Micros) {
        self.elected = now;
        self.ids = Ids::of(state);
        self.events = Recorder::default();
        self.replies = HeldReplies::default();
    }

    /// Drops the proposals, calls, waiting requests and hold of a leader that has stepped down.
    pub(super) fn end_term(&mut self) {
        self.quorum_reserve = None;
        self.pending.clear();
        self.inflight.clear();
        self.calls.clear();
        self.waiting = Waiting::default();
        self.hold = Hold::default();
    }

    /// Queues an effect that is not a reply, a call or a log write.
    pub(crate) fn emit(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn last_effect(&self) -> Option<&Effect> {
        self.effects.last()
    }

    pub(crate) fn take_effects(&mut self, out: &mut Vec<Effect>) {
        out.append(&mut self.effects);
    }

    /// Removes an outstanding call and returns its continuation.
    pub(crate) fn end_call(&mut self, call: CallNum) -> Option<PendingCall> {
        self.calls.remove(&call)
    }

    pub(crate) fn raft(&self) -> &RaftNode {
        &self.raft
    }

    pub(crate) fn raft_mut(&mut self) -> &mut RaftNode {
        &mut self.raft
    }

    pub(crate) fn waiting(&mut self) -> &mut Waiting {
        &mut self.waiting
    }

    pub(crate) fn log(&self) -> &LogProgress {
        &self.log
    }

    pub(crate) fn hold(&self) -> &Hold {
        &self.hold
    }

    pub(crate) fn elected(&self) -> Micros {
        self.elected
    }

    pub(crate) fn ids(&self) -> &Ids {
        &self.ids
    }

    pub(crate) fn replies(&self) -> &HeldReplies {
        &self.replies
    }

    /// Handles an applied `ReserveIds` record.
    pub(crate) fn ids_reserved(&mut self, index: LogIndex, below: u64) {
        self.ids.reserved(index, below);
    }
}

impl Core {
    pub(crate) fn term(&self) -> Term {
        self.engine.raft.term()
    }

    /// Returns the master's clock.
    pub(crate) fn clock(&self) -> MasterMs {
        MasterMs(self.now.mono.ms_since(self.started))
    }

    /// Returns the generation. Each accepted metadata loss raises it, and it forms the high bits of new chunk
    /// ids.
    pub(crate) fn generation(&self) -> Generation {
        self.state.cluster.map_or(self.config.generation, |cluster| cluster.generation)
    }
}
