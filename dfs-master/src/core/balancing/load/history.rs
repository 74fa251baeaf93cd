//! The history of load decisions and actions per chunk, used to explain them to operators.

use std::collections::VecDeque;

use dfs_proto::ids::ChunkId;
use dfs_proto::units::Timespec;

use crate::core::balancing::Balancing;

/// Most events kept for all chunks together. Each takes a few hundred bytes.
const EVENTS: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct History {
    events: VecDeque<(ChunkId, Timespec, String)>,
}

impl Balancing {
    /// Adds a decision or an action to the chunk's history.
    pub(crate) fn note(&mut self, chunk: ChunkId, wall: Timespec, what: String) {
        let events = &mut self.load.history.events;
        if events.len() >= EVENTS {
            events.pop_front();
        }
        events.push_back((chunk, wall, what));
    }
}

impl History {
    /// Returns the events of all chunks, newest first.
    pub(super) fn newest(&self) -> impl Iterator<Item = &(ChunkId, Timespec, String)> {
        self.events.iter().rev()
    }

    /// Returns the events of one chunk, oldest first.
    pub(super) fn of(&self, chunk: ChunkId) -> Vec<(Timespec, String)> {
        let of = self.events.iter().filter(|(other, _, _)| *other == chunk);
        of.map(|(_, wall, what)| (*wall, what.clone())).collect()
    }
}
