//! The queue of changes that have returned to their applications. One batch is in flight at a time.
//!
//! Invariant (N3): changes are sent in order, and after one is lost no later one is sent.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use dfs_proto::actor::{Actor, RecentUsers, Sender};
use dfs_proto::ids::{Ino, LogIndex, RequestId, Term};
use dfs_proto::meta::{ApplyChanges, CHANGES_MAX, Change, QueuedChange};
use dfs_proto::units::Micros;
use serde::{Deserialize, Serialize};

use super::{Dirs, State};
use crate::activity::Resource;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::handover::QueueAtRisk;
use crate::net::Net;

/// How long a change waits for others before it is sent.
const GATHER: Duration = Duration::from_millis(5);
/// New changes wait while the oldest has this age. This bounds what a lost session can undo.
const AGE_MAX_MS: u64 = 100;
/// New changes wait while this many are queued.
const QUEUED_MAX: usize = 4096;
/// The most queued changes of one user while several change something. The queue is ordered, so the others wait for these.
const SHARED_MAX: usize = 64;
/// A user counts as active for this long after a change.
const ACTIVE_MS: u64 = 5_000;
/// The losses that are remembered for tasks that have yet to learn the outcome of their change.
const LOSSES_KEPT: usize = 64;

/// A change's position in the queue, counted from 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct Ticket(pub(super) u64);

/// The outcome of the writes for which a queued size waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Verdict {
    Written,
    /// The size is not sent, and its close has not returned.
    Withdrawn,
    /// The size and all later changes are lost.
    Failed,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) change: QueuedChange,
    /// The directories in which it happens.
    pub(crate) dirs: Vec<Ino>,
    /// The inodes that it changes, apart from those.
    pub(crate) inos: Vec<Ino>,
    /// An application has seen it succeed, and notices its loss.
    pub(crate) is_visible: bool,
    pub(super) queued: Micros,
    pub(super) actor: Actor,
    /// `None` while it waits for data.
    pub(super) verdict: Option<Verdict>,
}

impl Entry {
    fn is_return(&self) -> bool {
        matches!(self.change.change, Change::Return { .. })
    }

    /// Returns the inodes whose fsync must report the loss of this change.
    pub(crate) fn at_risk(&self) -> impl Iterator<Item = Ino> + '_ {
        self.dirs.iter().chain(&self.inos).copied().filter(|_| self.is_visible)
    }
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    pub(super) entries: VecDeque<Entry>,
    /// All changes up to this one were applied or lost. The first entry follows it.
    pub(super) resolved: Ticket,
    pub(super) in_flight: usize,
    /// The request id of the changes in flight.
    pub(super) request: RequestId,
    /// The changes up to this one belong to the session of a crashed predecessor.
    pub(super) inherited: Ticket,
    pub(super) inherited_seen: (Term, LogIndex),
    /// The saved state has no room for more changes.
    pub(super) is_store_full: bool,
    /// The changes in flight must not be sent again.
    pub(super) is_void: bool,
    /// The end of the last batch. Gathering starts no earlier, or the batch for which the next close waits would find another one
    /// in flight.
    idle_since: Micros,
    /// A caller waits for the changes up to this one.
    wanted: Ticket,
    last_changes: BTreeMap<Ino, Ticket>,
    losses: VecDeque<RangeInclusive<Ticket>>,
    /// A loss has not been reported to a change yet.
    pub(super) fails_change: bool,
    /// The changes that have failed in order to report a loss.
    failed_changes: u64,
    /// A loss has not been reported to a directory's fsync or to the shutdown yet.
    fails_sync: bool,
    /// The losses of changes that had returned.
    visible_losses: u64,
    /// The users that have changed something.
    users: RecentUsers,
}

impl Queue {
    pub(super) fn last(&self) -> Ticket {
        Ticket(self.resolved.0 + self.entries.len() as u64)
    }

    /// Returns the last queued change of an inode, or in a directory.
    pub(super) fn last_change(&self, ino: Ino) -> Option<Ticket> {
        self.last_changes.get(&ino).copied()
    }

    pub(super) fn is_resolved(&self, ticket: Ticket) -> bool {
        ticket <= self.resolved
    }

    /// Returns whether a change may be queued without waiting.
    pub(super) fn admits(&self, now: Micros) -> bool {
        let is_young = |oldest: &Entry| now.ms_since(oldest.queued) < AGE_MAX_MS;
        self.entries.len() < QUEUED_MAX && !self.is_store_full && self.entries.front().is_none_or(is_young)
    }

    /// Records that the current actor is about to change something.
    pub(super) fn note_user(&mut self, now: Micros) {
        self.users.note(Actor::current(), now);
    }

