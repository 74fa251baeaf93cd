//! SEEK_DATA and SEEK_HOLE. A hole is a chunk that the file's map lacks, or a block that its replicas do not store.

use std::sync::Arc;

use dfs_proto::chunk::Range;
use dfs_proto::contents::has_block;
use dfs_proto::meta::{MAP_MAX, ReadMap};
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use crate::chunk::{MapView, Source};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped, OpenFile};
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Refused;
use crate::split::Piece;

type Extent = std::ops::Range<u64>;

/// The target of a seek.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seek {
    Data,
    /// The end of the file counts as a hole.
    Hole,
}

impl<N: Net> Io<N> {
    /// Returns the file's size if read-ahead shows that it has no hole from `offset` on. grep and cp seek for holes in
    /// all but the smallest files.
    fn size_if_all_data(&self, inode: &Inode, offset: u64) -> Option<u64> {
        let (lease_is_valid, chunk) =
            (self.session.lease_is_valid(self.env.now()), self.session.facts().chunk_size);
        let mut state = inode.lock();
        if !lease_is_valid || !state.may_cache() || offset >= state.visible_size() {
            return None;
        }
        let from = offset - offset % u64::from(BLOCK_SIZE);
        let len = state.visible_size() - from;
        let bytes = state.ahead().covering(chunk, from, len)?.ready(from, len)?;
        let is_data = |block: &[u8]| block.iter().any(|byte| *byte != 0);
        (bytes.len() as u64 == len && bytes.chunks(BLOCK_SIZE as usize).all(is_data))
            .then_some(state.visible_size())
    }

    /// Searches the replicas from the start of `range`. If the chunks of the range have no match, returns their end.
    pub(super) async fn seek(
        &self,
        inode: &Arc<Inode>,
        range: Extent,
        target: Seek,
        until: Until,
    ) -> Result<Option<u64>, Refused> {
        let (chunk, offset) = (self.session.facts().chunk_size, range.start);
        let (mut index, _) = chunk.locate(offset);
        loop {
            let map = self.chunks.fetch_map(inode, index, MAP_MAX, until).await?;
            if offset >= map.size {
                return Ok(None);
            }
            let view = MapView::new(&map);
            let end = ChunkIndex(chunk.chunks_for(map.size).min(index.0 + u64::from(MAP_MAX)));
            while index < end {
                let start = index.0 * u64::from(chunk.bytes());
                if start >= range.end {
                    return Ok(Some(start));
                }
                let from = offset.max(start);
                let found = match view.at(index) {
                    Mapped::Hole => (target == Seek::Hole).then_some(from),
                    Mapped::Place(_) => {
                        // The range is ignored: the bitmap covers the whole chunk.
                        let piece =
                            Piece { index, range: Range { offset: 0, len: BLOCK_SIZE }, offset: start };
                        let bits =
                            self.chunks.data_map(inode, piece, Source::Map(view.clone()), until).await?;
                        first_block(&bits, from - start, chunk.bytes(), target).map(|at| start + at)
                    }
                };
                if let Some(at) = found {
                    return Ok(if at < map.size { Some(at) } else { end_of(target, map.size) });
                }
                index = ChunkIndex(index.0 + 1);
            }
            index = skip_hole(&map, index);
            if index.0 >= chunk.chunks_for(map.size) {
                return Ok(end_of(target, map.size));
            }
        }
    }

    /// Returns the data ranges of the first chunk that has any within `range`.
    async fn extents(
        &self,
        inode: &Arc<Inode>,
        range: &Extent,
        until: Until,
    ) -> Result<Vec<Extent>, Refused> {
        let chunk = self.session.facts().chunk_size;
        let (mut first, _) = chunk.locate(range.start);
        loop {
            let map = self.chunks.fetch_map(inode, first, MAP_MAX, until).await?;
            let (view, end) = (MapView::new(&map), range.end.min(map.size));
            let next = ChunkIndex(chunk.chunks_for(end).min(first.0 + u64::from(MAP_MAX)));
            for index in (first.0..next.0).map(ChunkIndex) {
                let Mapped::Place(_) = view.at(index) else { continue };
                let start = chunk.start_of(index);
                let piece = Piece { index, range: Range { offset: 0, len: BLOCK_SIZE }, offset: start };
                let bits = self.chunks.data_map(inode, piece, Source::Map(view.clone()), until).await?;
                let cut = |it: Extent| range.start.max(start + it.start)..end.min(start + it.end);
                let found =
                    Vec::from_iter(data_ranges(&bits, chunk.bytes()).map(cut).filter(|it| !it.is_empty()));
                if !found.is_empty() {
                    return Ok(found);
                }
            }
            first = skip_hole(&map, next);
            if first.0 >= chunk.chunks_for(end) {
                return Ok(Vec::new());
            }
        }
    }

