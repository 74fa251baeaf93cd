//! SYNC at the primary and FORWARD_SYNC at the other members (F2). All members sync in parallel.
//!
//! A failed disk sync is final for that replica (I22), unless the disk was only full. An unanswered request is retried.

use std::collections::BTreeMap;

use dfs_proto::chunk::{ForwardSyncChunk, Member, SyncChunk};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, ServerNum};
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, PeerReply, Reply};
use crate::core::replica::pull::LearnerState;
use crate::core::replica::{MemberState, check_serving};
use crate::core::work::jobs::JobId;
use crate::core::work::timers::Timer;
use crate::core::work::{Batch, DiskWork, PeerWork};

/// How long requests to members are retried. A client waits five seconds.
const SYNC_LIMIT_MS: u64 = 4_500;
const SYNC_RETRY_MS: u64 = 50;
/// How long a member may refuse a sync for lack of space before it is reported, so that the master excludes it.
const FULL_WAIT_MS: u64 = 500;
/// Most chunks of one SYNC.
const SYNC_CHUNKS_MAX: usize = 4096;

/// A client's SYNC.
#[derive(Debug)]
pub(super) struct SyncJob {
    call: CallToken,
    chunks: Vec<SyncPart>,
    /// The deadline for retries.
    until: Micros,
    /// Members to retry, with their chunks.
    retries: Vec<(Member, Vec<ForwardSyncChunk>)>,
}

/// One chunk of a [`SyncJob`].
#[derive(Debug)]
struct SyncPart {
    chunk: ChunkId,
    /// Outstanding results.
    waits: u32,
    status: Status,
}

/// A primary's FORWARD_SYNC.
#[derive(Debug)]
pub(super) struct ForwardSyncJob {
    calls: Vec<CallToken>,
    results: Vec<(ChunkId, Status)>,
    digest: Option<u128>,
    /// Outstanding disk results.
    waits: u32,
}

impl Core {
    pub(crate) fn client_sync(&mut self, now: Micros, call: CallToken, chunks: &[SyncChunk]) {
        if chunks.len() > SYNC_CHUNKS_MAX {
            return self.work.refuse(call, Status::TooLarge);
        }
        let mut parts = Vec::with_capacity(chunks.len());
        let mut local: BTreeMap<Batch, Vec<(ChunkId, Seq)>> = BTreeMap::new();
        let mut remote: BTreeMap<Member, Vec<ForwardSyncChunk>> = BTreeMap::new();
        for requested in chunks {
            let mut part = SyncPart { chunk: requested.capability.chunk, waits: 0, status: Status::Ok };
            match self.sync_targets(now, requested) {
                Err(status) => part.status = status,
                Ok(Targets { disk, others, request }) => {
                    for member in others {
                        part.waits += 1;
                        remote.entry(member).or_default().push(request);
                    }
                    if let Some(disk) = disk {
                        part.waits += 1;
                        let batch = self.work.batch_of(disk, request.chunk);
                        local.entry(batch).or_default().push((request.chunk, request.seq));
                    }
                }
            }
            parts.push(part);
        }
        let until = now.plus_ms(SYNC_LIMIT_MS);
        let job = self.data.syncs.add(SyncJob { call, chunks: parts, until, retries: Vec::new() });
        for (to, chunks) in remote {
            let chunks: Vec<_> =
                chunks.into_iter().map(|request| ForwardSyncChunk { to: to.boot, ..request }).collect();
            let work = PeerWork::Sync { job, to, chunks: chunks.clone() };
            self.work.sync(to, work, chunks, false);
        }
        for ((disk, _), chunks) in local {
            let ids = chunks.iter().map(|(chunk, _)| *chunk).collect();
            self.work.disk(disk, DiskWork::Sync { job, chunks: ids }, DiskOp::Sync { chunks });
        }
        self.complete_sync(job);
    }

