//! The event queue, ordered by (time, number). Events are large and the order changes constantly, so the order is a
//! separate index. Cancelled events are removed, because nine in ten deadlines are cancelled.

use std::collections::BTreeMap;

use super::Event;

/// The time of an event, and a sequence number that breaks ties.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Due {
    pub(super) at_us: u64,
    number: u64,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Indexes into `events`.
    order: BTreeMap<Due, usize>,
    events: Vec<Option<Event>>,
    free: Vec<usize>,
    next: u64,
}

impl Queue {
    pub(super) fn add(&mut self, at_us: u64, event: Event) -> Due {
        self.next += 1;
        let due = Due { at_us, number: self.next };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.events[slot] = Some(event);
                slot
            }
            None => {
                self.events.push(Some(event));
                self.events.len() - 1
            }
        };
        self.order.insert(due, slot);
        due
    }

    /// Cancels an event. Does nothing if it has already happened.
    pub(super) fn cancel(&mut self, due: Due) {
        if let Some(slot) = self.order.remove(&due) {
            self.take(slot);
        }
    }

    pub(super) fn next_us(&self) -> Option<u64> {
        self.order.first_key_value().map(|(due, _)| due.at_us)
    }

    /// Takes the next event, if it is due by `until_us`.
    pub(super) fn pop(&mut self, until_us: u64) -> Option<(u64, Event)> {
        let first = self.order.first_entry().filter(|first| first.key().at_us <= until_us)?;
        let (due, slot) = first.remove_entry();
        self.take(slot).map(|event| (due.at_us, event))
    }

    fn take(&mut self, slot: usize) -> Option<Event> {
        self.free.push(slot);
        self.events[slot].take()
    }
}
