//! The steps of a recovery that read and change blocks, while all members are fenced:
//!
//! 1. Hash the replicas that sequence numbers do not prove equal.
//! 2. If peers differ, have each save its version of those blocks, and log the conflict.
//! 3. Copy the winning blocks of the chunk's logged conflicts to all members.
//!
//! No step is repeated within one recovery. If step 3 fails, the blocks stay disputed, and a later recovery repeats it from the
//! saved versions.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::admin::ConflictId;
use dfs_proto::contents::{BLOCK_DATA_MAX, BlockSet};
use dfs_proto::control::{BlocksAction, BlocksReply, FenceAnswer, ReplicaBlocks};
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::{CHUNK_SIZE_MAX, IO_MAX, Micros};

use super::equality::{Candidates, Hashes, Vote};
use super::{Fencing, Process, Recovery};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::ReplicaView;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::comparison::Dispute;

/// How long a recovery waits for hashes. It then excludes the replicas that are not proven equal, and a backfill compares them.
const HASH_WAIT_MS: u64 = COMMAND_DEADLINE_MS as u64;
/// The most data that one server hashes for recoveries at a time. A small replica counts as [`IO_MAX`].
const HASHED_BYTES_MAX: u64 = 4 * CHUNK_SIZE_MAX as u64;
/// With more recoveries than this, those that have their replies continue at the next tick, so that they share a record.
const PROMPT_JOBS_MAX: usize = 32;

/// One recovery's progress in hashing the replicas, saving their differing blocks, and repairing them.
#[derive(Clone, Debug, Default)]
pub(super) struct Contents {
    hashing_since: Option<Micros>,
    hashes: BTreeMap<ServerNum, (Process, Hashing)>,
    saving: Option<Saving>,
    repair: Option<Repair>,
    /// The outstanding calls and records of steps 2 and 3.
    waits: usize,
}

#[derive(Clone, Debug)]
enum Hashing {
    Requested,
    Failed,
    Done(Hashes),
}

#[derive(Clone, Debug)]
struct Saving {
    vote: Vote,
    saved: Vec<ServerNum>,
}

#[derive(Clone, Debug)]
pub(super) struct Repair {
    disputes: Vec<(ConflictId, Dispute)>,
    /// The remaining reads of winning blocks.
    reads: VecDeque<(ServerNum, ReplicaBlocks)>,
    /// The replicas that have received every block so far.
    targets: Vec<Process>,
}

/// The next of these steps.
pub(super) enum Step {
    Hash(Vec<Process>),
    Save(Vote),
    Repair(Repair),
}

/// The recovery's next action after a server's reply.
enum Next {
    /// Log the conflict, if all voters have replied.
    LogConflict,
    /// Write the blocks that were read to these replicas.
    Replace(Vec<Process>, BlocksAction),
    /// Read the next winning blocks.
    Read,
}

/// The continuation of a call, for the recovery of a chunk at a version.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlocksCall {
    recovery: ConflictId,
    kind: CallKind,
}

#[derive(Clone, Copy, Debug)]
enum CallKind {
    Hash { process: Process, bytes: u64 },
    Save(ServerNum),
    Read,
    Replace(Process),
}

impl Contents {
    pub(super) fn is_busy(&self) -> bool {
        self.waits > 0
    }

    fn hashing(&self, process: Process) -> Option<&Hashing> {
        self.hashes.get(&process.server).filter(|(asked, _)| *asked == process).map(|(_, hashing)| hashing)
    }

    pub(super) fn hashes(&self, process: Process) -> Option<&Hashes> {
        if let Hashing::Done(hashes) = self.hashing(process)? { Some(hashes) } else { None }
    }

    /// Drops the hashes of a replica whose blocks have changed.
    pub(super) fn invalidate(&mut self, server: ServerNum) {
        self.hashes.remove(&server);
    }

    /// Drops the unrepaired members if the base replica, `members[0]`, was repaired. Returns the disputes that this repair has covered.
    pub(super) fn keep_repaired(&self, members: &mut Vec<Process>) -> Vec<(ConflictId, Dispute)> {
        let Some(repair) = self.repair.as_ref().filter(|repair| repair.targets.contains(&members[0])) else {
            return Vec::new();
        };
        members.retain(|member| repair.targets.contains(member));
        repair.disputes.clone()
    }
}

