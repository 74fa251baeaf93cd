//! Syncs chunks to the disks of all their replicas, with batched requests to each primary.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::chunk::{Sync, SyncChunk, Synced};
use dfs_proto::conn::Timeouts;
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::{ChunkPlace, FailedPlace, OpenChunks};
use dfs_proto::status::Status;
use dfs_proto::trace;
use tokio::task::JoinSet;

use crate::chunk::ChunkOps;
use crate::chunk::write::{Full, suspicion};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped, SyncedChunk, Unsynced};
use crate::net::{Net, NetError};
use crate::rpc::{Backoff, ChunkNext, Refused, after_chunk};

/// Chunks per SYNC. The reply arrives in time even if each costs the disk tens of milliseconds.
const SYNC_BATCH: usize = 64;

/// A disk may take this many times longer to sync than to read or write.
pub(super) const SYNC_TIMEOUT_FACTOR: u32 = 3;

/// The outcome of a chunk's sync. `None` means that the chunk moved to a newer version before the reply.
type Outcome = (Unsynced, Arc<ChunkPlace>, Option<Result<(), NetError>>);

impl<N: Net> ChunkOps<N> {
    /// Syncs chunks on all their members, with the chunks of each primary batched.
    pub(crate) async fn sync_chunks(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        chunks: Vec<Unsynced>,
        until: Until,
    ) -> Result<Vec<SyncedChunk>> {
        let mut left = chunks;
        let mut done = Vec::new();
        let mut failed: BTreeMap<ChunkId, FailedPlace> = BTreeMap::new();
        let mut full = BTreeMap::new();
        let mut backoff = Backoff::default();
        loop {
            let mut groups: BTreeMap<ServerNum, Vec<(Unsynced, Arc<ChunkPlace>)>> = BTreeMap::new();
            let requested = std::mem::take(&mut left);
            for (unsynced, place) in self.sync_places(inode, requested, &mut failed, until).await? {
                let primary = place.members.first().ok_or(Error::Io)?.server;
                groups.entry(primary).or_default().push((unsynced, place));
            }
            let mut tasks = JoinSet::new();
            for (server, group) in groups {
                for part in group.chunks(SYNC_BATCH) {
                    let (this, inode, part) = (Arc::clone(self), Arc::clone(inode), part.to_vec());
                    let sync = async move { this.sync_group(&inode, server, part, until).await };
                    self.env.spawn_in(&mut tasks, trace::carry(sync));
                }
            }
            while let Some(results) = tasks.join_next().await {
                // A task that panicked has synced nothing.
                for (unsynced, place, result) in results.map_err(|_| Error::Io)? {
                    let Some(result) = result else {
                        left.push(unsynced);
                        continue;
                    };
                    match self.after_sync(inode, &unsynced, &place, &result, &mut full)? {
                        Some(again) => {
                            left.push(unsynced);
                            failed.extend(again.map(|place| (unsynced.chunk, place)));
                        }
                        // The writes were lost, so the chunk must not be reported to the master as synced.
                        None if result.is_err() => {}
                        None => done.push((unsynced.index, (unsynced.chunk, place.capability.version))),
                    }
                }
            }
            if left.is_empty() {
                return Ok(done);
            }
            self.rpc.pause(&mut backoff, until).await?;
        }
    }

    /// Returns the chunks' locations. The requests run in parallel, because each makes the master start any recovery
    /// that its chunk needs.
    async fn sync_places(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        chunks: Vec<Unsynced>,
        failed: &mut BTreeMap<ChunkId, FailedPlace>,
        until: Until,
    ) -> Result<Vec<(Unsynced, Arc<ChunkPlace>)>> {
        let mut found = Vec::with_capacity(chunks.len());
        let mut tasks = JoinSet::new();
        for unsynced in chunks {
            let was = failed.remove(&unsynced.chunk);
            let known = self.known_write_place(&inode.lock(), unsynced.index, was);
            if let Some(place) = known.filter(|place| place.chunk() == unsynced.chunk) {
                found.push((unsynced, place));
                continue;
            }
            let (this, inode) = (Arc::clone(self), Arc::clone(inode));
            let locate = async move {
                let place = this.sync_place(&inode, &unsynced, was, until).await?;
                Ok::<_, Error>(place.map(|place| (unsynced, place)))
            };
            self.env.spawn_in(&mut tasks, trace::carry(locate));
        }
        while let Some(place) = tasks.join_next().await {
            found.extend(place.map_err(|_| Error::Io)??);
        }
        Ok(found)
    }

