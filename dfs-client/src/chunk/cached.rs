//! Reads through the [`DataCache`], and fills it. `inode::locations` keeps the content IDs that are current (C3).

use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::ids::{ContentId, GrantId, SizeEpoch};
use dfs_proto::planted;
use dfs_proto::units::ChunkIndex;

use crate::chunk::{ChunkOps, Source};
use crate::data_cache::{DataCache, WarmAction, Warmed};
use crate::deadline::Until;
use crate::error::Error;
use crate::inode::{Inode, Mapped, State};
use crate::net::Net;
use crate::rpc::Refused;
use crate::split::Piece;

/// The origin of a piece's bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    Cache,
    Cluster,
}

impl<N: Net> ChunkOps<N> {
    /// Works like [`ChunkOps::get`] under a grant, but tries the data cache first.
    pub(crate) async fn get_cached(
        &self,
        inode: &Arc<Inode>,
        (piece, size_epoch): (Piece, SizeEpoch),
        until: Until,
    ) -> Result<(Bytes, Origin), Refused> {
        let Some(cache) = self.env.data_cache.get() else {
            return Ok((self.get(inode, piece, Source::Grant(size_epoch), until).await?, Origin::Cluster));
        };
        let at = (piece.index, size_epoch);
        let content = self.find_content(inode, at, until).await?;
        if let Some(content) = content
            && let Some(bytes) = cache.read(content, piece.range).await
            && self.current_content(inode, at) == Some(content)
        {
            return Ok((bytes, Origin::Cache));
        }
        let bytes = Box::pin(self.get(inode, piece, Source::Grant(size_epoch), until)).await?;
        if let Some(content) = content.filter(|content| self.may_fill(inode, at, *content)) {
            cache.offer(content, piece.range.offset, bytes.clone());
        }
        Ok((bytes, Origin::Cluster))
    }

    /// Applies `action` to a piece.
    pub(crate) async fn warm(
        &self,
        (cache, action): (&dyn DataCache, WarmAction),
        inode: &Arc<Inode>,
        (piece, size_epoch): (Piece, SizeEpoch),
        until: Until,
    ) -> Result<Warmed, Refused> {
        let (len, none) = (u64::from(piece.range.len), Warmed::default());
        let Some(content) = self.current_content(inode, (piece.index, size_epoch)) else {
            return Ok(Warmed { uncacheable: len, ..none });
        };
        let is_cached = cache.contains(content, piece.range).await;
        if action == WarmAction::Evict && !cache.evict(content, piece.range).await {
            return Err(Error::Io.into());
        }
        if is_cached {
            return Ok(Warmed { cached: len, ..none });
        }
        if action != WarmAction::Fetch {
            return Ok(Warmed { missing: len, ..none });
        }
        let bytes = self.get(inode, piece, Source::Grant(size_epoch), until).await?;
        let is_stored = self.may_fill(inode, (piece.index, size_epoch), content)
            && cache.insert(content, piece.range.offset, bytes).await;
        Ok(if is_stored { Warmed { fetched: len, ..none } } else { Warmed { missing: len, ..none } })
    }

    /// Fetches a slot's content ID unless it is known, even if a recent location lacked it. Returns false for a hole.
    pub(crate) async fn refresh_content(
        &self,
        inode: &Arc<Inode>,
        index: ChunkIndex,
        until: Until,
    ) -> Result<bool, Refused> {
        let _turn = inode.map_turn(index).await;
        let (has_content, is_hole) = {
            let state = inode.lock();
            let is_hole = state.may_cache() && state.locations().get(index) == Some(&Mapped::Hole);
            (state.content(index).is_some(), is_hole)
        };
        if has_content || is_hole {
            return Ok(has_content);
        }
        Ok(self.refresh_map(inode, index, until).await?.0 != Mapped::Hole)
    }

    /// Returns whether a read from the servers has the bytes of `content`, which was current when it began.
    fn may_fill(&self, inode: &Inode, at: (ChunkIndex, SizeEpoch), content: ContentId) -> bool {
        self.current_content(inode, at) == Some(content) || planted!(CacheFillUnchecked)
    }

    /// Returns a slot's content ID, for which it may ask the master.
    async fn find_content(
        &self,
        inode: &Arc<Inode>,
        (index, size_epoch): (ChunkIndex, SizeEpoch),
        until: Until,
    ) -> Result<Option<ContentId>, Refused> {
        if let Some(content) = self.current_content(inode, (index, size_epoch)) {
            return Ok(Some(content));
        }
        let (mapped, _) = Box::pin(self.read_place(inode, index, until)).await?;
        // A truncation or a hole punch has dropped the location's ID.
        let is_stable = |state: &State| state.may_cache() && state.gate.is_open();
        if mapped.content().is_some() && is_stable(&inode.lock()) {
            Box::pin(self.refresh_content(inode, index, until)).await?;
        }
        Ok(self.current_content(inode, (index, size_epoch)))
    }

    /// Returns a slot's content ID if no write can have reached the chunk since the master named it. The caller took the file's
    /// size in `size_epoch`.
    fn current_content(
        &self,
        inode: &Inode,
        (index, size_epoch): (ChunkIndex, SizeEpoch),
    ) -> Option<ContentId> {
        let lease_is_valid = self.session.lease_is_valid(self.env.now());
        let (content, grant, attr) = {
            let state = inode.lock();
            let content =
                state.content(index).filter(|_| lease_is_valid && state.size.epoch() == size_epoch)?;
            (content, state.grant().id, state.attrs.cached())
        };
        // A file that was opened under its directory's lease has no grant from the master.
        let is_covered = grant != GrantId(0) || !self.cache.trust_unwritten(inode.ino, attr?.told).is_zero();
        is_covered.then_some(content)
    }
}
