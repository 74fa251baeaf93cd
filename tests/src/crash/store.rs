//! The workload and oracle for a chunk store. After a power cut:
//! - synced data is intact, and is never reported as corrupt;
//! - each unsynced sector holds its last synced contents, or a later write;
//! - acknowledged fences, versions and high-water marks are in effect.

mod oracle;

use std::collections::BTreeMap;

use dfs_chunkserver::store::{
    Durability, Expect, Header, HeaderChange, Label, Mhwm, Store, StoreConfig, StoreError, Write,
};
use dfs_disk::real::RealDisk;
use dfs_proto::checksum::crc32c;
use dfs_proto::chunk::Range;
use dfs_proto::ids::{
    ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, LogIndex, OpenNum, OsBootId, Seq,
    ServerId, SizeEpoch, Term,
};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::Rng;

use super::Step;
use super::device::Device;
use crate::model::FileNum;
use crate::model::stamp::{Content, Stamp, fill};

pub use self::oracle::judge;

/// The smallest chunk size, so that blocks are overwritten.
const SIZE: u32 = 64 << 10;
const BLOCK: usize = 4096;
const SECTOR: usize = 512;
/// The number of chunks. It is large enough that syncing all of them syncs the whole filesystem.
const CHUNKS: u64 = 20;
/// The number of chunks that get most of the operations.
const BUSY: u64 = 4;

const LABEL: Label =
    Label { cluster: ClusterId(0xc1), generation: Generation(1), disk: DiskId(0xd1), server: ServerId(0x51) };
const EXPECT: Expect = Expect { cluster: LABEL.cluster, server: Some(LABEL.server), os_boot: OsBootId(1) };

/// An operation on the store.
#[derive(Clone, Debug)]
pub enum StoreStep {
    /// The first write creates the chunk.
    Write {
        chunk: ChunkId,
        offset: u32,
        bytes: Vec<u8>,
    },
    Zero {
        chunk: ChunkId,
        from: u32,
        epoch: SizeEpoch,
    },
    Sync {
        chunk: ChunkId,
    },
    SyncAll,
    /// Seals and compacts packs, which must change no replica.
    Maintain,
    Fence {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    Version {
        chunk: ChunkId,
        version: ChunkVersion,
    },
    Marks(Mhwm),
    /// A clean shutdown and a start, with the new boot counter.
    Restart {
        hb_ctr: u64,
    },
}

fn config() -> anyhow::Result<StoreConfig> {
    // Fewer open files than chunks, so that files are closed and reopened.
    Ok(StoreConfig {
        chunk_size: ChunkSize::try_from(SIZE)?,
        open_files: 3,
        pack_limit: SIZE / 2,
        pack_size: 64 << 10,
    })
}

/// Initializes an empty disk.
///
/// # Errors
/// When the store cannot be created.
pub fn prepare(disk: &RealDisk) -> anyhow::Result<()> {
    Ok(Store::init(disk, &LABEL)?)
}

/// The state of the running workload.
struct Work<'a> {
    disk: RealDisk,
    device: &'a Device,
    store: Option<Store<RealDisk>>,
    /// The version and size epoch of each created chunk.
    chunks: BTreeMap<ChunkId, (u32, u32)>,
    steps: Vec<Step<StoreStep>>,
    rng: Rng,
}

