//! Removes surplus replicas that are cold, written or left over, and notifies clients of changed replicas.

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, ServerNum, SessionId};
use dfs_proto::meta::LocationsChanged;

use crate::core::Core;
use crate::core::replication::comparison::Compared;
use crate::core::replication::context;
use crate::core::state::chunks::ChunkMeta;

impl Core {
    /// Follows up on the removal of a member.
    pub(crate) fn lowered(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        let decided = self.replication.intents().lowering(chunk) == Some(server);
        if decided {
            self.replication.end_lower(chunk);
            // Remove further unneeded replicas without waiting for the next second.
            self.balancing.load.next = self.now.mono;
        }
        if decided || self.replication.intents().is_shed(chunk) {
            let (name, count) = (self.server_name(server), meta.layout.replicas().len());
            self.note_history(chunk, format!("removed the replica on {name}, now {count}"));
            self.replication.gc_mut().surplus(server, chunk);
        }
        self.push_location(chunk, meta);
        self.continue_shed(chunk, meta);
    }

    /// Removes a chunk's surplus replicas and learners for a writer. Returns whether the writer should wait for that.
    ///
    /// Planned removals take a round trip each, and meanwhile the primary sends every write to all replicas. Several
    /// are therefore removed by one recovery.
    pub(crate) fn shed(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let load = &mut self.balancing.load;
        let is_first = meta.layout.is_above(self.state.goal_of(meta)) && self.replication.begin_shed(chunk);
        let is_new = is_first || load.is_raising(chunk);
        if is_new {
            let writes = &mut load.chunks.entry(chunk).or_default().writes;
            writes.note_write(self.now.mono);
            writes.note_shed();
        }
        if is_first {
            load.above.insert(chunk);
            self.note_history(chunk, "written: removing the replicas above its goal".to_owned());
        }
        let learners = if self.balancing.load.has_lanes(chunk) { 0 } else { meta.learners.len() };
        self.cancel_raise(chunk, "the chunk was written");
        let has_several = meta.layout.replicas().len() + learners > self.state.goal_of(meta) + 1;
        let recovers =
            is_new && has_several && meta.is_active() && !self.replication.recovery().is_running(chunk);
        if recovers {
            self.recover_anyway(chunk, meta);
        } else {
            self.continue_shed(chunk, meta);
        }
        recovers
    }

    /// Ends a shed whose recovery has excluded the servers `left`.
    pub(crate) fn shed_by_recovery(&mut self, chunk: ChunkId, meta: &ChunkMeta, left: &[ServerNum]) {
        if meta.layout.replicas().len() != self.state.goal_of(meta) || !self.replication.end_shed(chunk) {
            return;
        }
        left.iter().for_each(|server| self.replication.gc_mut().surplus(*server, chunk));
        let what = format!("removed the surplus replicas, now {}", meta.layout.replicas().len());
        self.note_history(chunk, what);
        self.push_location(chunk, meta);
    }

    /// Sheds the chunks that servers report as written. A writer with a cached capability does not contact the master.
    pub(super) fn shed_written(&mut self) {
        let load = &self.balancing.load;
        let raised =
            load.above.iter().filter(|chunk| self.state.hot_chunks.contains(chunk)).chain(load.raises.keys());
        // A chunk with lanes is finalized, so its writes precede them.
        let raised = raised.filter(|chunk| !load.has_lanes(**chunk));
        for chunk in raised.copied().filter(|chunk| self.is_written(*chunk)).collect::<Vec<_>>() {
            if let Some(meta) = self.state.chunks.get(chunk) {
                self.shed(chunk, &meta);
            }
        }
    }

    /// Returns whether surplus replicas remain from a higher goal, a move or a drain, possibly under another leader.
    pub(crate) fn is_left_over(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let is_moving = || {
            self.replication.intents().moved_off(chunk, meta).is_some()
                || meta.layout.replicas().iter().any(|member| self.replicas().should_leave(chunk, member))
        };
        let for_load = self.state.hot_chunks.contains(&chunk);
        !for_load && !self.replication.intents().is_shed(chunk) && !is_moving()
    }

    /// Sheds the leftover surplus replicas that the scan has found. Chunks whose load needs more than the goal go to
    /// the policy instead.
    pub(crate) fn shed_left_over(&mut self, chunks: &[ChunkId]) {
        if chunks.is_empty() {
            return;
        }
        let limits = self.limits();
        for chunk in chunks {
            if !self.replication.removals().has_capacity() {
                // Too many removals are queued. The next pass begins at once and finds the rest.
                self.cluster.request_scan();
                return;
            }
            let Some(meta) = self.state.chunks.get(*chunk) else { continue };
            if self.is_written(*chunk) {
                self.shed(*chunk, &meta);
                continue;
            }
            let goal = self.state.goal_of(&meta);
            let read = self.balancing.load.chunks.get(chunk).map(|tracked| tracked.read).unwrap_or_default();
            if !read.is_under(limits.for_chunk(self.profile(*chunk)).min, goal) {
                self.balancing.load.above.insert(*chunk);
                continue;
            }
            // A later pass finds a chunk that cannot be shed now.
            if !self.replicas().all_serve(*chunk, &meta, None) || self.replication.intents().is_shed(*chunk) {
                continue;
            }
            // Fewer replicas may have no majority.
            match self.replication.demand_comparison(context!(self), *chunk, &meta) {
                Compared::Equal => {}
                Compared::Failed => continue,
                Compared::Pending => {
                    self.balancing.goals.defer_if_lower(meta.ino);
                    self.cluster.request_scan();
                    continue;
                }
            }
            self.replication.begin_shed(*chunk);
            self.balancing.load.above.insert(*chunk);
            let members = meta.layout.replicas().len();
            let why = if self.balancing.goals.is_lower(meta.ino) {
                format!("its goal is {goal} now and it has {members} replicas")
            } else {
                format!("it has {members} replicas and a goal of {goal}, and is not hot")
            };
            self.note_history(*chunk, format!("{why}; removing the surplus"));
            self.cancel_raise(*chunk, "its goal was lowered");
            if let Some(server) = self.surplus(*chunk, &meta) {
                self.remove_member(*chunk, &meta, server);
            }
        }
    }

    fn continue_shed(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if !self.replication.intents().is_shed(chunk) {
            return;
        }
        if !meta.layout.is_above(self.state.goal_of(meta)) {
            self.replication.end_shed(chunk);
        } else if let Some(server) = self.removal_for_load(chunk, meta) {
            self.replication.removals_mut().want(chunk, server);
        }
    }

    /// Notifies the clients that have the file open of a changed chunk location. This hint saves a redirect, or puts a
    /// new replica to use at once.
    pub(crate) fn push_location(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let inos = self.state.inos_showing(chunk, meta);
        let sessions: BTreeSet<SessionId> =
            inos.flat_map(|ino| self.coherence.grants().sessions_of(ino)).collect();
        for session in sessions {
            self.notify_session(session, &LocationsChanged { chunks: vec![chunk] });
        }
    }

    /// Returns the member to remove from a chunk above its goal: first a drained one, then the source of a move, then
    /// one that the load does not need.
    pub(crate) fn surplus(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        if !meta.layout.is_above(self.state.goal_of(meta)) {
            return None;
        }
        let members = meta.layout.replicas().iter();
        let drained = members.filter(|server| self.replicas().should_leave(chunk, *server)).last();
        let moved = || self.replication.intents().moved_off(chunk, meta);
        drained.or_else(moved).or_else(|| self.removal_for_load(chunk, meta))
    }
}
