//! Splits a file range at chunk and request boundaries.

use dfs_proto::chunk::Range;
use dfs_proto::units::{ChunkIndex, ChunkSize, IO_MAX};

/// A range of a file that lies within one chunk and fits in one request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece {
    pub(crate) index: ChunkIndex,
    /// The range within the chunk.
    pub(crate) range: Range,
    /// The offset in the file.
    pub(crate) offset: u64,
}

/// Returns the request size: the largest that divides a chunk evenly, so that no request crosses a chunk boundary.
pub(crate) fn window(chunk: ChunkSize) -> u64 {
    u64::from(chunk.bytes().min(IO_MAX))
}

/// Splits `len` bytes from `offset` at multiples of [`window`], in order.
pub(crate) fn pieces(chunk: ChunkSize, offset: u64, len: u64) -> Vec<Piece> {
    let window = window(chunk);
    let end = offset.saturating_add(len);
    let mut out = Vec::new();
    let mut at = offset;
    while at < end {
        let stop = (at / window + 1).saturating_mul(window).min(end);
        let (index, within) = chunk.locate(at);
        // At most IO_MAX, so it fits.
        let len = u32::try_from(stop - at).unwrap_or(IO_MAX);
        out.push(Piece { index, range: Range { offset: within, len }, offset: at });
        at = stop;
    }
    out
}

/// Returns the part of `from..to` that lies in the chunk at `index`, if any. Offsets within a chunk have 32 bits.
pub(crate) fn within(chunk: ChunkSize, index: ChunkIndex, from: u64, to: u64) -> Option<Range> {
    let start = chunk.start_of(index);
    let (first, last) = (from.max(start), to.min(start.saturating_add(u64::from(chunk.bytes()))));
    let offset = u32::try_from(first.checked_sub(start)?).ok()?;
    let len = u32::try_from(last.checked_sub(first)?).ok()?;
    (len > 0).then_some(Range { offset, len })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_stop_at_windows_and_chunks() {
        let chunk = ChunkSize::try_from(64 << 10).unwrap();
        let parts = pieces(chunk, 65_000, 70_000);
        let lens: Vec<(u64, u32, u32)> =
            parts.iter().map(|p| (p.index.0, p.range.offset, p.range.len)).collect();
        assert_eq!(lens, [(0, 65_000, 536), (1, 0, 65_536), (2, 0, 3_928)]);
        assert!(pieces(chunk, 5, 0).is_empty());
        let big = pieces(ChunkSize::DEFAULT, (64 << 20) - 10, 3 << 20);
        assert_eq!(big.iter().map(|p| u64::from(p.range.len)).sum::<u64>(), 3 << 20);
        assert_eq!(big[0].range.len, 10);
        assert_eq!(big[1].index, ChunkIndex(1));
    }

    #[test]
    fn range_is_clipped_to_each_chunk() {
        let chunk = ChunkSize::try_from(64 << 10).unwrap();
        let part = |index, from, to| within(chunk, ChunkIndex(index), from, to).map(|r| (r.offset, r.len));
        assert_eq!(part(0, 65_000, 135_000), Some((65_000, 536)));
        assert_eq!(part(1, 65_000, 135_000), Some((0, 65_536)));
        assert_eq!(part(2, 65_000, 135_000), Some((0, 3_928)));
        assert_eq!((part(3, 65_000, 135_000), part(1, 5, 5), part(0, 65_536, 65_537)), (None, None, None));
    }
}
