//! One byte quota over all files, and snapshots that hold chunks.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::meta::{Done, FsStats, MapWrite, XattrValue};
use dfs_proto::protect::{Allowance, Paused, PoolId, QuotaHints, Reserve, Reserved, ReturnAllowances};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use super::World;

/// The size and the validity of an allowance far from the limit.
pub(crate) const ALLOWANCE: Allowance = Allowance { bytes: 32 << 10, valid_ms: 2_000 };

#[derive(Default)]
pub(crate) struct Protection {
    pub(crate) quota: Option<u64>,
    /// The pool of all files. Without one, each file has its own allowance.
    pub(crate) pool: Option<PoolId>,
    pub(crate) reserves: Vec<Reserve>,
    pub(crate) returns: Vec<ReturnAllowances>,
    pub(crate) paused: Vec<Paused>,
    /// Chunks that a snapshot has finalized.
    pub(crate) held: BTreeSet<ChunkId>,
    /// The version of each chunk's last recovery that lost unsynced writes.
    pub(crate) lossy: BTreeMap<ChunkId, ChunkVersion>,
}

impl Protection {
    pub(super) fn hints(&self) -> Option<QuotaHints> {
        let owner_quotas = self.pool?.uid.is_some();
        Some(QuotaHints { pool: self.pool, is_counted: false, owner_quotas, class: None })
    }
}

impl World {
    /// Finalizes and holds the chunks of all files.
    pub(crate) fn snapshot(&mut self) {
        let chunks = self.master.files.values().flat_map(|file| file.chunks.values());
        self.master.protection.held.extend(chunks);
        self.servers.finalized.clone_from(&self.master.protection.held);
    }

    /// Returns the bytes that are left under the quota, and updates each file's block count.
    fn free_bytes(&mut self) -> Option<u64> {
        let mut free = self.master.protection.quota?;
        for file in self.master.files.values_mut() {
            let mut blocks = 0;
            for (index, chunk) in &file.chunks {
                let committed = file.attr.size.saturating_sub(index.0 * u64::from(self.servers.chunk_size));
                let stored = self.servers.stored_blocks(*chunk).take(committed.div_ceil(4096) as usize);
                free = free.saturating_sub(stored.filter(|is_data| *is_data).count() as u64 * 4096);
                blocks += self.servers.stored_blocks(*chunk).filter(|is_data| *is_data).count() as u64;
            }
            file.attr.blocks = blocks * 8;
        }
        Some(free)
    }

    /// Serves a request about quotas or snapshots. Returns `None` for the master's other requests.
    pub(super) fn protect(&mut self, frame: &Frame) -> Result<Option<Outgoing>, Status> {
        let (head, free) = (&frame.header, self.free_bytes());
        let protection = &mut self.master.protection;
        let stats = |total_bytes, free_bytes| FsStats { total_bytes, free_bytes, inodes: 0, free_inodes: 0 };
        Ok(Some(match head.op {
            Op::Getxattr => Outgoing::reply(head, &XattrValue { value: Vec::new().into() }),
            Op::Statfs => Outgoing::reply(head, &stats(1 << 40, 1 << 40)),
            Op::StatfsAt => Outgoing::reply(head, &stats(protection.quota.unwrap(), free.unwrap())),
            Op::Paused => {
                protection.paused.push(frame.decode().unwrap());
                Outgoing::reply(head, &Done {})
            }
            Op::Reserve => {
                let reserve: Reserve = frame.decode().unwrap();
                protection.reserves.push(reserve);
                let pooled = reserve.pooled.filter(|_| protection.pool.is_some());
                let uncommitted = pooled.map_or(reserve.uncommitted, |used| used.uncommitted);
                let free = free.map(|free| free.saturating_sub(uncommitted));
                if free.is_some_and(|free| free < reserve.bytes) {
                    return Err(Status::Quota);
                }
                let allow = |free: u64| Allowance {
                    bytes: free.min(ALLOWANCE.bytes).max(reserve.bytes),
                    ..ALLOWANCE
                };
                Outgoing::reply(head, &Reserved { allowance: free.map(allow), pool: protection.pool })
            }
            Op::ReturnAllowances => {
                protection.returns.push(frame.decode().unwrap());
                Outgoing::reply(head, &Done {})
            }
            Op::MapWrite => return self.copy_on_write(&frame.decode().unwrap()).map(|()| None),
            _ => return Ok(None),
        }))
    }

    /// Replaces a held chunk with a clone that knows its operations.
    fn copy_on_write(&mut self, request: &MapWrite) -> Result<(), Status> {
        let Protection { held, lossy, .. } = &self.master.protection;
        if let Some((chunk, since)) =
            request.only.zip(request.since).filter(|(chunk, _)| held.contains(chunk))
        {
            let is_lost = lossy.get(&chunk).is_some_and(|lossy| *lossy > since);
            return Err(if is_lost { Status::Lost } else { Status::Exists });
        }
        let slot =
            self.master.files.get_mut(&request.ino).and_then(|file| file.chunks.get_mut(&request.index));
        let Some(slot) = slot.filter(|chunk| held.contains(chunk)) else { return Ok(()) };
        let (from, to) = (*slot, ChunkId(slot.0 + 1_000_000));
        *slot = to;
        self.servers.chunks.insert(to, self.servers.chunks[&from].clone());
        self.master.written.insert(to);
        let ops = self.servers.ops.clone().into_iter().filter(|((_, chunk), _)| *chunk == from);
        self.servers.ops.extend(ops.map(|((session, _), ops)| ((session, to), ops)));
        Ok(())
    }
}
