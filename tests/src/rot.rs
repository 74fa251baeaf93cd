//! Helpers that corrupt the disks of running servers: the layout of a chunk file, bit flips, and the results of `dfs
//! scrub`. [`flips`] flips thousands of bits, and `tests/faults/scrub.rs` covers the special cases.

pub mod flips;
pub mod packs;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::cluster::Cluster;

pub const CHUNK: u64 = 1 << 20;
pub const BLOCK: u64 = 4096;
pub const BLOCK_LEN: usize = 4096;
/// The offsets in a chunk file of the two header slots, the checksum table and the data.
pub const SLOTS_AT: [u64; 2] = [0, 4096];
pub const TABLE_AT: u64 = 8192;
pub const DATA_AT: u64 = 128 << 10;

/// Returns the test data of a block, which identifies its index.
#[must_use]
pub fn block(index: u64) -> Vec<u8> {
    (0..BLOCK / 8).flat_map(|word| (index.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ word).to_le_bytes()).collect()
}

/// Creates and syncs a file of `chunks` chunks.
///
/// # Panics
/// When that fails.
pub fn write_file(path: &Path, chunks: u64) {
    let file = fs::OpenOptions::new().write(true).create_new(true).open(path).expect("a new file");
    for index in 0..chunks * CHUNK / BLOCK {
        file.write_all_at(&block(index), index * BLOCK).expect("a write");
    }
    file.sync_all().expect("a sync");
}

/// A chunk and the names of the servers that hold it, the primary first.
#[derive(Clone, Debug)]
pub struct Held {
    pub chunk: u64,
    pub holders: Vec<String>,
}

/// Returns the chunks of a file.
///
/// # Panics
/// When `dfs file info` fails.
#[must_use]
pub fn chunks_of(cluster: &Cluster, path: &Path) -> Vec<Held> {
    let info = cluster.json(&["file", "info", &path.display().to_string()]);
    let held = |chunk: &Value| Held {
        chunk: chunk["chunk"].as_str().and_then(|id| u64::from_str_radix(id, 16).ok()).expect("a chunk's id"),
        holders: list(&chunk["members"])
            .map(|member| member["name"].as_str().unwrap_or("?").to_owned())
            .collect(),
    };
    list(&info["chunks"]).map(held).collect()
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the file of a chunk that is too large for a pack.
#[must_use]
pub fn chunk_file(cluster: &Cluster, server: &str, chunk: u64) -> PathBuf {
    chunk_file_on(&cluster.local("cluster").join(server).join("disk"), chunk)
}

/// Returns the same file on a given disk.
#[must_use]
pub fn chunk_file_on(disk: &Path, chunk: u64) -> PathBuf {
    disk.join(format!("chunks/{:02x}/{chunk:016x}.chunk", chunk & 0xff))
}

/// Flips a bit in a file of a running server.
///
/// # Errors
/// When the file is missing or too short.
pub fn flip(path: &Path, at: u64, bit: u8) -> std::io::Result<()> {
    let file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at)?;
    file.write_all_at(&[byte[0] ^ 1 << (bit % 8)], at)
}

/// The CRC32C polynomial. Adding it to a block at any offset changes the data, but not the checksum.
pub const POLYNOMIAL: [u8; 5] = [0xf1, 0x76, 0xec, 0x05, 0x01];

/// Adds [`POLYNOMIAL`] to a file, and syncs it.
///
/// # Errors
/// When the file is missing or too short.
pub fn change_keeping_crc(path: &Path, at: u64) -> std::io::Result<()> {
    let file = fs::OpenOptions::new().read(true).write(true).open(path)?;
    let mut bytes = [0; POLYNOMIAL.len()];
    file.read_exact_at(&mut bytes, at)?;
    bytes.iter_mut().zip(POLYNOMIAL).for_each(|(byte, term)| *byte ^= term);
    file.write_all_at(&bytes, at)?;
    file.sync_data()
}

/// Sums the scrub counter `of` over all servers.
#[must_use]
pub fn sum(status: &Value, of: &str) -> u64 {
    list(&status["servers"]).map(|server| server["scrub"][of].as_u64().unwrap_or(0)).sum()
}

/// Scrubs every disk, waits for the end, and returns the scrub status.
///
/// # Panics
/// When it takes over a minute.
pub fn scrub(cluster: &Cluster) -> Value {
    let before = passes(&cluster.json(&["scrub", "status"]));
    let _output = cluster.dfs(&["scrub", "now"]);
    cluster.wait_for("every disk scrubbed", |_| {
        let status = cluster.json(&["scrub", "status"]);
        passes(&status).iter().zip(&before).all(|(now, before)| now > before)
            && status["comparison"]["forced"] != true
    });
    cluster.json(&["scrub", "status"])
}

/// Returns, for each server, the number of scrub passes that all of its disks have completed.
#[must_use]
pub fn passes(status: &Value) -> Vec<u64> {
    let of_disks =
        |server: &Value| list(&server["scrub"]["disks"]).filter_map(|disk| disk["passes"].as_u64()).min();
    list(&status["servers"]).map(|server| of_disks(server).unwrap_or(0)).collect()
}

/// Returns each member's checksum table and data of a chunk.
///
/// # Panics
/// When a member has no file for the chunk.
#[must_use]
pub fn bodies(cluster: &Cluster, held: &Held) -> Vec<Vec<u8>> {
    let body = |server: &String| {
        let file = fs::File::open(chunk_file(cluster, server, held.chunk)).expect("a chunk's file");
        let len = file.metadata().map_or(0, |meta| meta.len()).saturating_sub(TABLE_AT);
        let mut bytes = vec![0; usize::try_from(len).unwrap_or(0)];
        file.read_exact_at(&mut bytes, TABLE_AT).expect("its bytes");
        bytes
    };
    held.holders.iter().map(body).collect()
}

/// Returns the number of records in a disk's evidence log.
#[must_use]
pub fn evidence(cluster: &Cluster, server: &str) -> usize {
    let path = cluster.local("cluster").join(server).join("disk/evidence.log");
    let bytes = fs::read(path).unwrap_or_default();
    bytes.chunks(4608).filter(|record| record.starts_with(b"DFSEVID1")).count()
}
