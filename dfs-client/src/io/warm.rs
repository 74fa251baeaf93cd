//! Fills, checks or empties the data cache for a range of a file.

use std::ops::Range;
use std::sync::Arc;

use futures_util::{StreamExt, stream};

use crate::data_cache::{WarmAction, Warmed};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{IN_FLIGHT_MIN, Inode, OpenFile};
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Refused;
use crate::split::pieces;

impl<N: Net> Io<N> {
    pub(crate) async fn warm(
        &self,
        open: &OpenFile,
        range: Range<u64>,
        action: WarmAction,
        until: Until,
    ) -> Result<Warmed> {
        if !open.access.read {
            return Err(Error::BadHandle);
        }
        loop {
            if !self.session.lease_is_valid(self.env.now()) {
                self.rpc.renew(until).await?;
            }
            let warmed = self.warm_once(&open.inode, range.clone(), action, until).await;
            match warmed {
                _ if open.inode.lock().is_dead() => return Err(Error::Stale),
                Err(Refused::OldEpoch) => {
                    until.check()?;
                    self.learn_size(&open.inode, until).await?;
                }
                warmed => return Ok(warmed?),
            }
        }
    }

    async fn warm_once(
        &self,
        inode: &Arc<Inode>,
        range: Range<u64>,
        action: WarmAction,
        until: Until,
    ) -> Result<Warmed, Refused> {
        let cache = &**self.env.data_cache.get().ok_or(Error::NotSupported)?;
        let (size, size_epoch) = {
            let state = inode.lock();
            (state.visible_size(), state.size.epoch())
        };
        let len = range.end.min(size).saturating_sub(range.start);
        let pieces = pieces(self.session.facts().chunk_size, range.start, len);
        let mut total = Warmed::default();
        for of_chunk in pieces.chunk_by(|a, b| a.index == b.index) {
            if !self.chunks.refresh_content(inode, of_chunk[0].index, until).await? {
                continue;
            }
            let warm = |piece| self.chunks.warm((cache, action), inode, (piece, size_epoch), until);
            let mut results = stream::iter(of_chunk.to_vec()).map(warm).buffered(IN_FLIGHT_MIN);
            while let Some(warmed) = results.next().await {
                total += warmed?;
            }
        }
        Ok(total)
    }
}
