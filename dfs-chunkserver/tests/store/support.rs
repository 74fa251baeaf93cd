//! Helpers for the store's tests: disks, stores, and writes with their checksums.

use std::sync::atomic::{AtomicU64, Ordering};

use dfs_chunkserver::store::{
    Expect, Header, Label, Opened, ReadBlocks, ReadMode, Store, StoreConfig, StoreError, ToFinalize, Write,
};
use dfs_disk::Disk;
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::chunk::Range;
use dfs_proto::ids::{
    ChunkId, ChunkVersion, ClusterId, ConfigNum, DiskId, Generation, OpenNum, OsBootId, Seq, ServerId,
};
use dfs_proto::units::ChunkSize;
use dfs_sim_disk::{Rng, SimDisk};

pub(crate) const BLOCK: usize = 4096;
pub(crate) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(crate) const LABEL: Label =
    Label { cluster: CLUSTER, generation: Generation(1), disk: DiskId(0xd1), server: ServerId(0x51) };
pub(crate) const EXPECT: Expect =
    Expect { cluster: CLUSTER, server: Some(ServerId(0x51)), os_boot: OsBootId(7) };

/// Stores every replica in its own file.
pub(crate) fn config(chunk_size: u32, open_files: usize) -> StoreConfig {
    StoreConfig {
        chunk_size: ChunkSize::try_from(chunk_size).unwrap(),
        open_files,
        pack_limit: 0,
        pack_size: 32 << 10,
    }
}

/// Returns a configuration for 64 KiB chunks.
pub(crate) fn small() -> StoreConfig {
    config(64 << 10, 100)
}

pub(crate) const CAPACITY: u64 = 1 << 30;

pub(crate) fn sim(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed, CAPACITY);
    Store::init(&disk, &LABEL).unwrap();
    disk
}

pub(crate) fn open<D: Disk>(disk: &D, config: StoreConfig) -> (Store<D>, Opened) {
    Store::open(disk.clone(), EXPECT, config).unwrap()
}

/// Sets the disk's capacity so that exactly `bytes` are free.
pub(crate) fn leave_free(disk: &SimDisk, bytes: u64) {
    let space = disk.space().unwrap();
    disk.set_capacity(space.total - space.free + bytes);
}

pub(crate) fn id(n: u64) -> ChunkId {
    ChunkId(1 << 48 | n)
}

pub(crate) fn path(id: ChunkId) -> String {
    format!("chunks/{:02x}/{id}.chunk", id.0 & 0xff)
}

pub(crate) fn header(id: ChunkId) -> Header {
    Header::new(id, ChunkVersion(1), ConfigNum(1), OpenNum(1))
}

/// Writes several ranges in one call, with their checksums.
pub(crate) fn write_all<D: Disk>(
    store: &Store<D>,
    id: ChunkId,
    parts: &[(u32, &[u8])],
) -> Result<(), StoreError> {
    let (mut ranges, mut data, mut crcs) = (Vec::new(), Vec::new(), Vec::new());
    for (offset, bytes) in parts {
        ranges.push(Range { offset: *offset, len: u32::try_from(bytes.len()).unwrap() });
        data.extend_from_slice(bytes);
        let first = (BLOCK - *offset as usize % BLOCK).min(bytes.len());
        crcs.push(crc32c(&bytes[..first]).0);
        crcs.extend(bytes[first..].chunks(BLOCK).map(|part| crc32c(part).0));
    }
    store.write(id, &Write { ranges: &ranges, data: &data, crcs: &crcs })
}

pub(crate) fn write<D: Disk>(
    store: &Store<D>,
    id: ChunkId,
    offset: u32,
    bytes: &[u8],
) -> Result<(), StoreError> {
    write_all(store, id, &[(offset, bytes)])
}

pub(crate) fn read<D: Disk>(
    store: &Store<D>,
    id: ChunkId,
    offset: u32,
    len: u32,
) -> Result<ReadBlocks, StoreError> {
    store.read(id, offset, len, ReadMode::MayBlock)
}

