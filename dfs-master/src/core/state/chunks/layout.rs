//! Where a chunk's data is stored, and how much redundancy it has.

use std::sync::Arc;

use dfs_proto::ids::ServerNum;

use super::{Fragment, MEMBERS_MAX, Stripe};

/// The stored pieces of a chunk. A piece is a full replica, or a fragment of its stripe. A coded chunk has replicas
/// only for read load, or while it is converted back.
///
/// Placement, repair, draining and reports use the queries on pieces, which do not depend on the kind of redundancy. Only
/// code that needs full replicas, such as the write protocol and load-driven replication, uses [`Layout::replicas`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    replicas: Members,
    stripe: Option<Arc<Stripe>>,
}

impl Layout {
    #[must_use]
    pub fn replicated(replicas: Members) -> Layout {
        Layout { replicas, stripe: None }
    }

    #[must_use]
    pub fn new(replicas: Members, stripe: Option<Arc<Stripe>>) -> Layout {
        Layout { replicas, stripe }
    }

    #[must_use]
    pub fn stripe(&self) -> Option<&Arc<Stripe>> {
        self.stripe.as_ref()
    }

    pub fn fragments(&self) -> impl Iterator<Item = Fragment> + '_ {
        self.stripe.iter().flat_map(|stripe| stripe.fragments.iter().flatten().copied())
    }

    /// Returns the server and the estimated size of each piece of a chunk that holds `bytes`.
    pub fn pieces(&self, bytes: u64) -> impl Iterator<Item = (ServerNum, u64)> + '_ {
        let each = self.stripe.as_ref().map_or(0, |stripe| stripe.fragment_bytes(bytes));
        let fragments = self.fragments().map(move |fragment| (fragment.server, each));
        self.replicas.iter().map(move |server| (server, bytes)).chain(fragments)
    }

    /// Returns the members of the chunk's configuration.
    #[must_use]
    pub fn replicas(&self) -> &Members {
        &self.replicas
    }

    /// Appends a promoted learner to the configuration.
    pub fn add_replica(&mut self, server: ServerNum) {
        self.replicas.push(server);
    }

    /// Returns the server of each piece. One with both a replica and a fragment appears twice.
    pub fn holders(&self) -> impl Iterator<Item = ServerNum> + '_ {
        self.replicas.iter().chain(self.fragments().map(|fragment| fragment.server))
    }

    /// Returns whether `server` stores a piece.
    #[must_use]
    pub fn is_held_by(&self, server: ServerNum) -> bool {
        self.holders().any(|holder| holder == server)
    }

    /// Returns whether the pieces on the servers that pass `is_usable` suffice to read the chunk.
    #[must_use]
    pub fn is_readable_from(&self, mut is_usable: impl FnMut(ServerNum) -> bool) -> bool {
        self.replicas.iter().any(&mut is_usable)
            || self.stripe.as_ref().is_some_and(|stripe| {
                self.fragments().filter(|fragment| is_usable(fragment.server)).count()
                    >= stripe.shape.code.data.into()
            })
    }

    /// Returns whether replicas are missing for `goal`.
    #[must_use]
    pub fn is_below(&self, goal: usize) -> bool {
        self.replicas.len() < goal
    }

    /// Returns whether there are more replicas than `goal` needs.
    #[must_use]
    pub fn is_above(&self, goal: usize) -> bool {
        self.replicas.len() > goal
    }
}

/// A configuration's members; the first is the primary.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Members {
    len: u8,
    list: [ServerNum; MEMBERS_MAX],
}

impl Members {
    /// Creates a member list from `list`.
    ///
    /// # Panics
    /// If there are more than [`MEMBERS_MAX`]. Placement and repair never request that many.
    #[must_use]
    pub fn of(list: &[ServerNum]) -> Members {
        let mut members = Members::default();
        for server in list {
            members.push(*server);
        }
        members
    }

    /// Appends a member.
    ///
    /// # Panics
    /// As [`Members::of`].
    pub fn push(&mut self, server: ServerNum) {
        assert!(self.len() < MEMBERS_MAX, "a configuration of more than {MEMBERS_MAX} members");
        self.list[self.len()] = server;
        self.len += 1;
    }

    #[must_use]
    pub fn as_slice(&self) -> &[ServerNum] {
        &self.list[..self.len()]
    }

    #[must_use]
    pub fn len(&self) -> usize {
        usize::from(self.len)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[must_use]
    pub fn contains(&self, server: ServerNum) -> bool {
        self.as_slice().contains(&server)
    }

    #[must_use]
    pub fn primary(&self) -> Option<ServerNum> {
        self.as_slice().first().copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = ServerNum> + '_ {
        self.as_slice().iter().copied()
    }
}

impl std::fmt::Debug for Members {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.as_slice()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_replica_is_readable_and_the_goal_is_exact() {
        let layout = Layout::replicated(Members::of(&[ServerNum(4), ServerNum(7)]));
        assert!(layout.is_readable_from(|server| server == ServerNum(7)));
        assert!(!layout.is_readable_from(|server| server == ServerNum(5)));
        let compared = [1, 2, 3].map(|goal| (layout.is_below(goal), layout.is_above(goal)));
        assert_eq!(compared, [(false, true), (false, false), (true, false)]);
    }
}
