//! Lists and examines chunks without a good replica, and discards their data at an operator's request.

use dfs_proto::admin::{
    CrashLoss, Damaged, DamagedChunk, DamagedPart, DamagedReplica, ExamineChunk, RepairChunk, RepairWay,
    ReplicaFault,
};
use dfs_proto::control::{Examine, ServerEvent, runs_of};
use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

use crate::core::Core;
use crate::core::dispatch::continuations::{PendingCall, Then};
use crate::core::engine::request::Caller;
use crate::core::state::chunks::{ChunkMeta, ChunkSlot};
use crate::core::state::command::{AcceptDataLoss, Command, CommandResult};
use crate::core::state::durability::{DurabilityCommand, Loss};

/// Chunks examined per request.
const SLICE: usize = 4096;
/// A reply ends once it lists this many chunks.
const LISTED_MAX: usize = 512;
/// A reply ends once it lists this many chunks with a conflict, each of which can have all its blocks listed.
const CONFLICTS_LISTED_MAX: usize = 16;

impl Core {
    /// Lists the chunks without a good replica, in one slice of the cluster's chunks or of one file's.
    pub(crate) fn damaged(&self, request: Damaged) -> Result<DamagedPart, Status> {
        let chunk_size = self.state.ns.chunk_size();
        let mut part = DamagedPart { chunk_size, chunks: Vec::new(), crash_losses: Vec::new(), next: None };
        match request.ino {
            Some(ino) => {
                let all = self.state.ns.chunks(ino, ChunkIndex(request.from), u64::MAX)?;
                let scanned = all.into_iter().enumerate().filter_map(|(at, (index, chunk))| {
                    Some((at, index.0, chunk, self.state.chunks.get(chunk)?))
                });
                self.collect_damaged(&mut part, Some(ino), scanned);
            }
            None => {
                let all = self.state.chunks.iter_from(ChunkId(request.from)).enumerate();
                let scanned = all.map(|(at, (chunk, meta))| (at, chunk.0, chunk, meta));
                self.collect_damaged(&mut part, None, scanned);
            }
        }
        Ok(part)
    }

    fn collect_damaged(
        &self,
        part: &mut DamagedPart,
        of: Option<Ino>,
        chunks: impl Iterator<Item = (usize, u64, ChunkId, ChunkMeta)>,
    ) {
        let mut conflicts = 0;
        for (at, key, chunk, meta) in chunks {
            if at >= SLICE
                || conflicts >= CONFLICTS_LISTED_MAX
                || part.chunks.len() + part.crash_losses.len() >= LISTED_MAX
            {
                part.next = Some(key);
                return;
            }
            // Report every file that references the chunk.
            let slots = || match of {
                Some(ino) => vec![ChunkSlot { ino, index: ChunkIndex(key) }],
                None => self.state.visible_slots(chunk, &meta).collect(),
            };
            if let Some(loss) = self.state.durability.loss(chunk) {
                part.crash_losses
                    .extend(slots().into_iter().filter_map(|slot| self.crash_loss(slot, chunk, loss)));
            }
            let faults = self.replicas().faults(chunk, &meta);
            let conflict = faults.is_none();
            let Some(replicas) = faults.or_else(|| self.disputed_replicas(chunk)) else { continue };
            conflicts += usize::from(conflict);
            part.chunks.extend(slots().into_iter().map(|ChunkSlot { ino, index }| DamagedChunk {
                ino,
                index,
                chunk,
                version: meta.fence(),
                config: meta.config,
                size: self.state.ns.getattr(ino).map_or(0, |attr| attr.size),
                written: meta.written,
                replicas: replicas.clone(),
                lost_runs: self.lost_runs(chunk, &meta),
                conflict,
                stale: Some(self.stale_holders(chunk, &meta)),
            }));
        }
    }

    /// Returns the servers with an older replica that an operator may adopt.
    fn stale_holders(&self, chunk: ChunkId, meta: &ChunkMeta) -> Vec<ServerNum> {
        let stale = self.replication.gc().stale_holders(chunk);
        stale.chain(self.replicas().reverted_members(chunk, meta)).collect()
    }

    /// Returns the part of a loss that the file still has.
    fn crash_loss(&self, slot: ChunkSlot, chunk: ChunkId, loss: Loss) -> Option<CrashLoss> {
        let ChunkSlot { ino, index } = slot;
        let size = self.state.ns.getattr(ino).ok()?.size;
        let start = index.0.saturating_mul(self.state.ns.chunk_size().bytes().into());
        let range = (start.saturating_add(loss.from.into()), start.saturating_add(loss.to.into()).min(size));
        let (is_torn, is_older) = (loss.is_torn, self.state.durability.is_older(chunk));
        (range.0 < range.1).then_some(CrashLoss { ino, index, chunk, size, range, is_torn, is_older })
    }

