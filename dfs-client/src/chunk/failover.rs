//! While a write or sync is slow, asks the master whether the chunk has been reconfigured without its server.
//!
//! Only the master declares a server dead, by fencing it. A slow server keeps its request and may still reply.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::meta::ChunkPlace;

use crate::chunk::ChunkOps;
use crate::chunk::locate::map_write;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped};
use crate::net::Net;
use crate::rpc::{Backoff, Refused};

/// After this delay, a write or sync queries the master. Most complete in a hundredth of it.
const QUERY_AFTER: Duration = Duration::from_secs(1);

/// The shorter delay after a recent failover, when the excluded server's other chunks are about to move too.
const QUERY_AFTER_FAILOVER: Duration = Duration::from_millis(100);

/// How long the shorter delay applies. Each chunk that is found to have moved restarts this period.
const RECENT_FAILOVER_US: u64 = 10_000_000;

/// The interval between queries. The failover waits for a lease to expire, which takes a few seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of a query for a chunk's location.
enum LocationChange {
    /// The location is unchanged.
    Same,
    /// The chunk has no location at the moment, or the master did not reply.
    Changing,
    /// The chunk has a newer version, or another chunk has replaced it.
    Moved,
}

impl<N: Net> ChunkOps<N> {
    /// Waits for a call that uses `places`. Returns `None` if one of their chunks moves to a newer version first. The
    /// new locations are then cached, and the call's outcome is unknown.
    pub(crate) async fn unless_moved<T>(
        &self,
        inode: &Arc<Inode>,
        places: &[Arc<ChunkPlace>],
        call: impl Future<Output = T>,
        until: Until,
    ) -> Option<T> {
        let mut call = pin!(call);
        let moved = *self.moved.lock();
        let again = moved.is_some_and(|at| self.env.now().0.saturating_sub(at.0) < RECENT_FAILOVER_US);
        let wait = if again { QUERY_AFTER_FAILOVER } else { QUERY_AFTER };
        if let Ok(reply) = tokio::time::timeout(wait, &mut call).await {
            return Some(reply);
        }
        tokio::select! {
            biased;
            reply = &mut call => Some(reply),
            () = Box::pin(self.until_moved(inode, places, until)) => None,
        }
    }

    async fn until_moved(&self, inode: &Arc<Inode>, places: &[Arc<ChunkPlace>], until: Until) {
        let mut backoff = Backoff::default();
        loop {
            let (mut moved, mut changing) = (false, false);
            for place in places {
                match self.query_location(inode, place, until).await {
                    Ok(LocationChange::Same) => {}
                    Ok(LocationChange::Changing) => changing = true,
                    Ok(LocationChange::Moved) => moved = true,
                    Err(refused) => {
                        // The call's own result decides the next step.
                        log::debug!("cannot locate chunk {}: {refused}", place.chunk());
                        return std::future::pending().await;
                    }
                }
            }
            let wait = match (moved, changing) {
                (true, false) => {
                    *self.moved.lock() = Some(self.env.now());
                    return;
                }
                // Wait for all chunks: a retry would stall again on one that has not moved yet.
                (_, true) => backoff.next(&mut self.env.rng.lock()),
                (false, false) => POLL_INTERVAL,
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Queries a chunk's current location, without reporting any server as failed.
    async fn query_location(
        &self,
        inode: &Arc<Inode>,
        old: &ChunkPlace,
        until: Until,
    ) -> Result<LocationChange, Refused> {
        let differs = |new: &ChunkPlace| {
            (new.capability.chunk, new.capability.version) != (old.capability.chunk, old.capability.version)
        };
        let _turn = inode.map_turn(old.index).await;
        if let Some(Mapped::Place(known)) = inode.lock().locations().get(old.index)
            && known.capability.rights.write
            && differs(known)
        {
            return Ok(LocationChange::Moved);
        }
        let request = map_write(inode, old.index, None, Some(old.chunk()));
        match self.request_place(inode, &request, until).await {
            Err(Refused::Final(Error::Stale)) => {
                inode.invalidate_place(old);
                Ok(LocationChange::Moved)
            }
            Ok(Some((place, _))) => {
                Ok(if differs(&place) { LocationChange::Moved } else { LocationChange::Same })
            }
            unanswered => unanswered.map(|_| LocationChange::Changing),
        }
    }
}