/// Reads the whole chunk, with zeros beyond its extent.
pub(crate) fn read_whole<D: Disk>(store: &Store<D>, id: ChunkId, size: u32) -> Result<Vec<u8>, StoreError> {
    let mut bytes = read(store, id, 0, size)?.data.to_vec();
    bytes.resize(size as usize, 0);
    Ok(bytes)
}

/// Returns bytes without zeros that differ for each `n`.
pub(crate) fn pattern(n: u64, len: usize) -> Vec<u8> {
    (0..len).map(|at| n.to_le_bytes()[at % 3].wrapping_add((at / 3).to_le_bytes()[0]).max(1)).collect()
}

/// Kinds of data that checksums handle badly. Blocks of one kind of record are *twins*: they differ, but have the same CRC32C.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Content {
    Plain,
    Zeros,
    /// All blocks are identical.
    Repeated,
    /// Each sector ends in its CRC32C.
    Trailing,
    /// Each sector has a short record with its CRC32C, and then zeros.
    Embedded,
    /// Records of 8 bytes whose CRC32C has seed 0. They are twins of zeros, wherever a pack's sectors divide them.
    ZeroSeeded,
}

impl Content {
    pub(crate) const TWINS: [Content; 3] = [Content::Trailing, Content::Embedded, Content::ZeroSeeded];

    /// Returns any kind, and `Plain` for half of all `n`.
    pub(crate) fn any(n: u64) -> Content {
        let special = Content::TWINS.into_iter().chain([Content::Zeros, Content::Repeated]);
        special.zip(0..).find(|(_, at)| *at == n % 10).map_or(Content::Plain, |(content, _)| content)
    }

    /// Returns a range of a chunk that is filled with version `n` of this content.
    pub(crate) fn bytes(self, n: u64, offset: usize, len: usize) -> Vec<u8> {
        let sectors: Vec<_> =
            (offset / 512..(offset + len).div_ceil(512)).map(|at| self.sector(n, at as u64)).collect();
        sectors.concat()[offset % 512..][..len].to_vec()
    }

    fn sector(self, n: u64, at: u64) -> Vec<u8> {
        let at = if self == Content::Repeated { at % 8 } else { at };
        let word = Rng::new(n ^ at << 32).bits().to_le_bytes();
        let with_crc = |body: &[u8]| [body, &crc32c(body).0.to_le_bytes()].concat();
        let mut bytes = match self {
            Content::Zeros => Vec::new(),
            // The odd period exposes shifted bytes.
            Content::Plain | Content::Repeated => word[..7].repeat(74),
            Content::Trailing => with_crc(&word.repeat(64)[..508]),
            Content::Embedded => with_crc(&word),
            Content::ZeroSeeded => {
                [&word[..4], &(!Crc(!0).followed_by(&word[..4]).0).to_le_bytes()].concat().repeat(64)
            }
        };
        bytes.resize(512, 0);
        bytes
    }
}

/// Creates replica `n` with `len` bytes of its pattern.
pub(crate) fn put<D: Disk>(store: &Store<D>, n: u64, len: usize) {
    store.create(header(id(n))).unwrap();
    write(store, id(n), 0, &pattern(n, len)).unwrap();
}

/// Finalizes replicas.
pub(crate) fn finalize<D: Disk>(store: &Store<D>, ids: &[ChunkId]) {
    let one = |chunk: &ChunkId| ToFinalize { chunk: *chunk, open_num: OpenNum(1), seq: Seq(1), note: None };
    for finalized in store.finalize_many(&ids.iter().map(one).collect::<Vec<_>>()) {
        assert!(finalized.unwrap().is_some());
    }
}

/// Runs rounds of maintenance, each to its end.
pub(crate) fn maintain<D: Disk>(store: &Store<D>, rounds: u64) {
    static CLOCK: AtomicU64 = AtomicU64::new(1_000_000);
    for _ in 0..rounds {
        let now_s = CLOCK.fetch_add(1, Ordering::Relaxed);
        assert!((0..1000).any(|_| !store.maintain(now_s).unwrap()), "maintenance does not end");
    }
}
