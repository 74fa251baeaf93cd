//! Holds effects until the log is durable up to the record that they depend on.
//!
//! Invariant: on an ordered connection (one with held calls or notifications), nothing overtakes a held effect. Replies
//! to clients may be reordered, because each belongs to a separate request.

use std::collections::{BTreeMap, HashMap};

use dfs_master::core::ConnId;
use dfs_proto::ids::LogIndex;

use crate::driver::Send;

#[derive(Debug, Default)]
pub(super) struct Held {
    /// Ordered by log index and then by arrival.
    queue: BTreeMap<(LogIndex, u64), (ConnId, Send)>,
    /// Counts arrivals, to preserve the order of effects with the same index.
    arrived: u64,
    /// The highest index and the number of held ordered effects, by connection.
    ordered: HashMap<ConnId, (LogIndex, usize)>,
}

impl Held {
    /// Returns the index that `send` must wait for, if any: its own, or that of an earlier ordered effect.
    pub(super) fn must_wait(&self, conn: ConnId, own: Option<LogIndex>, send: &Send) -> Option<LogIndex> {
        if matches!(send, Send::Reply { .. }) {
            return own;
        }
        let before = self.ordered.get(&conn).map(|(index, _)| *index);
        own.max(before)
    }

    pub(super) fn push(&mut self, index: LogIndex, conn: ConnId, send: Send) {
        if !matches!(send, Send::Reply { .. }) {
            let held = self.ordered.entry(conn).or_insert((index, 0));
            held.0 = held.0.max(index);
            held.1 += 1;
        }
        self.arrived += 1;
        self.queue.insert((index, self.arrived), (conn, send));
    }

    /// Removes and returns, in order, the effects that waited for an index up to `durable`.
    pub(super) fn release(&mut self, durable: LogIndex) -> Vec<(ConnId, Send)> {
        let later = self.queue.split_off(&(LogIndex(durable.0.saturating_add(1)), 0));
        let ready: Vec<(ConnId, Send)> = std::mem::replace(&mut self.queue, later).into_values().collect();
        for (conn, send) in &ready {
            if !matches!(send, Send::Reply { .. })
                && let Some(held) = self.ordered.get_mut(conn)
            {
                held.1 -= 1;
                if held.1 == 0 {
                    self.ordered.remove(conn);
                }
            }
        }
        ready
    }
}
