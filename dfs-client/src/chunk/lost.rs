//! Keeps lost data from reading as zeros or as older data, until an operator has acknowledged the loss.
//!
//! After a crash, the master names the range by which the chunk had grown without a sync. What has survived of it stays readable. The rest
//! is a hole on the servers, the end of the block before one, or sectors of a torn block.

use std::ops::Range;

use dfs_proto::contents::has_block;
use dfs_proto::meta::{LostKind, LostRange};
use dfs_proto::units::BLOCK_SIZE;

/// The unit in which a disk tears a write (B1).
const SECTOR: usize = 512;

/// Returns the blocks that may lack data of the `lost` range, judged by `bytes`, which were read at `offset`.
pub(super) fn suspects(lost: LostRange, offset: u32, bytes: &[u8]) -> Vec<u32> {
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    // The kernel reads whole pages, and the synced data before the range must stay readable.
    let (from, to) =
        (lost.from.next_multiple_of(BLOCK_SIZE).max(offset), lost.to.min(offset.saturating_add(len)));
    let is_suspect = |block: &u32| {
        let Range { start, end } = from.max(block * BLOCK_SIZE)..to.min((block + 1) * BLOCK_SIZE);
        let part = &bytes[(start - offset) as usize..(end - offset) as usize];
        let (head, aligned) = part.split_at(((start as usize).wrapping_neg() % SECTOR).min(part.len()));
        let is_zero = |sector: &[u8]| !sector.is_empty() && sector.iter().all(|byte| *byte == 0);
        match lost.kind {
            LostKind::Holes => part.ends_with(&[0]),
            LostKind::Sectors => part.ends_with(&[0]) || is_zero(head) || aligned.chunks(SECTOR).any(is_zero),
            LostKind::Older => true,
        }
    };
    (from / BLOCK_SIZE..to.div_ceil(BLOCK_SIZE)).filter(|_| from < to).filter(is_suspect).collect()
}

/// Returns whether one of the [`suspects`] must be refused. `map` is the chunk's bitmap of allocated blocks.
pub(super) fn may_be_lost(lost: LostRange, map: &[u8], block: u32) -> bool {
    // Servers do not know where the data of their last block ended before the crash.
    lost.kind != LostKind::Holes
        || (block + 1) * BLOCK_SIZE >= lost.to
        || !has_block(map, block)
        || !has_block(map, block + 1)
}

/// Marks the range as data, so that a sparse copy reads it.
pub(super) fn as_data(lost: LostRange, map: &[u8]) -> Vec<u8> {
    let (mut map, end) = (map.to_vec(), lost.to.div_ceil(BLOCK_SIZE) as usize);
    map.resize(map.len().max(end.div_ceil(8)), 0);
    ((lost.from / BLOCK_SIZE) as usize..end).for_each(|block| map[block / 8] |= 1 << (block % 8));
    map
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOST: LostRange = LostRange { from: 5_000, to: 22_000, kind: LostKind::Holes };

    fn refused(lost: LostRange, offset: u32, bytes: &[u8]) -> Vec<u32> {
        let suspects = suspects(lost, offset, bytes).into_iter();
        suspects.filter(|block| may_be_lost(lost, &[0b10_1110], *block)).collect()
    }

    #[test]
    fn only_holes_and_the_zeros_before_them_or_the_end_are_refused() {
        assert_eq!(refused(LOST, 0, &[0; 30_000]), [3, 4, 5]);
        assert_eq!(refused(LOST, 0, &[1; 30_000]), [0; 0]);
        assert_eq!(refused(LOST, 0, &[0; 5_000]), [0; 0]);
        assert_eq!(refused(LOST, 22_000, &[0; 10]), [0; 0]);
        assert_eq!(refused(LOST, 17_000, &[0]), [4]);
        let within_page = LostRange { to: 6_000, ..LOST };
        assert!(suspects(within_page, 4_096, &[0; 4_096]).is_empty(), "the page has synced data");
        assert_eq!(as_data(LOST, &[]), [0b11_1110]);
    }

    #[test]
    fn zeroed_sectors_of_a_torn_chunk_are_refused() {
        let (torn, mut bytes) = (LostRange { kind: LostKind::Sectors, ..LOST }, vec![1; 30_000]);
        bytes[8_705..9_216].fill(0);
        assert_eq!(refused(torn, 0, &bytes), [0; 0]);
        bytes[8_704] = 0;
        assert_eq!((refused(torn, 0, &bytes), refused(LOST, 0, &bytes)), (vec![2], vec![]));
        assert_eq!(refused(torn, 9_000, &bytes[9_000..10_000]), [2]);
    }

    #[test]
    fn all_of_an_older_copy_is_refused() {
        let older = LostRange { from: 0, to: 5_000, kind: LostKind::Older };
        assert_eq!(refused(older, 0, &[1; 30_000]), [0, 1]);
    }
}
