//! Tracks the calls of one connection that await a reply.
//!
//! A call ID has the slot's index in its low half and the slot's generation in its high half, so a late reply never
//! reaches the slot's next user. One sweeper task per connection fails overdue calls. A timer per call would wake a
//! sleeping worker for nearly every call.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::conn::CallError;
use crate::conn::flight::Entry;
use crate::frame::Frame;
use crate::header::CallId;
use crate::status::Status;

/// The most calls in flight on one connection. It is four times the number that a peer serves at once.
const CALLS_MAX: usize = 4096;
/// The bits of a call ID that hold the slot's index.
const INDEX_BITS: u32 = 32;

/// The result of a call.
pub(crate) type Outcome = Result<Frame, CallError>;

#[derive(Debug)]
pub(crate) struct Calls {
    /// Held only for a few loads and stores. No other lock is taken under it.
    table: Mutex<Table>,
    /// Wakes the sweeper when a call has an earlier deadline than its next sweep, or the connection closes.
    sweep: Notify,
}

#[derive(Debug)]
struct Table {
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The time of the next scheduled sweep.
    next_sweep: Option<Instant>,
    closed: bool,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    deadline: Instant,
    entry: Entry,
    done: oneshot::Sender<Outcome>,
}

/// The sweeper's next action.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Sweep {
    /// Sleep until then, or until woken.
    At(Instant),
    /// Sleep until woken.
    Idle,
    /// The connection is closed.
    Closed,
}

/// A call in flight. Dropping it early frees its slot, and its reply is then discarded.
#[derive(Debug)]
pub(crate) struct Pending<'a> {
    calls: &'a Calls,
    pub(crate) id: CallId,
    reply: oneshot::Receiver<Outcome>,
    ended: bool,
}

impl Calls {
    pub(crate) fn new() -> Calls {
        let table = Table { slots: Vec::new(), free: Vec::new(), next_sweep: None, closed: false };
        Calls { table: Mutex::new(table), sweep: Notify::new() }
    }

    /// Allocates a slot for a call that times out at `deadline`.
    pub(crate) fn start(&self, deadline: Instant, entry: Entry) -> Result<Pending<'_>, CallError> {
        let (done, reply) = oneshot::channel();
        let (id, wake) = self.table.lock().start(Waiting { deadline, entry, done })?;
        if wake {
            self.sweep.notify_one();
        }
        Ok(Pending { calls: self, id, reply, ended: false })
    }

    /// Returns the calls in flight.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.table.lock().slots.iter().filter_map(|slot| Some(slot.waiting.as_ref()?.entry)).collect()
    }

    /// Delivers a reply to its call, or drops it if the call has already ended.
    pub(crate) fn complete(&self, frame: Frame) {
        let waiting = self.table.lock().end(frame.header.call);
        match waiting {
            // The caller may have dropped the call meanwhile.
            Some(waiting) => drop(waiting.done.send(Ok(frame))),
            None => log::trace!("late reply to {:?} dropped", frame.header.op),
        }
    }

    /// Fails overdue calls, and returns when to sweep next.
    pub(crate) fn sweep(&self, now: Instant) -> Sweep {
        let (overdue, next) = self.table.lock().sweep(now);
        for waiting in overdue {
            drop(waiting.done.send(Err(CallError::Deadline)));
        }
        next
    }

    /// Waits until an early sweep is needed.
    pub(crate) async fn sweep_wanted(&self) {
        self.sweep.notified().await;
    }

    /// Fails all current and future calls.
    pub(crate) fn close(&self) {
        let waiting: Vec<Waiting> = {
            let mut table = self.table.lock();
            table.closed = true;
            table.slots.iter_mut().filter_map(|slot| slot.waiting.take()).collect()
        };
        for waiting in waiting {
            drop(waiting.done.send(Err(CallError::Closed)));
        }
        self.sweep.notify_one();
    }
}

impl Table {
    /// Returns the new call's ID, and whether the sweeper must be woken for its deadline.
    fn start(&mut self, waiting: Waiting) -> Result<(CallId, bool), CallError> {
        if self.closed {
            return Err(CallError::Closed);
        }
        let index = match self.free.pop() {
            Some(index) => index,
            None if self.slots.len() < CALLS_MAX => {
                self.slots.push(Slot { generation: 1, waiting: None });
                self.slots.len() - 1
            }
            None => {
                let detail = format!("{CALLS_MAX} requests are already in flight on this connection");
                return Err(CallError::Status(Status::Overloaded, detail));
            }
        };
        let wake = self.next_sweep.is_none_or(|next| waiting.deadline < next);
        if wake {
            self.next_sweep = Some(waiting.deadline);
        }
        let slot = &mut self.slots[index];
        let id = u64::from(slot.generation) << INDEX_BITS | index as u64;
        slot.waiting = Some(waiting);
        Ok((CallId(id), wake))
    }

    /// Frees the call's slot, if the call still owns it.
    fn end(&mut self, id: CallId) -> Option<Waiting> {
        let index = usize::try_from(id.0 & ((1 << INDEX_BITS) - 1)).ok()?;
        let slot = self.slots.get_mut(index)?;
        if u64::from(slot.generation) != id.0 >> INDEX_BITS {
            return None;
        }
        let waiting = slot.waiting.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(index);
        Some(waiting)
    }

    fn sweep(&mut self, now: Instant) -> (Vec<Waiting>, Sweep) {
        if self.closed {
            return (Vec::new(), Sweep::Closed);
        }
        let mut overdue = Vec::new();
        let mut next: Option<Instant> = None;
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let Some(waiting) = slot.waiting.take() else { continue };
            if waiting.deadline <= now {
                slot.generation = slot.generation.wrapping_add(1);
                self.free.push(index);
                overdue.push(waiting);
            } else {
                next = Some(next.map_or(waiting.deadline, |next| next.min(waiting.deadline)));
                slot.waiting = Some(waiting);
            }
        }
        self.next_sweep = next;
        (overdue, next.map_or(Sweep::Idle, Sweep::At))
    }
}

impl Pending<'_> {
    /// Waits for the reply, the deadline, or the end of the connection.
    pub(crate) async fn reply(mut self) -> Outcome {
        // A sender is dropped unused only together with the connection.
        let outcome = (&mut self.reply).await.unwrap_or(Err(CallError::Closed));
        self.ended = true;
        outcome
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if !self.ended {
            drop(self.calls.table.lock().end(self.id));
        }
    }
}

/// The longest timeout of a call. For a network, a day is effectively infinite.
const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Returns the current time, the deadline of a call with the timeout `limit`, and that timeout in milliseconds for the
/// header.
pub(crate) fn deadline_after(limit: Duration) -> (Instant, Instant, u32) {
    let limit = limit.min(DEADLINE_MAX);
    // In the header, 0 would mean no deadline.
    let ms = u32::try_from(limit.as_millis()).unwrap_or(u32::MAX).max(1);
    let now = Instant::now();
    (now, now + limit, ms)
}
