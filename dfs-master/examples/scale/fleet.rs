//! The state of the simulated chunk servers: their replicas without data, and their replies to the master's commands.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use dfs_proto::control::{
    ChunkHeat, Close, CloseAnswer, CloseChunk, Closed, ContentProof, Fence, FenceAnswer, FenceChunk, Fenced,
    HeatDetail, ReplicaClass, ReplicaInfo, ReplicaState, ServerEvent,
};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, DiskId, Ino, OpenNum, Seq, ServerNum};
use dfs_proto::meta::ChunkPlace;
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;
use parking_lot::{Mutex, MutexGuard};

use crate::seed::{self, DIGEST, Layout};

/// Chunks in a heartbeat of a server that is in use.
const REPORTED: usize = 64;
/// The read cost of a hot chunk. With 10 Gbit/s links, the policy gives it six replicas.
const HOT_MILLI: u64 = 20_000_000;

/// All servers.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) layout: Layout,
    servers: Vec<Mutex<Replicas>>,
    /// The members of each hot chunk. While there are any, all servers also report light reads of other chunks.
    hot: Mutex<BTreeMap<ChunkId, usize>>,
    /// Totals since the start: replicas in inventories, and backfills of hot chunks and of others.
    pub(crate) listed: AtomicU64,
    pub(crate) raised: AtomicU64,
    pub(crate) repaired: AtomicU64,
}

/// One server's replicas.
#[derive(Debug)]
pub(crate) struct Replicas {
    layout: Layout,
    server: u64,
    /// Those that differ from the seed. `None` stands for a deleted one.
    changed: BTreeMap<ChunkId, Option<ReplicaInfo>>,
    hot: Vec<ChunkId>,
    /// The number of the last applied event.
    pub(crate) applied: u64,
    /// Its inventory is complete.
    pub(crate) is_listed: bool,
}

fn new_replica(chunk: ChunkId, ino: Ino) -> ReplicaInfo {
    let (version, config, open_num) = (ChunkVersion(1), ConfigNum(1), OpenNum(1));
    let (disk, index) = (DiskId(u128::MAX), ChunkIndex(0));
    ReplicaInfo {
        chunk,
        version,
        config,
        open_num,
        disk,
        learner: false,
        fenced: false,
        closed: None,
        ino,
        index,
    }
}

impl Fleet {
    pub(crate) fn new(layout: Layout) -> Fleet {
        let server = |server| {
            Mutex::new(Replicas {
                layout,
                server,
                changed: BTreeMap::new(),
                hot: Vec::new(),
                applied: 0,
                is_listed: false,
            })
        };
        let (hot, listed, raised, repaired) = Default::default();
        Fleet { layout, servers: (0..layout.servers).map(server).collect(), hot, listed, raised, repaired }
    }

    pub(crate) fn at(&self, server: ServerNum) -> MutexGuard<'_, Replicas> {
        self.servers[usize::from(server.0) - 1].lock()
    }

    /// Creates the replicas of a new chunk, as a client's first write does.
    pub(crate) fn store(&self, place: &ChunkPlace, ino: Ino) {
        let replica = ReplicaInfo { version: place.capability.version, ..new_replica(place.chunk(), ino) };
        place.members.iter().for_each(|member| self.at(member.server).set(replica.chunk, Some(replica)));
    }

    pub(crate) fn inventories_complete(&self) -> usize {
        self.servers.iter().filter(|server| server.lock().is_listed).count()
    }

    /// Counts the replicas of new files that are not finalized.
    pub(crate) fn open_replicas(&self) -> usize {
        let first = seed::chunk_of(self.layout.files);
        let open = |held: &Replicas| {
            held.changed.range(first..).filter(|(_, it)| it.is_some_and(|it| it.closed.is_none())).count()
        };
        self.servers.iter().map(|server| open(&server.lock())).sum()
    }

    /// Replaces the set of hot files. Returns its size.
    pub(crate) fn set_hot(&self, files: impl Iterator<Item = u64>) -> usize {
        let mut hot = self.hot.lock();
        hot.clear();
        for file in files.filter(|file| hot.insert(seed::chunk_of(*file), 3).is_none()) {
            for server in self.layout.holders(file) {
                self.at(seed::number_of(server)).hot.push(seed::chunk_of(file));
            }
        }
        hot.len()
    }

    /// Counts the hot chunks that have no further replica yet.
    pub(crate) fn unraised(&self) -> usize {
        self.hot.lock().values().filter(|members| **members == 3).count()
    }

    /// Returns a server's chunk loads, hottest first, and whether it is one of the first holders of a hot chunk.
    pub(crate) fn heat(&self, server: u64) -> (Vec<ChunkHeat>, Vec<HeatDetail>, bool) {
        let (hot, replicas) = (self.hot.lock(), self.at(seed::number_of(server)));
        let shares =
            replicas.hot.iter().filter_map(|chunk| Some((*chunk, HOT_MILLI / *hot.get(chunk)? as u64)));
        let is_busy = shares.clone().any(|(_, milli)| milli == HOT_MILLI / 3);
        let others =
            self.layout.files_on(server).map(seed::chunk_of).filter(|chunk| !hot.contains_key(chunk));
        let others = others.take(if hot.is_empty() { 0 } else { REPORTED }).map(|chunk| (chunk, 1_700));
        let report = |(chunk, milli)| {
            let detail =
                HeatDetail { requests_milli: milli / 17, recent_milli: milli, ..HeatDetail::default() };
            (ChunkHeat { chunk, read_milli: milli, write_milli: 0 }, detail)
        };
        let (heat, details) = shares.chain(others).map(report).unzip();
        (heat, details, is_busy)
    }

    /// Completes a backfill.
    pub(crate) fn copy(&self, chunk: ChunkId, from: ServerNum, to: ServerNum) {
        let replica = self.at(from).get(chunk);
        self.at(to).set(chunk, replica);
        if let Some(members) = self.hot.lock().get_mut(&chunk) {
            *members += 1;
            self.at(to).hot.push(chunk);
            self.raised.fetch_add(1, Relaxed);
        } else {
            self.repaired.fetch_add(1, Relaxed);
        }
    }
}

