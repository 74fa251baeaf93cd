//! The geometry of a simulated run: chunk size, call sizes, client limits and timeouts, all drawn from the seed.
//!
//! Requests have their production size of 1 MiB. Runs with larger chunks stay fast because their files are sparse:
//! most calls are short and lie at request and chunk boundaries.

use std::time::Duration;

use dfs_chunkserver::core::RECENT_MAX;
use dfs_proto::control::PACED_INVENTORY_PART;
use dfs_proto::units::{BLOCK_SIZE, CHUNK_SIZE_MAX, CHUNK_SIZE_MIN, ChunkSize, IO_MAX};
use dfs_sim_disk::Rng;

use crate::model::stamp::SECTOR;

pub(super) const BLOCK_SECTORS: u64 = BLOCK_SIZE as u64 / SECTOR as u64;

#[derive(Clone, Copy, Debug)]
pub struct Geometry {
    pub chunk_size: ChunkSize,
    /// The longest ordinary call, in blocks.
    pub call_blocks: u64,
    /// Each client's budget for buffered and prefetched data.
    pub memory_bytes: usize,
    pub idle_grants: usize,
    pub owed_files: usize,
    /// The master's limit of mutations that are proposed and not yet applied.
    pub inflight_max: usize,
    pub master_deadline: Duration,
    pub chunk_deadline: Duration,
    pub keepalive: Duration,
    /// The timeout of a `soft` mount.
    pub soft_timeout: Duration,
    /// Replicas in one part of an inventory.
    pub inventory_part: usize,
    /// Recently changed replicas that a server leaves unpacked until its next heartbeat.
    pub recent_replicas: usize,
    /// Chunks that the master's scan examines in one tick.
    pub scan_slice: usize,
    /// The largest chunk that a store packs, and the size of its packs. Chunks can always outgrow a pack.
    pub pack_limit: u32,
    pub pack_size: u32,
    pub items_per_request: usize,
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[usize::try_from(rng.below(choices.len() as u64)).unwrap_or(0)]
}

impl Geometry {
    #[must_use]
    pub fn draw(seed: u64) -> Geometry {
        let rng = &mut Rng::new(!seed);
        // A run's cost grows with its chunk size.
        let chunk = match rng.below(200) {
            0 => CHUNK_SIZE_MAX,
            1..5 => pick(rng, &[4 * IO_MAX, 8 * IO_MAX]),
            5..35 => 2 * IO_MAX,
            35..60 => CHUNK_SIZE_MIN << (1 + rng.below(4)),
            _ => CHUNK_SIZE_MIN,
        };
        Geometry {
            chunk_size: ChunkSize::try_from(chunk).unwrap_or(ChunkSize::DEFAULT),
            call_blocks: pick(rng, &[1, 2, 4, 8]),
            memory_bytes: chunk.min(IO_MAX) as usize * pick(rng, &[2, 8, 64]),
            idle_grants: pick(rng, &[1, 4, 4096]),
            owed_files: pick(rng, &[1, 2, 64]),
            inflight_max: pick(rng, &[16, 4096]),
            // In proportion to the simulated leases, which are a third of the defaults.
            master_deadline: Duration::from_millis(1_000 + rng.below(1_000)),
            chunk_deadline: Duration::from_millis(1_000 + rng.below(1_000)),
            keepalive: Duration::from_millis(1_200 + rng.below(800)),
            soft_timeout: Duration::from_millis(2_000 + rng.below(2_000)),
            inventory_part: pick(rng, &[1, 2, 5, PACED_INVENTORY_PART]),
            recent_replicas: pick(rng, &[0, 0, 2, RECENT_MAX]),
            scan_slice: pick(rng, &[1, 4, 4096, 4096]),
            pack_limit: pick(rng, &[0, 4 << 10, 16 << 10, 64 << 10]).min(chunk / 2),
            pack_size: pick(rng, &[32 << 10, 256 << 10]),
            items_per_request: pick(rng, &[2, 8192, 8192]),
        }
    }

    /// Returns the size of the largest request within a chunk.
    pub(super) fn request_bytes(self) -> u64 {
        self.chunk_size.bytes().min(IO_MAX).into()
    }

    pub(super) fn chunk_sectors(self) -> u64 {
        u64::from(self.chunk_size.bytes()) / SECTOR as u64
    }

    fn request_sectors(self) -> u64 {
        self.request_bytes() / SECTOR as u64
    }

    /// Returns the largest size of a shared file: one chunk and two requests.
    pub(super) fn file_sectors(self) -> u64 {
        self.chunk_sectors() + 2 * self.request_sectors()
    }

    /// Draws the first sector of a chunk within a shared file.
    pub(super) fn chunk_start(self, rng: &mut Rng) -> u64 {
        rng.below(self.file_sectors().div_ceil(self.chunk_sectors())) * self.chunk_sectors()
    }

    /// Draws a sector near a boundary. With the smallest chunks, every sector of the file is near one.
    pub(super) fn sector(self, rng: &mut Rng) -> u64 {
        let (chunk, request) = (self.chunk_sectors(), self.request_sectors());
        let boundary = pick(rng, &[if chunk > request { request } else { 0 }, chunk, chunk + request]);
        let span = u64::from(CHUNK_SIZE_MIN) / SECTOR as u64;
        (self.file_sectors() + boundary - span / 2 + rng.below(span)) % self.file_sectors()
    }

    /// Draws the first sector and the length of a call. Most cover whole blocks, as calls from a page cache do.
    pub(super) fn range(self, rng: &mut Rng) -> (u64, u64) {
        let sector = self.sector(rng);
        let block = sector - sector % BLOCK_SECTORS;
        let (first, len) = match rng.below(10) {
            0 => (sector, 1 + rng.below(20)),
            1 if rng.below(16) == 0 => {
                (block, self.request_sectors() * (1 + rng.below(2)) - 1 + rng.below(3))
            }
            1 => (block, BLOCK_SECTORS + rng.below(24 * BLOCK_SECTORS)),
            // All programs contend for the first blocks.
            2..5 => (rng.below(4) * BLOCK_SECTORS, BLOCK_SECTORS * (1 + rng.below(2))),
            _ => (block, BLOCK_SECTORS * (1 + rng.below(self.call_blocks))),
        };
        (first, len.min(self.file_sectors() - first))
    }
}
