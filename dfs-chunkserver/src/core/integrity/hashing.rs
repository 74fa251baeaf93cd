//! Hashes serving replicas for the master, which compares them. Each disk reads one step at a time, past the page cache.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::chunk::Range;
use dfs_proto::contents::{BlockHash, ContentHash};
use dfs_proto::control::{COMMAND_BATCH, HashReplicas, ReplicaHash, ReplicaHashes};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, IO_MAX, Micros};

use super::scrub::{PAUSE_MS, may_scrub};
use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskIx, DiskOp, Reply};
use crate::core::replica::check_serving;
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;
use crate::core::work::timers::Timer;

/// A job begins no further replica after this long, so that the master can put more urgent ones first.
const JOB_MS: u64 = 3_000;
/// A disk that completes no step between two checks at this interval is dropped from the job, so that the others' results are sent.
const STALL_MS: u64 = 10_000;
const STEP_BLOCKS: u64 = (IO_MAX / BLOCK_SIZE) as u64;

#[derive(Debug)]
pub(crate) struct HashJob {
    call: CallToken,
    request: HashReplicas,
    until: Micros,
    results: Vec<ReplicaHash>,
    disks: BTreeMap<DiskIx, DiskQueue>,
}

#[derive(Debug, Default)]
struct DiskQueue {
    /// Positions in the request. The first is being read.
    replicas: VecDeque<usize>,
    progress: Progress,
    /// No step has completed since the last check.
    is_stalled: bool,
}

#[derive(Debug, Default)]
struct Progress {
    offset: u32,
    content: ContentHash,
    is_corrupt: bool,
}

impl HashJob {
    /// Returns the replica that a disk reads, and the offset of its next step.
    fn current(&self, disk: DiskIx) -> Option<((ChunkId, ChunkVersion), u32)> {
        let queue = self.disks.get(&disk)?;
        Some((self.request.chunks[*queue.replicas.front()?], queue.progress.offset))
    }

    /// Records the hashes of a step, or that the replica is unavailable.
    fn record(&mut self, disk: DiskIx, hashes: Option<&[BlockHash]>) {
        let Some(DiskQueue { replicas, progress, is_stalled }) = self.disks.get_mut(&disk) else { return };
        *is_stalled = false;
        if let Some(hashes) = hashes {
            progress.content = progress.content.extended(progress.offset / BLOCK_SIZE, hashes);
            progress.is_corrupt |= hashes.contains(&BlockHash::UNKNOWN);
            progress.offset += IO_MAX;
            if hashes.len() as u64 == STEP_BLOCKS {
                return;
            }
        }
        let Progress { content, is_corrupt, .. } = std::mem::take(progress);
        if let Some(at) = replicas.pop_front() {
            self.results[at] =
                hashes.map_or(ReplicaHash::Unavailable, |_| ReplicaHash::Hashed { content, is_corrupt });
        }
    }
}

impl Core {
    pub(crate) fn hash_replicas(
        &mut self,
        now: Micros,
        call: CallToken,
        request: HashReplicas,
    ) -> Result<(), Status> {
        self.node.obey(request.term)?;
        if request.chunks.len() > COMMAND_BATCH {
            return Err(Status::TooLarge);
        }
        let (mut disks, mut results) = (BTreeMap::<DiskIx, DiskQueue>::new(), Vec::new());
        for (at, (chunk, version)) in request.chunks.iter().enumerate() {
            let replica = self.replicas.get(chunk).filter(|replica| check_serving(replica, *version).is_ok());
            results.push(match replica {
                None => ReplicaHash::Unavailable,
                Some(replica) if !replica.has_file => {
                    ReplicaHash::Hashed { content: ContentHash::default(), is_corrupt: false }
                }
                Some(replica) => {
                    disks.entry(replica.disk).or_default().replicas.push_back(at);
                    ReplicaHash::Postponed
                }
            });
        }
        let used: Vec<DiskIx> = disks.keys().copied().collect();
        let job = self.hash_jobs.add(HashJob { call, request, until: now.plus_ms(JOB_MS), results, disks });
        used.into_iter().for_each(|disk| self.hash_next(now, job, disk));
        self.drop_stalled_disks(now, job);
        Ok(())
    }

    /// Reports the replicas on stalled disks as unavailable, and schedules the next check.
    pub(crate) fn drop_stalled_disks(&mut self, now: Micros, id: JobId) {
        let Some(HashJob { disks, results, .. }) = self.hash_jobs.get_mut(id) else { return };
        for (_, queue) in disks.extract_if(.., |_, queue| std::mem::replace(&mut queue.is_stalled, true)) {
            queue.replicas.into_iter().for_each(|at| results[at] = ReplicaHash::Unavailable);
        }
        self.timers.add(now.plus_ms(STALL_MS), Timer::HashStall { job: id });
        self.complete_hashing(id);
    }

    /// Starts a disk's next step, or ends its part of the job.
    pub(crate) fn hash_next(&mut self, now: Micros, id: JobId, disk: DiskIx) {
        let Some(job) = self.hash_jobs.get_mut(id) else { return };
        let continues = |offset: u32| (offset > 0 || now < job.until) && !self.node.is_stopped();
        match job.current(disk).filter(|(_, offset)| continues(*offset)) {
            Some(((chunk, _), offset)) => {
                let op = DiskOp::Hash { chunk, range: Range { offset, len: IO_MAX }, past_cache: true };
                // The replica may have moved since the job began.
                let on = self.replicas.get(&chunk).map_or(disk, |replica| replica.disk);
                self.work.disk_as(true, on, DiskWork::Hash { job: id, disk }, op);
            }
            None => {
                job.disks.remove(&disk);
                self.complete_hashing(id);
            }
        }
    }

    pub(crate) fn hashed(&mut self, now: Micros, id: JobId, disk: DiskIx, done: &DiskDone) {
        let Some(job) = self.hash_jobs.get_mut(id) else { return };
        let Some(((chunk, version), _)) = job.current(disk) else { return };
        let replica = self.replicas.get(&chunk);
        let serves = replica.is_some_and(|replica| replica.version == version && may_scrub(&replica));
        let hashes = match done {
            DiskDone::Hashes(hashes) if serves => Some(hashes.as_slice()),
            _ => None,
        };
        job.record(disk, hashes);
        let hashes = hashes.unwrap_or_default();
        if job.request.paced {
            let pause_ms = (PAUSE_MS * hashes.len() as u64).div_ceil(STEP_BLOCKS);
            self.timers.add(now.plus_ms(pause_ms), Timer::Hash { job: id, disk });
        } else {
            self.hash_next(now, id, disk);
        }
        if hashes.contains(&BlockHash::UNKNOWN) {
            self.recheck(now, chunk);
        }
    }

    fn complete_hashing(&mut self, id: JobId) {
        if let Some(HashJob { call, results, .. }) = self.hash_jobs.remove_if(id, |job| job.disks.is_empty())
        {
            self.work.reply(call, Reply::Hashes(ReplicaHashes { results }));
        }
    }
}