    /// Returns the local disk and the other servers that must sync a chunk.
    fn sync_targets(&self, now: Micros, requested: &SyncChunk) -> Result<Targets, Status> {
        let cap = &requested.capability;
        if !self.node.lease().is_valid(now) {
            return Err(Status::NotServing);
        }
        // The read right is enough, because any process that has the file open may call fsync.
        self.node.check_capability(now, cap)?;
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get(&cap.chunk).ok_or_else(|| self.why_missing(cap))?;
        check_serving(&replica, cap.version)?;
        if !replica.is_primary(me.server) {
            return Err(Status::Redirect);
        }
        if replica.lossy > requested.since {
            return Err(Status::Lost);
        }
        let learner = replica.mandatory_learner();
        let others = replica.members.iter().copied().filter(|member| *member != me).chain(learner).collect();
        let request = replica.sync_request(me.boot);
        Ok(Targets { disk: replica.has_file.then_some(replica.disk), others, request })
    }

    /// Handles the local disk's result for a client's sync.
    pub(crate) fn sync_on_disk(&mut self, job: JobId, chunks: &[ChunkId], done: &DiskDone) {
        for (chunk, result) in sync_results(chunks, done) {
            let status = match result {
                Ok(()) => Status::Ok,
                Err(DiskFault::NoSpace) => Status::NoSpace,
                Err(fault) => {
                    self.fail_replica(chunk, fault);
                    Status::NotServing
                }
            };
            self.sync_part(job, chunk, status);
        }
        self.complete_sync(job);
    }

    /// Handles a member's reply for a client's sync, or its timeout.
    pub(crate) fn sync_replied(
        &mut self,
        now: Micros,
        job: JobId,
        to: Member,
        chunks: Vec<ForwardSyncChunk>,
        reply: &PeerReply,
    ) {
        let failed = match reply {
            PeerReply::Synced { .. }
            | PeerReply::Ok
            | PeerReply::Durable
            | PeerReply::Compared(_)
            | PeerReply::RepairData { .. } => Status::Ok,
            PeerReply::Refused(status) => *status,
            PeerReply::Unresponsive | PeerReply::Dead => Status::Disconnected,
        };
        let results: &[Status] = match reply {
            PeerReply::Synced { results, .. } => results,
            _ => &[],
        };
        let (mut retries, mut without_space) = (Vec::new(), Vec::new());
        let until = self.data.syncs.awaiting(job).until;
        let is_expired = now >= until;
        for (at, request) in chunks.into_iter().enumerate() {
            let chunk = request.chunk;
            let result = match results.get(at).copied().unwrap_or(failed) {
                Status::Ok => Status::Ok,
                // The version has changed, so other data may need a sync, and on other members.
                _ if self.version_of(chunk) != Some(request.version) => Status::WrongChunkVersion,
                // The server has left the replica set, and reads go only to the remaining members.
                _ if !self.has_to_sync(chunk, to.server) => Status::Ok,
                // The client reports `NoSpace` to the master as the primary's, so it gets that only if this server is full too.
                Status::NoSpace if self.has_sync_failed(job, chunk) => Status::NoSpace,
                _ if is_expired => Status::Recovering,
                status => {
                    without_space.extend((status == Status::NoSpace).then_some(chunk));
                    retries.push(request);
                    continue;
                }
            };
            self.sync_part(job, chunk, result);
        }
        if let Some(what) = reply.unresponsiveness() {
            // Report all chunks at once. The master excludes a member per chunk, and the delays would otherwise add up.
            let stalled = retries.iter().map(|request| request.chunk);
            self.suspect_of(now, stalled, to, what);
        }
        if now.plus_ms(SYNC_LIMIT_MS - FULL_WAIT_MS) >= until {
            self.suspect_of(now, without_space.into_iter(), to, Suspicion::Silent);
        }
        if !retries.is_empty() {
            self.data.syncs.awaiting(job).retries.push((to, retries));
            self.timers.add(now.plus_ms(SYNC_RETRY_MS), Timer::RetrySync { job });
        }
        self.complete_sync(job);
    }

    fn has_sync_failed(&mut self, job: JobId, chunk: ChunkId) -> bool {
        let has_failed = |part: &SyncPart| part.chunk == chunk && part.status != Status::Ok;
        self.data.syncs.awaiting(job).chunks.iter().any(has_failed)
    }

