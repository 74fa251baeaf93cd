//! The table of requests that wait for a condition, each with its reason and its deadline.
//!
//! The folder that parks a request decides when it resumes. The table keeps the order of arrival, bounds each reason, and
//! drops the requests of a closed connection or an ended term. A request of an ended session stays until it resumes or
//! is overdue, because its sender still needs a reply.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::actor::Sender;
use dfs_proto::admin::WaitingRequest;
use dfs_proto::ids::{ChunkId, Ino, SessionId};
use dfs_proto::locks::Locked;
use dfs_proto::meta::TestLock;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::request::{Client, Deferred};
use crate::core::Core;
use crate::core::io::ConnId;

/// A request that has waited this long for a recall or a truncation is refused, well before its sender would consider
/// the master unresponsive. The sender repeats it.
pub(crate) const REFUSE_AFTER_MS: u64 = 1_000;

/// The kinds of [`Wait`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Reason {
    Leader,
    DirRecall,
    Truncation,
    AppendTurn,
    WriterSize,
    Holes,
    RateLimit,
    ClosingLock,
}

const REASONS: usize = Reason::ClosingLock as usize + 1;

impl Reason {
    /// Returns the most requests that may wait for this reason.
    fn bound(self) -> usize {
        match self {
            Reason::ClosingLock => 1024,
            Reason::RateLimit => 16_384,
            // This exceeds the servers and clients of a cluster that reconnect together.
            Reason::Leader | Reason::DirRecall | Reason::AppendTurn => 4096,
            // All requests in flight of many clients can concern one file.
            Reason::Truncation | Reason::WriterSize | Reason::Holes => 65_536,
        }
    }

    /// Returns the name in `dfs ops`.
    fn name(self) -> &'static str {
        match self {
            Reason::Leader => "leader",
            Reason::DirRecall => "directory-recall",
            Reason::Truncation => "truncation",
            Reason::AppendTurn => "append-turn",
            Reason::WriterSize => "writer-size",
            Reason::Holes => "hole-removal",
            Reason::RateLimit => "rate-limit",
            Reason::ClosingLock => "closing-lock",
        }
    }
}

/// The condition that a request waits for.
#[derive(Debug)]
pub(crate) enum Wait {
    /// This master is elected, but cannot serve yet.
    Leader(Sender),
    /// The end of a directory grant or of a pending size.
    DirRecall,
    /// The end of a truncation or of a writer's turn. `truncates`: the request is a truncation itself.
    Truncation {
        ino: Ino,
        session: SessionId,
        truncates: bool,
    },
    /// The return of the grants that conflict with an appender's open.
    AppendTurn {
        ino: Ino,
        session: SessionId,
    },
    WriterSize(SizeQuery),
    /// The finalization of these chunks.
    Holes {
        ino: Ino,
        pending: BTreeSet<ChunkId>,
    },
    /// The time at which a rate limit allows it. Without a `sender` that is too far away, and the request is refused at `until`.
    RateLimit {
        until: Micros,
        sender: Option<Sender>,
    },
    ClosingLock(LockQuery),
}

/// A query for the size of a file, to the client that buffers writes to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SizeQuery {
    pub(crate) number: u64,
    pub(crate) client: Client,
    pub(crate) ino: Ino,
    pub(crate) writer: SessionId,
    /// The range that the writer must flush first.
    pub(crate) flush: Option<(u64, u64)>,
    pub(crate) last_sent: Micros,
    pub(crate) until: Micros,
}

/// A lock request that conflicts only with locks that are being closed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LockQuery {
    pub(crate) ino: Ino,
    pub(crate) session: SessionId,
    pub(crate) wanted: Locked<u64>,
    /// The request, if it only tests the lock.
    pub(crate) test: Option<TestLock>,
    pub(crate) until: Micros,
}

impl Wait {
    /// Returns the reason, and the number that orders its requests before their arrival does.
    fn key(&self) -> (Reason, u64) {
        match self {
            Wait::Leader(_) => (Reason::Leader, 0),
            Wait::RateLimit { until, .. } => (Reason::RateLimit, until.0),
            Wait::DirRecall => (Reason::DirRecall, 0),
            Wait::Truncation { ino, .. } => (Reason::Truncation, ino.0),
            Wait::AppendTurn { ino, .. } => (Reason::AppendTurn, ino.0),
            Wait::WriterSize(query) => (Reason::WriterSize, query.number),
            Wait::Holes { .. } => (Reason::Holes, 0),
            Wait::ClosingLock(_) => (Reason::ClosingLock, 0),
        }
    }

    fn ino(&self) -> Option<Ino> {
        match *self {
            Wait::Leader(_) | Wait::DirRecall | Wait::RateLimit { .. } => None,
            Wait::Truncation { ino, .. }
            | Wait::AppendTurn { ino, .. }
            | Wait::Holes { ino, .. }
            | Wait::WriterSize(SizeQuery { ino, .. })
            | Wait::ClosingLock(LockQuery { ino, .. }) => Some(ino),
        }
    }
}

