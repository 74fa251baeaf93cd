//! The operation ids of one chunk slot. Each takes effect once. At most [`WINDOW`] are above the lowest unanswered id,
//! because each replica remembers that many.

use std::collections::BTreeSet;

use dfs_proto::ids::OpId;

/// Ids in flight above the lowest unanswered one.
pub(crate) const WINDOW: u64 = 64;

/// The ids that a session uses on one chunk slot.
#[derive(Clone, Debug)]
pub(crate) struct OpIds {
    next: u64,
    unanswered: BTreeSet<u64>,
}

impl OpIds {
    /// Starts above `floor`, the highest id that this session may have used on the slot.
    pub(crate) fn above(floor: u64) -> OpIds {
        OpIds { next: floor + 1, unanswered: BTreeSet::new() }
    }

    /// Returns a new id, or `None` while the window is full.
    pub(crate) fn take(&mut self) -> Option<OpId> {
        if self.next >= self.done().0 + WINDOW {
            return None;
        }
        let op = self.next;
        self.next += 1;
        self.unanswered.insert(op);
        Some(OpId(op))
    }

    /// Retires an id that has a definite reply or will never be sent again.
    pub(crate) fn retire(&mut self, op: OpId) {
        self.unanswered.remove(&op.0);
    }

    /// Returns whether all ids are retired.
    pub(crate) fn all_retired(&self) -> bool {
        self.unanswered.is_empty()
    }

    /// Returns the lowest unanswered id, or else the next one.
    pub(crate) fn done(&self) -> OpId {
        OpId(self.unanswered.first().copied().unwrap_or(self.next))
    }

    /// Returns an upper bound on the ids used.
    pub(crate) fn used(&self) -> u64 {
        self.next - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_is_bounded_by_the_oldest() {
        let mut ids = OpIds::above(10);
        assert_eq!(ids.done(), OpId(11));
        let first = ids.take().unwrap();
        for _ in 1..WINDOW {
            let op = ids.take().unwrap();
            ids.retire(op);
        }
        assert_eq!(ids.take(), None);
        assert_eq!(ids.done(), first);
        ids.retire(first);
        assert_eq!(ids.done(), OpId(11 + WINDOW));
        assert!(ids.take().is_some());
        assert_eq!(ids.used(), 11 + WINDOW);
    }
}
