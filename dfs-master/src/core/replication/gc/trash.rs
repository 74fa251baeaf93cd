//! Counts the trash as reclaimable space, and asks for it to be purged when a writer needs the space.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::Gc;
use crate::core::replication::Context;
use crate::core::state::State;
use crate::core::state::command::Command;
use crate::core::state::sizes::ChunkSizes;
use crate::core::{Core, placement};

/// A search that found nothing for a server is repeated after this long, or when the trash has grown or may have
/// become the last user of a chunk.
const EXHAUSTED_MS: u64 = 30_000;

/// Whether a demand for space may purge the trash, which cannot be undone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purge {
    /// The writer can continue on other servers, with all its replicas.
    Never,
    /// If the pending deletions are too few.
    IfNeeded,
}

impl Purge {
    /// Spares the trash if `goal` usable servers have spare space. One full disk would otherwise cost every deleted file
    /// with a replica on it, in a cluster that may be nearly empty.
    pub(super) fn for_goal(goal: usize, with_spare_space: usize) -> Purge {
        if with_spare_space >= goal { Purge::Never } else { Purge::IfNeeded }
    }
}

/// The space that writers need from the trash.
#[derive(Clone, Debug, Default)]
pub(super) struct TrashDemand {
    bytes: BTreeMap<ServerNum, u64>,
    /// Servers without purgeable data: until when, and the next entry id at the time.
    exhausted: BTreeMap<ServerNum, (Micros, u64)>,
    /// A chunk has lost a reference since the current search began, so the search may have missed it.
    is_outdated: bool,
}

impl Gc {
    pub(crate) fn trash_demand(&self) -> BTreeMap<ServerNum, u64> {
        self.trash.bytes.clone()
    }

    /// Asks for a purge of the trash that frees `bytes` on `server`. Returns whether deleted files may still hold data on that server.
    pub(super) fn demand_trash(&mut self, cx: &Context<'_>, server: ServerNum, bytes: u64) -> bool {
        // A server that has yet to register may make the purge needless.
        let is_early = cx.cluster.is_space_unknown(cx.state, cx.now.mono);
        let (ns, demand) = (&cx.state.ns, &mut self.trash);
        let is_current =
            |(until, next_id): &(Micros, u64)| cx.now.mono < *until && *next_id == ns.trash().clock().next_id;
        let may_have =
            ns.trash_usage().trash_bytes > 0 && !demand.exhausted.get(&server).is_some_and(is_current);
        if may_have && !is_early {
            demand.bytes.insert(server, bytes);
        }
        may_have
    }

    /// Records the demand that is left after a purge. `is_exhausted`: the trash has nothing more for those servers.
    pub(crate) fn update_trash_demand(
        &mut self,
        state: &State,
        left: BTreeMap<ServerNum, u64>,
        is_exhausted: bool,
        now: Micros,
    ) {
        let mark = (now.plus_ms(EXHAUSTED_MS), state.ns.trash().clock().next_id);
        let demand = &mut self.trash;
        demand.bytes = left;
        if is_exhausted && !std::mem::take(&mut demand.is_outdated) {
            let servers = std::mem::take(&mut demand.bytes).into_keys();
            demand.exhausted.extend(servers.map(|server| (server, mark)));
        }
    }

    /// Repeats the searches of the trash if one of the chunks is now only there. Returns whether one is.
    fn note_purgeable(&mut self, state: &State, chunks: &ChunkSizes) -> bool {
        let is_purgeable = |chunk: &ChunkId| {
            state.chunks.get(*chunk).is_some_and(|meta| state.is_only_in_trash(*chunk, &meta))
        };
        let has_purgeable = !state.ns.trash().is_empty() && chunks.keys().any(is_purgeable);
        if has_purgeable {
            self.trash.exhausted.clear();
            self.trash.is_outdated = !self.trash.bytes.is_empty();
        }
        has_purgeable
    }
}

impl Context<'_> {
    /// Returns whether a chunk with this goal may purge the trash, if it can use only the servers that pass `is_usable`.
    pub(crate) fn purge_for_goal(&self, goal: usize, is_usable: impl Fn(ServerNum) -> bool) -> Purge {
        let spare = placement::with_spare_space(self.cluster.candidates());
        Purge::for_goal(goal, spare.into_iter().filter(|server| is_usable(*server)).count())
    }

    /// Estimates the replica bytes that purging the trash would free. The last scan corrects for shared chunks and goals.
    pub(super) fn trash_replica_bytes(&self) -> u64 {
        let (counts, goal) = (self.cluster.census().counts(), self.state.goal() as u64);
        let bytes = self.state.ns.trash_usage().trash_bytes;
        match bytes.checked_sub(counts.trash_bytes) {
            Some(newer) => counts.trash_replica_bytes.saturating_add(newer.saturating_mul(goal)),
            None => counts.trash_replica_bytes.min(bytes.saturating_mul(goal)),
        }
    }
}

impl Core {
    /// Handles a record that has dropped references to `chunks`. Those that remain may now be only in the trash.
    pub(crate) fn references_dropped(&mut self, command: &Command, chunks: &ChunkSizes) {
        if self.replication.gc.note_purgeable(&self.state, chunks) && matches!(command, Command::Protect(_)) {
            // `df` takes the purgeable bytes from the scan.
            self.cluster.request_scan();
        }
    }
}
