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
use crate::mutex::lock;
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Scope};

/// After this delay, a write or sync queries the master. Most complete in a hundredth of it.
const WRITE_SILENT: Duration = Duration::from_secs(1);

/// The shorter delay after a recent failover, when the excluded server's other chunks are about to move too.
const WRITE_SILENT_AGAIN: Duration = Duration::from_millis(100);

/// How long the shorter delay applies. Each chunk that is found to have moved restarts this period.
const LEFT_OUT_US: u64 = 10_000_000;

/// The interval between queries. The failover waits for a lease to expire, which takes a few seconds.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// The result of a query for a chunk's location.
enum Whereabouts {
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
        inode: &Inode,
        places: &[Arc<ChunkPlace>],
        call: impl Future<Output = T>,
        until: Until,
    ) -> Option<T> {
        let mut call = pin!(call);
        let moved = *lock(&self.moved);
        let again = moved.is_some_and(|at| self.env.now().0.saturating_sub(at.0) < LEFT_OUT_US);
        let wait = if again { WRITE_SILENT_AGAIN } else { WRITE_SILENT };
        if let Ok(answer) = tokio::time::timeout(wait, &mut call).await {
            return Some(answer);
        }
        tokio::select! {
            biased;
            answer = &mut call => Some(answer),
            () = Box::pin(self.until_moved(inode, places, until)) => None,
        }
    }

    async fn until_moved(&self, inode: &Inode, places: &[Arc<ChunkPlace>], until: Until) {
        let mut backoff = Backoff::default();
        loop {
            let (mut moved, mut changing) = (false, false);
            for place in places {
                match self.whereabouts(inode, place, until).await {
                    Ok(Whereabouts::Same) => {}
                    Ok(Whereabouts::Changing) => changing = true,
                    Ok(Whereabouts::Moved) => moved = true,
                    Err(refused) => {
                        // The call's own result decides the next step.
                        log::debug!("cannot locate chunk {}: {refused}", place.chunk());
                        return std::future::pending().await;
                    }
                }
            }
            let wait = match (moved, changing) {
                (true, false) => {
                    *lock(&self.moved) = Some(self.env.now());
                    return;
                }
                // Wait for all chunks: a retry would stall again on one that has not moved yet.
                (_, true) => backoff.next(&mut lock(&self.env.rng)),
                (false, false) => ASK_EVERY,
            };
            tokio::time::sleep(wait).await;
        }
    }

    /// Queries a chunk's current location, without reporting any server as failed.
    async fn whereabouts(
        &self,
        inode: &Inode,
        old: &ChunkPlace,
        until: Until,
    ) -> Result<Whereabouts, Refused> {
        let differs = |new: &ChunkPlace| {
            (new.capability.chunk, new.capability.version) != (old.capability.chunk, old.capability.version)
        };
        let _turn = inode.map_turn(old.index).await;
        if let Some(Mapped::Place(known)) = inode.lock().locations.get(old.index)
            && known.capability.rights.write
            && differs(known)
        {
            return Ok(Whereabouts::Moved);
        }
        let request = map_write(inode, old.index, None, Some(old.chunk()));
        let answer = match self.rpc.ask_once(&request, Scope::Session(inode.incarnation), until).await {
            Err(Refused::Final(Error::Stale)) => {
                inode.forget_place(old);
                return Ok(Whereabouts::Moved);
            }
            answer => answer?,
        };
        let Some(place) = answer else { return Ok(Whereabouts::Changing) };
        if !differs(&place) {
            return Ok(Whereabouts::Same);
        }
        inode.lock().take_place(&Arc::new(place));
        Ok(Whereabouts::Moved)
    }
}
