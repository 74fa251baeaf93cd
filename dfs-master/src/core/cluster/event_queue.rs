//! The undelivered events of one chunk server. They are numbered from 1 at each registration, delivered in
//! order, and kept until the server reports that it has applied them (L5).

use std::collections::VecDeque;

use dfs_proto::control::{COMMAND_BATCH, ServerEvent};
use dfs_proto::ids::LogIndex;

#[derive(Clone, Debug)]
struct Waiting {
    number: u64,
    /// The record that caused the event.
    index: LogIndex,
    event: ServerEvent,
}

/// Events to be sent, and the record that must be durable first.
#[derive(Clone, Debug)]
pub(crate) struct EventBatch {
    pub(crate) events: Vec<(u64, ServerEvent)>,
    pub(crate) index: LogIndex,
}

/// One server's events.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventQueue {
    /// The number of the newest event.
    last: u64,
    /// The number of the last event pushed to the server.
    pushed: u64,
    waiting: VecDeque<Waiting>,
}

impl EventQueue {
    pub(crate) fn add(&mut self, index: LogIndex, event: ServerEvent) {
        self.last += 1;
        self.waiting.push_back(Waiting { number: self.last, index, event });
    }

    /// Drops the events up to `number`, which the server has applied.
    pub(crate) fn applied(&mut self, number: u64) {
        while self.waiting.pop_front_if(|waiting| waiting.number <= number).is_some() {}
    }

    /// Returns the number of events that the server is not known to have applied.
    pub(crate) fn backlog(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the next batch of events that have not been pushed, and marks them as pushed.
    pub(super) fn next_push(&mut self) -> Option<EventBatch> {
        let batch = self.after(self.pushed)?;
        self.pushed = batch.events.last().map_or(self.pushed, |(number, _)| *number);
        Some(batch)
    }

    /// Returns the batch of events that follows the one with this number.
    #[must_use]
    pub(crate) fn after(&self, number: u64) -> Option<EventBatch> {
        let from = self.waiting.partition_point(|waiting| waiting.number <= number);
        let taken: Vec<&Waiting> = self.waiting.iter().skip(from).take(COMMAND_BATCH).collect();
        let index = taken.iter().map(|waiting| waiting.index).max()?;
        let events = taken.iter().map(|waiting| (waiting.number, waiting.event.clone())).collect();
        Some(EventBatch { events, index })
    }

    /// Restarts the numbering at 1 after a registration. Drops configuration events, which may be outdated: the
    /// server's inventory produces current ones. Keeps the events for ended sessions.
    pub(super) fn renumber(&mut self) {
        (self.last, self.pushed) = (0, 0);
        self.waiting.retain(|waiting| {
            matches!(waiting.event, ServerEvent::SessionEnded { .. } | ServerEvent::SessionsEnded { .. })
        });
        for waiting in &mut self.waiting {
            self.last += 1;
            waiting.number = self.last;
        }
    }

    /// Drops all events, because the server's process is dead. The next process starts afresh.
    pub(crate) fn clear(&mut self) {
        self.waiting.clear();
    }

    #[cfg(test)]
    fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::SessionId;

    use super::*;

    fn numbers(batch: Option<EventBatch>) -> Vec<u64> {
        batch.map(|batch| batch.events.iter().map(|(number, _)| *number).collect()).unwrap_or_default()
    }

    #[test]
    fn events_are_pushed_once_and_kept_until_applied() {
        let mut queue = EventQueue::default();
        for n in 1..=3 {
            queue.add(LogIndex(n), ServerEvent::SessionEnded { session: SessionId(n) });
        }
        assert_eq!(numbers(queue.next_push()), [1, 2, 3]);
        assert!(numbers(queue.next_push()).is_empty());
        queue.applied(1);
        assert_eq!(numbers(queue.after(1)), [2, 3]);
        assert_eq!(queue.after(0).unwrap().index, LogIndex(3));
        queue.renumber();
        assert_eq!(numbers(queue.next_push()), [1, 2]);
        queue.add(LogIndex(4), ServerEvent::SessionEnded { session: SessionId(4) });
        assert_eq!(numbers(queue.next_push()), [3]);
        queue.applied(3);
        assert!(queue.is_empty());
        assert!(numbers(queue.after(0)).is_empty());
    }
}
