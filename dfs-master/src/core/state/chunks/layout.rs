//! Where a chunk's data is stored, and how much redundancy it has.

use dfs_proto::ids::ServerNum;

use super::MEMBERS_MAX;

/// The stored pieces of a chunk. Each piece is a full replica.
///
/// Placement, repair, draining and reports use the queries on pieces, which do not depend on the kind of redundancy. Only
/// code that needs full replicas, such as the write protocol and load-driven replication, uses [`Layout::replicas`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    replicas: Members,
}

impl Layout {
    #[must_use]
    pub fn replicated(replicas: Members) -> Layout {
        Layout { replicas }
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

    /// Returns the servers that store a piece.
    pub fn holders(&self) -> impl Iterator<Item = ServerNum> + '_ {
        self.replicas.iter()
    }

    /// Returns whether `server` stores a piece.
    #[must_use]
    pub fn is_held_by(&self, server: ServerNum) -> bool {
        self.replicas.contains(server)
    }

    /// Returns whether the pieces on the servers that pass `is_usable` suffice to read the chunk.
    #[must_use]
    pub fn is_readable_from(&self, is_usable: impl FnMut(ServerNum) -> bool) -> bool {
        self.holders().any(is_usable)
    }

    /// Returns whether pieces are missing for `goal`.
    #[must_use]
    pub fn is_below(&self, goal: usize) -> bool {
        self.replicas.len() < goal
    }

    /// Returns whether there are more pieces than `goal` needs.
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