    /// Resends a sync to the members that have not confirmed it.
    pub(crate) fn retry_sync(&mut self, job: JobId) {
        // The timer is stale if an earlier one took its retries, and they have ended the job.
        let Some(sync) = self.data.syncs.get_mut(job) else { return };
        for (to, chunks) in std::mem::take(&mut sync.retries) {
            let work = PeerWork::Sync { job, to, chunks: chunks.clone() };
            self.work.sync(to, work, chunks, false);
        }
    }

    fn version_of(&self, chunk: ChunkId) -> Option<ChunkVersion> {
        self.replicas.get(&chunk).filter(|replica| replica.is_member()).map(|replica| replica.version)
    }

    fn has_to_sync(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.replicas.get(&chunk).is_some_and(|replica| {
            replica.members.iter().copied().chain(replica.mandatory_learner()).any(|to| to.server == server)
        })
    }

    fn sync_part(&mut self, job: JobId, chunk: ChunkId, status: Status) {
        let mut parts = self.data.syncs.awaiting(job).chunks.iter_mut();
        // A chunk that is listed twice was requested twice.
        let part =
            parts.find(|part| part.chunk == chunk && part.waits > 0).expect("F2: each sync has one result");
        part.waits -= 1;
        if part.status == Status::Ok {
            part.status = status;
        }
    }

    fn complete_sync(&mut self, job: JobId) {
        let is_done = |sync: &SyncJob| sync.chunks.iter().all(|part| part.waits == 0);
        if let Some(sync) = self.data.syncs.finish_if(job, is_done) {
            assert!(sync.retries.is_empty(), "F2: a SYNC is answered while a member has not synced");
            let results = sync.chunks.into_iter().map(|part| part.status).collect();
            self.work.reply(sync.call, Reply::Synced { results, digest: None });
        }
    }

    pub(crate) fn forward_sync(&mut self, call: CallToken, chunks: &[ForwardSyncChunk], digest: bool) {
        if chunks.len() > SYNC_CHUNKS_MAX {
            return self.work.refuse(call, Status::TooLarge);
        }
        if let [request] = chunks
            && let Some(state) = self.replicas.learner_state(request.chunk)
            && state.hold_sync(call, *request, digest)
        {
            // The primary retries while a learner's disk is slow. Each retry would block another of the disk's threads.
            return;
        }
        self.begin_forward_sync(vec![call], chunks, digest);
    }

    fn begin_forward_sync(&mut self, calls: Vec<CallToken>, chunks: &[ForwardSyncChunk], digest: bool) {
        let mut results = Vec::with_capacity(chunks.len());
        let mut local: BTreeMap<Batch, Vec<(ChunkId, Seq)>> = BTreeMap::new();
        for request in chunks {
            let admitted = self.admit_sync(request);
            if let Ok(Some(disk)) = admitted {
                if let Some(learner_state) = self.replicas.learner_state(request.chunk) {
                    learner_state.sync_started();
                }
                let batch = self.work.batch_of(disk, request.chunk);
                local.entry(batch).or_default().push((request.chunk, request.seq));
            }
            results.push((request.chunk, admitted.err().unwrap_or(Status::Ok)));
        }
        let wants_digest = match (digest, chunks, results.first()) {
            (true, [request], Some((_, Status::Ok))) => Some(request.chunk),
            _ => None,
        };
        let waits = u32::try_from(local.len()).unwrap_or(u32::MAX) + u32::from(wants_digest.is_some());
        let job = self.data.forward_syncs.add(ForwardSyncJob { calls, results, digest: None, waits });
        for ((disk, _), chunks) in local {
            let ids = chunks.iter().map(|(chunk, _)| *chunk).collect();
            let is_background = chunks.iter().all(|(chunk, _)| self.is_idle_backfill(*chunk));
            let work = DiskWork::ForwardSync { job, chunks: ids };
            self.work.disk_as(is_background, disk, work, DiskOp::Sync { chunks });
        }
        if let Some(chunk) = wants_digest
            && let Some(replica) = self.replicas.get_mut(&chunk)
        {
            replica.suspect_base = true;
            let work = DiskWork::ForwardDigest { job };
            self.work.disk(replica.disk, work, DiskOp::Digest { chunk });
        }
        self.complete_forward_sync(job);
    }

