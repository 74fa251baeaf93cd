//! FENCE and RECONCILE, the chunk server's part of a recovery.
//!
//! After a fence, no request of an older version is served or applied. The reply waits for the replica's disk
//! operations, so that it describes everything that was applied. If this process has not held the replica throughout,
//! all blocks are verified first. That result is cached for retries.

use std::collections::BTreeMap;

use dfs_proto::control::{ContentProof, Fence, FenceAnswer, Fenced, Reconcile, Reconciled, ReplicaState};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, FencedReplica, Reply};
use crate::core::replica::{MemberState, Origin, Replica};
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;
use crate::core::work::timers::Timer;

/// The time after which a FENCE is answered with the results so far. The master waits ten seconds.
const FENCE_LIMIT_MS: u64 = 8_000;

#[derive(Debug)]
pub(super) struct FenceJob {
    call: CallToken,
    chunks: Vec<FencePart>,
}

/// One chunk of a [`FenceJob`].
#[derive(Debug)]
struct FencePart {
    chunk: ChunkId,
    version: ChunkVersion,
    state: FenceState,
}

impl FencePart {
    fn is_done(&self) -> bool {
        matches!(self.state, FenceState::Done(_))
    }
}

fn refused(status: Status) -> FenceState {
    FenceState::Done(FenceAnswer::Refused(status))
}

#[derive(Clone, Debug)]
enum FenceState {
    /// Waits for the chunk's disk operations to finish.
    Draining,
    /// The disk is writing the fence.
    Fencing,
    /// Waits until the replica's blocks are verified against their checksums.
    Verifying,
    Done(FenceAnswer),
}

/// One disk's fenced replicas whose blocks must be verified against their checksums.
#[derive(Debug, Default)]
pub(super) struct VerifyQueue {
    waiting: Vec<ChunkId>,
    running: Option<ChunkId>,
}

impl Core {
    pub(crate) fn fence(&mut self, now: Micros, call: CallToken, body: &Fence) -> Result<(), Status> {
        self.node.obey_while_running(body.term)?;
        self.persist_high_water();
        let mut parts = Vec::with_capacity(body.chunks.len());
        for request in &body.chunks {
            let state = self.fence_chunk(request.chunk, request.version);
            parts.push(FencePart { chunk: request.chunk, version: request.version, state });
        }
        let job = self.membership.fence_jobs.add(FenceJob { call, chunks: parts });
        self.timers.add(now.plus_ms(FENCE_LIMIT_MS), Timer::FenceDeadline { job });
        self.start_fencing(job);
        self.complete_fence(job);
        Ok(())
    }

    /// Refuses all further requests for the chunk below `version`.
    fn fence_chunk(&mut self, chunk: ChunkId, version: ChunkVersion) -> FenceState {
        if self.replicas.is_fenced_out(chunk, version) {
            return refused(Status::WrongChunkVersion);
        }
        let Some(replica) = self.replicas.get(&chunk) else {
            self.replicas.raise_fence(chunk, version);
            return if self.is_incomplete() {
                refused(Status::NoChunk)
            } else {
                FenceState::Done(FenceAnswer::Missing)
            };
        };
        let serves = replica.takes_part();
        if replica.version > version || (replica.version == version && serves && !planted!(SameVersion)) {
            return refused(Status::WrongChunkVersion);
        }
        self.replicas.raise_fence(chunk, version);
        let Some(replica) =
            self.replicas.get_mut(&chunk).filter(|replica| replica.state != MemberState::Failed)
        else {
            return refused(Status::DiskFailed);
        };
        // Only members are fenced. A learner is a member once its backfill has completed and the master has logged
        // that. It then has all acknowledged writes, even if it has not been notified yet.
        replica.state = MemberState::Fenced;
        self.step_down(chunk, Status::Recovering);
        FenceState::Draining
    }

    /// Submits the fences of the drained replicas to their disks.
    fn start_fencing(&mut self, job: JobId) {
        let mut items: BTreeMap<DiskIx, Vec<(ChunkId, ChunkVersion)>> = BTreeMap::new();
        let Some(fence) = self.membership.fence_jobs.get_mut(job) else { return };
        for part in fence.chunks.iter_mut().filter(|part| matches!(part.state, FenceState::Draining)) {
            let is_current = self.replicas.fence(part.chunk) == Some(part.version);
            match self.replicas.get_mut(&part.chunk) {
                None => part.state = FenceState::Done(FenceAnswer::Missing),
                Some(replica) if replica.state == MemberState::Failed => {
                    part.state = refused(Status::DiskFailed)
                }
                // The chunk has moved on during the wait, and the store would refuse an outdated version. The master
                // retries if it still needs the fence.
                Some(replica) if replica.state != MemberState::Fenced || !is_current => {
                    part.state = refused(Status::NotServing);
                }
                Some(replica) if replica.disk_ops > 0 => {}
                Some(replica) if !replica.has_file => part.state = FenceState::Done(FenceAnswer::Missing),
                Some(replica) => {
                    assert!(replica.primary.is_none(), "I7: the fenced {} still orders writes", part.chunk);
                    assert!(replica.applying.is_empty(), "I7: the fence of {} overtakes a write", part.chunk);
                    part.state = FenceState::Fencing;
                    // Counting it keeps a retry from queueing a second fence on a hung disk.
                    replica.disk_ops += 1;
                    items.entry(replica.disk).or_default().push((part.chunk, part.version));
                }
            }
        }
        for (disk, chunks) in items {
            let ids = chunks.iter().map(|(chunk, _)| *chunk).collect();
            self.work.disk(disk, DiskWork::Fence { job, chunks: ids }, DiskOp::Fence { chunks });
        }
    }

