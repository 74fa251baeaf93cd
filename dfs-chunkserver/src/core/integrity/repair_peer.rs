//! A member's side of block repair: serves fetches, and applies repair data from the primary.

use dfs_proto::checksum::LOST;
use dfs_proto::chunk::{ForwardMeta, Range};
use dfs_proto::ids::{ChunkId, OpId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::integrity::repair::{damaged_of, is_valid_block_range};
use crate::core::io::{CallToken, DiskDone, DiskOp, Reply};
use crate::core::work::{DiskWork, Forwarded, ServedFetch};

impl Core {
    /// Serves a fetch, for a primary's block repair, a learner's pull or a build.
    pub(crate) fn take_fetch(&mut self, call: CallToken, meta: &ForwardMeta) -> Result<(), Status> {
        let chunk = meta.chunk;
        let range = self.requested_blocks(meta)?;
        let replica = self.replicas.get(&chunk).ok_or(Status::Invalid)?;
        let is_background = meta.op == OpId::BACKGROUND_FETCH;
        let work = DiskWork::ServeFetch(ServedFetch { chunk, range, call, is_background });
        // Writers may wait for the copy of an open chunk, and that of a hot chunk relieves this disk.
        let gives_way = replica.digest.is_some() && !self.heat.is_read_hot(chunk);
        self.work.disk_as(gives_way, replica.disk, work, DiskOp::ReadRepairData { chunk, range });
        Ok(())
    }

    fn requested_blocks(&self, meta: &ForwardMeta) -> Result<Range, Status> {
        let is_valid = |range: &Range| is_valid_block_range(*range, self.node.chunk_size());
        meta.ranges.first().copied().filter(is_valid).ok_or(Status::Invalid)
    }

    pub(crate) fn fetch_on_disk(&mut self, now: Micros, fetch: ServedFetch, done: DiskDone) {
        let ServedFetch { chunk, range, call, is_background } = fetch;
        match done {
            DiskDone::RepairData { entries, data } => {
                let seq = self.replicas.get(&chunk).map_or(Seq(0), |replica| replica.applied.highest());
                self.damage_found(now, chunk, &damaged_of(range, &entries), seq);
                // Repairs and copies of hot chunks have priority. Drains and rebalancing do not.
                let replica = self.replicas.get(&chunk);
                let (members, goal) = replica.map_or((0, 0), |replica| (replica.members.len(), replica.goal));
                let is_urgent =
                    !is_background && (members < usize::from(goal).max(2) || self.heat.is_read_hot(chunk));
                let priority_sources = is_urgent.then_some(members);
                self.work.reply(call, Reply::RepairData { entries, data, priority_sources });
            }
            DiskDone::Failed(fault) => self.work.refuse(call, fault.status()),
            _ => self.work.refuse(call, Status::Invalid),
        }
    }

    /// Applies the primary's repair data to the local corrupt blocks.
    pub(crate) fn take_repair(&mut self, Forwarded { call, meta, payload }: Forwarded) -> Result<(), Status> {
        let chunk = meta.chunk;
        let range = self.requested_blocks(&meta)?;
        if self.damage.is_older(chunk, range, meta.version, meta.seq) {
            return Err(Status::Stale);
        }
        if meta.crcs.iter().all(|entry| *entry == LOST) {
            self.damage.lost_at_primary(chunk, range);
            self.work.reply(call, Reply::Done);
            return Ok(());
        }
        let replica = self.replicas.get_mut(&chunk).ok_or(Status::NoChunk)?;
        replica.disk_ops += 1;
        let (offset, entries) = (range.offset, meta.crcs);
        let op = DiskOp::Repair { chunk, offset, entries, data: payload, insist: true };
        self.work.disk(replica.disk, DiskWork::RepairSecondary { chunk, range, call }, op);
        Ok(())
    }

    pub(crate) fn repaired_on_disk(
        &mut self,
        chunk: ChunkId,
        range: Range,
        call: CallToken,
        done: &DiskDone,
    ) {
        self.record_repair_result(chunk, range, done);
        match done {
            DiskDone::Failed(fault) => self.work.refuse(call, fault.status()),
            _ => self.work.reply(call, Reply::Done),
        }
    }
}
