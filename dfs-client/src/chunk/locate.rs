//! Finds a file's chunks: in the inode's location cache, or at the master.

use std::sync::Arc;

use dfs_proto::ids::{ChunkId, ChunkVersion, SizeEpoch};
use dfs_proto::meta::{ChunkPlace, FailedPlace, Follow, MAP_MAX, MapRead, MapWrite, ReadMap};
use dfs_proto::units::ChunkIndex;

use crate::chunk::ChunkOps;
use crate::deadline::Until;
use crate::error::Result;
use crate::inode::{Inode, Mapped, State};
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Reply};

/// A capability is renewed when it has less than this left, because one attempt at a chunk server may take as long.
const EXPIRY_MARGIN_MS: u64 = 5000;
/// Chunks per location request: 4 GiB of a sequential read at the default size.
const MAP_AHEAD: u32 = 64;

/// A range of a file's chunk map, as of one reply.
#[derive(Clone, Debug)]
pub(crate) struct MapView {
    pub(crate) places: Vec<Arc<ChunkPlace>>,
    pub(crate) size_epoch: SizeEpoch,
}

impl MapView {
    pub(crate) fn new(map: &ReadMap) -> MapView {
        MapView { places: map.places.iter().cloned().map(Arc::new).collect(), size_epoch: map.size_epoch }
    }

    pub(crate) fn at(&self, index: ChunkIndex) -> Mapped {
        let place = self.places.iter().find(|place| place.index == index);
        place.map_or(Mapped::Hole, |place| Mapped::Place(Arc::clone(place)))
    }
}

impl<N: Net> ChunkOps<N> {
    /// Returns the time on the master's clock that a capability must outlast.
    fn fresh_until(&self) -> Option<u64> {
        self.session.master_now(self.env.now()).map(|now| now.0.saturating_add(EXPIRY_MARGIN_MS))
    }

    fn is_fresh(&self, place: &ChunkPlace) -> bool {
        self.fresh_until() < Some(place.capability.expires.0)
    }

    /// Returns a write location for a slot, other than `failed`. With `only`, fails with `Stale` unless the slot holds
    /// that chunk. Allocating a chunk without writing it would leave one that the next commit declares written.
    pub(crate) async fn write_place(
        &self,
        inode: &Arc<Inode>,
        index: ChunkIndex,
        failed: Option<FailedPlace>,
        only: Option<ChunkId>,
        until: Until,
    ) -> Result<Arc<ChunkPlace>, Refused> {
        self.locate(inode, map_write(inode, index, failed, only), until).await
    }

    /// Returns a write location of `chunk`, in order to sync writes that were acknowledged from version `since` on. See
    /// [`MapWrite::since`] for the errors.
    pub(crate) async fn place_to_sync(
        &self,
        inode: &Arc<Inode>,
        (index, chunk): (ChunkIndex, ChunkId),
        since: ChunkVersion,
        failed: Option<FailedPlace>,
        until: Until,
    ) -> Result<Arc<ChunkPlace>, Refused> {
        let request = MapWrite { since: Some(since), ..map_write(inode, index, failed, Some(chunk)) };
        self.locate(inode, request, until).await
    }

    async fn locate(
        &self,
        inode: &Arc<Inode>,
        mut request: MapWrite,
        until: Until,
    ) -> Result<Arc<ChunkPlace>, Refused> {
        let MapWrite { index, failed, only, .. } = request;
        // A cached location can predate a truncation by another client.
        let known = |state: &State| {
            let place = self.known_write_place(state, index, failed);
            place.filter(|place| only.is_none_or(|only| only == place.chunk()))
        };
        if let Some(place) = known(&inode.lock()) {
            return Ok(place);
        }
        if inode.lock().size.is_rewound() {
            // With a lower size epoch than the cached one, a write would count as truncated away.
            self.take_epoch(inode, until).await?;
        }
        let (mut backoff, mut waited) = (Backoff::default(), false);
        loop {
            // Held for one request only, so that another chunk's recovery does not block this one.
            let turn = inode.map_turn(index).await;
            if let Some(place) = known(&inode.lock()) {
                return Ok(place);
            }
            if waited && only.is_none() {
                // All of the chunk's servers may have failed before they received any data.
                request.acked = Some(inode.lock().acked.disown(index));
            }
            if let Some((place, true)) = self.request_place(inode, &request, until).await? {
                return Ok(place);
            }
            drop(turn);
            self.rpc.pause(&mut backoff, until).await?;
            waited = true;
        }
    }

    /// Asks once for a write location. Returns it with whether it is current, and so was cached.
    pub(super) async fn request_place(
        &self,
        inode: &Arc<Inode>,
        request: &MapWrite,
        until: Until,
    ) -> Result<Option<(Arc<ChunkPlace>, bool)>, Refused> {
        let session = Arc::clone(&self.session);
        let step = inode.step(move |state, reply: Reply<ChunkPlace>| {
            let place = Arc::new(reply.body);
            if place.new {
                // The record that allocated the chunk may be lost, and the chunk's data with it.
                state.sync.note_change(session.log_seen().0);
            }
            (Arc::clone(&place), state.take_place(&place, reply.index))
        });
        self.rpc.apply_once(request, inode.scope(), until, step).await
    }

