//! Executes the steps of a build: verifies the fetched pieces, decodes or encodes them, and writes the result.

use bytes::Bytes;
use dfs_disk::Disk;
use dfs_proto::checksum::{HOLE, block_crcs};
use dfs_proto::chunk::Range;
use dfs_proto::coding::{self, Code, matches_entries};
use dfs_proto::ids::ChunkId;
use dfs_proto::planted;
use dfs_proto::units::BLOCK_SIZE;

use crate::core::io::{Combine, Output, Piece};
use crate::store::{Result, Store, StoreError, Write};

const BLOCK: usize = BLOCK_SIZE as usize;

/// Returns the table entries of the wanted pieces. `Invalid` means that some data does not match its checksum.
pub(super) fn combine<D: Disk>(store: &Store<D>, step: &Combine) -> Result<Vec<u32>> {
    let wanted = wanted_pieces(step).ok_or(StoreError::Invalid)?;
    match (step.to, step.output) {
        (None, _) if matches_parity(step, &wanted) => {}
        (None, _) => return Err(StoreError::Invalid),
        (Some(to), Output::Blocks { first, end }) => {
            for (piece, (entries, data)) in step.wanted.iter().zip(&wanted) {
                let skip = first.saturating_sub(piece.first) as usize;
                let stop = entries.len().min(end.saturating_sub(piece.first) as usize);
                if skip < stop {
                    let has_data: Vec<bool> =
                        entries[skip..stop].iter().map(|entry| *entry != HOLE).collect();
                    let data = data.slice(skip * BLOCK..stop * BLOCK);
                    write(store, to, piece.first.saturating_sub(first), &data, &has_data)?;
                }
            }
        }
        (Some(to), Output::Parity { number, at }) => {
            let mut data: Vec<&[u8]> = wanted.iter().map(|(_, data)| &data[..]).collect();
            if planted!(StripeNotVerified) {
                data.reverse();
            }
            let parity = step.code.and_then(|code| coding::encode(code, &data, number));
            write_sparse(store, to, at, &parity.ok_or(StoreError::Invalid)?.into())?;
        }
    }
    Ok(wanted.into_iter().flat_map(|(entries, _)| entries).copied().collect())
}

/// Returns whether the fetched parity belongs to the data, byte for byte. Only more than k pieces can contradict each other.
fn matches_parity(step: &Combine, wanted: &[(&[u32], Bytes)]) -> bool {
    let is_redundant =
        |code: &Code| step.pieces.len() > code.data.into() && wanted.len() == usize::from(code.data);
    let Some(code) = step.code.filter(is_redundant) else { return true };
    let data: Vec<&[u8]> = wanted.iter().map(|(_, data)| &data[..]).collect();
    let mut parity = step.pieces.iter().filter(|piece| piece.number >= code.data);
    parity.all(|piece| {
        coding::encode(code, &data, piece.number).is_some_and(|bytes| piece.with_holes() == bytes)
    })
}

/// Returns the entries and the verified data of each wanted piece.
fn wanted_pieces(step: &Combine) -> Option<Vec<(&[u32], Bytes)>> {
    let verified =
        |piece: &Piece| Some(piece.with_holes()).filter(|data| matches_entries(data, &piece.entries));
    let fetched: Vec<Bytes> = step.pieces.iter().map(verified).collect::<Option<_>>()?;
    let missing: Vec<u8> =
        step.wanted.iter().filter(|piece| piece.decoded.is_some()).map(|piece| piece.number).collect();
    let decode = |code: Code| {
        let pieces: Vec<_> =
            step.pieces.iter().zip(&fetched).map(|(piece, data)| (piece.number, &data[..])).collect();
        coding::decode(code, &pieces, &missing)
    };
    let mut decoded = if missing.is_empty() { Vec::new() } else { decode(step.code?)? }.into_iter();
    let mut wanted = Vec::with_capacity(step.wanted.len());
    for piece in &step.wanted {
        wanted.push(match &piece.decoded {
            Some(entries) => {
                (&entries[..], decoded.next().filter(|data| matches_entries(data, entries))?.into())
            }
            None => {
                let at = step.pieces.iter().position(|fetched| fetched.number == piece.number)?;
                (&step.pieces[at].entries[..], fetched[at].clone())
            }
        });
    }
    Some(wanted)
}

/// Writes blocks from block `at` on, and leaves holes for those of zeros.
pub(super) fn write_sparse<D: Disk>(store: &Store<D>, to: ChunkId, at: u32, data: &Bytes) -> Result<()> {
    let has_data: Vec<bool> = data.chunks(BLOCK).map(|block| block != [0; BLOCK]).collect();
    write(store, to, at, data, &has_data)
}

fn write<D: Disk>(store: &Store<D>, to: ChunkId, at: u32, data: &Bytes, has_data: &[bool]) -> Result<()> {
    let mut done = 0;
    for run in has_data.chunk_by(|left, right| left == right) {
        let bytes = data.slice(done..done + run.len() * BLOCK);
        if run[0] {
            let small = |bytes: usize| u32::try_from(bytes).map_err(|_| StoreError::Invalid);
            let range = Range { offset: at * BLOCK_SIZE + small(done)?, len: small(bytes.len())? };
            let crcs: Vec<u32> = block_crcs(&bytes).map(|crc| crc.0).collect();
            store.write(to, &Write { ranges: &[range], data: &bytes, crcs: &crcs })?;
        }
        done += bytes.len();
    }
    Ok(())
}
