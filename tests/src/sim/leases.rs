//! Directory leases and grants in a simulated run: the clients that use them, the loss of their queues, and the counts that show
//! what a run has reached.

use std::collections::{BTreeMap, BTreeSet};

use dfs_client::{Client, Queueing};
use dfs_proto::ids::{Ino, SessionId};
use dfs_proto::meta::{ApplyChanges, BUSY, Callback, ChangesApplied, Commit, CreateStaged, FinalizeWritten};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use super::World;
use super::client::SimNet;
use super::fabric::{CallEnd, Node, NodeEvent};

/// What a run has reached. A test uses it to see that the oracles are not idle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reached {
    pub batches: u64,
    pub recalls: u64,
    /// Losses of a queue that its client noticed.
    pub lost_queues: u64,
    /// Pending sizes that the master had to resolve.
    pub resolved_sizes: u64,
    /// Trees that were judged, and those of them that lack steps that had returned.
    pub trees: u64,
    pub lost_suffixes: u64,
    /// Replies about a busy directory, checks that used its permission lease, and evictions that emptied a directory lease.
    pub busy_replies: u64,
    pub permission_checks: u64,
    pub evictions: u64,
    /// Observations of inodes that were staged under the team's quota, and creations that it refused.
    pub reservations: u64,
    pub full_quotas: u64,
    /// Writers that got their grant back without reopening, and writes that were buffered beside a follower.
    pub regained_grants: u64,
    pub followed_writes: u64,
    /// Requests that stage several inodes, that carry releases, and that announce a finalization.
    pub staged_batches: u64,
    pub carried_releases: u64,
    pub announcements: u64,
    /// Write grants that passed between appenders, those that did under a new leader, and reads that lack a dead holder's appends.
    pub passed_turns: u64,
    pub turns_after_failover: u64,
    pub lost_turns: u64,
}

impl std::ops::AddAssign for Reached {
    fn add_assign(&mut self, other: Reached) {
        self.batches += other.batches;
        self.recalls += other.recalls;
        self.lost_queues += other.lost_queues;
        self.resolved_sizes += other.resolved_sizes;
        self.trees += other.trees;
        self.staged_batches += other.staged_batches;
        self.carried_releases += other.carried_releases;
        self.announcements += other.announcements;
        self.busy_replies += other.busy_replies;
        self.permission_checks += other.permission_checks;
        self.evictions += other.evictions;
        self.reservations += other.reservations;
        self.full_quotas += other.full_quotas;
        self.regained_grants += other.regained_grants;
        self.followed_writes += other.followed_writes;
        self.passed_turns += other.passed_turns;
        self.turns_after_failover += other.turns_after_failover;
        self.lost_turns += other.lost_turns;
        self.lost_suffixes += other.lost_suffixes;
    }
}

/// A running client that queues changes.
#[derive(Debug)]
struct Queuer {
    client: Client<SimNet>,
    first_session: SessionId,
    writes_behind: bool,
    /// The losses of which the models know.
    losses: u64,
    /// It has held the grant of the directory that all clients change.
    has_held_shared: bool,
}

#[derive(Debug, Default)]
pub(super) struct Leases {
    queuers: BTreeMap<u16, Queuer>,
    /// The clients that are slow to process the master's one-way messages.
    pub(super) slow: BTreeSet<Node>,
    unconfirmed: BTreeSet<Ino>,
    /// The former mtimes of the shared directory, each with the time at which a change that replaced it had returned.
    pub(super) outdated_mtimes: BTreeMap<Timespec, u64>,
    pub(super) reached: Reached,
}

impl Leases {
    pub(super) fn add(&mut self, number: u16, client: &Client<SimNet>, queueing: Queueing) {
        if queueing != Queueing::Off {
            let (first_session, writes_behind) = (client.session(), queueing == Queueing::WriteBehind);
            let client = client.clone();
            self.queuers.insert(
                number,
                Queuer { client, first_session, writes_behind, losses: 0, has_held_shared: false },
            );
        }
    }

    /// Drops all clients, which refer to the world.
    pub(super) fn clear(&mut self) {
        self.queuers.clear();
    }
}