    pub(crate) async fn extents_in_session(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        range: Extent,
        until: Until,
    ) -> Result<Vec<Extent>> {
        self.search(&open.inode, until, || self.extents(&open.inode, &range, until)).await
    }

    /// Finds the next data or hole. Flushes first, unless read-ahead shows that the rest of the file is data.
    pub(crate) async fn seek_in_session(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        offset: u64,
        target: Seek,
        until: Until,
    ) -> Result<Option<u64>> {
        let inode = &open.inode;
        if let Some(size) = self.size_if_all_data(inode, offset) {
            return Ok(Some(if target == Seek::Data { offset } else { size }));
        }
        self.search(inode, until, || self.seek(inode, offset..u64::MAX, target, until)).await
    }

    /// Flushes, and runs a search of the replicas. Repeats both after a truncation.
    async fn search<T, F: Future<Output = Result<T, Refused>>>(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        until: Until,
        search: impl Fn() -> F,
    ) -> Result<T> {
        loop {
            if inode.lock().is_dead() {
                return Err(Error::Stale);
            }
            // The replicas lack the buffered data, and the master lacks its size.
            self.flush(inode, until).await?;
            match search().await {
                Err(Refused::OldEpoch) => until.check()?,
                found => return Ok(found?),
            }
        }
    }
}

/// Returns where a search for data continues after a map that ends at `end`. The largest hole would otherwise take 2^29 maps or more.
fn skip_hole(map: &ReadMap, end: ChunkIndex) -> ChunkIndex {
    map.next.map_or(end, |next| next.max(end))
}

fn end_of(target: Seek, size: u64) -> Option<u64> {
    (target == Seek::Hole).then_some(size)
}

/// Returns the offset of the first data or hole in a chunk, at or after `from`.
fn first_block(bits: &[u8], from: u64, chunk: u32, target: Seek) -> Option<u64> {
    let is_data = |block: u64| u32::try_from(block).is_ok_and(|block| has_block(bits, block));
    let step = u64::from(BLOCK_SIZE);
    let mut blocks = from / step..u64::from(chunk) / step;
    let block = blocks.find(|block| is_data(*block) == (target == Seek::Data))?;
    Some(from.max(block * step))
}

/// Returns the ranges of a chunk that hold data.
fn data_ranges(bits: &[u8], chunk: u32) -> impl Iterator<Item = Extent> {
    let from = move |offset| {
        let start = first_block(bits, offset, chunk, Seek::Data)?;
        Some(start..first_block(bits, start, chunk, Seek::Hole).unwrap_or(chunk.into()))
    };
    std::iter::successors(from(0), move |last| from(last.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_data_or_holes() {
        let bits = [0b0000_0110, 1];
        let at = |from, target| first_block(&bits, from, 16 * 4096, target);
        assert_eq!((at(0, Seek::Data), at(5000, Seek::Data)), (Some(4096), Some(5000)));
        assert_eq!((at(100, Seek::Hole), at(4096, Seek::Hole)), (Some(100), Some(3 * 4096)));
        assert_eq!((at(3 * 4096, Seek::Data), at(9 * 4096, Seek::Data)), (Some(8 * 4096), None));
        assert_eq!(first_block(&[255], 0, 8 * 4096, Seek::Hole), None);
        assert_eq!(Vec::from_iter(data_ranges(&bits, 9 * 4096)), [4096..3 * 4096, 8 * 4096..9 * 4096]);
    }
}