    pub(crate) fn known_write_place(
        &self,
        state: &State,
        index: ChunkIndex,
        failed: Option<FailedPlace>,
    ) -> Option<Arc<ChunkPlace>> {
        let Some(Mapped::Place(place)) = state.locations().get(index) else { return None };
        let cap = &place.capability;
        let failed_here = failed.is_some_and(|f| f.chunk == cap.chunk && f.version >= cap.version);
        (cap.rights.write && !failed_here && self.is_fresh(place)).then(|| Arc::clone(place))
    }

    /// Returns a read location for a slot, and the size epoch of the map that it came from. Uses the cache under a
    /// grant.
    pub(super) async fn read_place(
        &self,
        inode: &Arc<Inode>,
        index: ChunkIndex,
        until: Until,
    ) -> Result<(Mapped, SizeEpoch), Refused> {
        if let Some(known) = self.known(&inode.lock(), index) {
            return Ok(known);
        }
        let _turn = inode.map_turn(index).await;
        if let Some(known) = self.known(&inode.lock(), index) {
            return Ok(known);
        }
        self.refresh_map(inode, index, until).await
    }

    /// Fetches the locations from a slot on, and caches them under a grant. Returns as [`ChunkOps::read_place`] does.
    pub(super) async fn refresh_map(
        &self,
        inode: &Arc<Inode>,
        index: ChunkIndex,
        until: Until,
    ) -> Result<(Mapped, SizeEpoch), Refused> {
        let chunks = self.session.facts().chunk_size.chunks_for(inode.lock().visible_size());
        let count = u32::try_from(chunks.saturating_sub(index.0)).unwrap_or(MAP_AHEAD).clamp(1, MAP_AHEAD);
        let fresh_until = self.fresh_until();
        let step = inode.step(move |state, reply: Reply<ReadMap>| {
            let view = MapView::new(&reply.body);
            state.detect_truncation(&reply.body);
            // The map of a truncation in progress has another epoch.
            let is_current = state.may_cache()
                && view.size_epoch == state.size.epoch()
                && reply.index >= state.attrs.as_of();
            for at in (index.0..index.0.saturating_add(count.into())).filter(|_| is_current).map(ChunkIndex) {
                let (locations, mapped) = (state.locations_mut(), view.at(at));
                locations.set_content(at, mapped.content());
                // Keep a write capability rather than replace it with a read-only one.
                if !matches!(locations.get(at), Some(Mapped::Place(old))
                    if old.capability.rights.write && fresh_until < Some(old.capability.expires.0))
                {
                    locations.cache(at, mapped);
                }
            }
            (view.at(index), view.size_epoch)
        });
        let request = MapRead { ino: inode.ino, first: index, count, follow: None };
        self.rpc.apply(&request, inode.scope(), until, step).await
    }

    fn known(&self, state: &State, index: ChunkIndex) -> Option<(Mapped, SizeEpoch)> {
        if !state.may_cache() {
            return None;
        }
        let mapped = match state.locations().get(index)? {
            Mapped::Hole => Some(Mapped::Hole),
            // No server was serving the chunk when the map was fetched. A request for this chunk alone waits for one.
            Mapped::Place(place) if place.members.is_empty() && place.stripe.is_none() => None,
            Mapped::Place(place) => self.is_fresh(place).then(|| Mapped::Place(Arc::clone(place))),
        };
        mapped.map(|mapped| (mapped, state.size.epoch()))
    }

    /// Fetches a range of the file's chunk map from the master.
    pub(crate) async fn fetch_map(
        &self,
        inode: &Arc<Inode>,
        first: ChunkIndex,
        count: u32,
        until: Until,
    ) -> Result<ReadMap, Refused> {
        self.fetch_map_for(inode, (first, count), None, until).await
    }

    /// Works like [`ChunkOps::fetch_map`], optionally for the read of a follower.
    pub(crate) async fn fetch_map_for(
        &self,
        inode: &Arc<Inode>,
        (first, count): (ChunkIndex, u32),
        follow: Option<Follow>,
        until: Until,
    ) -> Result<ReadMap, Refused> {
        let request = MapRead { ino: inode.ino, first, count: count.min(MAP_MAX), follow };
        let step = inode.step(|state, Reply { body: map, .. }| {
            state.detect_truncation(&map);
            map
        });
        self.rpc.apply(&request, inode.scope(), until, step).await
    }

    /// Drops the cached locations of chunks that have moved. The notice is only a hint: without it, a failed request
    /// has the same effect.
    pub(crate) fn relocated(&self, chunks: &[ChunkId]) {
        for inode in self.inodes.all() {
            inode.lock().locations_mut().invalidate_moved(chunks);
        }
    }

    /// Fetches the master's size epoch and adopts it. See [`State::take_epoch`].
    pub(crate) async fn take_epoch(&self, inode: &Arc<Inode>, until: Until) -> Result<()> {
        self.cache.fetch_attr(&self.rpc, (inode.ino, inode.scope()), until, State::take_epoch).await?;
        Ok(())
    }
}

/// Builds the request for a write location.
pub(super) fn map_write(
    inode: &Inode,
    index: ChunkIndex,
    failed: Option<FailedPlace>,
    only: Option<ChunkId>,
) -> MapWrite {
    MapWrite { ino: inode.ino, index, failed, only, acked: None, since: None }
}
