//! Serves reads from read-ahead windows, the write buffer and the replicas.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use dfs_proto::chunk::HashUnit;
use dfs_proto::ids::{Handle, SizeEpoch};
use dfs_proto::meta::Follow;
use dfs_proto::units::{ChunkSize, IO_MAX};

use crate::chunk::{MapView, Source};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Held, Inode, OpenFile, Slot, State};
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Refused;
use crate::split::{Piece, pieces};

/// The most bytes per map request. For any chunk size, this is far below the limit of one reply.
const THROUGH_MAX: u64 = 8 << 20;

/// Each stream may be this many windows ahead, however many share the file.
const STREAM_WINDOWS_MIN: usize = 2;

/// The state that a read captured under the inode's lock.
struct Start {
    len: u64,
    size_epoch: SizeEpoch,
    /// The number of this client's truncations at the time.
    truncations: u64,
    held: Held,
    /// For each piece, the window that covers it, if one was fetched ahead.
    pieces: Vec<(Piece, Option<Arc<Slot>>)>,
}

impl<N: Net> Io<N> {
    /// Records a read in the handle's access pattern, and starts the read-ahead that it suggests.
    fn follow(self: &Arc<Self>, open: &OpenFile, state: &mut State, offset: u64, len: u64) {
        let limit = state.read_pipeline.limit();
        // The file's streams share its requests in flight. Data that is fetched earlier than necessary leaves the processor's cache.
        let share = (limit / (1 + state.ahead().other_streams(open.id))).max(STREAM_WINDOWS_MIN);
        let distances = [share, limit + limit / 2].map(|windows| windows as u64 * u64::from(IO_MAX));
        let plan = {
            let mut stream = open.stream.lock();
            stream.note_writes(state.writeback.writes());
            stream.read((offset, len), state.visible_size(), distances)
        };
        if let Some(plan) = plan.filter(|_| !self.env.reads_in_bulk()) {
            self.run_ahead(&open.inode, state, (offset, len), (open.id, plan));
        }
    }

    /// Captures the state for a cached read. Returns `None` if the grant has ended.
    fn start_read(self: &Arc<Self>, open: &OpenFile, offset: u64, len: u64) -> Option<Start> {
        let chunk = self.session.facts().chunk_size;
        let mut state = open.inode.lock();
        if !state.may_cache() {
            return None;
        }
        let len = len.min(state.visible_size().saturating_sub(offset));
        // Captured now, because the read need not see writes that are acknowledged later.
        let held = state.buffer.held(offset, len);
        self.follow(open, &mut state, offset, len);
        let pieces = pieces(chunk, offset, len).into_iter().map(|piece| {
            let slot = state.ahead().covering(chunk, piece.offset, u64::from(piece.range.len));
            (piece, slot.map(Arc::clone))
        });
        let (pieces, size) = (pieces.collect(), &state.size);
        Some(Start { len, size_epoch: size.epoch(), truncations: size.truncations(), held, pieces })
    }

    async fn finish_read(
        &self,
        inode: &Arc<Inode>,
        offset: u64,
        start: Start,
        until: Until,
    ) -> Result<Bytes, Refused> {
        let Start { len, size_epoch, truncations, held, pieces } = start;
        if held.covers(offset, len) {
            return Ok(assemble(Vec::new(), &held, offset, len));
        }
        let mut parts = Vec::with_capacity(pieces.len());
        for (piece, slot) in pieces {
            let ahead = match slot {
                Some(slot) => slot.wait(piece.offset, u64::from(piece.range.len)).await,
                None => None,
            };
            let bytes = match ahead {
                Some(bytes) => bytes,
                None => self.chunks.get_cached(inode, (piece, size_epoch), until).await?.0,
            };
            parts.push(bytes);
        }
        check_not_truncated(inode, truncations, until).await?;
        Ok(assemble(parts, &held, offset, len))
    }

    /// Fetches the size after a read has met a location from a truncation that this client has not seen.
    pub(super) async fn learn_size(&self, inode: &Inode, until: Until) -> Result<(), Refused> {
        self.cache.fetch_attr(&self.rpc, (inode.ino, inode.scope()), until, State::take_reply).await.map(drop)
    }

