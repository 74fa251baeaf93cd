//! Limits the rate of each node's link, in both directions. File data waits in a queue at each end. Small frames pass the
//! queues, as they do under fair queueing.

use std::collections::BTreeMap;

use super::Node;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Direction {
    Out,
    In,
}

#[derive(Debug)]
pub struct Rates {
    mbit: u64,
    /// When each queue will be empty.
    free_us: BTreeMap<(Node, Direction), u64>,
}

/// The size from which a payload waits in the queues.
const QUEUED_BYTES: usize = 4096;

impl Rates {
    #[must_use]
    pub fn new(mbit: u64) -> Rates {
        Rates { mbit, free_us: BTreeMap::new() }
    }

    #[must_use]
    pub fn bytes_per_s(&self) -> u64 {
        self.mbit * 125_000
    }

    /// Queues a payload. Returns when it has passed the link.
    pub(super) fn pass(&mut self, link: (Node, Direction), bytes: usize, now_us: u64) -> u64 {
        if bytes < QUEUED_BYTES {
            return now_us;
        }
        let free_us = self.free_us.entry(link).or_default();
        *free_us = now_us.max(*free_us) + 8 * bytes as u64 / self.mbit;
        *free_us
    }

    #[must_use]
    pub fn is_sending(&self, node: Node, now_us: u64) -> bool {
        self.free_us.get(&(node, Direction::Out)).is_some_and(|free_us| *free_us > now_us)
    }
}
