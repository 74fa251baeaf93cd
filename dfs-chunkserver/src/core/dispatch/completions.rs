//! Routes disk results and peer replies to the operations that wait for them.

use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{DiskDone, DiskToken, Effect, PeerReply, PeerToken};
use crate::core::work::{DiskWork, PeerWork, Pulled};

impl Core {
    pub(super) fn disk_done(&mut self, now: Micros, token: DiskToken, done: DiskDone, out: &mut Vec<Effect>) {
        let Some((work, source)) = self.work.disk_done(token) else { return };
        if let (Some(chunk), DiskDone::Failed(fault)) = (source, &done) {
            self.recheck_after(now, chunk, *fault);
        }
        // These operations count in `Replica::disk_ops`, so a fence may be waiting for them.
        let counted = match work {
            DiskWork::Forward { chunk, .. }
            | DiskWork::Pulled(Pulled { chunk, .. })
            | DiskWork::Backfill { chunk, .. }
            | DiskWork::Compare { chunk, .. }
            | DiskWork::Begin { chunk, .. }
            | DiskWork::Blocks { chunk, .. }
            | DiskWork::RepairPrimary { chunk, .. }
            | DiskWork::RepairSecondary { chunk, .. } => Some(chunk),
            // `PrimaryWrite`, `Fence`, `Finalize` and `Clone` count too. Their handlers resume fences midway.
            _ => None,
        };
        if let Some(chunk) = counted {
            self.replicas.finish_disk_op(chunk);
        }
        self.route_disk_result(now, work, done, out);
        if let Some(chunk) = counted {
            self.drained(chunk, out);
        }
    }

    fn route_disk_result(&mut self, now: Micros, work: DiskWork, done: DiskDone, out: &mut Vec<Effect>) {
        match work {
            DiskWork::Nothing => {}
            DiskWork::Share(disk) => self.shared_on_disk(disk, out),
            DiskWork::PrimaryWrite { id, op } => self.write_on_disk(now, id, op, &done, out),
            DiskWork::PrimarySync(id) => self.write_synced(now, id, &done, out),
            DiskWork::SecondarySync { chunk, calls } => self.forwarded_synced(chunk, calls, &done, out),
            DiskWork::SpaceCheck { call, meta, payload, status } => {
                self.space_checked(now, (call, *meta, payload), status, &done, out);
            }
            DiskWork::Forward { chunk, version, seq, op } => {
                self.forward_on_disk(now, (chunk, version, seq), op, &done, out);
            }
            DiskWork::Backfill { chunk, ranges, version, call } => {
                self.backfill_on_disk((chunk, &ranges), version, call, &done, out)
            }
            DiskWork::Compare { chunk, first_block, call } => {
                self.compared_on_disk((chunk, first_block), call, &done, out)
            }
            DiskWork::Begin { chunk, call } => self.learner_begun(call, chunk, &done, out),
            DiskWork::Sync { job, chunks } => self.sync_on_disk(job, &chunks, &done, out),
            DiskWork::ForwardSync { job, chunks } => self.forward_sync_on_disk(job, &chunks, &done, out),
            DiskWork::ForwardDigest { job } => {
                let digest = if let DiskDone::Digest(digest) = done { Some(digest) } else { None };
                self.forward_sync_part(job, digest, out);
            }
            DiskWork::Fence { job, chunks } => self.fenced_on_disk(job, &chunks, &done, out),
            DiskWork::Verify { disk, chunk } => self.verified(now, disk, chunk, &done, out),
            DiskWork::Recheck { disk, chunk, of } => self.rechecked(now, (disk, chunk), of, &done, out),
            DiskWork::Reconcile { call, chunk } => self.reconciled_on_disk(call, chunk, &done, out),
            DiskWork::Pulled(pulled) => self.pulled_on_disk(now, pulled, &done, out),
            DiskWork::BackfillRead(backfill) => self.backfill_read(now, backfill, done, out),
            DiskWork::BackfillDigest(backfill) => self.backfill_digest(now, backfill, &done, out),
            DiskWork::Finalize { job, chunks } => self.finalized_on_disk(job, &chunks, &done, out),
            DiskWork::Clone { call, from, digest, to } => {
                self.cloned_on_disk(now, call, (from, digest), to, &done, out);
            }
            DiskWork::Build { job, step } => self.build_on_disk(job, step, &done, out),
            DiskWork::ServeFetch { chunk, range, call, is_background } => {
                self.fetch_on_disk(now, (chunk, range, call), is_background, done, out)
            }
            DiskWork::RepairRead { chunk, version } => self.repair_data_read(now, chunk, version, done, out),
            DiskWork::RepairPrimary { chunk, version, range } => {
                self.primary_repaired(now, (chunk, version, range), &done, out);
            }
            DiskWork::RepairSecondary { chunk, range, call } => {
                self.repaired_on_disk((chunk, range, call), &done, out);
            }
            DiskWork::Scrub { disk, chunk, from } => self.scrubbed(now, (disk, chunk, from), done, out),
            DiskWork::ScrubHead { disk } => self.head_scrubbed(disk, &done),
            DiskWork::Hash { job, disk } => self.hashed(now, job, disk, &done, out),
            DiskWork::Blocks { call, chunk } => self.blocks_on_disk(call, chunk, done, out),
            DiskWork::SavedBlocks { call, disk, op } => {
                self.saved_blocks_searched(call, (disk, *op), done, out)
            }
            DiskWork::CheckFiles { job, disk, chunks } => {
                self.files_checked(now, job, (disk, &chunks), &done, out)
            }
            DiskWork::Examine { call, chunk } => self.examined_on_disk(call, chunk, done, out),
            DiskWork::Move(chunk) => self.moved_on_disk(now, chunk, done, out),
            DiskWork::Trash { job, chunk } => self.trashed(job, chunk, &done, out),
        }
    }

    pub(super) fn peer_replied(
        &mut self,
        now: Micros,
        token: PeerToken,
        reply: PeerReply,
        out: &mut Vec<Effect>,
    ) {
        let Some(work) = self.work.peer_done(token) else { return };
        match work {
            PeerWork::Write { id, .. } => self.write_replied(now, id, token, &reply, out),
            PeerWork::Sync { job, to, chunks } => self.sync_replied(now, job, to, chunks, &reply, out),
            PeerWork::Backfill(backfill) => self.backfill_replied(now, backfill, &reply, out),
            PeerWork::Build { job, step, source } => self.build_fetched(job, (step, source), reply, out),
            PeerWork::Pull(pulled) => self.pull_replied(pulled, reply, out),
            PeerWork::Fetch { chunk, version } => self.fetched(now, chunk, version, reply, out),
            PeerWork::Repair { chunk, version } => self.repair_replied(now, chunk, version, out),
        }
    }
}
