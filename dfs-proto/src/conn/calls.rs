//! Tracks the calls of one connection that await a reply.
//!
//! A call ID has the slot's index in its low half and the slot's generation in its high half, so a late reply never
//! reaches the slot's next user. One sweeper task per connection fails overdue calls. A timer per call would wake a
//! sleeping worker for nearly every call.
//!
//! On a saturated link, a reply can take longer than any fixed timeout, and a repeated request would only lengthen the queue.
//! A call with [`Timeouts::total`] above its [`Timeouts::stall`] therefore waits while the connection makes progress, unless
//! much later calls get their replies: its own request then hangs at the peer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::conn::CallError;
use crate::conn::flight::Entry;
use crate::frame::Frame;
use crate::header::CallId;
use crate::request::Op;
use crate::status::Status;

/// The most calls in flight on one connection. It is four times the number that a peer serves at once.
const CALLS_MAX: usize = 4096;
/// The bits of a call ID that hold the slot's index.
const INDEX_BITS: u32 = 32;

/// The interval at which a call that has no reply checks the connection's progress.
const PROGRESS_CHECK: Duration = Duration::from_secs(1);
/// The longest timeout of a call. For a network, a day is effectively infinite.
const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The time limits of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// The longest time without progress.
    pub stall: Duration,
    /// The longest duration of the whole call, even if it keeps making progress.
    pub total: Duration,
}

impl Timeouts {
    /// Returns limits that progress does not extend.
    #[must_use]
    pub fn fixed(limit: Duration) -> Timeouts {
        Timeouts { stall: limit, total: limit }
    }

    /// Returns the limits for a transfer of file data. With the usual 5 s, a MiB may arrive at 9 kB/s.
    #[must_use]
    pub fn while_moving(stall: Duration) -> Timeouts {
        Timeouts { stall, total: stall.max(Duration::from_secs(120)) }
    }

    /// Returns the deadline for the header, in which 0 would mean none.
    pub(super) fn header_ms(self) -> u32 {
        u32::try_from(self.total.min(DEADLINE_MAX).as_millis()).unwrap_or(u32::MAX).max(1)
    }
}

/// The result of a call.
pub(crate) type Outcome = Result<Frame, CallError>;

/// Applies a successful reply, on the connection's reader task. It must not block.
pub struct Step(pub Box<dyn FnOnce(Frame) + Send>);

impl std::fmt::Debug for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Step")
    }
}

#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// Held only for a few loads and stores. No other lock is taken under it.
    table: Mutex<Table>,
    /// Wakes the sweeper when a call has an earlier deadline than its next sweep, or the connection closes.
    sweep: Notify,
}

#[derive(Debug, Default)]
struct Table {
    slots: Vec<Slot>,
    free: Vec<usize>,
    /// The time of the next scheduled sweep.
    next_sweep: Option<Instant>,
    /// The start of the latest call that has a reply.
    newest_replied: Option<Instant>,
    closed: bool,
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    waiting: Option<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    /// When the sweeper next looks at the call.
    due: Instant,
    /// The latest time at which the call is known to have made progress.
    moved: Instant,
    timeouts: Timeouts,
    entry: Entry,
    step: Option<Step>,
    done: oneshot::Sender<Outcome>,
}

impl Waiting {
    fn deadline(&self) -> Instant {
        let Timeouts { stall, total } = self.timeouts;
        // A primary forwards a write to two more members over the same slow link, and the caller sees none of that.
        let relaying =
            if self.entry.op == Op::Write { 2 * (self.moved - self.entry.began) } else { Duration::ZERO };
        (self.moved + stall.min(DEADLINE_MAX) + relaying).min(self.entry.began + total.min(DEADLINE_MAX))
    }

    fn schedule(&mut self, now: Instant) {
        let may_extend = self.timeouts.total > self.timeouts.stall;
        self.due = if may_extend { self.deadline().min(now + PROGRESS_CHECK) } else { self.deadline() };
    }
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

/// A call in flight. Dropping it early frees its slot and discards its reply, unless it has a [`Step`].
#[derive(Debug)]
pub(crate) struct Pending<'a> {
    calls: &'a Calls,
    pub(crate) id: CallId,
    reply: oneshot::Receiver<Outcome>,
    frees_slot: bool,
}

