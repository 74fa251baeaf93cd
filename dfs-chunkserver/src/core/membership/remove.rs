//! Deletes replicas. DELETE is the only way to remove one (D1, I17).
//!
//! Also deletes stale files that a newer replica on another disk has replaced.

use std::collections::BTreeSet;

use dfs_proto::control::{Delete, DeleteChunk};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, Effect, Reply, answer, refuse};
use crate::core::replica::Standing;
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;

/// Most removals remembered, about 50 MiB. Further deletions must wait.
const DEPARTED_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct DeleteJob {
    call: CallToken,
    results: Vec<(ChunkId, Status)>,
    waits: BTreeSet<ChunkId>,
}

impl Core {
    pub(crate) fn delete(&mut self, now: Micros, call: CallToken, body: &Delete, out: &mut Vec<Effect>) {
        let allowed = self.node.obey(body.term).and(if self.node.is_stopped() {
            Err(Status::NotServing)
        } else {
            Ok(())
        });
        if let Err(status) = allowed {
            return refuse(call, status, out);
        }
        let mut results = Vec::with_capacity(body.chunks.len());
        let mut goes = Vec::new();
        for asked in &body.chunks {
            let judged = self.may_delete(asked, body.checkpoint);
            results.push((asked.chunk, judged.err().unwrap_or(Status::Ok)));
            if judged == Ok(true) {
                goes.push((asked.chunk, asked.surplus));
            }
        }
        let waits: BTreeSet<ChunkId> = goes.iter().map(|(chunk, _)| *chunk).collect();
        let job = self.membership.delete_jobs.add(DeleteJob { call, results, waits });
        for (chunk, at_once) in goes {
            self.replicas.step_down(chunk, Status::NoChunk, out);
            self.replicas.clear_fence(chunk);
            self.heat.forget(chunk);
            self.faults.replica_deleted(chunk);
            self.damage.forget(chunk);
            self.replicas.forget_sessions(chunk);
            if let Some(replica) = self.replicas.remove(now, chunk) {
                let op = DiskOp::Trash { chunk, at_once };
                self.work.disk(replica.disk, DiskWork::Trash { job, chunk }, op, out);
                self.trash_older(chunk, at_once, out);
            }
        }
        self.settle_delete(job, out);
    }

    /// Deletes the chunk's stale files on other disks, when its replica is deleted or has replaced them.
    pub(super) fn trash_older(&mut self, chunk: ChunkId, at_once: bool, out: &mut Vec<Effect>) {
        for disk in self.replicas.take_older(chunk) {
            self.work.disk(disk, DiskWork::Nothing, DiskOp::Trash { chunk, at_once }, out);
        }
    }

    /// Returns whether there is a replica to delete. Fails if the replica must not be deleted.
    fn may_delete(&self, asked: &DeleteChunk, checkpoint: LogIndex) -> Result<bool, Status> {
        if asked.tombstone > checkpoint {
            return Err(Status::Invalid);
        }
        let Some(replica) = self.replicas.get(&asked.chunk) else { return Ok(false) };
        // The remains of an interrupted backfill carry the configuration that they were to follow, but were never a
        // member of it.
        let broken_off = replica.learner && replica.standing != Standing::Learner;
        let config = ConfigNum(replica.config.0.saturating_sub(u32::from(broken_off)));
        match asked.up_to {
            Some(up_to) if (replica.version, config) > up_to => Err(Status::WrongChunkVersion),
            Some(_) | None if replica.disk_ops > 0 || self.replicas.removed().len() >= DEPARTED_MAX => {
                Err(Status::Busy)
            }
            Some(_) | None => Ok(true),
        }
    }

    pub(crate) fn trashed(&mut self, job: JobId, chunk: ChunkId, done: &DiskDone, out: &mut Vec<Effect>) {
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
        self.settle_delete(job, out);
    }

    fn settle_delete(&mut self, job: JobId, out: &mut Vec<Effect>) {
        if self.membership.delete_jobs.get_mut(job).is_none_or(|delete| !delete.waits.is_empty()) {
            return;
        }
        if let Some(delete) = self.membership.delete_jobs.remove(job) {
            let results = delete.results.into_iter().map(|(_, status)| status).collect();
            answer(delete.call, Reply::Deleted(results), out);
        }
    }
}