    /// Checks one chunk of a FORWARD_SYNC. Returns the disk to sync, or `None` if the replica has no file yet.
    fn admit_sync(&mut self, request: &ForwardSyncChunk) -> Result<Option<DiskIx>, Status> {
        if request.to != self.node.boot() || self.node.is_stopped() {
            return Err(Status::NotServing);
        }
        let replica = self.replicas.get_mut(&request.chunk).ok_or(Status::NoChunk)?;
        if replica.version > request.version {
            return Err(Status::WrongChunkVersion);
        }
        if replica.version < request.version || !replica.takes_part() {
            let has_failed = replica.state == MemberState::Failed;
            return Err(if has_failed { Status::DiskFailed } else { Status::NotServing });
        }
        replica.commit(request.committed);
        Ok(replica.has_file.then_some(replica.disk))
    }

    pub(crate) fn forward_sync_on_disk(&mut self, job: JobId, chunks: &[ChunkId], done: &DiskDone) {
        for (chunk, result) in sync_results(chunks, done) {
            let status = match result {
                Ok(()) => continue,
                Err(DiskFault::NoSpace) => Status::NoSpace,
                Err(fault) => {
                    self.fail_replica(chunk, fault);
                    Status::DiskFailed
                }
            };
            let parts = &mut self.data.forward_syncs.awaiting(job).results;
            for part in parts.iter_mut().filter(|part| part.0 == chunk) {
                part.1 = status;
            }
        }
        self.forward_sync_part(job, None);
        for chunk in chunks {
            let waited =
                self.replicas.learner_state(*chunk).map(LearnerState::sync_finished).unwrap_or_default();
            self.sync_waited(waited);
        }
    }

    /// Starts one sync for all requests that were queued behind the previous one. Those that want a digest or name
    /// another version follow it.
    fn sync_waited(&mut self, waited: Vec<(CallToken, ForwardSyncChunk, bool)>) {
        let plain = waited.iter().filter(|(_, _, digest)| !digest);
        let newest =
            plain.map(|(_, request, _)| *request).max_by_key(|request| (request.version, request.seq));
        let joins = |request: &ForwardSyncChunk, digest: bool| {
            !digest
                && newest.is_some_and(|newest| (request.version, request.to) == (newest.version, newest.to))
        };
        let (joined, rest): (Vec<_>, Vec<_>) =
            waited.into_iter().partition(|(_, request, digest)| joins(request, *digest));
        if let Some(newest) = newest {
            let calls = joined.into_iter().map(|(call, _, _)| call).collect();
            self.begin_forward_sync(calls, &[newest], false);
        }
        for (call, request, digest) in rest {
            self.forward_sync(call, &[request], digest);
        }
    }

    pub(crate) fn forward_sync_part(&mut self, job: JobId, digest: Option<u128>) {
        let sync = self.data.forward_syncs.awaiting(job);
        sync.waits = sync.waits.checked_sub(1).expect("F2: each disk operation has one result");
        sync.digest = sync.digest.or(digest);
        self.complete_forward_sync(job);
    }

    fn complete_forward_sync(&mut self, job: JobId) {
        if let Some(sync) = self.data.forward_syncs.finish_if(job, |sync| sync.waits == 0) {
            let results = sync.results.into_iter().map(|(_, status)| status).collect();
            self.work.reply_all(sync.calls, &Reply::Synced { results, digest: sync.digest });
        }
    }
}

struct Targets {
    disk: Option<DiskIx>,
    others: Vec<Member>,
    request: ForwardSyncChunk,
}

/// Expands any disk result to one result per chunk.
pub(super) fn sync_results(chunks: &[ChunkId], done: &DiskDone) -> Vec<(ChunkId, Result<(), DiskFault>)> {
    let one = |at: usize| match done {
        DiskDone::Synced(results) => results.get(at).copied().unwrap_or(Err(DiskFault::Io)),
        DiskDone::Failed(fault) => Err(*fault),
        // This is not a sync result, so nothing is known to be durable.
        _ => Err(DiskFault::Io),
    };
    chunks.iter().enumerate().map(|(at, &chunk)| (chunk, one(at))).collect()
}