/// A parked request. Its body is empty if its [`Wait`] has all that the reply needs.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) request: Deferred,
    pub(crate) wait: Wait,
    pub(crate) since: Micros,
}

impl Waiter {
    fn deadline(&self) -> Option<Micros> {
        match self.wait {
            // A leader that cannot serve steps down, and the calls of a finalization have their own deadlines.
            Wait::Leader(_) | Wait::Holes { .. } => None,
            Wait::RateLimit { until, .. } => Some(until),
            Wait::DirRecall | Wait::Truncation { .. } | Wait::AppendTurn { .. } => {
                Some(self.since.plus_ms(REFUSE_AFTER_MS))
            }
            Wait::WriterSize(SizeQuery { until, .. }) | Wait::ClosingLock(LockQuery { until, .. }) => {
                Some(until)
            }
        }
    }

    pub(crate) fn is_overdue(&self, now: Micros) -> bool {
        self.deadline().is_some_and(|deadline| now >= deadline)
    }
}

/// The parked requests.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    /// For each reason, the requests by their subject (see [`Wait::key`]) and their arrival number.
    by_reason: [BTreeMap<(u64, u64), Waiter>; REASONS],
    arrivals: u64,
}

impl Waiting {
    /// Parks a request.
    ///
    /// # Errors
    /// `Overloaded` if its reason is at its bound.
    pub(crate) fn park(&mut self, request: Deferred, wait: Wait, now: Micros) -> Result<(), Status> {
        let (reason, subject) = wait.key();
        let waiters = &mut self.by_reason[reason as usize];
        if waiters.len() >= reason.bound() {
            return Err(Status::Overloaded);
        }
        waiters.insert((subject, self.arrivals), Waiter { request, wait, since: now });
        self.arrivals += 1;
        Ok(())
    }

    pub(crate) fn has(&self, reason: Reason) -> bool {
        !self.by_reason[reason as usize].is_empty()
    }

    pub(crate) fn of(&self, reason: Reason) -> impl Iterator<Item = &Waiter> {
        self.by_reason[reason as usize].values()
    }

    /// Removes and returns the requests that `pick` selects, in order. It may also update the others.
    pub(crate) fn take(&mut self, reason: Reason, mut pick: impl FnMut(&mut Waiter) -> bool) -> Vec<Waiter> {
        let picked = self.by_reason[reason as usize].extract_if(.., |_, waiter| pick(waiter));
        picked.map(|(_, waiter)| waiter).collect()
    }

    /// Like [`Waiting::take`], for the inode of a truncation or the number of a size query. Removes only the requests
    /// that the iterator has returned.
    pub(crate) fn take_for(
        &mut self,
        reason: Reason,
        subject: u64,
        mut pick: impl FnMut(&mut Waiter) -> bool,
    ) -> impl Iterator<Item = Waiter> {
        let waiters = &mut self.by_reason[reason as usize];
        let picked = waiters.extract_if((subject, 0)..=(subject, u64::MAX), move |_, waiter| pick(waiter));
        picked.map(|(_, waiter)| waiter)
    }

    /// Removes the first request whose wait for a rate limit has ended.
    pub(crate) fn take_within_limit(&mut self, now: Micros) -> Option<Waiter> {
        let first = self.by_reason[Reason::RateLimit as usize].first_entry()?;
        first.get().is_overdue(now).then(|| first.remove())
    }

    pub(crate) fn note_query_sent(&mut self, number: u64, now: Micros) {
        let waiter =
            self.by_reason[Reason::WriterSize as usize].range_mut((number, 0)..=(number, u64::MAX)).next();
        if let Some((_, Waiter { wait: Wait::WriterSize(query), .. })) = waiter {
            query.last_sent = now;
        }
    }

    /// Returns the number of requests that were ever parked.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// Makes the requests that a recall has parked after the first `arrivals` count as waiting since `since`. A request
    /// that is served and parked again thus keeps its deadline.
    pub(crate) fn backdate_recalls(&mut self, arrivals: u64, since: Micros) {
        let newer = self.by_reason[Reason::DirRecall as usize].range_mut((0, arrivals)..);
        newer.for_each(|(_, waiter)| waiter.since = since);
    }

    /// Drops the requests of a closed connection. A size query stays, because its exchange with the writer has begun.
    pub(super) fn drop_link(&mut self, conn: ConnId) {
        for waiters in &mut self.by_reason {
            waiters.retain(|_, it| it.request.caller.conn != conn || matches!(it.wait, Wait::WriterSize(_)));
        }
    }
}

impl Core {
    /// Parks a request, or refuses it if too many wait for the same reason.
    pub(crate) fn park(&mut self, request: Deferred, wait: Wait) {
        let caller = request.caller;
        if let Err(status) = self.engine.waiting.park(request, wait, self.now.mono) {
            self.fail(caller, status);
        }
    }

