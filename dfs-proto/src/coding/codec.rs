//! Reed-Solomon coding of equal ranges of a stripe's fragments, and the checksum table that verifies the results.
//!
//! The code works on 64 bytes at a time, so any range of whole blocks can be coded on its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use reed_solomon_simd::engine::{DefaultEngine, Engine, tables, utils};
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};

use super::Code;
use crate::checksum::{HOLE, crc32c, digest_of, entry_of};
use crate::units::BLOCK_SIZE;

/// Most idle encoders. Each keeps a work area of up to 32 MiB, whose allocation would take longer than the coding.
const IDLE_MAX: usize = 2;
/// The code's unit: the low bytes of 32 field elements, followed by their high bytes.
const UNIT: usize = 64;
/// The units that are decoded at a time, which stay in the processor's first cache.
const BATCH: usize = 128;
/// Most sets of sources whose weights are cached. Computing them takes longer than decoding a megabyte.
const WEIGHTS_MAX: usize = 256;

/// For each data fragment that is not a source, a unit with one element per source.
type Weights = BTreeMap<u8, Vec<u8>>;
/// A code, and the numbers of the k fragments to decode from.
type Sources = (Code, Vec<u8>);

static ENCODERS: Mutex<Vec<ReedSolomonEncoder>> = Mutex::new(Vec::new());
static WEIGHTS: Mutex<BTreeMap<Sources, Arc<Weights>>> = Mutex::new(BTreeMap::new());

/// Returns the range of parity fragment `number` that belongs to these ranges of all data fragments. Returns `None`
/// unless they are k ranges of one length.
#[must_use]
pub fn encode(code: Code, data: &[&[u8]], number: u8) -> Option<Vec<u8>> {
    let (k, m, len) = (code.data.into(), code.parity.into(), data.first()?.len());
    let reused = ENCODERS.lock().pop();
    let mut encoder = match reused {
        Some(mut encoder) => encoder.reset(k, m, len).map(|()| encoder),
        None => ReedSolomonEncoder::new(k, m, len),
    }
    .ok()?;
    data.iter().try_for_each(|piece| encoder.add_original_shard(piece)).ok()?;
    let parity = encoder.encode().ok()?.recovery(number.checked_sub(code.data)?.into())?.to_vec();
    let mut idle = ENCODERS.lock();
    if idle.len() < IDLE_MAX {
        idle.push(encoder);
    }
    Some(parity)
}

/// Returns the ranges of the `missing` data fragments. Returns `None` unless `pieces` has at least k other fragments'
/// ranges of one length, in whole blocks. The caller must verify the result.
#[must_use]
pub fn decode(code: Code, pieces: &[(u8, &[u8])], missing: &[u8]) -> Option<Vec<Vec<u8>>> {
    let pieces = pieces.get(..code.data.into())?;
    let len = pieces.first()?.1.len();
    if !len.is_multiple_of(UNIT) || pieces.iter().any(|(_, piece)| piece.len() != len) {
        return None;
    }
    // The code is linear, so a missing range is a weighted sum of the pieces. That is several times faster than the library's
    // transform, which is made for wide stripes.
    let weights = cached_weights(code, pieces.iter().map(|(number, _)| *number).collect())?;
    missing.iter().map(|number| Some(weighted_sum(pieces, weights.get(number)?))).collect()
}

fn cached_weights(code: Code, sources: Vec<u8>) -> Option<Arc<Weights>> {
    let (key, cache) = ((code, sources), || WEIGHTS.lock());
    if let Some(weights) = cache().get(&key) {
        return Some(Arc::clone(weights));
    }
    let weights = Arc::new(weights(code, &key.1)?);
    let mut cache = cache();
    if cache.len() >= WEIGHTS_MAX {
        cache.clear();
    }
    cache.insert(key, Arc::clone(&weights));
    Some(weights)
}

/// Computes the weights of the fragments `sources` by decoding an identity matrix.
fn weights(code: Code, sources: &[u8]) -> Option<Weights> {
    let mut decoder = ReedSolomonDecoder::new(code.data.into(), code.parity.into(), UNIT).ok()?;
    for (at, number) in sources.iter().enumerate() {
        let mut row = [0; UNIT];
        *row[..UNIT / 2].get_mut(at)? = 1;
        match number.checked_sub(code.data) {
            None => decoder.add_original_shard((*number).into(), row).ok()?,
            Some(parity) => decoder.add_recovery_shard(parity.into(), row).ok()?,
        }
    }
    let decoded = decoder.decode().ok()?;
    let restored = |number: u8| Some((number, decoded.restored_original(number.into())?.to_vec()));
    Some((0..code.data).filter_map(restored).collect())
}

