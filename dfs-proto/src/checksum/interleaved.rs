//! Checksums four blocks at once with the `crc32` instruction of x86-64.
//!
//! The instruction needs several independent inputs to run at full speed. crc-fast gets them by splitting one input and combining
//! the results, which for a block of 4 KiB takes 1.7 times as long on AMD Zen 3. With AVX-512 it has a faster method.

use std::arch::x86_64::_mm_crc32_u64;

use super::{Crc, low_half};
use crate::units::BLOCK_SIZE;

const BLOCK: usize = BLOCK_SIZE as usize;
const WORDS: usize = BLOCK / size_of::<u64>();

/// Returns the checksums of the leading blocks, and the data that is left to the caller.
pub(super) fn block_crcs(data: &[u8]) -> (Vec<Crc>, &[u8]) {
    let has_faster = is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq");
    if has_faster || !is_x86_feature_detected!("sse4.2") {
        return (Vec::new(), data);
    }
    let (groups, rest) = data.as_chunks::<{ 4 * BLOCK }>();
    let mut crcs = Vec::with_capacity(4 * groups.len());
    for group in groups {
        // SAFETY: the processor has SSE 4.2.
        crcs.extend_from_slice(&unsafe { of_four(group) });
    }
    (crcs, rest)
}

#[target_feature(enable = "sse4.2")]
fn of_four(blocks: &[u8; 4 * BLOCK]) -> [Crc; 4] {
    // SAFETY: the array has the size of these words, every bit pattern is valid, and the reads allow any alignment.
    let word = |at: usize| unsafe { blocks.as_ptr().cast::<u64>().add(at).read_unaligned() };
    let [mut a, mut b, mut c, mut d] = [u64::from(u32::MAX); 4];
    for at in 0..WORDS {
        a = _mm_crc32_u64(a, word(at));
        b = _mm_crc32_u64(b, word(at + WORDS));
        c = _mm_crc32_u64(c, word(at + 2 * WORDS));
        d = _mm_crc32_u64(d, word(at + 3 * WORDS));
    }
    [a, b, c, d].map(|sum| Crc(!low_half(sum)))
}
