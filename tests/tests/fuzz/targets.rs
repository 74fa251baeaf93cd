//! The fuzz targets. The `fuzz` crate includes this module too, so it may use only that crate's dependencies.
//!
//! A target decodes one input. It fails by a panic: of the decoder, of a round trip that changes the value, or of its
//! memory limit. Where a format has checksums, the target repairs them, unless the input's first byte says not to.

mod checkpoints;
mod chunks;
mod frames;
mod log;
mod metadata;
mod packs;
mod sample;
mod tokens;
pub(crate) mod memory;
pub(crate) mod messages;

use std::io::IoSlice;

use dfs_disk::{Disk, DiskFile, Open};
use dfs_sim_disk::SimDisk;

pub(crate) struct Target {
    pub(crate) name: &'static str,
    /// Returns whether the input was valid.
    pub(crate) run: fn(&[u8]) -> bool,
    /// Returns valid inputs.
    pub(crate) seeds: fn() -> Vec<Vec<u8>>,
    /// The number of mutations in the test suite.
    pub(crate) test_runs: usize,
}

pub(crate) const TARGETS: &[Target] = &[
    Target { name: "frames", run: frames::run, seeds: frames::seeds, test_runs: 3_000 },
    Target { name: "messages", run: messages::run, seeds: messages::seeds, test_runs: 10_000 },
    Target { name: "metadata", run: metadata::run, seeds: metadata::seeds, test_runs: 10_000 },
    Target { name: "tokens", run: tokens::run, seeds: tokens::seeds, test_runs: 5_000 },
    Target { name: "commands", run: log::run_command, seeds: log::command_seeds, test_runs: 10_000 },
    Target { name: "log", run: log::run_segment, seeds: log::segment_seeds, test_runs: 1_000 },
    Target {
        name: "checkpoints",
        run: checkpoints::run_file,
        seeds: checkpoints::file_seeds,
        test_runs: 1_000,
    },
    Target { name: "state", run: checkpoints::run_state, seeds: checkpoints::state_seeds, test_runs: 2_000 },
    Target { name: "chunks", run: chunks::run, seeds: chunks::seeds, test_runs: 200 },
    Target { name: "packs", run: packs::run, seeds: packs::seeds, test_runs: 200 },
];

/// The bit of an input's first byte that leaves its checksums as they are.
const RAW: u8 = 0x80;

/// A linear congruential generator.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % bound
    }
}

/// Parses a fixture.
fn hex(text: &str) -> Vec<u8> {
    let digits: String = text.split_whitespace().collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn prefixed(prefix: &[u8], bytes: &[u8]) -> Vec<u8> {
    [prefix, bytes].concat()
}

/// Reads a little-endian 32-bit length.
fn length_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

/// Stores the CRC32C of `first` and `second` at `at`, and returns it. Returns `None` if the bytes are too short.
fn put_crc(bytes: &mut [u8], at: usize, first: &[u8], second: std::ops::Range<usize>) -> Option<u32> {
    let crc = dfs_proto::checksum::crc32c_of_two(first, bytes.get(second)?).0;
    bytes.get_mut(at..at + 4)?.copy_from_slice(&crc.to_le_bytes());
    Some(crc)
}

fn write_file(disk: &SimDisk, path: &str, bytes: &[u8]) {
    disk.open(path, Open::New).unwrap().write_at(&[IoSlice::new(bytes)], 0).unwrap();
}
