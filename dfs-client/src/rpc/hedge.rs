//! Sends a delayed read to a second replica.
//!
//! There are two triggers:
//! - The read is slow for its size, and the [`budget`] allows a hedge.
//! - The server is unresponsive. This ignores the budget.
//!
//! Only reads are hedged. Either reply is validated by its stamp and checksums, and the other has no effect. A slow
//! server keeps its request and may still reply; only the master declares it dead.

pub(super) mod budget;
pub(super) mod coded;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::chunk::Member;
use dfs_proto::conn::Timeouts;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::Suspicion;
use dfs_proto::units::Micros;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::error::Result;
use crate::net::{Net, NetError};
use crate::rpc::Rpc;
use crate::rpc::admission::window::SLOW_START_TRIPS;
use crate::rpc::retry::{ChunkNext, after_chunk};

/// After this delay, a server counts as unresponsive and the read also goes to another member. It is well above a busy
/// disk's latency, and two such delays stay below the one second that a read may stall.
const OVERDUE_MIN: Duration = Duration::from_millis(400);
/// Where reads are slow, that delay grows to twice the hedge threshold, up to this limit.
const OVERDUE_MAX: Duration = Duration::from_secs(2);
/// Latency from which large reads are queueing for a link.
const QUEUEING_US: u64 = 100_000;
/// Where reads queue, a server is unresponsive after this multiple of the expected latency.
const OVERDUE_FACTOR: u64 = 4;
/// The interval of the check for slow reads. It delays a hedge by at most this much, which is small compared with the
/// stalls that hedging avoids.
const SLOW_EVERY: Duration = Duration::from_millis(5);

/// The reads in flight, each with the time at which it becomes slow. One task checks them all. A timer per read would
/// wake a sleeping worker for nearly every read, although most complete long before it fires.
#[derive(Debug, Default)]
pub(super) struct Timed {
    reads: Vec<(Instant, oneshot::Sender<Infallible>)>,
    is_watched: bool,
}

impl<N: Net> Rpc<N> {
    /// Sends a read of `bytes` to `first`, and also to a member outside `tried` if `first` is slow or unresponsive.
    /// Returns the member that replied, and its reply.
    pub(crate) async fn call_either(
        self: &Arc<Self>,
        (chunk, members, tried): (ChunkId, &[Member], &[ServerNum]),
        first: Member,
        bytes: u32,
        message: impl Fn(ServerNum) -> Outgoing,
        timeouts: Timeouts,
    ) -> (Member, Result<Frame, NetError>) {
        let sent = self.env.now();
        let is_open = |member: &Member| member.server != first.server && !tried.contains(&member.server);
        let is_slow_after =
            members.iter().any(is_open).then(|| self.servers.lock().hedges.begin_read(bytes)).flatten();
        let (hedge_after, overdue) = self.delays(is_slow_after, timeouts.stall);
        let wait = hedge_after.unwrap_or(overdue);
        let mut slow = pin!(self.call_server(first.server, message(first.server), timeouts));
        let reply = tokio::select! {
            biased;
            reply = &mut slow => Some(reply),
            () = self.becomes_slow(wait) => None,
        };
        if let Some(reply) = reply {
            if reply.is_ok() {
                self.servers.lock().hedges.took(bytes, self.env.now().0.saturating_sub(sent.0));
            }
            return (first, reply);
        }
        let unresponsive_at = Instant::now() + (overdue - wait);
        let others = members.iter().filter(|member| is_open(member)).map(|member| member.server);
        let others: Vec<ServerNum> = others.collect();
        let unresponsive = || Box::pin(self.until_unresponsive(first.server, &others, sent, unresponsive_at));
        let slow = async {
            tokio::select! {
                biased;
                reply = &mut slow => return reply,
                () = unresponsive() => {}
            }
            self.avoid(first.server);
            slow.await
        };
        let tried = [tried, &[first.server]].concat();
        let other = Box::pin(async {
            if hedge_after.is_some()
                && let Some(second) = self.hedge(first.server, members, &tried)
            {
                self.env.counts.hedged.one_more();
                log::debug!("server {} is slow; also reading from server {}", first.server, second.server);
                match self.call_server(second.server, message(second.server), timeouts).await {
                    Ok(frame) => {
                        self.env.counts.hedges_won.one_more();
                        return (second, Ok(frame));
                    }
                    // The hedge was optional, and the first request is still in flight.
                    Err(error) => log::debug!("hedged read from server {} failed: {error}", second.server),
                }
            }
            unresponsive().await;
            let Some(second) = self.choose(members, &tried) else { return std::future::pending().await };
            self.env.counts.unresponsive.one_more();
            log::debug!("server {} is unresponsive; reading from server {}", first.server, second.server);
            (second, self.retry_until_served(second, chunk, &message, timeouts).await)
        });
        let (from, reply) = tokio::select! {
            biased;
            reply = slow => (first, reply),
            reply = other => reply,
        };
        if reply.is_ok() {
            let now = self.env.now();
            let took = now.0.saturating_sub(sent.0);
            let mut servers = self.servers.lock();
            servers.hedges.took(bytes, took);
            if from != first {
                servers.routes.outrun(first.server, took, bytes.into(), now);
            }
        }
        (from, reply)
    }