    /// Returns the blocks in a coded chunk's data fragments that do not serve intact.
    fn lost_runs(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<Vec<(u32, u32)>> {
        let (shape, health) = (meta.layout.stripe()?.shape, self.replicas().health_of(chunk, meta)?);
        let lost = (0..shape.code.data).zip(health.fragments).filter(|(_, state)| !state.is_serving());
        let blocks =
            lost.map(|(number, _)| shape.blocks_of(number)).flat_map(|(first, count)| first..first + count);
        Some(runs_of(&blocks.collect::<Vec<_>>()))
    }

    /// Asks a server to read and verify the blocks of a replica.
    pub(crate) fn examine_chunk(&mut self, caller: Caller, request: ExamineChunk) -> Result<(), Status> {
        let ExamineChunk { chunk, server } = request;
        self.call_for_operator(server, &Examine { term: self.term(), chunk }, PendingCall::Examine { caller })
    }

    /// Discards a damaged chunk's data at an operator's request.
    pub(crate) fn repair_chunk(&mut self, caller: Caller, request: RepairChunk) -> Result<(), Status> {
        let RepairChunk { chunk, version, config, way } = request;
        if way == RepairWay::Acknowledge {
            let acknowledge = Command::Durability(DurabilityCommand::Acknowledge(chunk));
            return self.propose(None, acknowledge, Then::ReplyDurable(caller)).map(drop);
        }
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        if (meta.fence(), meta.config) != (version, config) {
            return Err(Status::WrongChunkVersion);
        }
        // Refuse if a good replica still exists.
        let faults = self.replicas().faults(chunk, &meta).ok_or(Status::Busy)?;
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        let corrupt = |fault: &DamagedReplica| matches!(fault.why, ReplicaFault::Corrupt { .. });
        // A replica with corrupt blocks still serves its other blocks, so only the corrupt ones may be discarded.
        if (!meta.is_coded() && faults.iter().any(corrupt)) != (way == RepairWay::BadBlocks) {
            return Err(Status::Invalid);
        }
        let members = match way {
            RepairWay::BadBlocks => {
                log::warn!(chunk:%; "replacing unrecoverable blocks with zeros at an operator's request");
                self.replication.zero_bad_blocks(chunk);
                self.recover_anyway(chunk, &meta);
                return self.respond(caller, &Done {});
            }
            RepairWay::Zeros if meta.is_coded() => {
                self.salvage(chunk, &meta)?;
                return self.respond(caller, &Done {});
            }
            RepairWay::Acknowledge => return Err(Status::Invalid),
            RepairWay::Zeros => self.empty_members(chunk, &meta, &faults)?,
            RepairWay::Stale(server) => {
                let gc = self.replication.gc();
                if !self.stale_holders(chunk, &meta).contains(&server)
                    || !self.cluster.servers().is_up(server, self.now.mono)
                {
                    return Err(Status::NotFound);
                }
                if gc.is_deleting(server, chunk) {
                    return Err(Status::Busy);
                }
                vec![server]
            }
        };
        let filled = matches!(way, RepairWay::Stale(_));
        let give_up = AcceptDataLoss { chunk, version, config, members, has_replica: filled };
        self.propose_data_loss(give_up, Then::ReplyDurable(caller))
    }

    /// Chooses servers for an empty replacement of the chunk. None may hold an old replica that could be mistaken for
    /// it.
    fn empty_members(
        &mut self,
        chunk: ChunkId,
        meta: &ChunkMeta,
        faults: &[DamagedReplica],
    ) -> Result<Vec<ServerNum>, Status> {
        let kept = self.replicas().discarded_holders(chunk);
        let now = self.now.mono;
        let is_empty_member = |fault: &&DamagedReplica| {
            fault.why == ReplicaFault::Missing
                && self.cluster.servers().is_up(fault.server, now)
                && !kept.contains(&fault.server)
        };
        let mut members: Vec<ServerNum> =
            faults.iter().filter(is_empty_member).map(|fault| fault.server).collect();
        let mut holders = kept;
        holders.extend(meta.layout.holders().chain(meta.learners.iter().copied()));
        holders.extend(self.replication.gc().stale_holders(chunk));
        let want = self.state.goal_of(meta).saturating_sub(members.len());
        match self.cluster.choose(&holders, want, 1) {
            Ok(more) => members.extend(more),
            Err(status) if members.is_empty() => return Err(status),
            Err(_) => {}
        }
        Ok(members)
    }

    /// Handles an applied `AcceptDataLoss` record: starts a recovery on the new members, and notifies the former ones.
    pub(crate) fn data_loss_accepted(
        &mut self,
        index: LogIndex,
        loss: &AcceptDataLoss,
        answer: &CommandResult,
    ) {
        let chunk = loss.chunk;
        self.replication.data_loss_applied(chunk);
        let Some(meta) = self.state.chunks.get(chunk).filter(|_| *answer == CommandResult::Done) else {
            return;
        };
        log::warn!(
            chunk:%, members:? = meta.layout.replicas();
            "discarded the chunk's unavailable replicas at an operator's request"
        );
        self.remove_chunk(chunk);
        for server in &loss.members {
            self.replication.gc_mut().not_stale(*server, chunk);
        }
        let (version, config) = (meta.version, meta.config);
        for server in self.state.accepted_losses.get(&chunk).cloned().unwrap_or_default() {
            self.cluster.queue_event(server, index, ServerEvent::NotMember { chunk, version, config });
        }
        self.replication.restart_recovery(chunk);
        // The clients' cached data of the chunk is now stale. The reply does not wait for the recalls, because a client
        // that must flush first can do so only after this.
        self.recall_cached_data(chunk);
    }
}
