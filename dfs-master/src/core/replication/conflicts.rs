//! Logs and reports conflicts: blocks in which replicas differ that have applied the same writes.

use dfs_proto::admin::{ConflictId, Severity};
use dfs_proto::control::{BlocksAction, ReplicaBlocks};
use dfs_proto::ids::{ChunkId, LogIndex, ServerNum, SessionId};
use dfs_proto::units::BLOCK_SIZE;

use super::Context;
use crate::core::Core;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::comparison::{ComparisonCommand, Conflict, Dispute};

/// The most conflicts in the state. Further ones are reported, and are repaired after others have been released.
const CONFLICTS_MAX: usize = 65_536;

/// Returns the severity and the message of a conflict's event.
fn describe(
    state: &State,
    chunk: ChunkId,
    conflict: &Conflict,
    name: impl Fn(ServerNum) -> String,
) -> (Severity, String) {
    let names =
        |servers: &[ServerNum]| servers.iter().map(|server| name(*server)).collect::<Vec<_>>().join(", ");
    let blocks = conflict.blocks.to_vec();
    let start = conflict.slot.index.0.saturating_mul(state.ns.chunk_size().bytes().into());
    let offset = start.saturating_add(blocks.first().map_or(0, |block| u64::from(block * BLOCK_SIZE)));
    let (losers, unsaved) = (names(&conflict.losers), names(&conflict.unsaved));
    let (severity, mut outcome) = if conflict.is_undecided() {
        let outcome = "there is no majority, so reads and writes there fail until you choose a version";
        (Severity::Error, outcome.to_owned())
    } else {
        (Severity::Warning, format!("the data on {losers} is outvoted, and is kept for inspection"))
    };
    if !conflict.unsaved.is_empty() {
        outcome += &format!("; the replica on {unsaved} stays out of service until the conflict is released");
    }
    let count = if blocks.len() == 1 { "1 block".to_owned() } else { format!("{} blocks", blocks.len()) };
    let message = format!(
        "the replicas of {} differ at offset {offset} ({count} of chunk {chunk}): {outcome}; see `dfs conflict list`",
        conflict.path
    );
    (severity, message)
}

impl Context<'_> {
    pub(crate) fn blocks_request(
        &self,
        ConflictId { chunk, version }: ConflictId,
        action: BlocksAction,
    ) -> ReplicaBlocks {
        ReplicaBlocks { term: self.engine.raft().term(), chunk, version, action }
    }

    /// Returns the request that reads a server's version of a conflict's blocks.
    pub(crate) fn read_version(
        &self,
        id: ConflictId,
        conflict: &Conflict,
        server: ServerNum,
        blocks: Vec<u32>,
    ) -> ReplicaBlocks {
        self.blocks_request(id, BlocksAction::Read { blocks, is_saved: conflict.saved.contains(&server) })
    }

    /// Returns whether a new replica on this server would overwrite no kept one.
    pub(super) fn conflicts_allow_replica(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.state.comparison.conflicts_of(chunk).all(|(_, conflict)| !conflict.unsaved.contains(&server))
    }

    pub(super) fn available_winners(&self, dispute: &Dispute) -> impl Iterator<Item = ServerNum> {
        dispute.winners.iter().copied().filter(|server| self.is_up(*server))
    }

    /// Returns whether the chunk has a disputed block whose winning version is on a running server.
    pub(super) fn awaits_repair(&self, chunk: ChunkId) -> bool {
        self.state.comparison.disputes(chunk).any(|dispute| self.available_winners(dispute).next().is_some())
    }
}

impl Core {
    /// Returns whether the log can take another conflict. Records an event if it cannot.
    pub(super) fn may_log_conflict(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        if self.state.comparison.conflicts.len() < CONFLICTS_MAX {
            return true;
        }
        self.report_unlogged(chunk, meta, "release earlier conflicts with `dfs conflict release`");
        false
    }

    pub(super) fn report_unlogged(&mut self, chunk: ChunkId, meta: &ChunkMeta, remedy: &str) {
        if !self.replication.comparisons.note_reported(chunk) {
            return;
        }
        let path = self.path_label(self.state.visible_slot(chunk, meta).ino);
        let message =
            format!("the replicas of {path} differ (chunk {chunk}) and cannot be repaired yet; {remedy}");
        self.event(Severity::Error, "replicas-differ", &message);
    }

    pub(super) fn propose_conflict(
        &mut self,
        id: ConflictId,
        (saved, unsaved): (Vec<ServerNum>, Vec<ServerNum>),
        losers: Vec<ServerNum>,
        disputes: Vec<Dispute>,
    ) -> bool {
        let Some(meta) = self.state.chunks.get(id.chunk) else { return false };
        if saved.is_empty() {
            let remedy = "no server could save its version: check their disks and free space";
            self.report_unlogged(id.chunk, &meta, remedy);
            return false;
        }
        let slot = self.state.visible_slot(id.chunk, &meta);
        let blocks = disputes.iter().flat_map(|dispute| dispute.blocks.iter()).collect();
        let conflict =
            Conflict { slot, path: self.path_label(slot.ino), blocks, saved, unsaved, losers, disputes };
        self.propose_own(Command::Comparison(ComparisonCommand::Found(id, Box::new(conflict))))
    }

    pub(crate) fn comparison_applied(
        &mut self,
        index: LogIndex,
        command: &ComparisonCommand,
        result: &CommandResult,
    ) {
        match command {
            ComparisonCommand::Begin | ComparisonCommand::Differ(..) => {}
            ComparisonCommand::Advance(_) => self.replication.passes.logged(),
            ComparisonCommand::Compared(_) => self.compared_logged(),
            ComparisonCommand::Found(id, conflict) => {
                if *result == CommandResult::Done {
                    let (severity, message) =
                        describe(&self.state, id.chunk, conflict, |server| self.server_name(server));
                    self.event(severity, "replicas-differ", &message);
                    self.recall_cached_data(id.chunk);
                }
                self.conflict_logged(*id);
            }
            ComparisonCommand::Choose(id, _) => self.replication.comparisons.repair(id.chunk),
            ComparisonCommand::Repair(activation, _) => {
                // The leader that logged the conflict may have failed before its recalls.
                self.recall_cached_data(activation.chunk);
                self.activate_applied(index, std::slice::from_ref(activation))
            }
            ComparisonCommand::Release(_) => self.cluster.request_scan(),
        }
    }

    /// Recalls the grants and leases under which clients cache a chunk whose data changes without a write.
    pub(crate) fn recall_cached_data(&mut self, chunk: ChunkId) {
        if let Some(meta) = self.state.chunks.get(chunk) {
            self.replication.stale_caches.extend(self.state.inos_showing(chunk, &meta));
            self.recall_stale_caches();
        }
    }

    /// Sends the recalls, except for inodes whose holders a new leader does not know yet.
    pub(super) fn recall_stale_caches(&mut self) {
        for ino in std::mem::take(&mut self.replication.stale_caches) {
            if self.is_in_grace(ino) {
                self.replication.stale_caches.insert(ino);
                continue;
            }
            self.revoke_dir_leases_for_writer(ino, None);
            if self.clear_grants(ino, SessionId(0), true).is_err() {
                log::info!("inode {ino}: recalling grants");
            }
        }
    }
}
