//! The geometry of a differential run: cluster and mount settings, and the offsets and lengths of calls.

use dfs_proto::chunk::RANGES_MAX;
use dfs_proto::header::PAYLOAD_MAX;
use dfs_proto::meta::{DROP_MAX, MAP_MAX};
use dfs_proto::units::{BLOCK_SIZE, ChunkSize, IO_MAX};
use dfs_sim_disk::Rng;

const KIB: u64 = 1 << 10;
pub(super) const MIB: u64 = 1 << 20;
pub(super) const BLOCK: u64 = BLOCK_SIZE as u64;
const REQUEST: u64 = IO_MAX as u64;

/// Size constants of the data path: a byte, a sector, a block, and the frame decoder's two buffer thresholds.
const SMALL: [u64; 5] = [1, 512, BLOCK, 16 * KIB, 64 * KIB];
/// Size constants of the data path around one request.
const LARGE: [u64; 10] = [
    128 * KIB,   // The data offset in a chunk file.
    192 * KIB,   // The sequential run that starts prefetching.
    256 * KIB,   // The limit of a corked connection.
    126 * BLOCK, // The blocks of one checksum sector.
    512 * KIB,   // The prefetch slack, and one backfill request.
    REQUEST,
    PAYLOAD_MAX as u64,
    2 * REQUEST,
    3 * REQUEST,
    4 * MIB, // One backfill part.
];
/// The limit of in-flight writes, of scattered dirty data, of prefetching and of one write-through read.
const WINDOW: u64 = 8 * MIB;
/// The limit of data buffered behind a flush, and of a connection's send queue.
const BACKLOG: u64 = 32 * MIB;
/// The number of chunks from which a chunk server syncs its whole filesystem.
const SYNCFS_CHUNKS: u64 = 16;
/// Consecutive seeds alternate between chunks of at most one request and larger chunks.
const CHUNK_SIZES: [u32; 8] = [16 << 20, 64 << 10, 2 << 20, 256 << 10, 64 << 20, 1 << 20, 4 << 20, 128 << 10];

#[derive(Clone, Debug)]
pub(super) struct Geometry {
    pub(super) chunk_size: u32,
    pub(super) replicas: u8,
    /// Whether clients use Unix sockets instead of TCP.
    pub(super) unix: bool,
    pub(super) master_options: Vec<String>,
    pub(super) mount_options: Vec<String>,
    /// One call in this many is longer than 64 KiB.
    pub(super) large_one_in: u64,
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[index(rng, choices.len())]
}

pub(super) fn index(rng: &mut Rng, len: usize) -> usize {
    usize::try_from(rng.below(len as u64)).unwrap_or(0)
}

/// Returns `value`, or a value one byte or one block beside it.
fn around(rng: &mut Rng, value: u64) -> u64 {
    let distance = pick(rng, &[0, 0, 1, 1, 1, BLOCK]);
    if rng.coin() { value + distance } else { value.saturating_sub(distance) }
}

/// Takes a fixed number of draws from `rng`, so that a seed's sequence of operations does not depend on the geometry.
fn fork(rng: &mut Rng) -> Rng {
    let first = rng.bits();
    Rng::new(first ^ rng.bits())
}

impl Geometry {
    pub(super) fn of(options: &super::Options) -> Geometry {
        let geometry =
            if options.defaults { Geometry::defaults(options.seed) } else { Geometry::draw(options.seed) };
        // Only finalized chunks are cached.
        if options.disk_caches {
            Geometry { master_options: vec!["--close-after=1".to_owned()], ..geometry }
        } else {
            geometry
        }
    }

    /// Returns the default settings. The seed chooses only the transport.
    fn defaults(seed: u64) -> Geometry {
        Geometry {
            chunk_size: ChunkSize::DEFAULT.bytes(),
            replicas: 3,
            unix: !seed.is_multiple_of(2),
            master_options: Vec::new(),
            mount_options: Vec::new(),
            large_one_in: 32,
        }
    }

    fn draw(seed: u64) -> Geometry {
        let rng = &mut Rng::new(!seed);
        let (cache, background) = (pick(rng, &[8, 32, 256]), pick(rng, &[16, 64, 256]));
        Geometry {
            chunk_size: CHUNK_SIZES[usize::try_from(seed % CHUNK_SIZES.len() as u64).unwrap_or(0)],
            replicas: pick(rng, &[2, 3]),
            unix: rng.coin(),
            master_options: vec![format!("--close-after={}", pick(rng, &[1, 3, 30]))],
            mount_options: vec![format!("cache={cache}m"), format!("max_background={background}")],
            large_one_in: pick(rng, &[32, 64, 128]),
        }
    }

    /// Draws an offset. Most lie near a few boundaries, so that calls overlap each other.
    pub(super) fn offset(&self, rng: &mut Rng) -> u64 {
        let rng = &mut fork(rng);
        let chunk = u64::from(self.chunk_size);
        let request = REQUEST.min(chunk);
        let boundary = match rng.below(32) {
            0 => pick(rng, &[1 << 31, 1 << 32, u64::from(MAP_MAX) * chunk]),
            1 => pick(rng, &[WINDOW, BACKLOG, 2 * chunk]),
            2..5 => pick(rng, &LARGE),
            5..8 => pick(rng, &SMALL),
            _ => pick(rng, &[0, request, request, 2 * request, chunk, chunk, chunk + request]),
        };
        match rng.below(4) {
            0 => (boundary + rng.below(128 * KIB)).saturating_sub(64 * KIB),
            1 => boundary.saturating_sub(pick(rng, &SMALL)),
            _ => around(rng, boundary),
        }
    }

    /// Draws a length of at least one byte.
    pub(super) fn length(&self, rng: &mut Rng) -> u64 {
        let rng = &mut fork(rng);
        let constant = match rng.below(self.large_one_in * 64) {
            0 => BACKLOG,
            1..5 => WINDOW,
            5..20 => REQUEST,
            20..64 => pick(rng, &LARGE),
            _ => pick(rng, &SMALL),
        };
        if rng.below(4) == 0 { 1 + rng.below(constant) } else { around(rng, constant).max(1) }
    }

    /// Draws the stride and count of small writes that fill a batch: ranges in a request, or chunks in a sync.
    pub(super) fn scatter(&self, rng: &mut Rng) -> (u64, u64) {
        let (chunk, ranges) = (u64::from(self.chunk_size), RANGES_MAX as u64);
        let batches = [(100, ranges), (BLOCK, ranges), (chunk, SYNCFS_CHUNKS), (chunk, DROP_MAX as u64)];
        let (stride, limit) = pick(rng, &batches);
        (stride, limit - 1 + rng.below(3))
    }
}
