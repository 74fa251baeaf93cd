//! Remembers goal changes until a pass of the chunk scan has seen their files.
//!
//! A raised goal needs no state, because the scan finds chunks below their goal. After a goal is lowered, the
//! scan removes the surplus replicas at once, as it does after a load has ended. It also updates the goal in
//! the headers of finalized chunks.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino};

use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::namespace::Namespace;
use crate::core::state::ops;

/// Files and directories whose goal was changed, and whether it was lowered.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChangedGoals {
    /// Changes since the current pass of the scan began.
    new: BTreeMap<Ino, bool>,
    /// Goals that changed before the scan's current pass began. The pass therefore visits every chunk that they affect.
    scanning: BTreeMap<Ino, bool>,
    /// Files whose lower goal the next pass must see again, and those that the current one does.
    deferred: BTreeSet<Ino>,
    resumed: BTreeSet<Ino>,
}

impl ChangedGoals {
    pub(super) fn begin_pass(&mut self) {
        self.scanning = std::mem::take(&mut self.new);
        self.resumed = std::mem::take(&mut self.deferred);
    }

    pub(super) fn defer_if_lower(&mut self, ino: Ino) {
        self.deferred.extend(self.is_lower(ino).then_some(ino));
    }

    fn add(&mut self, ino: Ino, lower: bool) {
        *self.new.entry(ino).or_default() |= lower;
    }

    #[must_use]
    pub(crate) fn is_lower(&self, ino: Ino) -> bool {
        self.scanning.get(&ino).is_some_and(|lower| *lower) || self.resumed.contains(&ino)
    }

    /// Returns whether the goal of the file or of its directory has changed, which outdates its back-references.
    fn has_changed_goal(&self, ino: Ino, ns: &Namespace) -> bool {
        let in_changed = || ns.inode(ino).is_ok_and(|inode| self.scanning.contains_key(&inode.parent));
        !self.scanning.is_empty() && (self.scanning.contains_key(&ino) || in_changed())
    }
}

impl Core {
    /// Returns the most replicas that load can give a file's chunks.
    pub(crate) fn most_replicas(&self, ino: Ino) -> usize {
        let own = self.state.max_at(ino).unwrap_or(usize::MAX);
        own.min(self.state.policy.max_replicas).max(self.state.goal_at(ino))
    }

    /// Notes the goal changes of a record. Call it before the record is applied.
    pub(crate) fn note_goal_change(&mut self, set: &ops::SetGoal) {
        let goal = set.goal.goal.map_or(self.state.goal(), usize::from);
        for ino in &set.inos {
            let lower = self.state.goal_at(*ino) > goal;
            self.balancing.goals.add(*ino, lower);
        }
        self.cluster.request_scan();
    }

    /// Notes the goal that a staged file is about to take from the file that it replaces.
    pub(crate) fn note_inherited_goal(&mut self, publish: &ops::Publish) {
        let ns = &self.state.ns;
        let inherited = ns.child(publish.parent, &publish.name).map(|(old, _)| ns.goals.get(old));
        if let Some(goal) = inherited.filter(|goal| *goal != ns.goals.get(publish.ino)) {
            self.note_goal_change(&ops::SetGoal { inos: vec![publish.ino], goal });
        }
    }

    /// Returns whether a finalized chunk's back-references have an outdated goal. An open chunk gets new ones at
    /// finalization.
    pub(crate) fn has_outdated_backref(&self, meta: &ChunkMeta) -> bool {
        !meta.open && self.balancing.goals.has_changed_goal(meta.ino, &self.state.ns)
    }

    /// Schedules new back-references for chunks that the scan has found.
    pub(crate) fn update_backrefs(&mut self, chunks: &[ChunkId]) {
        let now = self.now.mono;
        for chunk in chunks {
            if !self.replication.finalizer_mut().schedule_backref_update(*chunk, now)
                && let Some(meta) = self.state.chunks.get(*chunk)
            {
                // The queue is full, so leave the rest to the next pass.
                self.balancing.goals.add(meta.ino, false);
            }
        }
    }
}
