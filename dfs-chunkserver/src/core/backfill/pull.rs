//! Fetches a learner's missing blocks from all members in parallel, with enough fetches in flight to keep their links
//! busy.
//!
//! Only blocks that match the primary's checksums are stored. Writes continue meanwhile. A block that a write touches
//! is left to the primary, and a write that overlaps a pulled piece on its way to the disk waits for it.

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta};
use dfs_proto::ids::ChunkId;
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, PeerReply, Reply};
use crate::core::replica::pull::{Fetched, LearnerState, NextFetch};
use crate::core::replica::{MemberState, base_forward};
use crate::core::work::{DiskWork, Forwarded, PeerWork, Pulled};

impl Core {
    /// Starts a pull that the primary has requested.
    pub(crate) fn take_pull(&mut self, call: CallToken, meta: &ForwardMeta) -> Result<(), Status> {
        let chunk = meta.chunk;
        let me = self.node.me();
        let id = self.work.number();

        let replica = self.replicas.get_mut(&chunk).ok_or(Status::NoChunk)?;
        let is_learner = replica.state == MemberState::Learner;
        let learner_state = replica.learner_state.as_mut().filter(|_| is_learner).ok_or(Status::WrongRole)?;
        let is_aligned = |n: u32| n.is_multiple_of(BLOCK_SIZE);
        if !meta.ranges.iter().all(|range| is_aligned(range.offset) && is_aligned(range.len)) {
            return Err(Status::Invalid);
        }
        learner_state.add_pull(id, call, meta, me, self.node.chunk_size());
        self.send_fetches(chunk);
        Ok(())
    }

    /// Sends fetches until the queue is empty or the sources' windows are full.
    fn send_fetches(&mut self, chunk: ChunkId) {
        let mut abandoned = Vec::new();
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let meta = base_forward(replica, None);
        let Some(learner_state) = replica.learner_state.as_mut() else { return };
        while let Some(next) = learner_state.next_fetch() {
            match next {
                NextFetch::From(source, pulled) => {
                    let meta =
                        ForwardMeta { kind: ForwardKind::Fetch, ranges: vec![pulled.range], ..meta.clone() };
                    self.work.forward(source, PeerWork::Pull(pulled), meta, Bytes::new());
                }
                NextFetch::Abandon(piece) => abandoned.push(piece),
            }
        }
        for piece in abandoned {
            self.finish_piece(chunk, piece.pull);
        }
    }

    /// Handles a source's reply to a fetch, or its timeout.
    pub(crate) fn pull_replied(&mut self, pulled: Pulled, reply: PeerReply) {
        let chunk = pulled.chunk;
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let Some(learner_state) = replica.learner_state.as_mut() else { return };
        match learner_state.record_fetch(pulled, reply) {
            Fetched::Stale => return,
            Fetched::Requeued => {}
            Fetched::Write { ranges, crcs, payload } => {
                replica.disk_ops += 1;
                self.disks.charge(replica.disk, &payload);
                let create = (!replica.has_file).then(|| replica.header());
                let op = DiskOp::Write { chunk, create, ranges, crcs, payload };
                let disk = replica.disk;
                self.work.disk_as(self.is_idle_backfill(chunk), disk, DiskWork::Pulled(pulled), op);
            }
        }
        self.send_fetches(chunk);
    }

    /// Records the disk's result for a pulled piece. Returns the held writes, or `None` if the pull has ended. The
    /// caller must replay those writes and then call [`Core::continue_pull`].
    pub(crate) fn record_pulled(&mut self, pulled: Pulled, done: &DiskDone) -> Option<Vec<Forwarded>> {
        let chunk = pulled.chunk;
        let replica = self.replicas.get_mut(&chunk)?;
        if !replica.learner_state.as_mut()?.finish_write(pulled, !matches!(done, DiskDone::Failed(_))) {
            return None;
        }
        match done {
            // The primary sends the missing blocks, and gets the error then.
            DiskDone::Failed(DiskFault::BadChecksum | DiskFault::NoSpace) => {}
            DiskDone::Failed(fault) => self.fail_replica(chunk, *fault),
            _ => replica.has_file = true,
        }
        Some(self.replicas.learner_state(chunk).map(LearnerState::take_held).unwrap_or_default())
    }

    /// Finishes or retries a piece after its disk write, and sends further fetches.
    pub(crate) fn continue_pull(&mut self, pulled: Pulled) {
        let chunk = pulled.chunk;
        let state = self.replicas.learner_state(chunk);
        if !state.is_some_and(|state| state.requeue_if_incomplete(pulled)) {
            self.finish_piece(chunk, pulled.pull);
        }
        self.send_fetches(chunk);
    }

    fn finish_piece(&mut self, chunk: ChunkId, pull: u64) {
        let state = self.replicas.learner_state(chunk);
        if let Some((call, bits)) = state.and_then(|state| state.finish_piece(pull)) {
            self.work.reply(call, Reply::Compared(bits));
        }
    }
}
