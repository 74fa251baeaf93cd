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
use crate::core::io::{
    CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Effect, FenceItem, FencedReplica, Reply, refuse,
    send_reply,
};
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
    pub(crate) fn fence(&mut self, now: Micros, call: CallToken, body: &Fence, out: &mut Vec<Effect>) {
        if let Err(status) = self.node.obey(body.term) {
            return refuse(call, status, out);
        }
        if self.node.is_stopped() {
            return refuse(call, Status::NotServing, out);
        }
        self.persist_high_water(out);
        let mut parts = Vec::with_capacity(body.chunks.len());
        for request in &body.chunks {
            let state = self.fence_chunk(request.chunk, request.version, out);
            parts.push(FencePart { chunk: request.chunk, version: request.version, state });
        }
        let job = self.membership.fence_jobs.add(FenceJob { call, chunks: parts });
        self.timers.add(now.plus_ms(FENCE_LIMIT_MS), Timer::FenceDeadline { job });
        self.start_fencing(job, out);
        self.complete_fence(job, out);
    }

    /// Refuses all further requests for the chunk below `version`.
    fn fence_chunk(&mut self, chunk: ChunkId, version: ChunkVersion, out: &mut Vec<Effect>) -> FenceState {
        let refused = |status| FenceState::Done(FenceAnswer::Refused(status));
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
        let serves =
            matches!(replica.state, MemberState::Active | MemberState::Reconfirming | MemberState::Learner);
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
        self.replicas.step_down(chunk, Status::Recovering, out);
        FenceState::Draining
    }

    /// Submits the fences of the drained replicas to their disks.
    fn start_fencing(&mut self, job: JobId, out: &mut Vec<Effect>) {
        let mut items: BTreeMap<DiskIx, Vec<FenceItem>> = BTreeMap::new();
        let Some(fence) = self.membership.fence_jobs.get_mut(job) else { return };
        for part in fence.chunks.iter_mut().filter(|part| matches!(part.state, FenceState::Draining)) {
            let is_current = self.replicas.fence(part.chunk) == Some(part.version);
            match self.replicas.get_mut(&part.chunk) {
                None => part.state = FenceState::Done(FenceAnswer::Missing),
                Some(replica) if replica.state == MemberState::Failed => {
                    part.state = FenceState::Done(FenceAnswer::Refused(Status::DiskFailed));
                }
                // The chunk has moved on during the wait, and the store would refuse an outdated version. The master
                // retries if it still needs the fence.
                Some(replica) if replica.state != MemberState::Fenced || !is_current => {
                    part.state = FenceState::Done(FenceAnswer::Refused(Status::NotServing));
                }
                Some(replica) if replica.disk_ops > 0 => {}
                Some(replica) if !replica.has_file => part.state = FenceState::Done(FenceAnswer::Missing),
                Some(replica) => {
                    assert!(replica.primary.is_none(), "I7: the fenced {} still orders writes", part.chunk);
                    assert!(replica.applying.is_empty(), "I7: the fence of {} overtakes a write", part.chunk);
                    part.state = FenceState::Fencing;
                    // Counting it keeps a retry from queueing a second fence on a hung disk.
                    replica.disk_ops += 1;
                    let item = FenceItem { chunk: part.chunk, version: part.version };
                    items.entry(replica.disk).or_default().push(item);
                }
            }
        }
        for (disk, chunks) in items {
            let ids = chunks.iter().map(|item| item.chunk).collect();
            self.work.disk(disk, DiskWork::Fence { job, chunks: ids }, DiskOp::Fence { chunks }, out);
        }
    }

    /// Resumes the fences that waited for the chunk's disk operations, if the last one has finished.
    pub(crate) fn drained(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let waits = self.replicas.get(&chunk).is_none_or(|replica| {
            replica.disk_ops == 0
                && matches!(replica.state, MemberState::Fenced | MemberState::Failed | MemberState::Removed)
        });
        if !waits {
            return;
        }
        for job in self.fences_waiting_for(chunk) {
            self.start_fencing(job, out);
            self.complete_fence(job, out);
        }
    }

    fn fences_waiting_for(&self, chunk: ChunkId) -> Vec<JobId> {
        let waits = |part: &FencePart| part.chunk == chunk && !matches!(part.state, FenceState::Done(_));
        self.membership.fence_jobs.matching(|fence| fence.chunks.iter().any(waits))
    }

    pub(crate) fn fenced_on_disk(
        &mut self,
        job: JobId,
        chunks: &[ChunkId],
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        for (at, &chunk) in chunks.iter().enumerate() {
            self.replicas.finish_disk_op(chunk);
            let result = match done {
                DiskDone::Fenced(results) => results.get(at).copied().unwrap_or(Err(DiskFault::Io)),
                DiskDone::Failed(fault) => Err(*fault),
                _ => Err(DiskFault::Io),
            };
            let state = match result {
                Ok(_) if self.replicas.get(&chunk).as_deref().is_some_and(Replica::is_unverified) => {
                    self.verify(chunk, out);
                    FenceState::Verifying
                }
                Ok(held) => FenceState::Done(self.state_of(chunk, held)),
                // The replica is unchanged and fenced in memory. The master retries.
                Err(DiskFault::NoSpace) => FenceState::Done(FenceAnswer::Refused(Status::NoSpace)),
                Err(fault) => {
                    self.fail_replica(chunk, fault, out);
                    FenceState::Done(FenceAnswer::Refused(fault.status()))
                }
            };
            if let Some(fence) = self.membership.fence_jobs.get_mut(job) {
                for part in fence.chunks.iter_mut().filter(|part| part.chunk == chunk) {
                    part.state = state.clone();
                }
            }
        }
        self.complete_fence(job, out);
        chunks.iter().for_each(|chunk| self.drained(*chunk, out));
    }

    /// Queues a replica's verification ahead of earlier ones. After a crash those can take minutes, and a client may be
    /// waiting for this one.
    fn verify(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let on = replica.disk;
        let queue = self.membership.verify_queues.entry(on).or_default();
        if queue.running != Some(chunk) && !queue.waiting.contains(&chunk) {
            queue.waiting.push(chunk);
            self.verify_next(on, out);
        }
    }

    fn verify_next(&mut self, on: DiskIx, out: &mut Vec<Effect>) {
        loop {
            let Some(queue) = self.membership.verify_queues.get_mut(&on) else { return };
            if queue.running.is_some() {
                return;
            }
            let Some(chunk) = queue.waiting.pop() else { return };
            if self.replicas.get(&chunk).as_deref().is_some_and(Replica::is_unverified) {
                queue.running = Some(chunk);
                return self.work.disk(
                    on,
                    DiskWork::Verify { disk: on, chunk },
                    DiskOp::Examine { chunk },
                    out,
                );
            }
            // The replica was deleted or is no longer fenced.
            self.reply_verified(chunk, out);
        }
    }

    pub(crate) fn verified(
        &mut self,
        now: Micros,
        on: DiskIx,
        chunk: ChunkId,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        if let Some(queue) = self.membership.verify_queues.get_mut(&on) {
            queue.running = None;
        }
        let replica = self.replicas.get_mut(&chunk).filter(|replica| replica.disk == on);
        if let Some(replica) = replica.filter(|replica| replica.is_unverified()) {
            match done {
                // Only the digest of a finalized chunk could have confirmed it.
                DiskDone::Examined { may_be_outdated: true, .. } => {
                    self.fail_replica(chunk, DiskFault::Io, out)
                }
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
                DiskDone::Failed(fault) => self.fail_replica(chunk, *fault, out),
                _ => self.fail_replica(chunk, DiskFault::Io, out),
            }
        }
        self.reply_verified(chunk, out);
        self.verify_next(on, out);
    }

    /// Replies to the fences that waited for the verification.
    fn reply_verified(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let replica = self.replicas.get(&chunk);
        let reply = match replica.map(|replica| (replica.state, replica.verified())) {
            None => FenceAnswer::Missing,
            Some((MemberState::Fenced, Some(held))) => self.state_of(chunk, held),
            Some((MemberState::Failed, _)) => FenceAnswer::Refused(Status::DiskFailed),
            Some(_) => FenceAnswer::Refused(Status::WrongChunkVersion),
        };
        for job in self.fences_waiting_for(chunk) {
            let parts = self
                .membership
                .fence_jobs
                .get_mut(job)
                .map(|fence| fence.chunks.as_mut_slice())
                .unwrap_or_default();
            for part in parts.iter_mut().filter(|part| part.chunk == chunk) {
                if matches!(part.state, FenceState::Verifying) {
                    part.state = FenceState::Done(reply.clone());
                }
            }
            self.complete_fence(job, out);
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
    pub(crate) fn fence_deadline(&mut self, job: JobId, out: &mut Vec<Effect>) {
        if let Some(fence) = self.membership.fence_jobs.get_mut(job) {
            for part in &mut fence.chunks {
                if !matches!(part.state, FenceState::Done(_)) {
                    part.state = FenceState::Done(FenceAnswer::Refused(Status::Deadline));
                }
            }
        }
        self.complete_fence(job, out);
    }

    fn complete_fence(&mut self, job: JobId, out: &mut Vec<Effect>) {
        let Some(fence) = self.membership.fence_jobs.get_mut(job) else { return };
        if fence.chunks.iter().any(|part| !matches!(part.state, FenceState::Done(_))) {
            return;
        }
        if let Some(fence) = self.membership.fence_jobs.remove(job) {
            let answers = fence.chunks.into_iter().filter_map(|part| match part.state {
                FenceState::Done(reply) => Some(reply),
                FenceState::Draining | FenceState::Fencing | FenceState::Verifying => None,
            });
            send_reply(fence.call, Reply::Fenced(Fenced { answers: answers.collect() }), out);
        }
    }

    /// Syncs a replica that continues without enough other members, and resolves blocks that no survivor has intact.
    /// The replica must be fenced, so that it has no readers or writers.
    pub(crate) fn reconcile(&mut self, call: CallToken, body: &Reconcile, out: &mut Vec<Effect>) {
        if let Err(status) = self.node.obey(body.term) {
            return refuse(call, status, out);
        }
        let fenced = self.replicas.fence(body.chunk) == Some(body.version);
        let Some(replica) = self.replicas.get(&body.chunk) else { return refuse(call, Status::NoChunk, out) };
        if !fenced || replica.state != MemberState::Fenced {
            return refuse(call, Status::WrongChunkVersion, out);
        }
        let work = DiskWork::Reconcile { call, chunk: body.chunk };
        self.work.disk(replica.disk, work, DiskOp::Reconcile { chunk: body.chunk, settle: body.settle }, out);
    }

    pub(crate) fn reconciled_on_disk(
        &mut self,
        call: CallToken,
        chunk: ChunkId,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        if let Some(replica) = self.replicas.get_mut(&chunk) {
            replica.set_verified(None);
        }
        match done {
            DiskDone::Resolved { digest, torn } => {
                if *torn > 0 {
                    // The known corrupt blocks are resolved. The next read or scrub finds any that remain.
                    self.damage.remove(chunk);
                }
                send_reply(
                    call,
                    Reply::Reconciled(Reconciled { digest: *digest, torn_resolved: *torn }),
                    out,
                );
            }
            DiskDone::Failed(fault) => {
                // Without space for the evidence, nothing was changed.
                if *fault != DiskFault::NoSpace {
                    self.fail_replica(chunk, *fault, out);
                }
                refuse(call, fault.status(), out);
            }
            _ => refuse(call, Status::Io, out),
        }
    }
}