/// Multiplies each piece by its element of the unit `weights`, and adds them up.
fn weighted_sum(pieces: &[(u8, &[u8])], weights: &[u8]) -> Vec<u8> {
    let (engine, mut product) = (DefaultEngine::new(), [[0; UNIT]; BATCH]);
    let mut sum = vec![0; pieces[0].1.len()];
    for (batch, sum) in sum.as_chunks_mut::<UNIT>().0.chunks_mut(BATCH).enumerate() {
        for (at, (_, piece)) in pieces.iter().enumerate() {
            let weight @ 1.. = u16::from_le_bytes([weights[at], weights[UNIT / 2 + at]]) else { continue };
            let product = &mut product[..sum.len()];
            product.copy_from_slice(&piece.as_chunks::<UNIT>().0[batch * BATCH..][..sum.len()]);
            engine.mul(product, tables::get_exp_log().log[usize::from(weight)]);
            utils::xor(sum, product);
        }
    }
    sum
}

/// Returns whether `data` has one block for each table entry, and each matches. A hole matches only zeros.
#[must_use]
pub fn matches_entries(data: &[u8], entries: &[u32]) -> bool {
    const ZEROS: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    let matches = |(block, entry): (&[u8], &u32)| match *entry {
        HOLE => block == ZEROS,
        entry => entry_of(crc32c(block)) == entry,
    };
    data.len() == entries.len() * ZEROS.len() && data.chunks(ZEROS.len()).zip(entries).all(matches)
}

/// Returns the digest of a replica with this table.
#[must_use]
pub fn table_digest(entries: &[u32]) -> u128 {
    digest_of(&entries[..entries.iter().rposition(|entry| *entry != HOLE).map_or(0, |last| last + 1)]).0
}

/// Encodes a table as a parity fragment stores it: padded with zeros to whole blocks.
#[must_use]
pub fn table_to_bytes(entries: &[u32]) -> Vec<u8> {
    let mut bytes = crate::chunk::entries_to_bytes(entries);
    bytes.resize(bytes.len().next_multiple_of(BLOCK_SIZE as usize), 0);
    bytes
}

#[must_use]
pub fn table_from_bytes(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().map(|word| u32::from_le_bytes(*word)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stripe(code: Code, len: usize) -> Vec<Vec<u8>> {
        let byte = |number: u8, at: usize| (at * 7 + at / 251 + usize::from(number) * 31).to_le_bytes()[0];
        let mut all: Vec<Vec<u8>> =
            (0..code.data).map(|n| (0..len).map(|at| byte(n, at)).collect()).collect();
        let data = all.clone();
        let data: Vec<&[u8]> = data.iter().map(Vec::as_slice).collect();
        all.extend((code.data..code.width()).map(|number| encode(code, &data, number).unwrap()));
        all
    }

    #[test]
    fn every_loss_of_up_to_m_fragments_decodes_and_one_more_does_not() {
        for code in ["2+1", "2+2", "3+2", "4+2", "4+3", "6+3", "8+2", "15+1"] {
            let code: Code = code.parse().unwrap();
            let all = stripe(code, 128);
            for lost in
                (0..1_u32 << code.width()).filter(|lost| lost.count_ones() <= u32::from(code.parity) + 1)
            {
                let is_lost = |number: &u8| lost >> number & 1 == 1;
                let pieces: Vec<(u8, &[u8])> = (0..code.width())
                    .filter(|n| !is_lost(n))
                    .map(|n| (n, &all[usize::from(n)][..]))
                    .collect();
                let missing: Vec<u8> = (0..code.data).filter(is_lost).collect();
                let expected = missing.iter().map(|number| all[usize::from(*number)].clone()).collect();
                let expected = (lost.count_ones() <= code.parity.into()).then_some(expected);
                assert_eq!(decode(code, &pieces, &missing), expected, "{code}, lost {lost:b}");
            }
        }
    }

    /// Stored parity depends on this. It must not change with the library's version or the processor.
    #[test]
    fn parity_matches_its_golden_checksums() {
        let sums = ["2+1", "4+2", "4+3", "6+3", "8+8", "12+4"].map(|code| {
            let code: Code = code.parse().unwrap();
            crc32c(&stripe(code, 8192)[code.data.into()..].concat()).0
        });
        assert_eq!(sums, [0xd065_88e8, 0x5d95_2f83, 0x6d0b_46ec, 0x42bf_e7ec, 0x8ff2_59e8, 0xc352_55b9]);
    }

    #[test]
    fn parity_of_a_block_does_not_depend_on_the_range() {
        let code = Code { data: 4, parity: 2 };
        let all = stripe(code, 3 * 4096);
        let middle: Vec<&[u8]> = all[..4].iter().map(|piece| &piece[4096..8192]).collect();
        assert_eq!(encode(code, &middle, 5).unwrap(), all[5][4096..8192]);
    }

    #[test]
    fn hole_matches_only_zeros_and_written_zeros_have_another_digest() {
        let (zeros, mut other) = ([0; 4096], [0; 4096]);
        other[4095] = 1;
        let written = entry_of(crc32c(&zeros));
        assert!(matches_entries(&zeros, &[HOLE]) && matches_entries(&zeros, &[written]));
        assert!(!matches_entries(&other, &[HOLE]) && !matches_entries(&other, &[written]));
        assert!(!matches_entries(&zeros, &[HOLE, HOLE]));
        assert_eq!(table_digest(&[7, HOLE]), table_digest(&[7]));
        assert_ne!(table_digest(&[7, written]), table_digest(&[7]));
    }
}
