//! A member's side of block repair: serves fetches, and applies repair data from the primary.

use bytes::Bytes;
use dfs_proto::checksum::LOST;
use dfs_proto::chunk::{ForwardMeta, Range};
use dfs_proto::ids::{ChunkId, OpId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::integrity::repair::{damaged_of, is_valid_block_range};
use crate::core::io::{CallToken, DiskDone, DiskOp, Effect, Reply, refuse, send_reply};
use crate::core::work::DiskWork;

impl Core {
    /// Serves a fetch, for a primary's block repair, a learner's pull or a build.
    pub(crate) fn take_fetch(&mut self, call: CallToken, meta: &ForwardMeta, out: &mut Vec<Effect>) {
        let chunk = meta.chunk;
        let range =
            meta.ranges.first().copied().filter(|range| is_valid_block_range(*range, self.node.chunk_size()));
        let (Some(range), Some(replica)) = (range, self.replicas.get(&chunk)) else {
            return refuse(call, Status::Invalid, out);
        };
        let work =
            DiskWork::ServeFetch { chunk, range, call, is_background: meta.op == OpId::BACKGROUND_FETCH };
        // Writers may wait for the copy of an open chunk, and that of a hot chunk relieves this disk.
        let gives_way = replica.digest.is_some() && !self.heat.is_read_hot(chunk);
        self.work.disk_as(gives_way, replica.disk, work, DiskOp::ReadRepairData { chunk, range }, out);
    }

    pub(crate) fn fetch_on_disk(
        &mut self,
        now: Micros,
        (chunk, range, call): (ChunkId, Range, CallToken),
        is_background: bool,
        done: DiskDone,
        out: &mut Vec<Effect>,
    ) {
        match done {
            DiskDone::RepairData { entries, data } => {
                let seq = self.replicas.get(&chunk).map_or(Seq(0), |replica| replica.applied.highest());
                self.damage_found(now, chunk, &damaged_of(range, &entries), seq, out);
                // Repairs and copies of hot chunks have priority. Drains and rebalancing do not.
                let replica = self.replicas.get(&chunk);
                let (members, goal) = replica.map_or((0, 0), |replica| (replica.members.len(), replica.goal));
                let is_urgent =
                    !is_background && (members < usize::from(goal).max(2) || self.heat.is_read_hot(chunk));
                send_reply(
                    call,
                    Reply::RepairData { entries, data, priority_sources: is_urgent.then_some(members) },
                    out,
                );
            }
            DiskDone::Failed(fault) => refuse(call, fault.status(), out),
            _ => refuse(call, Status::Invalid, out),
        }
    }

    /// Applies the primary's repair data to the local corrupt blocks.
    pub(crate) fn take_repair(
        &mut self,
        call: CallToken,
        meta: ForwardMeta,
        data: Bytes,
        out: &mut Vec<Effect>,
    ) {
        let chunk = meta.chunk;
        let range =
            meta.ranges.first().copied().filter(|range| is_valid_block_range(*range, self.node.chunk_size()));
        let Some(range) = range else { return refuse(call, Status::Invalid, out) };
        if self.damage.is_older(chunk, range, meta.version, meta.seq) {
            return refuse(call, Status::Stale, out);
        }
        if meta.crcs.iter().all(|entry| *entry == LOST) {
            self.damage.lost_at_primary(chunk, range);
            return send_reply(call, Reply::Done, out);
        }
        let Some(replica) = self.replicas.get_mut(&chunk) else {
            return refuse(call, Status::NoChunk, out);
        };
        replica.disk_ops += 1;
        let (offset, entries) = (range.offset, meta.crcs);
        let op = DiskOp::Repair { chunk, offset, entries, data, insist: true };
        self.work.disk(replica.disk, DiskWork::RepairSecondary { chunk, range, call }, op, out);
    }

    pub(crate) fn repaired_on_disk(
        &mut self,
        (chunk, range, call): (ChunkId, Range, CallToken),
        done: &DiskDone,
        out: &mut Vec<Effect>,
    ) {
        self.record_repair_result(chunk, range, done, out);
        match done {
            DiskDone::Failed(fault) => refuse(call, fault.status(), out),
            _ => send_reply(call, Reply::Done, out),
        }
    }
}