    /// Reads without a grant: fetches the size and locations from the master, and caches nothing.
    async fn read_through(
        &self,
        inode: &Arc<Inode>,
        (offset, len): (u64, u32),
        follower: Option<Handle>,
        until: Until,
    ) -> Result<Bytes> {
        let end = offset.saturating_add(u64::from(len));
        let mut at = offset;
        let mut runs = Vec::new();
        while at < end {
            let want = (end - at).min(THROUGH_MAX);
            let run = match self.read_stretch(inode, (at, want), follower, until).await {
                Err(Refused::OldEpoch) => {
                    until.check()?;
                    continue;
                }
                run => run?,
            };
            let got = u64::try_from(run.len()).unwrap_or(want);
            at += got;
            runs.push(run);
            if got < want {
                break;
            }
        }
        Ok(assemble(runs, &Held::default(), offset, at - offset))
    }

    async fn read_stretch(
        &self,
        inode: &Arc<Inode>,
        (offset, len): (u64, u64),
        follower: Option<Handle>,
        until: Until,
    ) -> Result<Bytes, Refused> {
        let chunk = self.session.facts().chunk_size;
        // A grant that is being returned may have left data in the buffer, or on the replicas beyond the committed
        // size.
        let (held, reach, under, truncations) = {
            let mut state = inode.lock();
            follower.into_iter().for_each(|handle| state.handles.note_follower(handle));
            let acked = state.size.uncommitted_end().unwrap_or(0);
            let reach = state.buffer.end().unwrap_or(0).max(acked);
            (state.buffer.held(offset, len), reach, state.size.epoch(), state.size.truncations())
        };
        let (first, count) = stretch(chunk, offset, len);
        let follow = follower.map(|handle| Follow { handle, range: (offset, len) });
        let map = self.chunks.fetch_map_for(inode, (first, count), follow, until).await?;
        // Ignore that data if the file was truncated since.
        let size = if map.size_epoch > under { map.size } else { map.size.max(reach) };
        let len = len.min(size.saturating_sub(offset));
        let view = MapView::new(&map);
        let mut parts = Vec::new();
        for piece in pieces(chunk, offset, len) {
            parts.push(self.chunks.get(inode, piece, Source::Map(view.clone()), until).await?);
        }
        check_not_truncated(inode, truncations, until).await?;
        Ok(assemble(parts, &held.below(offset + len), offset, len))
    }

    /// Reads from the cache under a grant, and through the master's chunk map without one.
    pub(crate) async fn read_in_session(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        offset: u64,
        len: u32,
        follows: bool,
        until: Until,
    ) -> Result<Bytes> {
        if !open.access.read {
            return Err(Error::BadHandle);
        }
        let inode = &open.inode;
        let mut renewed = false;
        loop {
            if inode.lock().is_dead() {
                return Err(Error::Stale);
            }
            if !inode.lock().may_cache() {
                let data = self.read_through(inode, (offset, len), follows.then_some(open.id), until).await?;
                if !follows && len > 0 {
                    // The uncached read above has recalled any write grant.
                    inode.lock().handles.end_follower(open.id);
                }
                return Ok(data);
            }
            if !renewed && !self.session.lease_is_valid(self.env.now()) {
                self.rpc.renew(until).await?;
                renewed = true;
                continue;
            }
            let Some(start) = self.start_read(&open, offset, u64::from(len)) else { continue };
            match self.finish_read(inode, offset, start, until).await {
                Err(Refused::OldEpoch) => {
                    until.check()?;
                    self.learn_size(inode, until).await?;
                }
                read => return Ok(read?),
            }
        }
    }

