//! Removes surplus replicas that are cold, written or left over, and notifies clients of changed replicas.

use std::collections::BTreeSet;

use dfs_proto::ids::{ChunkId, ServerNum, SessionId};
use dfs_proto::meta::LocationsChanged;

use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;

impl Core {
    /// A member has left, or is left out.
    pub(crate) fn lowered(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) {
        let load = &mut self.balancing.load;
        let decided = self.replication.intents().lowering(chunk) == Some(server);
        if decided {
            self.replication.end_lower(chunk);
            // What else of it is not needed goes without waiting for the next second.
            load.next = self.now.mono;
        }
        if decided || self.replication.intents().is_shed(chunk) {
            let what = format!(
                "removed the replica on {}, now {}",
                self.server_name(server),
                meta.layout.replicas().len()
            );
            self.balancing.load.past.add(chunk, self.now.wall, what);
            self.replication.mark_surplus(server, chunk);
        }
        self.push_location(chunk, meta);
        self.shed_on(chunk, meta);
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
            load.past.add(chunk, self.now.wall, "written: removing the replicas above its goal".to_owned());
        }
        self.cancel_raise(chunk, "the chunk was written");
        let has_several = meta.layout.replicas().len() + meta.learners.len() > self.state.goal_of(meta) + 1;
        let recovers =
            is_new && has_several && meta.is_active() && !self.replication.recovery().is_running(chunk);
        if recovers {
            self.recover_anyway(chunk, meta);
        } else {
            self.shed_on(chunk, meta);
        }
        recovers
    }

    /// Ends a shed whose recovery has excluded the servers `left`.
    pub(crate) fn shed_by_recovery(&mut self, chunk: ChunkId, meta: &ChunkMeta, left: &[ServerNum]) {
        if meta.layout.replicas().len() != self.state.goal_of(meta) || !self.replication.end_shed(chunk) {
            return;
        }
        left.iter().for_each(|server| self.replication.mark_surplus(*server, chunk));
        let what = format!("removed the surplus replicas, now {}", meta.layout.replicas().len());
        self.balancing.load.past.add(chunk, self.now.wall, what);
        self.push_location(chunk, meta);
    }

    /// Sheds the chunks that servers report as written. A writer with a cached capability does not contact the master.
    pub(super) fn shed_written(&mut self) {
        let load = &self.balancing.load;
        let raised =
            load.above.iter().filter(|chunk| self.state.for_load.contains(chunk)).chain(load.raises.keys());
        for chunk in raised.copied().filter(|chunk| self.is_written(*chunk)).collect::<Vec<_>>() {
            if let Some(meta) = self.state.chunks.get(chunk) {
                self.shed(chunk, &meta);
            }
        }
    }

    /// Returns whether surplus replicas remain from a higher goal, a move or a drain, possibly under another leader.
    pub(crate) fn is_left_over(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let goes_on = || {
            self.moved_off(chunk, meta).is_some()
                || meta.layout.replicas().iter().any(|member| self.should_leave(chunk, member))
        };
        let for_load = self.state.for_load.contains(&chunk);
        !for_load && !self.replication.intents().is_shed(chunk) && !goes_on()
    }

    /// A pass found chunks whose replicas above their goal have no reason any more. Those of which the load needs more stay
    /// the policy's.
    pub(crate) fn give_back(&mut self, chunks: &[ChunkId]) {
        if chunks.is_empty() {
            return;
        }
        let limits = self.limits();
        for chunk in chunks {
            if !self.replication.removals().has_room() {
                // There are many: the next pass begins at once, and finds the rest.
                self.cluster.request_scan();
                return;
            }
            let Some(meta) = self.state.chunks.get(*chunk) else { continue };
            if self.is_written(*chunk) {
                self.shed(*chunk, &meta);
                continue;
            }
            let goal = self.state.goal_of(&meta);
            let read = self.balancing.load.chunks.get(chunk).map(|watched| watched.read).unwrap_or_default();
            if !read.is_under(limits.for_chunk(self.profile(*chunk)).min, goal) {
                self.balancing.load.above.insert(*chunk);
                continue;
            }
            // One that can't leave now is found again.
            if !self.all_serve(*chunk, &meta, None) || !self.replication.begin_shed(*chunk) {
                continue;
            }
            self.balancing.load.above.insert(*chunk);
            let members = meta.layout.replicas().len();
            let what = if self.balancing.goals.is_lower(meta.ino) {
                format!("its goal is {goal} now and it has {members} replicas; removing the surplus")
            } else {
                format!(
                    "it has {members} replicas and a goal of {goal}, and is not hot; removing the surplus"
                )
            };
            self.balancing.load.past.add(*chunk, self.now.wall, what);
            self.cancel_raise(*chunk, "its goal was lowered");
            if let Some(server) = self.surplus(*chunk, &meta) {
                self.let_go(*chunk, &meta, server);
            }
        }
    }

    fn shed_on(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if !self.replication.intents().is_shed(chunk) {
            return;
        }
        if !meta.layout.is_above(self.state.goal_of(meta)) {
            self.replication.end_shed(chunk);
        } else if let Some(server) = self.leaves_for_load(chunk, meta) {
            self.replication.request_removal(chunk, server);
        }
    }

    /// Tells whoever has the file open that its places have changed: a hint, which saves a redirect, or brings a new replica
    /// into use at once.
    pub(super) fn push_location(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        let in_snapshots =
            meta.pointers().flat_map(|slot| self.state.ns.numbers_holding(slot.ino, slot.index, chunk));
        let inos = meta.pointers().map(|slot| slot.ino).chain(in_snapshots);
        let sessions: BTreeSet<SessionId> =
            inos.flat_map(|ino| self.coherence.grants().sessions_of(ino)).collect();
        for session in sessions {
            self.notify_session(session, &LocationsChanged { chunks: vec![chunk] });
        }
    }

    /// Who should leave a chunk that has more members than its goal: whoever is drained, then whose place
    /// another has taken, then whom the load does not need.
    pub(crate) fn surplus(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ServerNum> {
        if !meta.layout.is_above(self.state.goal_of(meta)) {
            return None;
        }
        let drained = meta.layout.replicas().iter().filter(|server| self.should_leave(chunk, *server)).last();
        let moved = || self.moved_off(chunk, meta);
        drained.or_else(moved).or_else(|| self.leaves_for_load(chunk, meta))
    }
}