    /// Resumes the fences that waited for the chunk's disk operations, if the last one has finished.
    pub(crate) fn drained(&mut self, chunk: ChunkId) {
        let waits = self.replicas.get(&chunk).is_none_or(|replica| {
            replica.disk_ops == 0
                && matches!(replica.state, MemberState::Fenced | MemberState::Failed | MemberState::Removed)
        });
        if !waits {
            return;
        }
        for job in self.fences_waiting_for(chunk) {
            self.start_fencing(job);
            self.complete_fence(job);
        }
    }

    fn fences_waiting_for(&self, chunk: ChunkId) -> Vec<JobId> {
        let waits = |part: &FencePart| part.chunk == chunk && !part.is_done();
        self.membership.fence_jobs.matching(|fence| fence.chunks.iter().any(waits))
    }

    pub(crate) fn fenced_on_disk(&mut self, job: JobId, chunks: &[ChunkId], done: &DiskDone) {
        for (at, &chunk) in chunks.iter().enumerate() {
            self.replicas.finish_disk_op(chunk);
            let result = match done {
                DiskDone::Fenced(results) => results.get(at).copied().unwrap_or(Err(DiskFault::Io)),
                DiskDone::Failed(fault) => Err(*fault),
                _ => Err(DiskFault::Io),
            };
            let state = match result {
                Ok(_) if self.replicas.get(&chunk).as_deref().is_some_and(Replica::is_unverified) => {
                    self.verify(chunk);
                    FenceState::Verifying
                }
                Ok(held) => FenceState::Done(self.state_of(chunk, held)),
                // The replica is unchanged and fenced in memory. The master retries.
                Err(DiskFault::NoSpace) => refused(Status::NoSpace),
                Err(fault) => {
                    self.fail_replica(chunk, fault);
                    refused(fault.status())
                }
            };
            self.fence_parts(job)
                .filter(|part| part.chunk == chunk)
                .for_each(|part| part.state = state.clone());
        }
        self.complete_fence(job);
        chunks.iter().for_each(|chunk| self.drained(*chunk));
    }

    /// Returns the chunks of a FENCE, or none if it has been answered.
    fn fence_parts(&mut self, job: JobId) -> impl Iterator<Item = &mut FencePart> {
        self.membership.fence_jobs.get_mut(job).into_iter().flat_map(|fence| &mut fence.chunks)
    }

    /// Queues a replica's verification ahead of earlier ones. After a crash those can take minutes, and a client may be
    /// waiting for this one.
    fn verify(&mut self, chunk: ChunkId) {
        let Some(on) = self.disk_of(chunk) else { return };
        let queue = self.membership.verify_queues.entry(on).or_default();
        if queue.running != Some(chunk) && !queue.waiting.contains(&chunk) {
            queue.waiting.push(chunk);
            self.verify_next(on);
        }
    }

    fn verify_next(&mut self, on: DiskIx) {
        while let Some(queue) = self.membership.verify_queues.get_mut(&on)
            && queue.running.is_none()
            && let Some(chunk) = queue.waiting.pop()
        {
            if self.replicas.get(&chunk).as_deref().is_some_and(Replica::is_unverified) {
                queue.running = Some(chunk);
                return self.work.disk(on, DiskWork::Verify { disk: on, chunk }, DiskOp::Examine { chunk });
            }
            // The replica was deleted or is no longer fenced.
            self.reply_verified(chunk);
        }
    }

