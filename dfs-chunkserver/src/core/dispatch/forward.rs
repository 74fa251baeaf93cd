//! Routes a FORWARD by its kind to replication, backfill or block repair.

use dfs_proto::chunk::ForwardKind;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::DiskDone;
use crate::core::work::{Forwarded, Pulled};

impl Core {
    pub(super) fn forward(&mut self, now: Micros, forwarded: Forwarded, durable: bool) {
        let Forwarded { call, ref meta, .. } = forwarded;
        if meta.to != self.node.boot() || self.node.is_stopped() {
            return self.work.refuse(call, Status::NotServing);
        }
        if self.begins_learner(meta) {
            return self.serve(call, |core| core.begin_learner(call, meta));
        }
        if let Err(status) = self.admit_forward(meta) {
            return self.refuse_write(now, call, meta.chunk, status);
        }
        self.serve(call, |core| match forwarded.meta.kind {
            ForwardKind::Fill => core.take_fill(forwarded),
            ForwardKind::Compare => core.take_compare(call, forwarded.meta),
            ForwardKind::Pull => core.take_pull(call, &forwarded.meta),
            ForwardKind::Fetch => core.take_fetch(call, &forwarded.meta),
            ForwardKind::Mend => core.take_repair(forwarded),
            ForwardKind::Write | ForwardKind::Zero | ForwardKind::Punch => {
                core.take_forward(now, forwarded, durable);
                Ok(())
            }
        });
    }

    /// Completes the write of a pulled piece, and replays the forwarded writes that waited for it, in order.
    pub(super) fn pulled_on_disk(&mut self, now: Micros, pulled: Pulled, done: &DiskDone) {
        let Some(held) = self.record_pulled(pulled, done) else { return };
        held.into_iter().for_each(|forwarded| self.forward(now, forwarded, false));
        self.continue_pull(pulled);
    }
}
