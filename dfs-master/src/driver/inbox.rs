//! Passes the inputs of all connections to the core, in batches.
//!
//! A reader only queues its inputs, and the first one schedules a task that steps them all. A batch shares one log write and
//! one message to each follower, and its replies share one write for each connection. No timer is involved:
//! - with one thread, the task runs after the other connections that are readable;
//! - with several, it runs next on the same thread, so a lone request changes no thread. The other threads meanwhile read the
//!   next batch, and write the replies of the previous one.

use std::sync::Arc;

use dfs_master::core::Input;
use dfs_proto::conn::Responder;
use dfs_proto::trace::{self, Trace};
use dfs_proto::units::Micros;
use tokio::runtime::RuntimeFlavor;

use crate::driver::lock::Locked;
use crate::driver::{Driver, Inner, PendingReply, clock};

/// A reader that fills the inbox to this size waits for the core, and steps the batch itself. Peers are thus read no faster
/// than they are served.
const UNITS_MAX: usize = 128;
/// An input counts one unit, and one more for this many bytes.
const BYTES_PER_UNIT: usize = 8 << 10;

/// The inputs that the core has yet to see, in order of arrival. They leave only under the driver's lock.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    arrivals: Vec<Arrival>,
    units: usize,
    /// A task will step the arrivals.
    is_scheduled: bool,
}

#[derive(Debug)]
struct Arrival {
    input: Input,
    /// A request's responder, and the time at which it was read.
    reply: Option<(Responder, Micros)>,
    trace: Option<Trace>,
}

impl Inbox {
    /// Returns whether the inbox is full.
    fn push(&mut self, arrival: Arrival, bytes: usize) -> bool {
        self.arrivals.push(arrival);
        self.units += 1 + bytes / BYTES_PER_UNIT;
        self.units >= UNITS_MAX
    }
}

impl Driver {
    /// Queues an input that took `bytes` on its connection. The caller must not hold the driver's lock.
    pub(super) fn submit(self: &Arc<Driver>, input: Input, bytes: usize, reply: Option<Responder>) {
        if self.enqueue(input, bytes, reply) {
            drop(self.catch_up());
        }
    }

    /// Returns whether the inbox is full.
    fn enqueue(self: &Arc<Driver>, input: Input, bytes: usize, reply: Option<Responder>) -> bool {
        let reply = reply.map(|reply| (reply, clock::mono()));
        let mut inbox = self.inbox.lock();
        let is_full = inbox.push(Arrival { input, reply, trace: trace::current() }, bytes);
        if !std::mem::replace(&mut inbox.is_scheduled, true) {
            drop(inbox);
            self.schedule_batch();
        }
        is_full
    }

    fn schedule_batch(self: &Arc<Driver>) {
        let driver = Arc::clone(self);
        self.runtime.spawn(async move {
            let mut inner = driver.catch_up();
            let mut inbox = driver.inbox.lock();
            inbox.is_scheduled = !inbox.arrivals.is_empty();
            if inbox.is_scheduled {
                let replies = std::mem::take(&mut inner.corked);
                drop((inbox, inner));
                // The task that is spawned last stays on this thread, whose caches hold the core's data.
                driver.runtime.spawn(async move { drop(replies) });
                driver.schedule_batch();
            }
        });
    }

    /// Takes the driver's lock, and steps all queued inputs. What the caller does next thus follows them.
    pub(super) fn catch_up(self: &Arc<Driver>) -> Locked<'_> {
        let mut inner = self.lock();
        let arrivals = {
            let mut inbox = self.inbox.lock();
            inbox.units = 0;
            std::mem::take(&mut inbox.arrivals)
        };
        if !arrivals.is_empty() {
            arrivals.into_iter().for_each(|arrival| self.step_corked(&mut inner, arrival));
            let mut effects = Vec::new();
            inner.core.uncork(&mut effects);
            self.perform_all(&mut inner, &mut effects);
            self.drive(&mut inner);
        }
        inner
    }

    fn step_corked(self: &Arc<Driver>, inner: &mut Inner, Arrival { input, reply, trace }: Arrival) {
        let _trace = trace::enter(trace);
        if let (&Input::Request { conn, req, op, .. }, Some((reply, began))) = (&input, reply) {
            if inner.failed.is_some() {
                return inner.refuse(conn, reply);
            }
            inner.pending.insert((conn, req), PendingReply::Peer { reply, op, began });
        }
        inner.core.cork();
        inner.inputs.push_back(input);
        self.drive(inner);
    }

    /// Begins the core's next turn, after the inputs that have arrived during this one.
    pub(super) fn end_turn(self: &Arc<Driver>) {
        if self.runtime.runtime_flavor() == RuntimeFlavor::MultiThread {
            // The other threads have read the sockets meanwhile.
            self.enqueue(Input::NextTurn, 0, None);
            return;
        }
        let driver = Arc::clone(self);
        self.runtime.spawn(async move {
            // The runtime polls its sockets, and runs the readers first.
            tokio::task::yield_now().await;
            driver.submit(Input::NextTurn, 0, None);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of inputs of this size that fill an inbox.
    fn capacity(bytes: usize) -> usize {
        let mut inbox = Inbox::default();
        while !inbox.push(Arrival { input: Input::Tick, reply: None, trace: None }, bytes) {}
        inbox.arrivals.len()
    }

    #[test]
    fn inbox_is_bounded_by_inputs_and_by_bytes() {
        assert_eq!([0, BYTES_PER_UNIT - 1, BYTES_PER_UNIT, 1 << 20].map(capacity), [128, 128, 64, 1]);
    }
}
