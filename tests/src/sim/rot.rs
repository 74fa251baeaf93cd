//! Corrupts disks after the cluster has healed. Bits are flipped in data, checksum tables and headers, on at most one
//! member or fragment of each chunk. A scrub and the final reads must detect and repair all of them.

use dfs_chunkserver::store::Scrubbed;
use dfs_proto::admin::{ChunkReport, FileReport};
use dfs_proto::ids::{ChunkId, ServerNum};

use super::fabric::Node;
use super::world::World;

const TABLE_AT: u64 = 8192;
const TABLE_SECTOR: u64 = 512;
/// Bytes of data whose checksums fill one table sector.
const TABLE_SECTOR_SPAN: u64 = 126 * 4096;

/// Flips a bit in about half of a file's chunks.
pub(super) fn flip(world: &mut World, report: &FileReport) {
    for chunk in &report.chunks {
        if world.fabric.rng.coin() {
            flip_one(world, chunk);
        }
    }
}

/// Returns the IDs and servers of a chunk's replicas and fragments.
pub(super) fn pieces_of(chunk: &ChunkReport) -> Vec<(ChunkId, ServerNum)> {
    let fragments = chunk.stripe.iter().flat_map(|stripe| stripe.fragments.iter().flatten());
    let replicas = chunk.members.iter().map(|member| (chunk.chunk, member.server));
    replicas.chain(fragments.map(|fragment| (fragment.id, fragment.holder.server))).collect()
}

fn flip_one(world: &mut World, chunk: &ChunkReport) {
    let pieces = pieces_of(chunk);
    let which = usize::try_from(world.fabric.rng.below(pieces.len().max(1) as u64)).unwrap_or(0);
    let Some(&(id, server)) = pieces.get(which) else { return };
    let Some(Node::Server(num)) = world.fabric.server_of(server) else { return };
    let server = &world.servers[usize::from(num)];
    let extent = server.store_of(id).and_then(|store| store.extent(id).ok()).unwrap_or(0);
    if extent == 0 {
        return;
    }
    let Some(Ok(stored)) = server.stored(id) else { return };
    let rng = &mut world.fabric.rng;
    let data_len = (stored.data.end - stored.data.start).min(extent.into());
    let (path, at) = match rng.below(4) {
        1 if !stored.packed => {
            let table_len = TABLE_SECTOR * u64::from(extent).div_ceil(TABLE_SECTOR_SPAN);
            (stored.head_file, TABLE_AT + rng.below(table_len))
        }
        2 | 3 if data_len > 0 => (stored.data_file, stored.data.start + rng.below(data_len)),
        _ => {
            let head = &stored.heads[usize::from(rng.coin())];
            (stored.head_file, head.start + rng.below(head.end - head.start))
        }
    };
    let bit = u32::try_from(rng.below(8)).unwrap_or(0);
    let flipped = world.servers[usize::from(num)].disk().flip_bit(&path, at, bit);
    world.note([70, id.0, at], || format!("server {num}: bit {bit} at {at} of {path} flips: {flipped}"));
}

/// Checks that a replica's headers, checksums and data are intact on disk.
pub(super) fn check_intact(world: &World, num: usize, chunk: ChunkId) -> Result<(), String> {
    use dfs_chunkserver::store::StoreError;
    let store = world.servers[num].store_of(chunk).ok_or_else(|| format!("server {num} is down"))?;
    let require_clean = |scrubbed: Scrubbed| match scrubbed {
        Scrubbed { rewritten: 0, bad, next, .. } if bad.is_empty() => Ok(next),
        other => Err(format!("server {num}: {other:?}")),
    };
    let mut next = match store.scrub_head(chunk) {
        Ok(scrubbed) => require_clean(scrubbed)?,
        // The chunk was never written.
        Err(StoreError::NoChunk(_)) => None,
        Err(error) => return Err(format!("server {num}: {error}")),
    };
    while let Some(first) = next {
        let scrubbed = store.scrub_blocks(chunk, first).map_err(|error| format!("server {num}: {error}"))?;
        next = require_clean(scrubbed)?;
    }
    Ok(())
}
