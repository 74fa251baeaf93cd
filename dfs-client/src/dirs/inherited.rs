//! Keeps the queue outside the process, and lets the successor of a crashed client send what was left of it.
//!
//! The crashed session still has its directory grants and its staged inodes, so no other client can have made a conflicting change.
//! The batch that was in flight keeps its request id, and the master's cached reply keeps it from taking effect twice.

use std::collections::BTreeMap;

use dfs_proto::actor::Actor;
use dfs_proto::ids::{Ino, LogIndex, RequestId, Term};
use dfs_proto::meta::{Change, QueuedChange};
use dfs_proto::relay;
use serde::{Deserialize, Serialize};

use super::grants::return_of;
use super::queue::Queue;
use super::{Batch, Dirs, Entry, Ticket, Verdict};
use crate::config::Queueing;
use crate::handover::SavedQueue;
use crate::net::Net;

/// The successor's request ids start here, above any that the crashed client has used.
const FIRST_REQUEST: u64 = 1 << 62;

/// An entry as the saved state has it. A later release reads this type.
#[derive(Debug, Serialize, Deserialize)]
struct SavedEntry {
    change: QueuedChange,
    inos: Vec<Ino>,
    is_visible: bool,
    verdict: Option<Verdict>,
}

impl<N: Net> Dirs<N> {
    /// Saves a new or changed entry.
    pub(super) fn save_entry(&self, queue: &mut Queue, ticket: Ticket) {
        self.save_seen(queue);
        let Some(entry) = queue.entry(ticket) else { return };
        let encode = || {
            let (change, inos) = (entry.change.clone(), entry.at_risk().collect());
            relay::encode(&SavedEntry { change, inos, is_visible: entry.is_visible, verdict: entry.verdict })
        };
        queue.is_store_full = !self.env.upcalls.change_queued(ticket.0, &encode);
    }

    /// Removes the resolved entries from the saved state, after it has recorded any loss.
    pub(super) fn save_resolved(&self, queue: &mut Queue) {
        self.env.upcalls.queue_at_risk(queue.at_risk());
        self.save_seen(queue);
        queue.is_store_full = !self.env.upcalls.changes_resolved(queue.resolved.0);
    }

    /// Saves the last log record that the queued changes may depend on. A queue inherited from an earlier process keeps that one's record.
    fn save_seen(&self, queue: &Queue) {
        if !queue.has_inherited() {
            let (term, index, _) = self.session.last_seen();
            self.env.upcalls.changes_follow(term, index);
        }
    }

    /// Returns the last log record that the inherited changes may depend on.
    pub(crate) fn inherited_seen(&self) -> (Term, LogIndex) {
        self.state.lock().queue.inherited_seen
    }

    /// Saves the request id under which the batch in flight may take effect, or that it was refused.
    pub(crate) fn save_request(&self, request: Option<RequestId>) {
        let queue = &mut self.state.lock().queue;
        let count = if request.is_some() { queue.in_flight as u64 } else { 0 };
        queue.request = request.unwrap_or_default();
        self.env.upcalls.changes_sent(queue.resolved.0 + count, queue.request);
    }

    /// Adopts a predecessor's queue. Calls wait for its changes as for any others.
    pub(crate) fn inherit_queue(&self, saved: &SavedQueue) {
        let encoded: BTreeMap<u64, &[u8]> =
            saved.changes.iter().map(|(number, bytes)| (*number, &bytes[..])).collect();
        let queue = &mut self.state.lock().queue;
        queue.resolved = Ticket(saved.resolved);
        for number in saved.resolved + 1..=saved.last {
            // The loss of a change that the saved state lacks must be reported.
            let missing = || SavedEntry {
                change: return_of(Ino::ROOT),
                inos: Vec::new(),
                is_visible: true,
                verdict: Some(Verdict::Failed),
            };
            let decoded = encoded.get(&number).and_then(|bytes| relay::decode(bytes));
            let SavedEntry { change, inos, is_visible, verdict } = decoded.unwrap_or_else(missing);
            // As for directories, the next fsync of each inode reports a loss.
            let (dirs, inos, queued, actor) = (inos, Vec::new(), self.env.now(), Actor::default());
            queue.push(Entry { change, dirs, inos, is_visible, queued, actor, verdict });
        }
        queue.inherited = queue.last();
        queue.in_flight =
            usize::try_from(saved.sent.min(saved.last).saturating_sub(saved.resolved)).unwrap_or(0);
        (queue.request, queue.inherited_seen) = (saved.request, saved.seen);
    }

    /// Returns the inodes that the crashed session must have open for its changes.
    pub(crate) fn inherited_opens(&self) -> Vec<Ino> {
        let needs_open = |entry: &Entry| match entry.change.change {
            Change::Create { ino, .. } | Change::Commit { ino, .. } | Change::Expect { ino, .. } => Some(ino),
            _ => None,
        };
        let mut inos: Vec<Ino> = self.state.lock().queue.entries.iter().filter_map(needs_open).collect();
        inos.sort_unstable();
        inos.dedup();
        inos
    }

    /// Takes the next batch of the crashed client, or the one that has no reply yet. Returns it with its request id.
    pub(crate) fn inherited_batch(&self) -> Option<(Batch, RequestId)> {
        let (first, last) = {
            let queue = &self.state.lock().queue;
            (queue.resolved.0 + 1, queue.inherited.0)
        };
        // A size whose data was not acknowledged is dropped. Only with write-behind has its close returned.
        let verdict =
            if self.queueing() == Queueing::WriteBehind { Verdict::Failed } else { Verdict::Withdrawn };
        (first..=last).for_each(|number| self.decide(Ticket(number), verdict));
        let (batch, request) = {
            let queue = &mut self.state.lock().queue;
            if !queue.has_inherited() {
                return None;
            }
            let (most, request) = match queue.in_flight {
                0 => (usize::MAX, RequestId(FIRST_REQUEST + first)),
                in_flight => (in_flight, queue.request),
            };
            (queue.begin_batch(most, self.session.incarnation()), request)
        };
        self.save_request(Some(request));
        Some((batch, request))
    }
}
