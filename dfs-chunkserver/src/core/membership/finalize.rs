//! CLOSE: finalizes an idle chunk.
//!
//! After the reply, no write of the named write epoch (`OpenNum`) is accepted. All earlier writes are on disk, and the
//! header holds their digest. The master finalizes only idle chunks, so a chunk with work in flight is refused instead
//! of awaited.

use std::collections::BTreeMap;

use dfs_proto::checksum::{Digest, digest_of};
use dfs_proto::control::{COMMAND_BATCH, Close, CloseAnswer, CloseChunk, Closed};
use dfs_proto::ids::{ChunkId, ChunkVersion, OpenNum, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Reply};
use crate::core::replica::check_serving;
use crate::core::replica::primary_state::PrimaryState;
use crate::core::replica::seq_window::SeqWindow;
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;
use crate::store::{Contents, ToFinalize};

/// The next step of a chunk's finalization.
enum Step {
    Done(CloseAnswer),
    Disk(DiskIx),
}

#[derive(Debug)]
pub(super) struct FinalizeJob {
    call: CallToken,
    chunks: Vec<FinalizePart>,
}

/// One chunk of a [`FinalizeJob`].
#[derive(Debug)]
struct FinalizePart {
    chunk: ChunkId,
    version: ChunkVersion,
    open_num: OpenNum,
    seq: Seq,
    /// `None` while the disk operation is in flight.
    result: Option<CloseAnswer>,
}