impl Calls {
    /// Allocates a slot for a call.
    pub(crate) fn start(
        &self,
        timeouts: Timeouts,
        entry: Entry,
        step: Option<Step>,
    ) -> Result<Pending<'_>, CallError> {
        let ((done, reply), began, frees_slot) = (oneshot::channel(), entry.began, step.is_none());
        let mut waiting = Waiting { due: began, moved: began, timeouts, entry, step, done };
        waiting.schedule(began);
        let (id, wake) = self.table.lock().start(waiting)?;
        if wake {
            self.sweep.notify_one();
        }
        Ok(Pending { calls: self, id, reply, frees_slot })
    }

    /// Returns the calls in flight.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        self.table.lock().slots.iter().filter_map(|slot| Some(slot.waiting.as_ref()?.entry)).collect()
    }

    /// Delivers a reply to its call, or drops it if the call has already ended.
    pub(crate) fn complete(&self, frame: Frame) {
        let waiting = {
            let mut table = self.table.lock();
            let waiting = table.end(frame.header.call);
            table.newest_replied = table.newest_replied.max(waiting.as_ref().map(|it| it.entry.began));
            waiting
        };
        let Some(Waiting { step, done, .. }) = waiting else {
            return log::trace!("late reply to {:?} dropped", frame.header.op);
        };
        if let Some(Step(step)) = step.filter(|_| frame.header.status == Status::Ok) {
            step(frame.clone());
        }
        // The caller may have dropped the call meanwhile.
        drop(done.send(Ok(frame)));
    }

    /// Fails overdue calls, and returns when to sweep next. `stalled_for` gives the time since the connection's last progress.
    pub(crate) fn sweep(&self, now: Instant, stalled_for: impl FnOnce() -> Option<Duration>) -> Sweep {
        let has_calls = {
            let table = self.table.lock();
            table.free.len() < table.slots.len()
        };
        let moved = has_calls.then(stalled_for).flatten().and_then(|stalled| now.checked_sub(stalled));
        let (overdue, next) = self.table.lock().sweep(now, moved);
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
        let wake = self.next_sweep.is_none_or(|next| waiting.due < next);
        if wake {
            self.next_sweep = Some(waiting.due);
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

    fn sweep(&mut self, now: Instant, moved: Option<Instant>) -> (Vec<Waiting>, Sweep) {
        if self.closed {
            return (Vec::new(), Sweep::Closed);
        }
        let mut overdue = Vec::new();
        let mut next: Option<Instant> = None;
        for (index, slot) in self.slots.iter_mut().enumerate() {
            let Some(mut waiting) = slot.waiting.take() else { continue };
            let lead =
                self.newest_replied.map(|newest| newest.saturating_duration_since(waiting.entry.began));
            if lead.is_none_or(|lead| lead < waiting.timeouts.stall / 2) {
                waiting.moved = waiting.moved.max(moved.unwrap_or(waiting.moved));
            } else {
                waiting.moved = waiting.entry.began;
            }
            waiting.schedule(now);
            if waiting.due <= now {
                slot.generation = slot.generation.wrapping_add(1);
                self.free.push(index);
                overdue.push(waiting);
            } else {
                next = Some(next.map_or(waiting.due, |next| next.min(waiting.due)));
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
        self.frees_slot = false;
        outcome
    }
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if self.frees_slot {
            drop(self.calls.table.lock().end(self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::header::{Flags, Header, Load, Words};

    fn header() -> Header {
        let (flags, status, words, load) = (Flags::REPLY, Status::Ok, Words::default(), Load::default());
        Header {
            op: Op::Read,
            flags,
            status,
            call: CallId(0),
            words,
            deadline_ms: 0,
            load,
            meta_len: 0,
            payload_len: 0,
        }
    }

    /// Returns after how many seconds a call fails, if the connection makes progress for `moving_s`.
    fn fails_after((op, timeouts): (Op, Timeouts), moving_s: u64, replied_s: Option<u64>) -> u64 {
        let (calls, began) = (Calls::default(), Instant::now());
        let start = |s| {
            calls.start(timeouts, Entry::new(op, &[], began + Duration::from_secs(s), None), None).unwrap()
        };
        let _call = start(0);
        if let Some(later) = replied_s.map(start) {
            let header = Header { call: later.id, ..header() };
            calls.complete(Frame { header, meta: Bytes::new(), payload: Bytes::new() });
        }
        let mut now = began;
        while let Sweep::At(next) =
            calls.sweep(now, || Some((now - began).saturating_sub(Duration::from_secs(moving_s))))
        {
            now = next;
        }
        (now - began).as_secs()
    }

    #[test]
    fn progress_extends_a_transfer_unless_it_is_overtaken() {
        let stall = Duration::from_secs(5);
        let transfer = (Op::Read, Timeouts::while_moving(stall));
        assert_eq!([0, 30, 1000].map(|moving_s| fails_after(transfer, moving_s, None)), [5, 35, 120]);
        assert_eq!([2, 3].map(|replied_s| fails_after(transfer, 30, Some(replied_s))), [35, 5]);
        assert_eq!(fails_after((Op::Read, Timeouts::fixed(stall)), 30, None), 5);
        assert_eq!([0, 10].map(|moving_s| fails_after((Op::Write, transfer.1), moving_s, None)), [5, 35]);
    }
}
