//! CLOSE: finalizes an idle chunk.
//!
//! After the reply, no write of the named write epoch (`OpenNum`) is accepted. All earlier writes are on disk, and the
//! header holds their digest. The master finalizes only idle chunks, so a chunk with work in flight is refused instead
//! of awaited.

use std::collections::BTreeMap;

use dfs_proto::checksum::digest_of;
use dfs_proto::control::{COMMAND_BATCH, Close, CloseAnswer, CloseChunk, Closed};
use dfs_proto::ids::{ChunkId, ChunkVersion, OpenNum, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{
    CallToken, CloseItem, DiskDone, DiskFault, DiskIx, DiskOp, Effect, Reply, answer, refuse,
};
use crate::core::replica::check_standing;
use crate::core::replica::primary_state::Lead;
use crate::core::replica::seq_window::SeqWindow;
use crate::core::work::DiskWork;
use crate::core::work::jobs::JobId;

/// The next step of a chunk's finalization.
enum Step {
    Done(CloseAnswer),
    Disk(DiskIx),
}

#[derive(Debug)]
pub(super) struct CloseJob {
    call: CallToken,
    chunks: Vec<ClosePart>,
}

/// One chunk of a [`CloseJob`].
#[derive(Debug)]
struct ClosePart {
    chunk: ChunkId,
    version: ChunkVersion,
    open_num: OpenNum,
    seq: Seq,
    /// `None` while the disk operation is in flight.
    answer: Option<CloseAnswer>,
}

impl Core {
    pub(crate) fn close(&mut self, now: Micros, call: CallToken, body: &Close, out: &mut Vec<Effect>) {
        if let Err(status) = self.node.obey_while_serving(now, body.term) {
            return refuse(call, status, out);
        }
        if body.chunks.len() > COMMAND_BATCH {
            return refuse(call, Status::TooLarge, out);
        }
        let mut chunks = Vec::with_capacity(body.chunks.len());
        let mut work: BTreeMap<DiskIx, Vec<CloseItem>> = BTreeMap::new();
        for asked in &body.chunks {
            let CloseChunk { chunk, version, open_num, seq: _, note: _, anew: _ } = *asked;
            let step = self.close_chunk(asked).unwrap_or_else(|why| Step::Done(CloseAnswer::Refused(why)));
            let seq = self.replicas.get(&chunk).map(|replica| replica.applied.highest()).unwrap_or_default();
            let answer = match step {
                Step::Done(answer) => Some(answer),
                Step::Disk(disk) => {
                    work.entry(disk).or_default().push(CloseItem {
                        chunk,
                        open_num,
                        seq,
                        note: asked.note.clone(),
                    });
                    None
                }
            };
            chunks.push(ClosePart { chunk, version, open_num, seq, answer });
        }
        let job = self.membership.close_jobs.add(CloseJob { call, chunks });
        for (disk, items) in work {
            let chunks = items.iter().map(|item| item.chunk).collect();
            self.work.disk(disk, DiskWork::Close { job, chunks }, DiskOp::Close { chunks: items }, out);
        }
        self.settle_close(job, out);
    }

    /// Refuses all further writes of the write epoch, and starts the finalization.
    fn close_chunk(&mut self, asked: &CloseChunk) -> Result<Step, Status> {
        let hurt = self.awaits_block_repair(asked.chunk);
        let writable = self.check_writable(asked.chunk);
        let term = self.node.term();
        let replica = self.replicas.get_mut(&asked.chunk).ok_or(Status::NoChunk)?;
        check_standing(replica, asked.version)?;
        if asked.open_num < replica.open_num {
            return Err(Status::Stale);
        }
        let led = |lead: &Lead| !lead.flights.is_empty() || !lead.queue.is_empty() || !lead.fills.is_empty();
        let busy = hurt || replica.disk_ops > 0 || !replica.applying.is_empty();
        if busy || replica.lead.as_deref().is_some_and(led) {
            log::debug!(
                "cannot finalize chunk {}: {} disk operations and {} forwards in flight, corrupt: {hurt}",
                asked.chunk,
                replica.disk_ops,
                replica.applying.len()
            );
            return Err(Status::Recovering);
        }
        // Sequence numbers that were assigned but applied nowhere count too, because a member backfilled since then has
        // them.
        let last = replica.lead.as_ref().map_or(Seq(0), |lead| lead.last).max(replica.applied.highest());
        let seq = asked.seq.unwrap_or(last);
        if seq < last {
            return Err(Status::Stale);
        }
        replica.applied = SeqWindow::starting_at(seq);
        replica.commit(seq);
        replica.closed_in = term;
        if asked.open_num == replica.open_num
            && !asked.anew
            && let Some(digest) = replica.digest
        {
            replica.closed = true;
            return Ok(Step::Done(CloseAnswer::Closed { digest, seq, blocks: None }));
        }
        // Writing the finalized header to a read-only disk would fail a replica that is still readable.
        writable?;
        if asked.open_num != replica.open_num {
            // Within the same epoch the digest stays valid even if this attempt fails, and clones may rely on it.
            replica.digest = None;
        }
        replica.open_num = asked.open_num;
        if !replica.made {
            // A power cut on every member lost all of its data before a sync, so there is nothing to persist.
            let digest = digest_of(&[]).0;
            (replica.closed, replica.digest) = (true, Some(digest));
            return Ok(Step::Done(CloseAnswer::Closed { digest, seq, blocks: None }));
        }
        replica.closed = true;
        // A fence waits for this operation, so that its header cannot overwrite a later one.
        replica.disk_ops += 1;
        Ok(Step::Disk(replica.disk))
    }

    pub(crate) fn closed_on_disk(
        &mut self,
        job: JobId,
        chunks: &[ChunkId],
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        for (at, &chunk) in chunks.iter().enumerate() {
            let result = match done {
                DiskDone::Closed(results) => results.get(at).copied().unwrap_or(Err(DiskFault::Io)),
                DiskDone::Failed(fault) => Err(*fault),
                _ => Err(DiskFault::Io),
            };
            self.replicas.disk_op_over(chunk);
            let reply = match result {
                Ok(held) => self.close_ended(job, chunk, held),
                // The replica stays unfinalized on disk, and the master retries.
                Err(DiskFault::NoSpace) => CloseAnswer::Refused(Status::NoSpace),
                Err(fault) => {
                    self.fail_replica(chunk, fault, out);
                    CloseAnswer::Refused(fault.status())
                }
            };
            if let Some(close) = self.membership.close_jobs.get_mut(job) {
                for part in close.chunks.iter_mut().filter(|part| part.chunk == chunk) {
                    part.answer = Some(reply);
                }
            }
            self.drained(chunk, out);
        }
        self.settle_close(job, out);
    }

    /// Records the digest and returns the reply, unless the chunk has changed meanwhile.
    fn close_ended(&mut self, job: JobId, chunk: ChunkId, held: Option<(u128, u32)>) -> CloseAnswer {
        let part = self
            .membership
            .close_jobs
            .get_mut(job)
            .and_then(|close| close.chunks.iter().find(|part| part.chunk == chunk));
        let (Some(part), Some((digest, blocks))) = (part, held) else {
            return CloseAnswer::Refused(Status::Recovering);
        };
        let (version, open_num, seq) = (part.version, part.open_num, part.seq);
        match self.replicas.get_mut(&chunk) {
            Some(replica)
                if check_standing(replica, version).is_ok()
                    && replica.closed
                    && replica.open_num == open_num
                    && replica.applied.highest() == seq =>
            {
                replica.digest = Some(digest);
                CloseAnswer::Closed { digest, seq, blocks: Some(blocks) }
            }
            Some(_) | None => CloseAnswer::Refused(Status::Recovering),
        }
    }

    fn settle_close(&mut self, job: JobId, out: &mut Vec<Effect>) {
        if self
            .membership
            .close_jobs
            .get_mut(job)
            .is_none_or(|close| close.chunks.iter().any(|part| part.answer.is_none()))
        {
            return;
        }
        if let Some(close) = self.membership.close_jobs.remove(job) {
            let answers = close.chunks.into_iter().filter_map(|part| part.answer).collect();
            answer(close.call, Reply::Closed(Closed { answers }), out);
        }
    }
}
