//! Routes a FORWARD by its kind to replication, backfill or block repair.

use bytes::Bytes;
use dfs_proto::chunk::{ForwardKind, ForwardMeta};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, Effect, refuse};
use crate::core::work::Pulled;

impl Core {
    pub(super) fn forward(
        &mut self,
        now: Micros,
        call: CallToken,
        meta: ForwardMeta,
        payload: Bytes,
        durable: bool,
        out: &mut Vec<Effect>,
    ) {
        if meta.to != self.node.boot() || self.node.is_stopped() {
            return refuse(call, Status::NotServing, out);
        }
        if self.begins_learner(&meta) {
            return self.begin_learner(call, &meta, out);
        }
        if let Err(status) = self.admit_forward(&meta) {
            return self.refuse_write(now, call, meta.chunk, status, out);
        }
        match meta.kind {
            ForwardKind::Fill => self.take_backfill_piece(call, meta, payload, out),
            ForwardKind::Compare => self.take_compare(call, meta, out),
            ForwardKind::Pull => self.take_pull(call, &meta, out),
            ForwardKind::Fetch => self.take_fetch(call, &meta, out),
            ForwardKind::Mend => self.take_repair(call, meta, payload, out),
            ForwardKind::Write | ForwardKind::Zero | ForwardKind::Punch => {
                self.take_forward(now, call, meta, payload, durable, out)
            }
        }
    }

    /// Completes the write of a pulled piece, and replays the forwarded writes that waited for it, in order.
    pub(super) fn pulled_on_disk(
        &mut self,
        now: Micros,
        pulled: Pulled,
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        let Some(held) = self.record_pulled(pulled, done, out) else { return };
        for (call, meta, payload) in held {
            self.forward(now, call, meta, payload, false, out);
        }
        self.continue_pull(pulled, out);
    }
}