    /// Refuses the overdue requests with `Recovering`, after which clients and tools retry.
    pub(crate) fn refuse_overdue(&mut self, reason: Reason) {
        let now = self.now.mono;
        for waiter in self.engine.waiting.take(reason, |waiter| waiter.is_overdue(now)) {
            self.fail(waiter.request.caller, Status::Recovering);
        }
    }

    /// Lists up to `most` parked requests that have waited for at least `min_us`, oldest first.
    #[must_use]
    pub fn waiting_requests(&self, now: Micros, min_us: u64, most: usize) -> Vec<WaitingRequest> {
        let age_us = |waiter: &Waiter| now.0.saturating_sub(waiter.since.0);
        let all = self.engine.waiting.by_reason.iter().flat_map(BTreeMap::values);
        let mut waiters: Vec<&Waiter> = all.filter(|waiter| age_us(waiter) >= min_us).collect();
        waiters.sort_by_key(|waiter| waiter.since);
        let describe = |waiter: &Waiter| {
            let peer = &self.engine.link(waiter.request.caller.conn)?.peer;
            Some(WaitingRequest {
                op: format!("{:?}", waiter.request.caller.op),
                ino: waiter.wait.ino(),
                peer: format!("{} {}", peer.role.word(), peer.name),
                reason: waiter.wait.key().0.name().to_owned(),
                age_us: age_us(waiter),
                left_us: waiter.deadline().map(|deadline| deadline.0.saturating_sub(now.0)),
            })
        };
        waiters.into_iter().filter_map(describe).take(most).collect()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::RequestId;
    use dfs_proto::request::Op;

    use super::*;
    use crate::core::engine::request::Caller;
    use crate::core::io::ReqId;

    fn request(conn: u64, req: u64) -> Deferred {
        Deferred::new(Caller::new(ConnId(conn), ReqId(req), Op::Getattr, RequestId(0)), RequestId(0), &[])
    }

    fn truncation(ino: u64) -> Wait {
        Wait::Truncation { ino: Ino(ino), session: SessionId(1), truncates: false }
    }

    /// Returns a table whose requests are numbered from 0, and were parked on connection 1 at time 0.
    fn table(waits: impl IntoIterator<Item = Wait>) -> Waiting {
        let mut waiting = Waiting::default();
        for (req, wait) in (0..).zip(waits) {
            waiting.park(request(1, req), wait, Micros(0)).unwrap();
        }
        waiting
    }

    fn numbers(waiters: impl IntoIterator<Item = Waiter>) -> Vec<u64> {
        waiters.into_iter().map(|waiter| waiter.request.caller.req.0).collect()
    }

    #[test]
    fn requests_leave_by_reason_subject_and_arrival() {
        let mut waiting = table([
            truncation(9),
            Wait::Leader(Sender::default()),
            truncation(7),
            truncation(9),
            truncation(9),
        ]);
        assert_eq!(numbers(waiting.take_for(Reason::Truncation, 9, |_| true).next()), [0]);
        assert_eq!(numbers(waiting.take(Reason::Truncation, |_| true)), [2, 3, 4]);
        assert!(waiting.has(Reason::Leader) && !waiting.has(Reason::Truncation));
    }

    #[test]
    fn bound_applies_to_each_reason_alone() {
        let mut waiting = table((0..Reason::Leader.bound()).map(|_| Wait::Leader(Sender::default())));
        assert_eq!(
            waiting.park(request(1, 0), Wait::Leader(Sender::default()), Micros(0)),
            Err(Status::Overloaded)
        );
        assert_eq!(waiting.park(request(1, 0), Wait::DirRecall, Micros(0)), Ok(()));
    }

    #[test]
    fn request_that_is_parked_again_keeps_its_deadline() {
        let (mut waiting, later) = (table([Wait::Leader(Sender::default())]), Micros(600_000));
        waiting.park(request(1, 1), Wait::DirRecall, later).unwrap();
        let arrivals = waiting.arrivals();
        waiting.park(request(1, 2), Wait::DirRecall, later).unwrap();
        waiting.backdate_recalls(arrivals, Micros(0));
        assert!(waiting.take(Reason::DirRecall, |it| it.is_overdue(Micros(999_999))).is_empty());
        assert_eq!(numbers(waiting.take(Reason::DirRecall, |it| it.is_overdue(Micros(1_000_000)))), [2]);
        assert!(waiting.take(Reason::Leader, |it| it.is_overdue(Micros(u64::MAX))).is_empty());
    }

    #[test]
    fn closed_connection_drops_only_its_own_requests() {
        let mut waiting = table([Wait::DirRecall, truncation(7)]);
        waiting.park(request(2, 2), Wait::DirRecall, Micros(0)).unwrap();
        waiting.drop_link(ConnId(1));
        assert!(!waiting.has(Reason::Truncation));
        assert_eq!(numbers(waiting.take(Reason::DirRecall, |_| true)), [2]);
    }
}