impl Recovery {
    /// Counts a request for hashes. Returns false if it was made before, or the server is at its limit.
    fn begin_hashing(&mut self, id: ConflictId, process: Process, bytes: u64) -> bool {
        let in_flight = self.hashed_bytes.get(&process.server).copied().unwrap_or(0);
        let fencing = self.fencing_at(id).filter(|it| it.contents.hashing(process).is_none());
        let Some(fencing) = fencing.filter(|_| in_flight < HASHED_BYTES_MAX) else { return false };
        fencing.contents.hashes.insert(process.server, (process, Hashing::Requested));
        self.hashed_bytes.insert(process.server, in_flight + bytes);
        true
    }

    /// Records a server's reply to one of these steps, or its failure.
    fn record_blocks(
        &mut self,
        BlocksCall { recovery: id, kind }: BlocksCall,
        result: Result<BlocksReply, Status>,
    ) -> Option<Next> {
        if let Err(status) = result {
            log::warn!(chunk:% = id.chunk; "a step in the comparison of replicas failed: {kind:?}: {status}");
        }
        if let CallKind::Hash { process, bytes } = kind {
            self.hashed_bytes.entry(process.server).and_modify(|sum| *sum = sum.saturating_sub(bytes));
        }
        let Fencing { contents, replies, .. } = self.fencing_at(id)?;
        contents.waits = contents.waits.saturating_sub(usize::from(!matches!(kind, CallKind::Hash { .. })));
        match (kind, result, &mut contents.repair) {
            (CallKind::Hash { process, .. }, result, _) => {
                let entry = contents.hashes.get_mut(&process.server);
                if let Some((_, hashing)) = entry.filter(|(asked, _)| *asked == process) {
                    *hashing = match result {
                        Ok(BlocksReply::Hashes(blocks)) => Hashing::Done(Hashes::new(blocks)),
                        Ok(_) | Err(_) => Hashing::Failed,
                    };
                }
            }
            (CallKind::Save(server), result, _) => {
                match (&mut contents.saving, result) {
                    (Some(saving), Ok(_)) => saving.saved.push(server),
                    // Otherwise its replica would be kept out of service.
                    (Some(saving), Err(_)) => saving.vote.drop_if_redundant(server),
                    (None, _) => {}
                }
                return Some(Next::LogConflict);
            }
            (CallKind::Read, Ok(BlocksReply::Blocks(blocks)), Some(repair)) => {
                return Some(Next::Replace(repair.targets.clone(), BlocksAction::Replace(blocks)));
            }
            (CallKind::Read, _, Some(repair)) => repair.targets.clear(),
            (CallKind::Replace(process), result, Some(repair)) => {
                match (result, replies.get_mut(&process.server)) {
                    (Ok(BlocksReply::Replaced { digest }), Some((_, FenceAnswer::Holds(state)))) => {
                        state.digest = digest
                    }
                    _ => repair.targets.retain(|target| *target != process),
                }
                return (!contents.is_busy()).then_some(Next::Read);
            }
            (CallKind::Read | CallKind::Replace(_), _, None) => {}
        }
        None
    }
}

impl ReplicaView<'_> {
    /// Returns the next step, or `None` once the recovery can choose its members.
    pub(super) fn content_step(
        &self,
        chunk: ChunkId,
        fencing: &Fencing,
        candidates: &Candidates<'_>,
    ) -> Option<Step> {
        let contents = &fencing.contents;
        let mut unhashed = candidates.to_hash(self.replication.comparisons.is_suspect(chunk));
        unhashed.retain(|process| !matches!(contents.hashing(*process), Some(Hashing::Failed)));
        if !unhashed.is_empty()
            && contents.hashing_since.is_none_or(|since| self.now.mono.ms_since(since) < HASH_WAIT_MS)
        {
            return Some(Step::Hash(unhashed));
        }
        if contents.saving.is_none()
            && let Some(vote) = candidates.vote()
        {
            return Some(Step::Save(vote));
        }
        if contents.repair.is_some() {
            return None;
        }
        let (mut disputes, mut reads) = (Vec::new(), VecDeque::new());
        for (id, conflict) in self.state.comparison.conflicts_of(chunk) {
            for dispute in &conflict.disputes {
                // Each attempt begins with another winner, in case a saved version is unreadable.
                let winners: Vec<ServerNum> = self.available_winners(dispute).collect();
                let Some(&source) = winners.get(fencing.version.0 as usize % winners.len().max(1)) else {
                    continue;
                };
                let read =
                    |blocks: &[u32]| (source, self.read_version(*id, conflict, source, blocks.to_vec()));
                reads.extend(dispute.blocks.to_vec().chunks(BLOCK_DATA_MAX).map(read));
                disputes.push((*id, dispute.clone()));
            }
        }
        (!disputes.is_empty())
            .then(|| Step::Repair(Repair { disputes, reads, targets: candidates.to_repair() }))
    }
}