impl Core {
    pub(crate) fn finalize(&mut self, now: Micros, call: CallToken, body: &Close) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        if body.chunks.len() > COMMAND_BATCH {
            return Err(Status::TooLarge);
        }
        let mut chunks = Vec::with_capacity(body.chunks.len());
        let mut work: BTreeMap<DiskIx, Vec<ToFinalize>> = BTreeMap::new();
        for request in &body.chunks {
            let CloseChunk { chunk, version, open_num, seq: _, note: _, anew: _ } = *request;
            let step =
                self.finalize_chunk(request).unwrap_or_else(|why| Step::Done(CloseAnswer::Refused(why)));
            let seq = self.replicas.get(&chunk).map(|replica| replica.applied.highest()).unwrap_or_default();
            let result = match step {
                Step::Done(result) => Some(result),
                Step::Disk(disk) => {
                    let note = request.note.clone();
                    work.entry(disk).or_default().push(ToFinalize { chunk, open_num, seq, note });
                    None
                }
            };
            chunks.push(FinalizePart { chunk, version, open_num, seq, result });
        }
        let job = self.membership.finalize_jobs.add(FinalizeJob { call, chunks });
        for (disk, items) in work {
            let chunks = items.iter().map(|item| item.chunk).collect();
            self.work.disk(disk, DiskWork::Finalize { job, chunks }, DiskOp::Finalize { chunks: items });
        }
        self.complete_finalize(job);
        Ok(())
    }

    /// Refuses all further writes of the write epoch, and starts the finalization.
    fn finalize_chunk(&mut self, request: &CloseChunk) -> Result<Step, Status> {
        let is_damaged = self.awaits_block_repair(request.chunk);
        let writable = self.check_writable(request.chunk);
        let term = self.node.term();
        let replica = self.replicas.get_mut(&request.chunk).ok_or(Status::NoChunk)?;
        check_serving(replica, request.version)?;
        if request.open_num < replica.open_num {
            return Err(Status::Stale);
        }
        let has_work = |primary: &PrimaryState| primary.has_writes() || !primary.backfills.is_empty();
        let busy = is_damaged || replica.disk_ops > 0 || !replica.applying.is_empty();
        if busy || replica.primary.as_deref().is_some_and(has_work) {
            log::debug!(
                "cannot finalize chunk {}: {} disk operations and {} forwards in flight, corrupt: {is_damaged}",
                request.chunk,
                replica.disk_ops,
                replica.applying.len()
            );
            return Err(Status::Recovering);
        }
        // Sequence numbers that were assigned but applied nowhere count too, because a member backfilled since then has
        // them.
        let last =
            replica.primary.as_ref().map_or(Seq(0), |primary| primary.last).max(replica.applied.highest());
        let seq = request.seq.unwrap_or(last);
        if seq < last {
            return Err(Status::Stale);
        }
        replica.applied = SeqWindow::starting_at(seq);
        replica.commit(seq);
        replica.finalized_in = term;
        if request.open_num == replica.open_num
            && !request.anew
            && let Some(digest) = replica.digest
        {
            replica.finalized = true;
            return Ok(Step::Done(CloseAnswer::Closed { digest, seq, blocks: None, extent: None }));
        }
        // Writing the finalized header to a read-only disk would fail a replica that is still readable.
        writable?;
        if request.open_num != replica.open_num {
            // Within the same epoch the digest stays valid even if this attempt fails, and clones may rely on it.
            replica.digest = None;
        }
        replica.open_num = request.open_num;
        if !replica.has_file {
            // The chunk was never written, or a power cut on every member lost all of it. There is nothing to persist.
            let digest = digest_of(&[]).0;
            (replica.finalized, replica.digest) = (true, Some(digest));
            return Ok(Step::Done(CloseAnswer::Closed { digest, seq, blocks: None, extent: None }));
        }
        replica.finalized = true;
        // A fence waits for this operation, so that its header cannot overwrite a later one.
        replica.disk_ops += 1;
        Ok(Step::Disk(replica.disk))
    }

    pub(crate) fn finalized_on_disk(&mut self, job: JobId, chunks: &[ChunkId], done: &DiskDone) {
        for (at, &chunk) in chunks.iter().enumerate() {
            let result = match done {
                DiskDone::Finalized(results) => results.get(at).copied().unwrap_or(Err(DiskFault::Io)),
                DiskDone::Failed(fault) => Err(*fault),
                _ => Err(DiskFault::Io),
            };
            self.replicas.finish_disk_op(chunk);
            let reply = match result {
                Ok(held) => self.record_finalized(job, chunk, held),
                // The replica stays unfinalized on disk, and the master retries.
                Err(DiskFault::NoSpace) => CloseAnswer::Refused(Status::NoSpace),
                Err(fault) => {
                    self.fail_replica(chunk, fault);
                    CloseAnswer::Refused(fault.status())
                }
            };
            let parts = self.membership.finalize_jobs.awaiting(job).chunks.iter_mut();
            parts.filter(|part| part.chunk == chunk).for_each(|part| part.result = Some(reply));
            self.drained(chunk);
        }
        self.complete_finalize(job);
    }

    /// Records the digest and returns the reply, unless the chunk has changed meanwhile.
    fn record_finalized(&mut self, job: JobId, chunk: ChunkId, held: Option<Contents>) -> CloseAnswer {
        let mut parts = self.membership.finalize_jobs.awaiting(job).chunks.iter();
        let part = parts.find(|part| part.chunk == chunk).expect("the job has started this finalization");
        let Some(Contents { digest: Digest(digest), blocks, extent }) = held else {
            return CloseAnswer::Refused(Status::Recovering);
        };
        let (version, open_num, seq) = (part.version, part.open_num, part.seq);
        match self.replicas.get_mut(&chunk) {
            Some(replica)
                if check_serving(replica, version).is_ok()
                    && replica.finalized
                    && replica.open_num == open_num
                    && replica.applied.highest() == seq =>
            {
                replica.digest = Some(digest);
                CloseAnswer::Closed { digest, seq, blocks: Some(blocks), extent: Some(extent) }
            }
            Some(_) | None => CloseAnswer::Refused(Status::Recovering),
        }
    }

    fn complete_finalize(&mut self, job: JobId) {
        let is_done = |job: &FinalizeJob| job.chunks.iter().all(|part| part.result.is_some());
        if let Some(pending) = self.membership.finalize_jobs.finish_if(job, is_done) {
            let answers = pending.chunks.into_iter().filter_map(|part| part.result).collect();
            self.work.reply(pending.call, Reply::Closed(Closed { answers }));
        }
    }
}
