//! ZERO: zeroes a chunk's tail for a truncation.
//!
//! The master sends it to the primary, which orders it like a write under a new size epoch. It is idempotent.

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, Range};
use dfs_proto::control::Zero;
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::primary::NewWrite;
use crate::core::io::{CallToken, DiskOp, Reply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::check_primary;
use crate::core::replica::primary_state::{IN_FLIGHT_MAX, PrimaryState, Truncation, Waiting};

impl Core {
    pub(crate) fn zero(&mut self, now: Micros, call: CallToken, body: &Zero) {
        if let Err(status) = self.admit_zero(now, body) {
            return self.refuse_write(now, call, body.chunk, status);
        }
        let len = self.node.chunk_size().saturating_sub(body.offset);
        let replica = self.replicas.get_mut(&body.chunk).expect("an admitted truncation has a replica");
        replica.reopen(body.open_num);
        let under_way = replica.primary.as_ref().is_some_and(|primary| {
            primary.in_flight.values().any(|write| write.meta.kind == ForwardKind::Zero)
        });
        if under_way && body.size_epoch <= replica.size_epoch {
            return self.work.refuse(call, Status::Recovering);
        }
        if body.size_epoch <= replica.applied_size_epoch() || len == 0 {
            return self.work.reply(call, Reply::Done);
        }
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        let blocks = Blocks::of(&[Range { offset: body.offset, len }]);
        let truncation = Truncation { call, offset: body.offset, size_epoch: body.size_epoch, blocks };
        if !primary.must_wait(&truncation.blocks) {
            self.begin_zero(body.chunk, truncation);
        } else if primary.queue.len() < IN_FLIGHT_MAX {
            primary.queue.push_back(Waiting::Zero(truncation));
        } else {
            self.work.refuse(call, Status::Overloaded);
        }
    }

    fn admit_zero(&mut self, now: Micros, body: &Zero) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get(&body.chunk).ok_or(Status::NoChunk)?;
        check_primary(&replica, me.server, body.version, body.config)?;
        let tail = Range { offset: body.offset, len: self.node.chunk_size().saturating_sub(body.offset) };
        self.restrictions.check_write(now, body.chunk, body.version, &[tail])?;
        self.check_writable(body.chunk)
    }

    /// Assigns the truncation its sequence number and sends it. From now on, writes of older size epochs are refused.
    pub(crate) fn begin_zero(&mut self, chunk: ChunkId, truncation: Truncation) {
        let Truncation { call, offset, size_epoch, blocks } = truncation;
        let chunk_size = self.node.chunk_size();
        let replica = self.replicas.get_mut(&chunk).expect("a truncation that can start has a replica");
        if size_epoch <= replica.applied_size_epoch() {
            // A duplicate of this truncation was ahead in the queue and has finished.
            return self.work.reply(call, Reply::Done);
        }
        let primary = replica.primary.as_mut().expect("only a primary orders truncations");
        if primary.backfills.iter().any(|backfill| !backfill.takes_writes()) {
            // The learner was sent the previous size epoch, and would miss this one.
            return self.work.refuse(call, Status::Recovering);
        }
        primary.last = Seq(primary.last.0 + 1);
        let seq = primary.last;
        replica.epoch_before_truncation = Some(replica.applied_size_epoch());
        replica.size_epoch = size_epoch;
        let range = Range { offset, len: chunk_size.saturating_sub(offset) };
        let meta = ForwardMeta { ranges: vec![range], ..replica.forward_meta(ForwardKind::Zero, seq) };
        let create = replica.due_header();
        let op = DiskOp::Zero { chunk, create, range, size_epoch };
        self.send_write(
            NewWrite { meta, payload: Bytes::new(), blocks, calls: vec![call], durable: false },
            op,
        );
    }
}