    /// Asks the master for a chunk's location. Returns `None`, and drops the chunk's unsynced state, if nothing is left to
    /// sync: the chunk was truncated away, or was finalized for a snapshot, a clone or erasure coding.
    async fn sync_place(
        &self,
        inode: &Arc<Inode>,
        unsynced: &Unsynced,
        was: Option<FailedPlace>,
        until: Until,
    ) -> Result<Option<Arc<ChunkPlace>>> {
        let Unsynced { chunk, index, since, .. } = *unsynced;
        let writes = {
            let state = inode.lock();
            state.may_buffer() || state.handles.has_writer()
        };
        let no_writer = || Err(Refused::Final(Error::BadHandle));
        let mut located = if writes {
            self.place_to_sync(inode, (index, chunk), since, was, until).await
        } else {
            no_writer()
        };
        if located == no_writer() {
            if was.is_some() {
                // The request makes the master check the chunk's members.
                let request = OpenChunks { ino: inode.ino, first: index };
                self.rpc.call_in(&request, inode.scope(), until).await?;
            }
            match self.read_place(inode, index, until).await?.0 {
                Mapped::Place(place) if place.chunk() == chunk && place.stripe.is_none() => {
                    return Ok(Some(place));
                }
                // A loss before the chunk was replaced must still be reported.
                _ if !writes && unsynced.last > 0 => {
                    located = self.place_to_sync(inode, (index, chunk), since, None, until).await;
                }
                Mapped::Place(_) | Mapped::Hole => {}
            }
        }
        let mut state = inode.lock();
        match located {
            Err(Refused::Final(Error::Stale | Error::Exists | Error::BadHandle)) if !state.is_dead() => {}
            Err(Refused::WritesLost) => state.errors.set(Error::Io),
            place => return Ok(Some(place?)),
        }
        state.sync.remove_chunk(chunk);
        Ok(None)
    }

    async fn sync_group(
        &self,
        inode: &Arc<Inode>,
        server: ServerNum,
        group: Vec<(Unsynced, Arc<ChunkPlace>)>,
        until: Until,
    ) -> Vec<Outcome> {
        let to_sync = |(unsynced, place): &(Unsynced, Arc<ChunkPlace>)| SyncChunk {
            capability: place.capability_for(server),
            since: unsynced.since,
        };
        let chunks = group.iter().map(to_sync).collect();
        let places: Vec<_> = group.iter().map(|(_, place)| Arc::clone(place)).collect();
        let reply = match Outgoing::request(&Sync { chunks }) {
            Ok(out) => {
                let timeouts = Timeouts::fixed(self.env.config.chunk_deadline * SYNC_TIMEOUT_FACTOR);
                let call = self.rpc.call_server(server, out, timeouts);
                match self.unless_moved(inode, &places, call, until).await {
                    Some(reply) => reply,
                    None => return group.into_iter().map(|(u, place)| (u, place, None)).collect(),
                }
            }
            Err(_) => Err(NetError::Malformed),
        };
        let synced = reply.and_then(|frame| frame.decode::<Synced>().map_err(|_| NetError::Malformed));
        let result_of = |nth: usize| match &synced {
            Err(error) => Err(error.clone()),
            Ok(synced) => match synced.results.get(nth) {
                Some(Status::Ok) => Ok(()),
                Some(status) => Err(NetError::Status(*status, String::new())),
                None => Err(NetError::Malformed),
            },
        };
        group.into_iter().enumerate().map(|(nth, (u, place))| (u, place, Some(result_of(nth)))).collect()
    }

    /// Handles the result of a chunk's sync. Returns `Some` if it must be retried, with the location to report as
    /// failed, if any.
    fn after_sync(
        &self,
        inode: &Inode,
        unsynced: &Unsynced,
        place: &Arc<ChunkPlace>,
        result: &Result<(), NetError>,
        full: &mut BTreeMap<ChunkId, Full>,
    ) -> Result<Option<Option<FailedPlace>>> {
        let version = place.capability.version;
        let Err(error) = result else {
            inode.lock().sync.sync_ended(unsynced, version);
            return Ok(None);
        };
        log::debug!("cannot sync chunk {}: {error}", unsynced.chunk);
        if *error == NetError::Status(Status::Lost, String::new()) {
            let mut state = inode.lock();
            state.sync.sync_ended(unsynced, version);
            state.errors.set(Error::Io);
            return Ok(None);
        }
        if *error == NetError::Status(Status::NoChunk, String::new()) && place.new && unsynced.last == 0 {
            // Another client allocated the chunk and has not written it yet.
            return Ok(None);
        }
        let cap = place.capability;
        let server = place.members.first().ok_or(Error::Io)?;
        let (next, failed) =
            full.entry(cap.chunk).or_default().after_refusal(after_chunk(error), place, server.server);
        match next {
            ChunkNext::Again => return Ok(Some(None)),
            ChunkNext::Fail(error) => return Err(error),
            ChunkNext::Suspect { dead } => self.rpc.report(*server, cap.chunk, suspicion(dead)),
            _ => {}
        }
        inode.invalidate_place(place);
        Ok(Some((next != ChunkNext::OldEpoch).then_some(failed)))
    }
}