    /// Returns once a server that was just sent a read counts as unresponsive, and records that.
    pub(crate) async fn becomes_overdue(self: &Arc<Self>, server: ServerNum, deadline: Duration) {
        let sent = self.env.now();
        let (_, overdue) = self.delays(None, deadline);
        self.becomes_slow(overdue).await;
        self.until_unresponsive(server, &[], sent, Instant::now()).await;
        self.servers.lock().routes.unresponsive(server, self.env.now());
    }

    /// Returns the delay after which a read is hedged, if it is, and the one after which its server counts as unresponsive.
    fn delays(&self, is_slow_after: Option<Duration>, deadline: Duration) -> (Option<Duration>, Duration) {
        if self.env.reads_in_bulk() {
            return (None, deadline / 4);
        }
        // On saturated links every read is slow, and duplicates would slow them further.
        let overdue = is_slow_after.map_or(OVERDUE_MIN, |after| (2 * after).clamp(OVERDUE_MIN, OVERDUE_MAX));
        (is_slow_after.filter(|after| *after < overdue), overdue)
    }

    /// Like [`Self::becomes_overdue`], but waits longer: a server that a crowd of readers has just turned to sends all first replies late.
    pub(crate) async fn falls_behind(&self, server: ServerNum, others: &[ServerNum]) {
        let (sent, earliest) = (self.env.now(), Instant::now() + self.env.config.chunk_deadline);
        self.until_unresponsive(server, others, sent, earliest).await;
        self.avoid(server);
    }

    /// Treats the server as one that has just failed a request.
    pub(crate) fn avoid(&self, server: ServerNum) {
        self.servers.lock().routes.unresponsive(server, self.env.now());
    }

    /// Returns whether the server has failed a request in the last seconds, and has served none since.
    pub(crate) fn has_failed_lately(&self, server: ServerNum) -> bool {
        self.servers.lock().routes.has_failed_lately(server, self.env.now())
    }

    /// Returns once `after` has elapsed, or up to [`SLOW_EVERY`] later.
    async fn becomes_slow(self: &Arc<Self>, after: Duration) {
        let (read, slow) = oneshot::channel();
        let is_watched = {
            let mut timed = self.timed.lock();
            timed.reads.push((Instant::now() + after, read));
            std::mem::replace(&mut timed.is_watched, true)
        };
        if !is_watched {
            self.env.spawn(Arc::clone(self).watch_reads());
        }
        // The channel carries no value: dropping the sender is the signal.
        let Err(_) = slow.await;
    }

    /// Signals the reads that have become slow, until none is in flight.
    async fn watch_reads(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SLOW_EVERY).await;
            let now = Instant::now();
            let (over, any) = {
                let mut timed = self.timed.lock();
                timed.is_watched = !timed.reads.is_empty();
                let is_over = |(slow_at, read): &mut (Instant, oneshot::Sender<Infallible>)| {
                    *slow_at <= now || read.is_closed()
                };
                (timed.reads.extract_if(.., is_over).collect::<Vec<_>>(), timed.is_watched)
            };
            // Dropping the senders wakes the reads that still wait.
            drop(over);
            if !any {
                return;
            }
        }
    }

    /// Returns the member for a hedged read. Where reads queue, a duplicate would only lengthen the queue.
    fn hedge(&self, slow: ServerNum, members: &[Member], tried: &[ServerNum]) -> Option<Member> {
        let (second, now) = (self.choose(members, tried)?, self.env.now());
        let mut servers = self.servers.lock();
        let is_queueing = servers.routes.is_saturated(second.server, now)
            || servers.windows.expected_us(slow, std::iter::once(second.server), now) >= QUEUEING_US;
        (!is_queueing && servers.hedges.take()).then_some(second)
    }

    /// Returns at `earliest`, or later if queueing or a long path explains the delay of a read sent to `server`.
    async fn until_unresponsive(
        &self,
        server: ServerNum,
        others: &[ServerNum],
        sent: Micros,
        earliest: Instant,
    ) {
        tokio::time::sleep_until(earliest).await;
        let slow_start_us =
            u64::try_from((self.round_trip(server) * SLOW_START_TRIPS).as_micros()).unwrap_or(0);
        loop {
            let now = self.env.now();
            let expected_us = self.servers.lock().windows.expected_us(server, others.iter().copied(), now);
            if now.0.saturating_sub(sent.0) >= expected_us.saturating_mul(OVERDUE_FACTOR).max(slow_start_us) {
                return;
            }
            tokio::time::sleep(Duration::from_micros(QUEUEING_US)).await;
        }
    }

    /// Retries a read on one member until it succeeds or the location is outdated.
    async fn retry_until_served(
        self: &Arc<Self>,
        member: Member,
        chunk: ChunkId,
        message: impl Fn(ServerNum) -> Outgoing,
        timeouts: Timeouts,
    ) -> Result<Frame, NetError> {
        loop {
            let reply = self.call_server(member.server, message(member.server), timeouts).await;
            match reply.as_ref().map_err(after_chunk) {
                Ok(_) | Err(ChunkNext::NewPlace) => return reply,
                Err(ChunkNext::Primary) => self.send_report(member, chunk, Suspicion::Pending),
                Err(_) => {}
            }
            // The member may itself be waiting for the unresponsive server. A new chunk version ends that wait.
            tokio::time::sleep(OVERDUE_MIN).await;
        }
    }
}
