//! Tracks grants that are returned while opens are in flight. The master may have replied to an open before it learned
//! of the return, and the grant in such a reply is void.
//!
//! A return is remembered until the master has it and every earlier open has ended.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::ids::{GrantId, Ino};

/// The returned grants and the opens in flight.
#[derive(Debug, Default)]
pub(super) struct Returns {
    /// The opens in flight, numbered in order of their start.
    opens: BTreeSet<u64>,
    next_open: u64,
    given: BTreeMap<Ino, Given>,
    /// The returns that the master has received, in order. Each has the number of the first open that cannot carry its
    /// grant.
    taken: VecDeque<(u64, Ino, GrantId)>,
}

/// The last returned grant of an inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given {
    id: GrantId,
    /// See [`Back::left`](super::recall::Back::left).
    pub(super) left: Option<u64>,
}

impl Returns {
    /// Registers an open. Returns its number for [`Returns::end_open`].
    pub(super) fn begin_open(&mut self) -> u64 {
        let number = self.next_open;
        self.next_open += 1;
        self.opens.insert(number);
        number
    }

    pub(super) fn end_open(&mut self, number: u64) {
        self.opens.remove(&number);
        self.tidy();
    }

    /// Voids this grant and all earlier ones in the replies to opens.
    pub(super) fn refuse(&mut self, ino: Ino, id: GrantId) -> &mut Given {
        let given = self.given.entry(ino).or_insert(Given { id, left: None });
        given.id = given.id.max(id);
        given
    }

    /// Returns whether this grant or a later one was returned.
    pub(super) fn is_refused(&self, ino: Ino, id: GrantId) -> bool {
        self.given.get(&ino).is_some_and(|given| id <= given.id)
    }

    /// Records that the master has received the return.
    pub(super) fn taken(&mut self, ino: Ino, id: GrantId) {
        self.taken.push_back((self.next_open, ino, id));
        self.tidy();
    }

    /// Drops all returns at the end of a session.
    pub(super) fn forget_all(&mut self) {
        self.given.clear();
        self.taken.clear();
    }

    fn tidy(&mut self) {
        let oldest = self.opens.first().copied().unwrap_or(self.next_open);
        while let Some((_, ino, id)) = self.taken.pop_front_if(|(behind, _, _)| *behind <= oldest) {
            if self.given.get(&ino).is_some_and(|given| given.id == id) {
                self.given.remove(&ino);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returned_grant_is_void_until_earlier_opens_end() {
        let (mut returns, ino) = (Returns::default(), Ino(7));
        let first = returns.begin_open();
        returns.refuse(ino, GrantId(5));
        let second = returns.begin_open();
        returns.taken(ino, GrantId(5));
        let third = returns.begin_open();
        returns.end_open(first);
        assert!(returns.is_refused(ino, GrantId(5)) && !returns.is_refused(ino, GrantId(6)));
        returns.end_open(second);
        assert!(!returns.is_refused(ino, GrantId(5)), "the third can't bring it");
        // The earlier return does not affect a later grant of the same file.
        returns.refuse(ino, GrantId(8));
        returns.taken(ino, GrantId(5));
        returns.end_open(third);
        assert!(returns.is_refused(ino, GrantId(8)));
        returns.taken(ino, GrantId(8));
        assert!(returns.given.is_empty() && returns.taken.is_empty());
    }

    #[test]
    fn state_stays_bounded_with_an_open_always_in_flight() {
        let mut returns = Returns::default();
        let mut before = returns.begin_open();
        for n in 0..1000 {
            let next = returns.begin_open();
            returns.refuse(Ino(n), GrantId(n));
            returns.taken(Ino(n), GrantId(n));
            returns.end_open(std::mem::replace(&mut before, next));
            assert!(returns.given.len() <= 2, "{}", returns.given.len());
        }
    }
}
