//! Reports conflicts among replicas, shows their versions to an operator, and logs the operator's decisions.

use dfs_proto::admin::{
    ComparisonReport, ConflictBlocks, ConflictId, ConflictList, ConflictReport, ConflictState,
    ConflictVersion, DamagedReplica, ListConflicts, ReadConflict, ReplicaFault, Resolution, ResolveConflict,
};
use dfs_proto::control::{BlocksAction, BlocksReply, runs_of};
use dfs_proto::ids::{ChunkId, Ino, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;
use dfs_proto::words::path_in_words;

use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::{PendingCall, Then};
use crate::core::engine::request::Caller;
use crate::core::state::chunks::ChunkSlot;
use crate::core::state::command::Command;
use crate::core::state::comparison::{ComparisonCommand, Conflict};

/// Conflicts examined per request. Each can have 8,192 runs of blocks.
const SLICE: usize = 128;

impl Core {
    /// Reports the progress of replica comparison, and the conflicts. `counted` is a recent count of the uncompared chunks, if any.
    pub(super) fn comparison_report(&self, counted: Option<u64>) -> ComparisonReport {
        let comparison = &self.state.comparison;
        let unresolved = self.state.unresolved_conflicts().count();
        let uncompared = counted.unwrap_or(u64::MAX).max(1).min(self.state.chunks.len());
        ComparisonReport {
            uncompared: if comparison.is_complete() { 0 } else { uncompared },
            awaits_upgrade: false,
            unverifiable: comparison.unverifiable,
            forced: self.replicas().is_comparison_forced(),
            unresolved: unresolved as u64,
            resolved: (comparison.conflicts.len() - unresolved) as u64,
        }
    }

    /// Describes a chunk's disputed blocks for `dfs damaged`. Only the first server has the
    /// list of blocks, which can be long.
    pub(super) fn disputed_replicas(&self, chunk: ChunkId) -> Option<Vec<DamagedReplica>> {
        let (_, conflict) =
            self.state.comparison.conflicts_of(chunk).find(|(_, conflict)| !conflict.disputes.is_empty())?;
        let mut blocks = self.state.comparison.disputed_blocks(chunk).to_vec();
        let replica = |server| DamagedReplica {
            server,
            name: self.server_name(server),
            why: ReplicaFault::Corrupt { blocks: std::mem::take(&mut blocks) },
        };
        Some(conflict.keepers().map(replica).collect())
    }

    pub(crate) fn list_conflicts(&self, ListConflicts { ino, from }: ListConflicts) -> ConflictList {
        let mut rest = self.state.comparison.conflicts.range(from..);
        let slice = rest.by_ref().take(SLICE);
        let conflicts = slice.filter_map(|(id, conflict)| self.conflict_report(*id, conflict, ino)).collect();
        ConflictList { conflicts, next: rest.next().map(|(id, _)| *id) }
    }

    /// Returns `None` if the conflict does not concern the file `of`.
    fn conflict_report(
        &self,
        id: ConflictId,
        conflict: &Conflict,
        of: Option<Ino>,
    ) -> Option<ConflictReport> {
        let (ns, meta) = (&self.state.ns, self.state.chunks.get(id.chunk));
        let slot = match of {
            None => meta.as_ref().map_or(conflict.slot, |meta| self.state.visible_slot(id.chunk, meta)),
            Some(ino) => {
                let mut slots =
                    meta.iter().flat_map(|meta| meta.slots()).map(|slot| ChunkSlot { ino, ..slot });
                // After a repair, a write may have given the file a copy of the chunk. Before it, the file has been replaced.
                let was_here = conflict.slot.ino == ino && conflict.disputes.is_empty();
                slots
                    .find(|slot| ns.chunk_at(ino, slot.index) == Ok(Some(id.chunk)))
                    .or(was_here.then_some(conflict.slot))?
            }
        };
        let version = |server| ConflictVersion {
            server,
            name: self.server_name(server),
            up: self.cluster.servers().is_up(server, self.now.mono),
            lost: conflict.losers.contains(&server),
        };
        // An operator must see exactly the blocks that a choice would change.
        let undecided = conflict.disputes.iter().find(|dispute| dispute.winners.is_empty() && meta.is_some());
        Some(ConflictReport {
            id,
            path: ns.path_of(slot.ino).map_or(conflict.path.clone(), |path| path_in_words(&path)),
            offset: slot.index.0.saturating_mul(ns.chunk_size().bytes().into()),
            runs: runs_of(&undecided.map_or(&conflict.blocks, |dispute| &dispute.blocks).to_vec()),
            state: match meta {
                None => ConflictState::Deleted,
                Some(_) if conflict.is_undecided() => ConflictState::Undecided,
                Some(_) if conflict.disputes.is_empty() => ConflictState::Repaired,
                Some(_) => ConflictState::Repairing,
            },
            versions: conflict.keepers().map(version).collect(),
        })
    }

    /// Returns the conflict, if the server has a version of it. While it is unresolved, so has every member: that is the last resort
    /// if the saved versions are lost.
    fn conflict_on(&self, id: ConflictId, server: ServerNum) -> Result<&Conflict, Status> {
        let is_member =
            self.state.chunks.get(id.chunk).is_some_and(|meta| meta.layout.replicas().contains(server));
        let has_version = |conflict: &&Conflict| {
            conflict.keepers().any(|keeper| keeper == server) || (is_member && !conflict.disputes.is_empty())
        };
        self.state.comparison.conflicts.get(&id).filter(has_version).ok_or(Status::NotFound)
    }

    pub(crate) fn read_conflict(&mut self, caller: Caller, read: ReadConflict) -> Result<(), Status> {
        let ReadConflict { id, server, blocks } = read;
        let conflict = self.conflict_on(id, server)?;
        if !blocks.iter().all(|block| conflict.blocks.contains(*block)) {
            return Err(Status::Invalid);
        }
        let request = self.replicas().read_version(id, conflict, server, blocks);
        self.call_for_operator(server, &request, PendingCall::ReadConflict(caller))
    }

    pub(crate) fn conflict_read(&mut self, caller: Caller, result: Result<BlocksReply, Status>) {
        match result {
            Ok(BlocksReply::Blocks(blocks)) => self.reply(caller, &ConflictBlocks { blocks }),
            Ok(_) => self.fail(caller, Status::Malformed),
            Err(status) => self.fail(caller, status),
        }
    }

    pub(crate) fn resolve_conflict(&mut self, caller: Caller, order: ResolveConflict) -> Result<(), Status> {
        let ResolveConflict { id, resolution } = order;
        let (command, saved) = match (resolution, self.state.comparison.conflicts.get(&id)) {
            // A repeated request must not override the blocks that have a majority.
            (Resolution::Choose(_), Some(conflict)) if !conflict.is_undecided() => {
                return self.respond(caller, &Done {});
            }
            (Resolution::Choose(server) | Resolution::Override(server), _) => {
                (self.conflict_on(id, server).map(|_| ComparisonCommand::Choose(id, server))?, Vec::new())
            }
            (Resolution::Release, Some(conflict)) if self.state.is_unresolved(id, conflict) => {
                return Err(Status::Busy);
            }
            (Resolution::Release, conflict) => {
                (ComparisonCommand::Release(id), conflict.map(|it| it.saved.clone()).unwrap_or_default())
            }
        };
        let index = self.propose(None, Command::Comparison(command), Then::ReplyDurable(caller))?;
        let request = self.replicas().blocks_request(id, BlocksAction::Release);
        for server in saved {
            self.call(server, &request, PendingCall::ReleaseBlocks(server, id), COMMAND_DEADLINE_MS, index);
        }
        Ok(())
    }
}