    pub(crate) fn verified(&mut self, now: Micros, on: DiskIx, chunk: ChunkId, done: &DiskDone) {
        if let Some(queue) = self.membership.verify_queues.get_mut(&on) {
            queue.running = None;
        }
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.disk == on);
        if let Some(replica) = replica.filter(|replica| replica.is_unverified()) {
            match done {
                // Only the digest of a finalized chunk could have confirmed it.
                DiskDone::Examined { may_be_outdated: true, .. } => self.fail_replica(chunk, DiskFault::Io),
                DiskDone::Examined { synced, good, bad, digest, content, is_unchanged, .. } => {
                    // The master treats bad blocks as torn. Corrupt ones are repaired among the members that it keeps.
                    let bad_blocks =
                        if *is_unchanged { 0 } else { u32::try_from(bad.len()).unwrap_or(u32::MAX) };
                    let held = FencedReplica {
                        synced: *synced,
                        good_blocks: *good,
                        bad_blocks,
                        digest: *digest,
                        content: Some(*content),
                    };
                    replica.set_verified(Some(held));
                    if !bad.is_empty() {
                        self.recheck(now, chunk);
                    }
                }
                DiskDone::Failed(fault) => self.fail_replica(chunk, *fault),
                _ => self.fail_replica(chunk, DiskFault::Io),
            }
        }
        self.reply_verified(chunk);
        self.verify_next(on);
    }

    /// Replies to the fences that waited for the verification.
    fn reply_verified(&mut self, chunk: ChunkId) {
        let replica = self.replicas.get(&chunk);
        let reply = match replica.map(|replica| (replica.state, replica.verified())) {
            None => FenceAnswer::Missing,
            Some((MemberState::Fenced, Some(held))) => self.state_of(chunk, held),
            Some((MemberState::Failed, _)) => FenceAnswer::Refused(Status::DiskFailed),
            Some(_) => FenceAnswer::Refused(Status::WrongChunkVersion),
        };
        for job in self.fences_waiting_for(chunk) {
            for part in self.fence_parts(job).filter(|part| part.chunk == chunk) {
                if matches!(part.state, FenceState::Verifying) {
                    part.state = FenceState::Done(reply.clone());
                }
            }
            self.complete_fence(job);
        }
    }

    fn state_of(&self, chunk: ChunkId, held: FencedReplica) -> FenceAnswer {
        let Some(replica) = self.replicas.get(&chunk) else { return FenceAnswer::Missing };
        let held = replica.verified().unwrap_or(held);
        FenceAnswer::Holds(ReplicaState {
            class: replica.class(),
            version: replica.version,
            applied: replica.applied.highest(),
            synced: held.synced,
            good_blocks: held.good_blocks,
            // A found replica has just been verified in full, so that count is exact.
            bad_blocks: match replica.origin {
                Origin::Held => held.bad_blocks.max(self.damage.count(chunk)),
                Origin::Found { .. } => held.bad_blocks,
            },
            digest: held.digest,
            ops: replica.ops.records(),
            proof: ContentProof {
                is_exact: replica.is_exact(),
                is_altered: held.bad_blocks == 0
                    && replica.digest.is_some_and(|digest| digest != held.digest),
                content: held.content,
                finalized_upto: replica.finalized_upto(),
            },
        })
    }

    /// Handles a FENCE's deadline: chunks without a result fail this attempt.
    pub(crate) fn fence_deadline(&mut self, job: JobId) {
        for part in self.fence_parts(job).filter(|part| !part.is_done()) {
            part.state = refused(Status::Deadline);
        }
        self.complete_fence(job);
    }

    fn complete_fence(&mut self, job: JobId) {
        let is_done = |fence: &FenceJob| fence.chunks.iter().all(FencePart::is_done);
        if let Some(fence) = self.membership.fence_jobs.remove_if(job, is_done) {
            let answers = fence.chunks.into_iter().filter_map(|part| match part.state {
                FenceState::Done(reply) => Some(reply),
                FenceState::Draining | FenceState::Fencing | FenceState::Verifying => None,
            });
            self.work.reply(fence.call, Reply::Fenced(Fenced { answers: answers.collect() }));
        }
    }

    /// Syncs a replica that continues without enough other members, and resolves blocks that no survivor has intact.
    /// The replica must be fenced, so that it has no readers or writers.
    pub(crate) fn reconcile(&mut self, call: CallToken, body: &Reconcile) -> Result<(), Status> {
        self.node.obey(body.term)?;
        let fenced = self.replicas.fence(body.chunk) == Some(body.version);
        let replica = self.replicas.get(&body.chunk).ok_or(Status::NoChunk)?;
        if !fenced || replica.state != MemberState::Fenced {
            return Err(Status::WrongChunkVersion);
        }
        let work = DiskWork::Reconcile { call, chunk: body.chunk };
        self.work.disk(replica.disk, work, DiskOp::Reconcile { chunk: body.chunk, settle: body.settle });
        Ok(())
    }

    pub(crate) fn reconciled_on_disk(&mut self, call: CallToken, chunk: ChunkId, done: &DiskDone) {
        if let Some(replica) = self.replicas.get_mut(&chunk) {
            replica.set_verified(None);
        }
        match done {
            DiskDone::Resolved { digest, torn } => {
                if *torn > 0 {
                    // The known corrupt blocks are resolved. The next read or scrub finds any that remain.
                    self.damage.remove(chunk);
                }
                self.work
                    .reply(call, Reply::Reconciled(Reconciled { digest: *digest, torn_resolved: *torn }));
            }
            DiskDone::Failed(fault) => {
                // Without space for the evidence, nothing was changed.
                if *fault != DiskFault::NoSpace {
                    self.fail_replica(chunk, *fault);
                }
                self.work.refuse(call, fault.status());
            }
            _ => self.work.refuse(call, Status::Io),
        }
    }
}