    fn is_shared(&self, now: Micros) -> bool {
        self.users.are_several(now, ACTIVE_MS)
    }

    /// Returns whether the user has less than its share of the queue.
    fn has_share(&self, uid: Option<u32>, now: Micros) -> bool {
        let mut own = self.entries.iter().filter(|entry| entry.actor.uid == uid);
        !self.is_shared(now) || own.nth(SHARED_MAX - 1).is_none()
    }

    pub(super) fn has_inherited(&self) -> bool {
        !self.is_resolved(self.inherited)
    }

    /// Puts up to `most` of the first changes in flight.
    pub(super) fn begin_batch(&mut self, most: usize, incarnation: u64) -> Batch {
        let is_ready = |entry: &&Entry| entry.verdict.is_some_and(|verdict| verdict != Verdict::Failed);
        let entries: Vec<Entry> =
            self.entries.iter().take(most.min(CHANGES_MAX)).take_while(is_ready).cloned().collect();
        (self.in_flight, self.is_void) = (entries.len(), false);
        Batch { entries, incarnation, after: self.resolved }
    }

    pub(super) fn push(&mut self, entry: Entry) -> Ticket {
        let ticket = Ticket(self.last().0 + 1);
        self.last_changes.extend(entry.dirs.iter().chain(&entry.inos).map(|ino| (*ino, ticket)));
        self.entries.push_back(entry);
        ticket
    }

    /// See [`Upcalls::queue_at_risk`](crate::Upcalls::queue_at_risk).
    pub(super) fn at_risk(&self) -> QueueAtRisk {
        QueueAtRisk { next_change: self.fails_change, next_directory_fsync: self.fails_sync }
    }

    /// Removes the first `count` entries.
    fn resolve(&mut self, count: usize) -> Vec<Entry> {
        let entries: Vec<Entry> = self.entries.drain(..count).collect();
        self.resolved.0 += count as u64;
        for ino in entries.iter().flat_map(|entry| entry.dirs.iter().chain(&entry.inos)) {
            if self.last_change(*ino).is_some_and(|last| last <= self.resolved) {
                self.last_changes.remove(ino);
            }
        }
        entries
    }

    fn outcome(&self, ticket: Ticket) -> Option<Result<()>> {
        let is_lost = self.losses.iter().any(|lost| lost.contains(&ticket));
        self.is_resolved(ticket).then_some(if is_lost { Err(Error::Io) } else { Ok(()) })
    }

    pub(super) fn entry(&mut self, ticket: Ticket) -> Option<&mut Entry> {
        self.entries.get_mut(usize::try_from(ticket.0.checked_sub(self.resolved.0 + 1)?).ok()?)
    }
}

/// Changes that are in flight.
#[derive(Debug)]
pub(crate) struct Batch {
    /// Empty if the first queued change has failed.
    pub(crate) entries: Vec<Entry>,
    pub(crate) incarnation: u64,
    after: Ticket,
}

impl Batch {
    pub(crate) fn request(&self) -> ApplyChanges {
        let changes = self.entries.iter().map(|entry| entry.change.clone()).collect();
        ApplyChanges { changes, released: Vec::new() }
    }
}

impl<N: Net> Dirs<N> {
    pub(super) fn push(&self, state: &mut State, entry: Entry) -> Ticket {
        entry.dirs.iter().chain(&entry.inos).for_each(|ino| state.tables.mark(*ino));
        if state.queue.entries.is_empty() {
            self.wake.notify_one();
        }
        let ticket = state.queue.push(entry);
        self.save_entry(&mut state.queue, ticket);
        ticket
    }

    /// Returns whether no change is queued, and no grant is held or requested.
    pub(crate) fn is_idle(&self) -> bool {
        self.lock().is_none_or(|state| state.queue.entries.is_empty() && state.grants.is_empty())
    }

    /// Fails once after changes were lost.
    pub(super) fn report_to_change(&self, state: &mut State) -> Result<()> {
        if !state.queue.fails_change {
            return Ok(());
        }
        state.queue.fails_change = !self.env.upcalls.caller_waits();
        state.queue.failed_changes += 1;
        self.env.upcalls.queue_at_risk(state.queue.at_risk());
        Err(Error::Io)
    }

    /// Counts the reports of [`Dirs::report_to_change`]. A call that may have received one must not be retried.
    pub(crate) fn failed_changes(&self) -> u64 {
        self.state.lock().queue.failed_changes
    }

    /// Returns whether a loss is yet to be reported to a change, and to a directory's fsync.
    pub(crate) fn unreported_loss(&self) -> (bool, bool) {
        let queue = &self.state.lock().queue;
        (queue.fails_change, queue.fails_sync)
    }