impl World {
    /// Counts a client's batches and recalls, and checks that the master refuses no queued change without a cause.
    pub(super) fn watch_batches(&mut self, number: u16, what: &NodeEvent) {
        let frame = match what {
            NodeEvent::Frame { frame, .. } if frame.header.op == Op::Callback => {
                let empties = frame.decode::<Callback>().is_ok_and(|callback| !callback.emptied.is_empty());
                return self.leases.reached.evictions += u64::from(empties);
            }
            NodeEvent::CallEnded { end: CallEnd::Reply(frame), .. } if frame.header.flags.contains(BUSY) => {
                return self.leases.reached.busy_replies += 1;
            }
            NodeEvent::Frame { frame, .. } if frame.header.op == Op::RecallDirs => {
                return self.leases.reached.recalls += 1;
            }
            NodeEvent::CallEnded { end: CallEnd::Reply(frame), .. }
                if frame.header.op == Op::ApplyChanges =>
            {
                frame
            }
            _ => return,
        };
        self.leases.reached.batches += 1;
        let refused = match frame.header.status {
            Status::Ok => frame.decode::<ChangesApplied>().ok().and_then(|applied| applied.refused),
            status @ (Status::BadHandle | Status::Busy | Status::TooBig | Status::Invalid) => {
                Some((0, status))
            }
            _ => None,
        };
        let has_session = self.leases.queuers.get(&number).is_some_and(|queuer| !self.has_ended(queuer));
        if let Some((nth, status)) = refused.filter(|_| has_session && self.tails_lost == 0) {
            self.violate("refused", format!("the master refused change {nth} of client {number}: {status}"));
        }
    }

    /// Counts the requests to a master that several files share.
    pub(super) fn watch_shared_requests(&mut self, what: &NodeEvent) {
        let (NodeEvent::Frame { frame, .. }, reached) = (what, &mut self.leases.reached) else { return };
        let (count, is_shared) = match frame.header.op {
            Op::CreateStaged => {
                (&mut reached.staged_batches, frame.decode().map(|it: CreateStaged| it.count > Some(1)))
            }
            Op::ApplyChanges => (
                &mut reached.carried_releases,
                frame.decode().map(|it: ApplyChanges| !it.released.is_empty()),
            ),
            Op::Commit => {
                (&mut reached.carried_releases, frame.decode().map(|it: Commit| !it.released.is_empty()))
            }
            Op::FinalizeWritten => {
                (&mut reached.announcements, frame.decode().map(|it: FinalizeWritten| it.is_advance))
            }
            _ => return,
        };
        *count += u64::from(is_shared.unwrap_or(false));
    }

    fn has_ended(&self, queuer: &Queuer) -> bool {
        self.masters.state().is_some_and(|state| state.sessions.get(queuer.client.session()).is_none())
    }

    /// Follows the grants and pending sizes in the master's state.
    pub(super) fn watch_grants(&mut self) {
        let Some(grants) = self.masters.state().map(|state| &state.dir_grants) else { return };
        for (ino, _) in grants.all_unconfirmed() {
            self.leases.reached.resolved_sizes += u64::from(self.leases.unconfirmed.insert(ino));
        }
        if let Some(holder) = self.shared_dir.and_then(|dir| grants.holder(dir)) {
            let queuers = self.leases.queuers.values_mut();
            queuers.for_each(|queuer| queuer.has_held_shared |= queuer.client.session() == holder);
        }
    }

    /// Tells the models of the queues that were lost since the last call. It must precede each of their checks.
    pub(super) fn note_lost_queues(&mut self) {
        for number in self.leases.queuers.keys().copied().collect::<Vec<_>>() {
            let Some(queuer) = self.leases.queuers.get_mut(&number) else { continue };
            let losses = queuer.client.lost_queues();
            let new = losses - std::mem::replace(&mut queuer.losses, losses);
            self.leases.reached.lost_queues += new;
            // Other clients see the end of a session before its own client does.
            if new > 0 || self.has_ended(&self.leases.queuers[&number]) {
                self.lose_queue(number);
            }
        }
    }

    fn lose_queue(&mut self, number: u16) {
        let own = self.directories.iter_mut().filter(|(actor, _)| actor.client == number);
        own.for_each(|(_, directory)| directory.queue_lost());
        if self.leases.queuers.get(&number).is_some_and(|queuer| queuer.has_held_shared) {
            let at = self.history.tick();
            self.shared_names.tail_lost(at);
        }
    }

    /// Handles the end of a client. Unless it `has_drained` its queue, that is lost.
    pub(super) fn end_queue(&mut self, number: u16, has_drained: bool) {
        self.note_lost_queues();
        if !has_drained && self.leases.queuers.contains_key(&number) {
            self.lose_queue(number);
        }
        self.leases.queuers.remove(&number);
    }

    /// Returns whether a client has lost a queue, and had a cause. Any of its programs may then get the error, or miss a change.
    pub(super) fn has_lost_queue(&self, number: u16) -> bool {
        self.leases.queuers.get(&number).is_some_and(|queuer| {
            let may_fail_writes = queuer.writes_behind && self.injects_faults;
            queuer.client.lost_queues() > 0
                && (may_fail_writes || self.tails_lost > 0 || queuer.client.session() != queuer.first_session)
        })
    }
}
