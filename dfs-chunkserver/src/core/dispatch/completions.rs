//! Routes disk results and peer replies to the operations that wait for them.

use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{DiskDone, DiskToken, PeerReply, PeerToken};
use crate::core::work::{DiskWork, PeerWork, Pulled, WriteId};

impl Core {
    pub(super) fn disk_done(&mut self, now: Micros, token: DiskToken, done: DiskDone) {
        let Some((work, source)) = self.work.disk_done(token) else { return };
        if let (Some(chunk), DiskDone::Failed(fault)) = (source, &done) {
            self.recheck_after(now, chunk, *fault);
        }
        // These operations count in `Replica::disk_ops`, so a fence may be waiting for them.
        let counted = match work {
            DiskWork::Forward { id: WriteId { chunk, .. }, .. }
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
        self.route_disk_result(now, work, done);
        if let Some(chunk) = counted {
            self.drained(chunk);
        }
    }

    fn route_disk_result(&mut self, now: Micros, work: DiskWork, done: DiskDone) {
        match work {
            DiskWork::Nothing => {}
            DiskWork::Share(disk) => self.shared_on_disk(disk),
            DiskWork::PrimaryWrite { id, op } => self.write_on_disk(now, id, op, &done),
            DiskWork::PrimarySync(id) => self.write_synced(now, id, &done),
            DiskWork::SecondarySync { chunk, calls } => self.forwarded_synced(chunk, calls, &done),
            DiskWork::SpaceCheck { write, status } => self.space_checked(now, *write, status, &done),
            DiskWork::Forward { id, op } => self.forward_on_disk(now, id, op, &done),
            DiskWork::Backfill { chunk, ranges, version, call } => {
                self.backfill_on_disk((chunk, &ranges), version, call, &done)
            }
            DiskWork::Compare { chunk, first_block, call } => {
                self.compared_on_disk(chunk, first_block, call, &done)
            }
            DiskWork::Begin { chunk, call } => self.learner_begun(call, chunk, &done),
            DiskWork::Sync { job, chunks } => self.sync_on_disk(job, &chunks, &done),
            DiskWork::ForwardSync { job, chunks } => self.forward_sync_on_disk(job, &chunks, &done),
            DiskWork::ForwardDigest { job } => {
                let digest = if let DiskDone::Digest(digest) = done { Some(digest) } else { None };
                self.forward_sync_part(job, digest);
            }
            DiskWork::Fence { job, chunks } => self.fenced_on_disk(job, &chunks, &done),
            DiskWork::Verify { disk, chunk } => self.verified(now, disk, chunk, &done),
            DiskWork::Recheck { disk, chunk, of } => self.rechecked(now, (disk, chunk), of, &done),
            DiskWork::Reconcile { call, chunk } => self.reconciled_on_disk(call, chunk, &done),
            DiskWork::Pulled(pulled) => self.pulled_on_disk(now, pulled, &done),
            DiskWork::BackfillRead(backfill) => self.backfill_read(now, backfill, done),
            DiskWork::BackfillDigest(backfill) => self.backfill_digest(now, backfill, &done),
            DiskWork::Finalize { job, chunks } => self.finalized_on_disk(job, &chunks, &done),
            DiskWork::Clone(clone) => self.cloned_on_disk(now, clone, &done),
            DiskWork::Build { job, step } => self.build_on_disk(job, step, &done),
            DiskWork::ServeFetch(fetch) => self.fetch_on_disk(now, fetch, done),
            DiskWork::RepairRead { chunk, version } => self.repair_data_read(now, chunk, version, done),
            DiskWork::RepairPrimary { chunk, version, range } => {
                self.primary_repaired(now, (chunk, version, range), &done);
            }
            DiskWork::RepairSecondary { chunk, range, call } => {
                self.repaired_on_disk(chunk, range, call, &done)
            }
            DiskWork::Scrub { disk, chunk, from } => self.scrubbed(now, (disk, chunk, from), done),
            DiskWork::ScrubHead { disk } => self.head_scrubbed(disk, &done),
            DiskWork::Hash { job, disk } => self.hashed(now, job, disk, &done),
            DiskWork::Blocks { call, chunk } => self.blocks_on_disk(call, chunk, done),
            DiskWork::SavedBlocks { call, disk, op } => self.saved_blocks_searched(call, disk, *op, done),
            DiskWork::CheckFiles { job, disk, chunks } => {
                self.files_checked(now, job, (disk, &chunks), &done)
            }
            DiskWork::Examine { call, chunk } => self.examined_on_disk(call, chunk, done),
            DiskWork::Move(chunk) => self.moved_on_disk(now, chunk, done),
            DiskWork::Trash { job, chunk } => self.trashed(job, chunk, &done),
        }
    }

    pub(super) fn peer_replied(&mut self, now: Micros, token: PeerToken, reply: PeerReply) {
        let Some(work) = self.work.peer_done(token) else { return };
        match work {
            PeerWork::Write { id, .. } => self.write_replied(now, id, token, &reply),
            PeerWork::Sync { job, to, chunks } => self.sync_replied(now, job, to, chunks, &reply),
            PeerWork::Backfill(backfill) => self.backfill_replied(now, backfill, &reply),
            PeerWork::Build { job, step, source } => self.build_fetched(job, step, source, reply),
            PeerWork::Pull(pulled) => self.pull_replied(pulled, reply),
            PeerWork::Fetch { chunk, version } => self.fetched(now, chunk, version, reply),
            PeerWork::Repair { chunk, version } => self.repair_replied(now, chunk, version),
        }
    }
}