    /// Adopts a predecessor's [`Dirs::unreported_loss`].
    pub(crate) fn restore_loss(&self, unreported: (bool, bool)) {
        let queue = &mut self.state.lock().queue;
        (queue.fails_change, queue.fails_sync) = unreported;
    }

    /// Sends the changes up to `ticket` without further delay.
    pub(super) fn hurry(&self, state: &mut State, ticket: Ticket) {
        if ticket > state.queue.wanted.max(state.queue.resolved) {
            state.queue.wanted = ticket;
            self.wake.notify_one();
        }
    }

    pub(crate) fn send_up_to(&self, ticket: Ticket) {
        self.hurry(&mut self.state.lock(), ticket);
    }

    /// Sends all queued changes without further delay. Returns the last one, if there is any.
    pub(crate) fn send_now(&self) -> Option<Ticket> {
        let mut state = self.lock().filter(|state| !state.queue.entries.is_empty())?;
        let last = state.queue.last();
        self.hurry(&mut state, last);
        Some(last)
    }

    pub(crate) fn lost_queues(&self) -> u64 {
        self.lock().map_or(0, |state| state.queue.visible_losses)
    }

    pub(crate) fn is_queue_empty(&self) -> bool {
        self.lock().is_none_or(|state| state.queue.entries.is_empty())
    }

    /// Returns whether the queue holds more than returns of grants, on which no application depends.
    pub(crate) fn has_pending_changes(&self) -> bool {
        // The returns that follow a loss do count: the affected files learn of it only after these are queued.
        self.lock().is_some_and(|state| {
            state.queue.entries.iter().any(|entry| state.queue.fails_sync || !entry.is_return())
        })
    }

    /// Returns the last queued change of an inode, or in a directory.
    pub(crate) fn last_change(&self, ino: Ino) -> Option<Ticket> {
        self.lock()?.queue.last_change(ino)
    }

    /// Waits until a change is sent in its turn. Fails with `Io` if it is lost.
    pub(crate) async fn outcome(&self, ticket: Ticket) -> Result<()> {
        self.until(|state| state.queue.outcome(ticket)).await
    }

    /// Works like [`Dirs::outcome`], but sends the change at once.
    pub(crate) async fn apply(&self, ticket: Ticket) -> Result<()> {
        self.send_up_to(ticket);
        self.outcome(ticket).await
    }

    /// Waits until all changes that are queued now are applied or lost.
    pub(crate) async fn drain(&self, until: Until) -> Result<()> {
        match self.send_now() {
            Some(last) => Box::pin(until.bound(self.outcome(last))).await.map(drop),
            None => Ok(()),
        }
    }

    /// Works like [`Dirs::drain`], and fails once after any change was lost.
    pub(crate) async fn sync(&self, until: Until) -> Result<()> {
        self.drain(until).await?;
        let Some(mut state) = self.lock().filter(|state| state.queue.fails_sync) else { return Ok(()) };
        state.queue.fails_sync = !self.env.upcalls.caller_waits();
        self.env.upcalls.queue_at_risk(state.queue.at_risk());
        Err(Error::Io)
    }

    /// Waits until the queue takes another change.
    pub(crate) async fn admit(&self, until: Until) -> Result<()> {
        until.bound(self.until(|state| state.queue.admits(self.env.now()).then_some(()))).await
    }

    /// Waits until the current actor may queue a change in `dir`: within its rate limit, and within its share of the queue.
    pub(crate) async fn admit_change(&self, dir: Ino, until: Until) -> Result<()> {
        self.env.pace(Resource::QueuedChanges, dir, 1).await;
        self.state.lock().queue.note_user(self.env.now());
        let uid = Actor::current().uid;
        let admits = |queue: &Queue, now| queue.admits(now) && queue.has_share(uid, now);
        until.bound(self.until(|state| admits(&state.queue, self.env.now()).then_some(()))).await
    }

    /// Returns the sender of the batch in flight. It is urgent if another user or a recall may wait behind it.
    pub(crate) fn batch_sender(&self) -> Sender {
        let queue = &self.state.lock().queue;
        let mut actors = queue.entries.iter().take(queue.in_flight).map(|entry| entry.actor);
        let actor = actors.find(|actor| actor.uid.is_some()).unwrap_or_default();
        let returns = || queue.entries.iter().any(Entry::is_return);
        Sender { actor, is_urgent: actor.uid.is_none() || queue.is_shared(self.env.now()) || returns() }
    }

