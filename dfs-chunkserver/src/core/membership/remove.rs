//! Deletes replicas. DELETE is the only way to remove one (D1, I17).
//!
//! Also deletes stale files that a newer replica on another disk has replaced.

use std::collections::BTreeSet;

use dfs_proto::contents::BlockSet;
use dfs_proto::control::{Delete, DeleteChunk};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, Reply};
use crate::core::replica::MemberState;
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;

/// Most removals remembered, about 50 MiB. Further deletions must wait.
const REMOVED_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct DeleteJob {
    call: CallToken,
    results: Vec<(ChunkId, Status)>,
    waits: BTreeSet<ChunkId>,
}

impl Core {
    pub(crate) fn delete(&mut self, now: Micros, call: CallToken, body: &Delete) -> Result<(), Status> {
        self.node.obey_while_running(body.term)?;
        let mut results = Vec::with_capacity(body.chunks.len());
        let mut to_delete = Vec::new();
        for request in &body.chunks {
            let decision = self.may_delete(request, body.checkpoint);
            results.push((request.chunk, decision.err().unwrap_or(Status::Ok)));
            if decision == Ok(true) {
                to_delete.push((request.chunk, request.surplus));
            }
        }
        let waits: BTreeSet<ChunkId> = to_delete.iter().map(|(chunk, _)| *chunk).collect();
        let job = self.membership.delete_jobs.add(DeleteJob { call, results, waits });
        for (chunk, at_once) in to_delete {
            self.step_down(chunk, Status::NoChunk);
            self.replicas.clear_fence(chunk);
            self.heat.remove(chunk);
            self.restrictions.set_disputed(chunk, &BlockSet::default());
            self.faults.replica_deleted(chunk);
            self.damage.remove(chunk);
            self.replicas.unindex_sessions(chunk);
            if let Some(replica) = self.replicas.remove(now, chunk) {
                let op = DiskOp::Trash { chunk, at_once };
                self.work.disk(replica.disk, DiskWork::Trash { job, chunk }, op);
                self.trash_older(chunk, at_once);
            }
        }
        self.complete_delete(job);
        Ok(())
    }

    /// Deletes the chunk's stale files on other disks, when its replica is deleted or has replaced them.
    pub(super) fn trash_older(&mut self, chunk: ChunkId, at_once: bool) {
        for disk in self.replicas.take_older(chunk) {
            self.work.disk(disk, DiskWork::Nothing, DiskOp::Trash { chunk, at_once });
        }
    }

    /// Returns whether there is a replica to delete. Fails if the replica must not be deleted.
    fn may_delete(&self, request: &DeleteChunk, checkpoint: LogIndex) -> Result<bool, Status> {
        if request.tombstone > checkpoint {
            return Err(Status::Invalid);
        }
        let Some(replica) = self.replicas.get(&request.chunk) else { return Ok(false) };
        // The remains of an interrupted backfill carry the configuration that they were to follow, but were never a
        // member of it.
        let is_interrupted = replica.learner && replica.state != MemberState::Learner;
        let config = ConfigNum(replica.config.0.saturating_sub(u32::from(is_interrupted)));
        match request.up_to {
            Some(up_to) if (replica.version, config) > up_to => Err(Status::WrongChunkVersion),
            Some(_) | None if replica.disk_ops > 0 || self.replicas.removed().len() >= REMOVED_MAX => {
                Err(Status::Busy)
            }
            Some(_) | None => Ok(true),
        }
    }

    pub(crate) fn trashed(&mut self, job: JobId, chunk: ChunkId, done: &DiskDone) {
        self.replicas.file_deleted(chunk);
        if let Some(delete) = self.membership.delete_jobs.get_mut(job) {
            delete.waits.remove(&chunk);
            if let DiskDone::Failed(fault) = done
                && *fault != DiskFault::Missing
            {
                let failed = delete.results.iter_mut().filter(|result| result.0 == chunk);
                failed.for_each(|result| result.1 = fault.status());
            }
        }
        self.complete_delete(job);
    }

    fn complete_delete(&mut self, job: JobId) {
        if let Some(delete) = self.membership.delete_jobs.remove_if(job, |delete| delete.waits.is_empty()) {
            let results = delete.results.into_iter().map(|(_, status)| status).collect();
            self.work.reply(delete.call, Reply::Deleted(results));
        }
    }
}
