//! Remembers goal changes until a pass of the chunk scan has seen their files.
//!
//! A raised goal needs no state, because the scan finds chunks below their goal. After a goal is lowered, the
//! scan removes the surplus replicas at once, as it does after a load has ended. It also updates the goal in
//! the headers of finalized chunks.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino};

use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::namespace::Namespace;
use crate::core::state::ops;

/// Files and directories whose goal was changed, and whether it is lower than before.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangedGoals {
    /// Since the pass of the scan began that is under way.
    new: BTreeMap<Ino, bool>,
    /// Before, so that this pass meets all of their chunks.
    looked_for: BTreeMap<Ino, bool>,
}

impl ChangedGoals {
    pub(super) fn begin_pass(&mut self) {
        self.looked_for = std::mem::take(&mut self.new);
    }

    fn add(&mut self, ino: Ino, lower: bool) {
        *self.new.entry(ino).or_default() |= lower;
    }

    #[must_use]
    pub(crate) fn is_lower(&self, ino: Ino) -> bool {
        self.looked_for.get(&ino).is_some_and(|lower| *lower)
    }

    /// Whether notes of the file say another goal, of its own or of its directory.
    fn is_noted_wrong(&self, ino: Ino, ns: &Namespace) -> bool {
        let in_changed = || ns.inode(ino).is_ok_and(|inode| self.looked_for.contains_key(&inode.parent));
        !self.looked_for.is_empty() && (self.looked_for.contains_key(&ino) || in_changed())
    }
}

impl Core {
    /// What load can bring a file's chunks to.
    pub(crate) fn most_replicas(&self, ino: Ino) -> usize {
        let own = self.state.max_at(ino).unwrap_or(usize::MAX);
        own.min(self.state.policy.max_replicas).max(self.state.goal_at(ino))
    }

    /// A record that is about to be applied changes goals.
    pub(crate) fn goals_change(&mut self, set: &ops::SetGoal) {
        let goal = set.goal.goal.map_or(self.state.goal(), usize::from);
        for ino in &set.inos {
            let lower = self.state.goal_at(*ino) > goal;
            self.balancing.goals.add(*ino, lower);
        }
        self.cluster.request_scan();
    }

    /// Notes the goal that a staged file is about to take from the file that it replaces.
    pub(crate) fn goal_passes_on(&mut self, publish: &ops::Publish) {
        let ns = &self.state.ns;
        let inherited = ns.child(publish.parent, &publish.name).map(|(old, _)| ns.goals.get(old));
        if let Some(goal) = inherited.filter(|goal| *goal != ns.goals.get(publish.ino)) {
            self.goals_change(&ops::SetGoal { inos: vec![publish.ino], goal });
        }
    }

    /// Whether the headers of the chunk's replicas say another goal than its file has. Those of an open one are told when it
    /// is closed.
    pub(crate) fn has_old_note(&self, meta: &ChunkMeta) -> bool {
        !meta.open && self.balancing.goals.is_noted_wrong(meta.ino, &self.state.ns)
    }

    /// A pass found chunks with such headers.
    pub(crate) fn tell_anew(&mut self, chunks: &[ChunkId]) {
        let now = self.now.mono;
        for chunk in chunks {
            if !self.replication.schedule_backref_update(*chunk, now)
                && let Some(meta) = self.state.chunks.get(*chunk)
            {
                // There are many: the next pass finds the rest.
                self.balancing.goals.add(meta.ino, false);
            }
        }
    }
}