    /// Decides on a size that waits for its data.
    pub(crate) fn decide(&self, ticket: Ticket, verdict: Verdict) {
        let mut state = self.state.lock();
        let Some(entry) = state.queue.entry(ticket).filter(|entry| entry.verdict.is_none()) else { return };
        entry.verdict = Some(verdict);
        if let (Change::Commit { ino, size_at_least, .. }, Verdict::Withdrawn) =
            (&mut entry.change.change, verdict)
        {
            let ino = *ino;
            *size_at_least = None;
            state.tables.outdate(ino);
        }
        self.save_entry(&mut state.queue, ticket);
        self.wake.notify_one();
    }

    /// Loses all queued changes, because they may depend on some that the master has lost.
    pub(crate) fn fail_queued(&self) {
        let Some(mut state) = self.lock() else { return };
        let first = state.queue.in_flight;
        state.queue.is_void = first > 0;
        if let Some(entry) = state.queue.entries.get_mut(first) {
            entry.verdict = Some(Verdict::Failed);
            let ticket = Ticket(state.queue.resolved.0 + first as u64 + 1);
            self.save_entry(&mut state.queue, ticket);
            self.wake.notify_one();
        }
    }

    /// Wakes the sender, so that it notices the shutdown.
    pub(crate) fn stop(&self) {
        self.wake.notify_one();
    }

    /// Waits until a batch is due. Returns `None` after the shutdown.
    pub(crate) async fn next_batch(&self) -> Option<Batch> {
        while !self.session.view().closed {
            match self.take_batch() {
                Ok(batch) => return Some(batch),
                Err(Some(wait)) => _ = tokio::time::timeout(wait, self.wake.notified()).await,
                Err(None) => self.wake.notified().await,
            }
        }
        None
    }

    /// Takes the next batch, or returns the time until one is due.
    fn take_batch(&self) -> Result<Batch, Option<Duration>> {
        let queue = &mut self.state.lock().queue;
        let is_ready = |oldest: &&Entry| oldest.verdict.is_some() && !queue.has_inherited();
        let oldest = queue.entries.front().filter(is_ready).ok_or(None)?;
        let age =
            Duration::from_micros(self.env.now().0.saturating_sub(oldest.queued.max(queue.idle_since).0));
        if age < GATHER && queue.wanted <= queue.resolved && queue.entries.len() < CHANGES_MAX {
            return Err(Some(GATHER - age));
        }
        Ok(queue.begin_batch(usize::MAX, self.session.incarnation()))
    }

    /// Records that the first `applied` changes of a batch took effect. If that is not all, or the batch is empty, the rest of the
    /// queue is lost and returned. [`Dirs::publish_outcomes`] must follow.
    pub(crate) fn end_batch(&self, batch: &Batch, applied: usize) -> Vec<Entry> {
        let mut state = self.state.lock();
        if state.queue.resolved != batch.after {
            // The end of the session has resolved it.
            return Vec::new();
        }
        (state.queue.in_flight, state.queue.idle_since) = (0, self.env.now());
        for entry in state.queue.resolve(applied) {
            entry.dirs.iter().chain(&entry.inos).for_each(|ino| state.tables.mark(*ino));
        }
        if applied > 0 && applied == batch.entries.len() {
            self.save_resolved(&mut state.queue);
            return Vec::new();
        }
        let lost = state.lose_queue();
        self.save_resolved(&mut state.queue);
        // A return that has failed is not repeated. The master recalls that grant when it needs it.
        for entry in lost.iter().skip(batch.entries.len() - applied) {
            if let Change::Return { dir } = entry.change.change {
                self.return_grant(&mut state, dir);
            }
        }
        self.return_all(&mut state);
        lost
    }

    /// Drops the grants and the queue of a session that has ended. Returns the lost changes. [`Dirs::publish_outcomes`] must follow.
    pub(crate) fn drop_session(&self) -> Vec<Entry> {
        // A client that queues nothing may still have inherited a queue.
        let mut state = self.state.lock();
        state.grants.drop_all();
        let lost = state.lose_queue();
        self.save_resolved(&mut state.queue);
        lost
    }

    /// Wakes the tasks that wait for changes.
    pub(crate) fn publish_outcomes(&self) {
        self.changed.notify_waiters();
    }
}

impl State {
    fn lose_queue(&mut self) -> Vec<Entry> {
        self.tables.clear();
        let queue = &mut self.queue;
        if queue.losses.len() >= LOSSES_KEPT {
            queue.losses.pop_front();
        }
        queue.losses.push_back(Ticket(queue.resolved.0 + 1)..=queue.last());
        queue.in_flight = 0;
        let lost = queue.resolve(queue.entries.len());
        if lost.iter().any(|entry| entry.is_visible) {
            (queue.fails_change, queue.fails_sync) = (true, true);
            queue.visible_losses += 1;
        }
        lost
    }
}