impl Core {
    pub(super) fn begin_content_step(&mut self, id: ConflictId, meta: &ChunkMeta, step: Step) {
        let (now, bytes) = (self.now.mono, self.state.chunk_bytes(meta).max(IO_MAX.into()));
        let Some(Fencing { contents, .. }) = self.replication.recovery.fencing_at(id) else { return };
        match step {
            Step::Hash(processes) => {
                contents.hashing_since.get_or_insert(now);
                processes.into_iter().for_each(|process| self.request_hashes(id, process, bytes));
            }
            Step::Save(vote) => {
                let voters = vote.voters.clone();
                let blocks: BlockSet =
                    vote.disputes.iter().flat_map(|dispute| dispute.blocks.iter()).collect();
                contents.saving = Some(Saving { vote, saved: Vec::new() });
                if self.may_log_conflict(id.chunk, meta) {
                    let kind = |voter: Process| CallKind::Save(voter.server);
                    self.call_each(id, &voters, &BlocksAction::Save(blocks), kind);
                }
            }
            Step::Repair(repair) => {
                contents.repair = Some(repair);
                self.read_next_winner(id);
            }
        }
    }

    fn request_hashes(&mut self, id: ConflictId, process: Process, bytes: u64) {
        if self.replication.recovery.begin_hashing(id, process, bytes) {
            let request = self.replicas().blocks_request(id, BlocksAction::Hash);
            let call = BlocksCall { recovery: id, kind: CallKind::Hash { process, bytes } };
            self.call_for_blocks(process.server, &request, call);
        }
    }

    fn call_each(
        &mut self,
        id: ConflictId,
        processes: &[Process],
        action: &BlocksAction,
        kind: fn(Process) -> CallKind,
    ) {
        let Some(fencing) = self.replication.recovery.fencing_at(id) else { return };
        fencing.contents.waits = processes.len();
        let request = self.replicas().blocks_request(id, action.clone());
        for process in processes {
            self.call_for_blocks(process.server, &request, BlocksCall { recovery: id, kind: kind(*process) });
        }
    }

    fn call_for_blocks(&mut self, server: ServerNum, request: &ReplicaBlocks, call: BlocksCall) {
        if !self.call(server, request, PendingCall::Blocks(call), COMMAND_DEADLINE_MS, self.state.applied) {
            self.continue_blocks(call, Err(Status::Disconnected));
        }
    }

    fn read_next_winner(&mut self, id: ConflictId) {
        let Some(Fencing { contents, .. }) = self.replication.recovery.fencing_at(id) else { return };
        if let Some((source, request)) = contents.repair.as_mut().and_then(|repair| repair.reads.pop_front())
        {
            contents.waits = 1;
            self.call_for_blocks(source, &request, BlocksCall { recovery: id, kind: CallKind::Read });
        }
    }

    /// Handles a server's reply to one of these steps, or its failure.
    pub(crate) fn blocks_replied(&mut self, call: BlocksCall, result: Result<BlocksReply, Status>) {
        self.continue_blocks(call, result);
        if self.replication.recovery.jobs.len() <= PROMPT_JOBS_MAX {
            self.decide(call.recovery.chunk);
        }
    }

    /// Proposes the conflict once all voters have replied.
    fn log_saved(&mut self, id: ConflictId) {
        let fencing = self.replication.recovery.fencing_at(id).filter(|fencing| !fencing.contents.is_busy());
        let Some(Saving { vote, saved }) = fencing.and_then(|fencing| fencing.contents.saving.clone()) else {
            return;
        };
        let (saved, unsaved) =
            vote.voters.iter().map(|voter| voter.server).partition(|server| saved.contains(server));
        if self.propose_conflict(id, (saved, unsaved), vote.losers, vote.disputes)
            && let Some(fencing) = self.replication.recovery.fencing_at(id)
        {
            fencing.contents.waits = 1;
        }
    }

    /// Continues the recovery whose conflict is now in the log.
    pub(in crate::core::replication) fn conflict_logged(&mut self, id: ConflictId) {
        if let Some(fencing) = self.replication.recovery.fencing_at(id) {
            fencing.contents.waits = 0;
            self.decide(id.chunk);
        }
    }

    fn continue_blocks(&mut self, call: BlocksCall, result: Result<BlocksReply, Status>) {
        match self.replication.recovery.record_blocks(call, result) {
            Some(Next::LogConflict) => self.log_saved(call.recovery),
            Some(Next::Replace(targets, action)) => {
                self.call_each(call.recovery, &targets, &action, CallKind::Replace)
            }
            Some(Next::Read) => self.read_next_winner(call.recovery),
            None => {}
        }
    }
}
