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
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, Effect, PeerReply, Reply, refuse, send_reply};
use crate::core::replica::pull::{Fetched, LearnerState, NextFetch};
use crate::core::replica::{MemberState, base_forward};
use crate::core::work::{DiskWork, PeerWork, Pulled};

impl Core {
    /// Starts a pull that the primary has requested.
    pub(crate) fn take_pull(&mut self, call: CallToken, meta: &ForwardMeta, out: &mut Vec<Effect>) {
        let chunk = meta.chunk;
        let me = self.node.me();
        let id = self.work.number();

        let Some(replica) = self.replicas.get_mut(&chunk) else {
            return refuse(call, Status::NoChunk, out);
        };
        let learner = replica.state == MemberState::Learner;
        let Some(learner_state) = replica.learner_state.as_mut().filter(|_| learner) else {
            return refuse(call, Status::WrongRole, out);
        };
        let is_aligned = |n: u32| n.is_multiple_of(BLOCK_SIZE);
        if !meta.ranges.iter().all(|range| is_aligned(range.offset) && is_aligned(range.len)) {
            return refuse(call, Status::Invalid, out);
        }
        learner_state.add_pull(id, call, meta, me, self.node.chunk_size());
        self.send_fetches(chunk, out);
    }

    /// Sends fetches until the queue is empty or the sources' windows are full.
    fn send_fetches(&mut self, chunk: ChunkId, out: &mut Vec<Effect>) {
        let mut abandoned = Vec::new();
        let Some(replica) = self.replicas.get_mut(&chunk) else { return };
        let meta = base_forward(replica, None);
        let Some(learner_state) = replica.learner_state.as_mut() else { return };
        while let Some(next) = learner_state.next_fetch() {
            match next {
                NextFetch::From(source, pulled) => {
                    let meta =
                        ForwardMeta { kind: ForwardKind::Fetch, ranges: vec![pulled.range], ..meta.clone() };
                    self.work.forward(source, PeerWork::Pull(pulled), meta, Bytes::new(), out);
                }
                NextFetch::Abandon(piece) => abandoned.push(piece),
            }
        }
        for piece in abandoned {
            self.finish_piece(chunk, piece.pull, out);
        }
    }

    /// Handles a source's reply to a fetch, or its timeout.
    pub(crate) fn pull_replied(&mut self, pulled: Pulled, reply: PeerReply, out: &mut Vec<Effect>) {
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
                self.work.disk_as(self.is_idle_backfill(chunk), disk, DiskWork::Pulled(pulled), op, out);
            }
        }
        self.send_fetches(chunk, out);
    }

    /// Records the disk's result for a pulled piece. Returns the held writes, or `None` if the pull has ended. The
    /// caller must replay those writes and then call [`Core::continue_pull`].
    pub(crate) fn record_pulled(
        &mut self,
        pulled: Pulled,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) -> Option<Vec<(CallToken, ForwardMeta, Bytes)>> {
        let chunk = pulled.chunk;
        let replica = self.replicas.get_mut(&chunk)?;
        if !replica.learner_state.as_mut()?.finish_write(pulled, !matches!(done, DiskDone::Failed(_))) {
            return None;
        }
        match done {
            // The primary sends the missing blocks, and gets the error then.
            DiskDone::Failed(DiskFault::BadChecksum | DiskFault::NoSpace) => {}
            DiskDone::Failed(fault) => self.fail_replica(chunk, *fault, out),
            _ => replica.has_file = true,
        }
        Some(self.replicas.learner_state(chunk).map(LearnerState::take_held).unwrap_or_default())
    }

    /// Finishes or retries a piece after its disk write, and sends further fetches.
    pub(crate) fn continue_pull(&mut self, pulled: Pulled, out: &mut Vec<Effect>) {
        let chunk = pulled.chunk;
        if !self
            .replicas
            .learner_state(chunk)
            .is_some_and(|learner_state| learner_state.requeue_if_incomplete(pulled))
        {
            self.finish_piece(chunk, pulled.pull, out);
        }
        self.send_fetches(chunk, out);
    }

    fn finish_piece(&mut self, chunk: ChunkId, pull: u64, out: &mut Vec<Effect>) {
        if let Some((call, bits)) =
            self.replicas.learner_state(chunk).and_then(|learner_state| learner_state.finish_piece(pull))
        {
            send_reply(call, Reply::Compared(bits), out);
        }
    }
}
