//! Assigns reads to replicas. A large read waits while the [windows](window) of all good replicas are full.

pub(super) mod window;

use std::pin::pin;
use std::time::Duration;

use dfs_proto::chunk::{Member, RUN_BYTES, RUN_READ_MIN};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use crate::net::Net;
use crate::rng::Rng;
use crate::rpc::Rpc;
use crate::rpc::admission::window::Sent;

/// Smaller reads bypass the windows.
pub(crate) const LARGE_BYTES: u32 = 128 << 10;
/// A waiting read looks for new replicas at this interval.
const RECHECK: Duration = Duration::from_millis(100);
/// After this wait, a read is sent regardless. Otherwise reads behind a hung server would time out one by one.
const WAIT_MAX_MS: u64 = 10_000;
/// Multiplies that wait and the deadline in a crowd. Its replies can wait for seconds before their first byte is sent, and a
/// server still sends a read that has timed out.
const CROWD_PATIENCE: u32 = 8;

pub(crate) enum Assignment {
    Member(Member),
    /// Every replica has been tried.
    Exhausted,
    /// The read has waited. The caller looks up the replicas again and retries.
    Retry,
}

/// One read's position in the queue and its part of a window. Dropping it releases both.
pub(crate) struct Admission<'a, N: Net> {
    rpc: &'a Rpc<N>,
    bytes: u32,
    /// The read's number and arrival time.
    ticket: Option<(u64, Micros)>,
    is_queued: bool,
    sent: Option<Sent>,
    patience: u32,
    /// Identifies the aligned run that a large read belongs to.
    run: Option<u64>,
}

impl<'a, N: Net> Admission<'a, N> {
    pub(crate) fn new(rpc: &'a Rpc<N>, bytes: u32) -> Admission<'a, N> {
        Admission { rpc, bytes, ticket: None, is_queued: false, sent: None, patience: 1, run: None }
    }

    /// Returns whether the read counts against a server's window.
    fn has_window(&self) -> bool {
        self.bytes >= LARGE_BYTES && !self.rpc.env.reads_in_bulk()
    }

    /// Extends the time limits of a large read if it is part of a crowd.
    pub(crate) fn note_crowd(&mut self, is_crowded: impl FnOnce() -> bool) {
        if self.has_window() && is_crowded() {
            self.patience = CROWD_PATIENCE;
        }
    }

    /// Keeps a large read with the others of its run, so that a rotating disk seeks once for all of them.
    pub(crate) fn note_position(&mut self, chunk: ChunkId, offset: u32) {
        self.run = (self.bytes >= RUN_READ_MIN).then_some(chunk.0 << 8 | u64::from(offset / RUN_BYTES));
    }

    /// Returns the time limit of one attempt.
    pub(crate) fn deadline(&self) -> Duration {
        self.rpc.env.config.chunk_deadline.saturating_mul(self.patience)
    }

    /// Chooses the `learner` of the read's lane or, if its window is full, one of `members` that is not in `tried`. Otherwise waits briefly
    /// for a window.
    pub(crate) async fn assign(
        &mut self,
        learner: Option<Member>,
        members: &[Member],
        tried: &[ServerNum],
    ) -> Assignment {
        let rpc = self.rpc;
        if !self.has_window() || members.iter().all(|member| tried.contains(&member.server)) {
            self.release(None);
            return learner
                .or_else(|| rpc.choose(members, tried))
                .map_or(Assignment::Exhausted, Assignment::Member);
        }
        let changed = pin!(rpc.window_changed.notified());
        if let Some(member) = self.try_assign(learner, members, tried) {
            if std::mem::take(&mut self.is_queued) {
                rpc.window_changed.notify_waiters();
            }
            return Assignment::Member(member);
        }
        self.is_queued = true;
        _ = Box::pin(tokio::time::timeout(RECHECK, changed)).await;
        Assignment::Retry
    }

    fn try_assign(
        &mut self,
        learner: Option<Member>,
        members: &[Member],
        tried: &[ServerNum],
    ) -> Option<Member> {
        let (rpc, now) = (self.rpc, self.rpc.env.now());
        let (ticket, since) = *self.ticket.get_or_insert_with(|| (rpc.env.number(), now));
        let mut rng = Rng::new(rpc.env.rng.lock().next());
        let directory = &mut *rpc.servers.lock();
        // A crowd needs every replica at once. Other machines take a run from different replicas.
        let run = self.run.filter(|_| tried.is_empty() && self.patience == 1);
        let salt = u64::try_from(directory.os_boot.0 >> 64).unwrap_or(0);
        let of_run = run.and_then(|run| directory.routes.for_run(members, run ^ salt, now));
        let good =
            of_run.map_or_else(|| directory.routes.acceptable(members, tried, now), |member| vec![member]);
        let is_overdue = now.ms_since(since) >= WAIT_MAX_MS * u64::from(self.patience);
        // A member's own lane has no other server, so a read of a learner's lane takes only a window for which no read waits.
        let place_at_members = if learner.is_some() { u64::MAX } else { ticket };
        let is_full = |server: ServerNum, place| !is_overdue && !directory.windows.admits(server, place);
        let full: Vec<ServerNum> =
            good.iter().map(|member| member.server).filter(|it| is_full(*it, place_at_members)).collect();
        let of_members =
            || directory.routes.choose(&good, &full, |num| directory.is_local(num), now, &mut rng);
        let Some(member) = learner.filter(|it| !is_full(it.server, ticket)).or_else(of_members) else {
            directory.windows.enqueue(ticket, learner.map_or(full, |it| vec![it.server]));
            return None;
        };
        directory.windows.dequeue(ticket);
        self.sent = Some(directory.windows.start(member.server, self.bytes.into(), now));
        Some(member)
    }

    /// Ends an attempt. `served_by` is the server that returned the data, if any did.
    pub(crate) fn release(&mut self, served_by: Option<ServerNum>) {
        let (sent, was_queued) = (self.sent.take(), std::mem::take(&mut self.is_queued));
        let Some((ticket, _)) = self.ticket.filter(|_| sent.is_some() || was_queued) else { return };
        let replied = sent.filter(|sent| served_by == Some(sent.server)).map(|_| self.rpc.env.now());
        let slow = sent.filter(|sent| replied.is_some_and(|now| sent.is_slow(now)));
        let round_trip = slow.map_or(Duration::ZERO, |sent| self.rpc.round_trip(sent.server));
        {
            let windows = &mut self.rpc.servers.lock().windows;
            windows.dequeue(ticket);
            if let Some(sent) = sent {
                windows.finish(sent, replied, round_trip);
            }
        }
        self.rpc.window_changed.notify_waiters();
    }
}

impl<N: Net> Drop for Admission<'_, N> {
    fn drop(&mut self) {
        self.release(None);
    }
}