    /// Returns the replicas' hashes of a range. Fails with `NotSupported` where a read could return other data than they hold.
    pub(crate) async fn hashes_in_session(
        &self,
        open: Arc<OpenFile>,
        (offset, len): (u64, u64),
        unit: HashUnit,
        until: Until,
    ) -> Result<Vec<u8>> {
        let (inode, chunk) = (&open.inode, self.session.facts().chunk_size);
        let lease_is_valid = self.session.lease_is_valid(self.env.now());
        let (is_buffered, truncations, granted) = {
            let state = inode.lock();
            if state.is_dead() {
                return Err(Error::Stale);
            }
            let granted = (state.visible_size(), Source::Grant(state.size.epoch()));
            let is_buffered = !state.buffer.held(offset, len).is_empty();
            (is_buffered, state.size.truncations(), (lease_is_valid && state.may_cache()).then_some(granted))
        };
        let hashed = async {
            let (size, source) = if let Some(granted) = granted {
                granted
            } else {
                let (first, count) = stretch(chunk, offset, len);
                let map = self.chunks.fetch_map(inode, first, count, until).await?;
                (map.size, Source::Map(MapView::new(&map)))
            };
            if is_buffered || len > size.saturating_sub(offset) {
                return Err(Error::NotSupported.into());
            }
            let mut all = Vec::new();
            for piece in pieces(chunk, offset, len) {
                all.extend(self.chunks.hashes(inode, (piece, unit), source.clone(), until).await?);
            }
            check_not_truncated(inode, truncations, until).await.map(|()| all)
        };
        hashed.await.map_err(|why| if why == Refused::OldEpoch { Error::NotSupported } else { why.into() })
    }

    /// Serves a read from a read-ahead window that has arrived.
    pub(crate) fn try_read(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        len: u32,
    ) -> Option<Result<Bytes>> {
        let open = handle.open();
        if !open.access.read || !self.session.lease_is_valid(self.env.now()) {
            return None;
        }
        let inode = &open.inode;
        let mut state = inode.lock();
        if !state.may_cache() || is_shrinking(&state) {
            return None;
        }
        let len = u64::from(len).min(state.visible_size().saturating_sub(offset));
        if len == 0 {
            return Some(Ok(Bytes::new()));
        }
        let bytes =
            state.ahead().covering(self.session.facts().chunk_size, offset, len)?.ready(offset, len)?;
        self.follow(&open, &mut state, offset, len);
        Some(Ok(bytes))
    }
}

/// Fails if this client has truncated the file since the read took its size. Truncating only uncommitted data does not
/// change the size epoch. The replicas may afterwards hold another client's write there, beyond the committed size.
///
/// The replicas lose such data before the truncation's reply arrives, so the read waits for one that is in progress.
async fn check_not_truncated(inode: &Inode, truncations: u64, until: Until) -> Result<(), Refused> {
    let count = |state: &mut State| (!is_shrinking(state)).then(|| state.size.truncations());
    let known = count(&mut inode.lock());
    let now = match known {
        Some(now) => now,
        None => Box::pin(until.bound(inode.until(count))).await?,
    };
    if now == truncations { Ok(()) } else { Err(Refused::OldEpoch) }
}

fn is_shrinking(state: &State) -> bool {
    state.gate.sets_size && state.is_truncating_own_data()
}

/// Returns the first chunk of a byte range, and the number of chunks.
fn stretch(chunk: ChunkSize, offset: u64, len: u64) -> (dfs_proto::units::ChunkIndex, u32) {
    let (first, _) = chunk.locate(offset);
    let (last, _) = chunk.locate(offset.saturating_add(len.saturating_sub(1)));
    // A read of a few megabytes touches few chunks, even at the smallest size.
    (first, u32::try_from(last.0 - first.0 + 1).unwrap_or(u32::MAX))
}

/// Joins the parts and overlays the buffered data. Copies only if necessary.
fn assemble(mut parts: Vec<Bytes>, held: &Held, offset: u64, len: u64) -> Bytes {
    if held.is_empty() && parts.len() == 1 {
        return parts.swap_remove(0);
    }
    let len = usize::try_from(len).unwrap_or(usize::MAX);
    let mut out = BytesMut::with_capacity(len);
    for part in &parts {
        out.extend_from_slice(part);
    }
    out.resize(len, 0);
    held.lay(offset, &mut out);
    out.freeze()
}
