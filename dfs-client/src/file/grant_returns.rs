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
    returned: BTreeMap<Ino, Returned>,
    /// The returns that the master has received, in order. Each has the number of the first open that cannot carry its
    /// grant.
    taken: VecDeque<(u64, Ino, GrantId)>,
}

/// The last returned grant of an inode.
#[derive(Clone, Copy, Debug)]
pub(super) struct Returned {
    id: GrantId,
    /// See [`GrantReturn::left`](super::recall::GrantReturn::left).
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
        self.prune();
    }

    /// Voids this grant and all earlier ones in the replies to opens.
    pub(super) fn refuse(&mut self, ino: Ino, id: GrantId) -> &mut Returned {
        let returned = self.returned.entry(ino).or_insert(Returned { id, left: None });
        returned.id = returned.id.max(id);
        returned
    }

    /// Returns whether this grant or a later one was returned.
    pub(super) fn is_refused(&self, ino: Ino, id: GrantId) -> bool {
        self.returned.get(&ino).is_some_and(|returned| id <= returned.id)
    }

    /// Records that the master has received the return.
    pub(super) fn taken(&mut self, ino: Ino, id: GrantId) {
        self.taken.push_back((self.next_open, ino, id));
        self.prune();
    }

    /// Drops all returns at the end of a session.
    pub(super) fn clear(&mut self) {
        self.returned.clear();
        self.taken.clear();
    }

    fn prune(&mut self) {
        let oldest = self.opens.first().copied().unwrap_or(self.next_open);
        while let Some((_, ino, id)) = self.taken.pop_front_if(|(behind, _, _)| *behind <= oldest) {
            if self.returned.get(&ino).is_some_and(|returned| returned.id == id) {
                self.returned.remove(&ino);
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
        assert!(!returns.is_refused(ino, GrantId(5)), "the third open cannot carry the grant");
        // The earlier return does not affect a later grant of the same file.
        returns.refuse(ino, GrantId(8));
        returns.taken(ino, GrantId(5));
        returns.end_open(third);
        assert!(returns.is_refused(ino, GrantId(8)));
        returns.taken(ino, GrantId(8));
        assert!(returns.returned.is_empty() && returns.taken.is_empty());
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
            assert!(returns.returned.len() <= 2, "{}", returns.returned.len());
        }
    }
}
