//! Checks I6 and I20 against a server's requests and replies. The oracle tracks the lease itself, so that it detects a
//! mistake in the core's tracking.

use std::collections::BTreeSet;

use dfs_chunkserver::core::io::{CallToken, Input, Reply};
use dfs_proto::control::{COMMAND_BATCH, HeartbeatReply};
use dfs_proto::ids::{ChunkId, Term};
use dfs_proto::units::Micros;

/// A lease, in the time of its server's clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Lease {
    /// The send time of the heartbeat that obtained it.
    sent: Micros,
    until: Micros,
}

/// The oracle's state for one process.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    lease: Option<Lease>,
    /// The highest term in which the process has registered.
    term: Term,
    /// Commands from a master of an older term.
    late: BTreeSet<CallToken>,
    /// Replicas that were deleted on a master's order since the last check.
    pub(super) trashed: Vec<ChunkId>,
    /// The number of replicas that the disk had failed at the last check.
    pub(super) failed: u64,
    /// A sync has failed since the last check. After a disk's first failed sync, the store refuses syncs without
    /// failing the replica; the core fails it.
    pub(super) sync_failed: bool,
    /// The process has handled an event since the last check.
    pub(super) has_run: bool,
}

impl Oracle {
    pub(super) fn registered(&mut self, term: Term) {
        self.term = self.term.max(term);
    }

    /// Records a heartbeat's reply. A reply with a full batch of events grants no lease, because more events are
    /// pending.
    pub(super) fn heartbeat(&mut self, reply: &HeartbeatReply, lease_ms: u64) {
        let newer = self.lease.is_none_or(|lease| lease.sent < reply.t_send);
        if reply.granted && newer && reply.events.len() < COMMAND_BATCH {
            let sent = reply.t_send;
            self.lease = Some(Lease { sent, until: sent.plus_ms(lease_ms) });
        }
    }

    /// Returns the send time of the heartbeat that obtained the lease, if that lease is still valid.
    pub(super) fn lease_sent_at(&self, now: Micros) -> Option<Micros> {
        self.lease.filter(|lease| now < lease.until).map(|lease| lease.sent)
    }

    pub(super) fn on_request(&mut self, call: CallToken, input: &Input) {
        let term = match input {
            Input::Apply { body, .. } => body.term,
            Input::Fence { body, .. } => body.term,
            Input::Reconcile { body, .. } => body.term,
            Input::AddLearner { body, .. } => body.term,
            Input::Zero { body, .. } => body.term,
            Input::Withdraw { body, .. } => body.term,
            Input::BuildChunk { body, .. } => body.term,
            Input::Delete { body, .. } => body.term,
            _ => return,
        };
        if term < self.term {
            self.late.insert(call);
        }
    }

    /// Checks a reply, and returns the violated invariant with a description.
    pub(super) fn check_reply(
        &mut self,
        now: Micros,
        call: CallToken,
        reply: &Reply,
    ) -> Option<(&'static str, String)> {
        let late = self.late.remove(&call);
        match reply {
            Reply::Failed(_) => None,
            _ if late => Some(("I20", format!("obeys a master of a term before {}: {reply:?}", self.term))),
            Reply::Written { chunk, .. } | Reply::WrittenDurably { chunk, .. } => self.served(now, *chunk),
            _ => None,
        }
    }

    /// Checks that the server has a lease when it returns data or acknowledges a write.
    pub(super) fn served(&self, now: Micros, chunk: ChunkId) -> Option<(&'static str, String)> {
        let lease = self.lease;
        let over = self.lease_sent_at(now).is_none();
        over.then(|| ("I6", format!("serves {chunk} at {now:?} by the lease {lease:?}")))
    }
}