impl Replicas {
    fn seeded(&self, chunk: ChunkId) -> Option<ReplicaInfo> {
        let file =
            self.layout.file_of(chunk).filter(|file| self.layout.holders(*file).contains(&self.server))?;
        Some(ReplicaInfo { closed: Some(DIGEST), ..new_replica(chunk, seed::ino_of(file)) })
    }

    pub(crate) fn get(&self, chunk: ChunkId) -> Option<ReplicaInfo> {
        self.changed.get(&chunk).copied().unwrap_or_else(|| self.seeded(chunk))
    }

    pub(crate) fn set(&mut self, chunk: ChunkId, replica: Option<ReplicaInfo>) {
        self.changed.insert(chunk, replica);
    }

    /// Returns a bound on the number of replicas.
    pub(crate) fn count(&self) -> u64 {
        3 * self.layout.files.div_ceil(self.layout.servers) + self.changed.len() as u64
    }

    /// Returns the chunks that an inventory has to visit.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = ChunkId> + use<> {
        let added: Vec<_> =
            self.changed.keys().rev().copied().filter(|chunk| self.seeded(*chunk).is_none()).collect();
        added.into_iter().chain(self.layout.files_on(self.server).map(seed::chunk_of))
    }

    pub(crate) fn apply(&mut self, events: Vec<(u64, ServerEvent)>) -> u64 {
        for (number, event) in events {
            if number != self.applied + 1 {
                continue;
            }
            self.applied = number;
            let ServerEvent::Active(active) = event else { continue };
            let Some(old) = self.get(active.chunk) else { continue };
            let (version, config, open_num) = (active.version, active.config, active.open_num);
            let closed = old.closed.filter(|_| open_num == old.open_num);
            let new = ReplicaInfo { version, config, open_num, closed, fenced: false, ..old };
            if new != old {
                self.set(active.chunk, Some(new));
            }
        }
        self.applied
    }

    pub(crate) fn fence(&mut self, fence: &Fence) -> Fenced {
        let answer = |&FenceChunk { chunk, .. }| {
            let Some(old) = self.get(chunk) else { return FenceAnswer::Missing };
            self.set(chunk, Some(ReplicaInfo { fenced: true, ..old }));
            FenceAnswer::Holds(ReplicaState {
                class: ReplicaClass::Intact,
                version: old.version,
                applied: Seq(1),
                synced: Seq(1),
                good_blocks: 256,
                bad_blocks: 0,
                digest: DIGEST,
                ops: Vec::new(),
                proof: ContentProof { is_exact: true, ..ContentProof::default() },
            })
        };
        Fenced { answers: fence.chunks.iter().map(answer).collect() }
    }

    pub(crate) fn finalize(&mut self, close: &Close) -> Closed {
        let answer = |&CloseChunk { chunk, open_num, .. }| {
            let Some(old) = self.get(chunk) else { return CloseAnswer::Refused(Status::NoChunk) };
            self.set(chunk, Some(ReplicaInfo { open_num, closed: Some(DIGEST), ..old }));
            CloseAnswer::Closed { digest: DIGEST, seq: Seq(1), blocks: None, extent: None }
        };
        Closed { answers: close.chunks.iter().map(answer).collect() }
    }
}
