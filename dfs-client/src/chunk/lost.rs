//! Keeps data that a crash has lost from reading as zeros, until an operator has acknowledged the loss.
//!
//! The master names the range by which the chunk had grown without a sync. What has survived of it stays readable. The rest is a hole
//! on the servers, or the end of the block before one.

use std::ops::Range;

use dfs_proto::contents::has_block;
use dfs_proto::units::BLOCK_SIZE;

/// Returns the blocks whose part of the `lost` range ends with a zero in `bytes`, which were read at `offset`.
pub(super) fn ending_in_zero(lost: &Range<u32>, offset: u32, bytes: &[u8]) -> Vec<u32> {
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    // The kernel reads whole pages, and the synced data before the range must stay readable.
    let (from, to) =
        (lost.start.next_multiple_of(BLOCK_SIZE).max(offset), lost.end.min(offset.saturating_add(len)));
    let blocks = (from / BLOCK_SIZE..to.div_ceil(BLOCK_SIZE)).filter(|_| from < to);
    blocks.filter(|block| bytes[(to.min((block + 1) * BLOCK_SIZE) - 1 - offset) as usize] == 0).collect()
}

/// Returns whether the zeros at the end of a block may stand for lost data. `map` is the chunk's bitmap of allocated blocks.
pub(super) fn may_be_lost(lost: &Range<u32>, map: &[u8], block: u32) -> bool {
    // Servers do not know where the data of their last block ended before the crash.
    (block + 1) * BLOCK_SIZE >= lost.end || !has_block(map, block) || !has_block(map, block + 1)
}

/// Marks the range as data, so that a sparse copy reads it.
pub(super) fn as_data(lost: &Range<u32>, map: &[u8]) -> Vec<u8> {
    let (mut map, end) = (map.to_vec(), lost.end.div_ceil(BLOCK_SIZE) as usize);
    map.resize(map.len().max(end.div_ceil(8)), 0);
    ((lost.start / BLOCK_SIZE) as usize..end).for_each(|block| map[block / 8] |= 1 << (block % 8));
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_holes_and_the_zeros_before_them_or_the_end_are_refused() {
        let (lost, map) = (5_000..22_000, [0b10_1110]);
        let refused = |offset, bytes: &[u8]| {
            let suspects = ending_in_zero(&lost, offset, bytes).into_iter();
            suspects.filter(|block| may_be_lost(&lost, &map, *block)).collect::<Vec<_>>()
        };
        assert_eq!(refused(0, &[0; 30_000]), [3, 4, 5]);
        assert_eq!(refused(0, &[1; 30_000]), [0; 0]);
        assert_eq!(refused(0, &[0; 5_000]), [0; 0]);
        assert_eq!(refused(22_000, &[0; 10]), [0; 0]);
        assert_eq!(refused(17_000, &[0]), [4]);
        assert!(ending_in_zero(&(5_000..6_000), 4_096, &[0; 4_096]).is_empty(), "the page has synced data");
        assert_eq!(as_data(&lost, &[]), [0b11_1110]);
    }
}