impl Work<'_> {
    fn step(
        &mut self,
        op: StoreStep,
        work: impl FnOnce(&Store<RealDisk>) -> Result<(), StoreError>,
    ) -> anyhow::Result<()> {
        let Some(store) = &self.store else { anyhow::bail!("the store is closed") };
        let begin = self.device.position();
        work(store)?;
        self.steps.push(Step { begin, end: self.device.position(), op });
        Ok(())
    }

    fn write(&mut self, chunk: ChunkId) -> anyhow::Result<()> {
        let is_new = !self.chunks.contains_key(&chunk);
        self.chunks.entry(chunk).or_insert((1, 0));
        // Odd chunks stay within the pack limit.
        let span = if chunk.0 % 2 == 1 { SIZE / 8 } else { SIZE };
        let at = u32::try_from(self.rng.below(u64::from(span)))?;
        let offset = if self.rng.coin() { at / 4096 * 4096 } else { at };
        let len = (1 + u32::try_from(self.rng.below(5 * 4096))?).min(SIZE - offset);
        // Each chunk has one kind of content. There are few stamps, so overwritten data returns.
        let stamp = Content::of_seed(chunk.0 % (1 << ChunkId::COUNTER_BITS) / 2)
            .stamp_after(Stamp(self.rng.below(64)));
        let stamp = if self.rng.below(16) == 0 { Stamp::ZERO } else { stamp };
        let whole = fill(stamp, FileNum(0), 0, u64::from(SIZE) / SECTOR as u64);
        let bytes = whole[offset as usize..][..len as usize].to_vec();
        let op = StoreStep::Write { chunk, offset, bytes: bytes.clone() };
        self.step(op, |store| {
            if is_new {
                store.create(Header::new(chunk, ChunkVersion(1), ConfigNum(1), OpenNum(1)))?;
            }
            write(store, chunk, offset, &bytes)
        })
    }

    fn bump_version(&mut self, chunk: ChunkId, fence: bool) -> anyhow::Result<()> {
        let Some((version, _)) = self.chunks.get_mut(&chunk) else { return Ok(()) };
        *version += 1;
        let version = ChunkVersion(*version);
        if fence {
            let fence = [(chunk, version)];
            let op = StoreStep::Fence { chunk, version };
            return self.step(op, |store| store.fence(&fence)?.into_iter().try_for_each(|one| one.map(drop)));
        }
        let change = HeaderChange {
            version: Some(version),
            config: Some(ConfigNum(version.0)),
            ..HeaderChange::default()
        };
        let op = StoreStep::Version { chunk, version };
        self.step(op, |store| store.set_header(chunk, &change, Durability::Later).map(drop))
    }

    fn zero(&mut self, chunk: ChunkId) -> anyhow::Result<()> {
        let from = u32::try_from(self.rng.below(u64::from(SIZE)))?;
        let Some((_, epoch)) = self.chunks.get_mut(&chunk) else { return Ok(()) };
        *epoch += 1;
        let epoch = SizeEpoch(*epoch);
        let op = StoreStep::Zero { chunk, from, epoch };
        self.step(op, |store| store.zero(chunk, from, SIZE, epoch).map(drop))
    }

    fn sync_all(&mut self) -> anyhow::Result<()> {
        let seq = Seq(self.rng.below(1000));
        let all: Vec<(ChunkId, Seq)> = self.chunks.keys().map(|chunk| (*chunk, seq)).collect();
        self.step(StoreStep::SyncAll, |store| store.sync_many(&all).into_iter().collect())
    }

    fn restart(&mut self) -> anyhow::Result<()> {
        let begin = self.device.position();
        if let Some(store) = self.store.take() {
            store.mark_clean_shutdown()?;
        }
        let (store, _) = Store::open(self.disk.clone(), EXPECT, config()?)?;
        let op = StoreStep::Restart { hb_ctr: store.hb_ctr() };
        self.store = Some(store);
        self.steps.push(Step { begin, end: self.device.position(), op });
        Ok(())
    }

    fn run_round(&mut self, round: u64) -> anyhow::Result<()> {
        let among = if self.rng.below(4) == 0 { CHUNKS } else { BUSY };
        let chunk = ChunkId(1 << ChunkId::COUNTER_BITS | self.rng.below(among));
        self.write(chunk)?;
        match self.rng.below(16) {
            0..6 => {
                let seq = Seq(self.rng.below(1000));
                self.step(StoreStep::Sync { chunk }, |store| store.sync(chunk, seq))
            }
            6 | 7 => self.zero(chunk),
            8 => self.bump_version(chunk, true),
            9 => self.bump_version(chunk, false),
            10 => {
                let marks = Mhwm {
                    generation: Generation(1),
                    max_term: Term(round),
                    max_meta_index: LogIndex(round),
                };
                self.step(StoreStep::Marks(marks), |store| store.set_mhwm(marks))
            }
            11 => self.sync_all(),
            12 if round.is_multiple_of(5) => self.restart(),
            _ => self.step(StoreStep::Maintain, |store| store.maintain(round).map(drop)),
        }
    }
}

/// Writes `bytes`, with a checksum for each part that lies in one block.
fn write(store: &Store<RealDisk>, chunk: ChunkId, offset: u32, bytes: &[u8]) -> Result<(), StoreError> {
    let len = u32::try_from(bytes.len()).map_err(|_| StoreError::Invalid)?;
    let first = (BLOCK - usize::try_from(offset).map_err(|_| StoreError::Invalid)? % BLOCK).min(bytes.len());
    let mut crcs = vec![crc32c(&bytes[..first]).0];
    crcs.extend(bytes[first..].chunks(BLOCK).map(|part| crc32c(part).0));
    store.write(chunk, &Write { ranges: &[Range { offset, len }], data: bytes, crcs: &crcs })
}

/// Runs `rounds` of writes, syncs, truncations, fences, compactions and restarts.
///
/// # Errors
/// When a store operation fails.
pub fn work(
    disk: &RealDisk,
    device: &Device,
    rounds: u64,
    rng: &mut Rng,
) -> anyhow::Result<Vec<Step<StoreStep>>> {
    let (disk, rng) = (disk.clone(), Rng::new(rng.bits()));
    let mut work = Work { disk, device, store: None, chunks: BTreeMap::new(), steps: Vec::new(), rng };
    work.restart()?;
    for round in 0..rounds {
        work.run_round(round)?;
    }
    work.sync_all()?;
    Ok(work.steps)
}
