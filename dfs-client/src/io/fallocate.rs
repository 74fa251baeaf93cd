//! fallocate(2): punches holes by sending only their range, and extends a file without data.
//!
//! Zeros are not buffered. They reach the replicas before the call returns, while this client has no other write to the
//! file in flight. Dirty data in the range is dropped only afterwards, so a refusal loses nothing. Ranges without a
//! chunk or beyond the end of the file need no request.
//!
//! A client with the write grant then asks the master to drop the emptied chunks. Otherwise they are dropped when they
//! are finalized.

use std::sync::Arc;

use dfs_proto::meta::{ChunkPlace, DROP_MAX, DropHoles, HoleChunk, MAP_MAX};
use dfs_proto::trace;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};
use tokio::task::JoinSet;

use crate::chunk::Put;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{IN_FLIGHT_MIN, Inode, OpenFile};
use crate::io::Io;
use crate::net::Net;
use crate::rpc::{Backoff, Refused};
use crate::split::within;

impl<N: Net> Io<N> {
    /// Zeroes data that the servers hold beyond the end of the file, which an extension would show.
    pub(super) async fn zero_dropped(self: &Arc<Self>, inode: &Arc<Inode>, offset: u64, end: u64) {
        let until = Until::within(self.env.config.chunk_deadline);
        // Without the grant, another client may have written there.
        let may_zero = inode.lock().may_buffer();
        if !may_zero || self.put_zeros(inode, (offset, end), end, &mut false, until).await.is_err() {
            // The master then trims the file after its close.
            inode.lock().ops.note_abandoned();
        }
    }

    /// Zeroes the part of `offset..end` that lies within the file or below `least_size`, on all replicas. Returns the chunks that
    /// are now empty.
    async fn put_zeros(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        (offset, end): (u64, u64),
        least_size: u64,
        is_sent: &mut bool,
        until: Until,
    ) -> Result<Vec<HoleChunk>, Refused> {
        let chunk_size = self.session.facts().chunk_size;
        let mut emptied = Vec::new();
        let (mut next, _) = chunk_size.locate(offset);
        let mut backoff = Backoff::default();
        loop {
            // The reply also proves that the session, and so any grant, is still valid.
            let map = self.chunks.fetch_map(inode, next, MAP_MAX, until).await?;
            if map.size_epoch > inode.size_epoch() {
                // The file was truncated during a local open, whose reply brought a grant and outdated locations. A
                // slot that is now a hole still has a chunk in that cache.
                self.chunks.take_epoch(inode, until).await?;
                self.rpc.pause(&mut backoff, until).await?;
                continue;
            }
            let (size, reach) = {
                let state = inode.lock();
                if state.may_buffer() {
                    let size = state.visible_size().max(map.size).max(least_size);
                    // No other client has data in the rest of the file's last block, so the whole block becomes a hole.
                    (size, size.next_multiple_of(BLOCK_SIZE.into()))
                } else {
                    (map.size, map.size)
                }
            };
            let end = if offset < size && end >= size { reach } else { end.min(size) };
            let places: Vec<ChunkPlace> =
                map.places.into_iter().filter(|place| chunk_size.start_of(place.index) < end).collect();
            for group in places.chunks(IN_FLIGHT_MIN) {
                let mut tasks = JoinSet::new();
                *is_sent = true;
                for place in group {
                    let Some(range) = within(chunk_size, place.index, offset, end) else { continue };
                    let whole = Some(range) == within(chunk_size, place.index, 0, reach);
                    let zeros_in = Some(place.chunk());
                    let put = Put { index: place.index, ranges: vec![range], zeros_in, ..Put::default() };
                    let (io, inode) = (Arc::clone(self), Arc::clone(inode));
                    let task = async move {
                        let place = io.put_hole(&inode, put, until).await?;
                        Ok::<_, Refused>(place.filter(|_| whole))
                    };
                    self.env.spawn_in(&mut tasks, trace::carry(task));
                }
                while let Some(done) = tasks.join_next().await {
                    // A task that panicked may not have written its zeros.
                    emptied.extend(done.map_err(|_| Error::Io)??.map(|place| HoleChunk {
                        index: place.index,
                        chunk: place.chunk(),
                        version: place.capability.version,
                    }));
                }
            }
            next = ChunkIndex(next.0.saturating_add(u64::from(MAP_MAX)));
            next = map.next.map_or(next, |data| data.max(next));
            if chunk_size.start_of(next) >= end {
                return Ok(emptied);
            }
        }
    }

    /// Zeroes a range of one chunk. Returns the location that acknowledged it, or `None` if the chunk was truncated away.
    async fn put_hole(
        &self,
        inode: &Arc<Inode>,
        mut put: Put,
        until: Until,
    ) -> Result<Option<Arc<ChunkPlace>>, Refused> {
        let mut backoff = Backoff::default();
        let mut taken = None;
        let place = loop {
            match self.chunks.put_as(inode, &put, &mut taken, until).await {
                Err(Refused::Final(Error::Stale)) if !inode.lock().is_dead() => {}
                place => break Some(place?),
            }
            // The chunk has left the file. If a copy or a snapshot shared it, a private clone now holds the same data.
            let map = self.chunks.fetch_map(inode, put.index, 1, until).await?;
            let Some(successor) = map.places.iter().find(|place| place.index == put.index) else {
                break None;
            };
            put.zeros_in = Some(successor.chunk());
            self.rpc.pause(&mut backoff, until).await?;
        };
        drop(taken);
        let mut state = inode.lock();
        if let Some(place) = &place {
            state.sync.note_write(place);
        }
        state.writeback.count_write();
        Ok(place)
    }

    /// Asks the master to remove empty chunks from the file's map. This changes no data, so a refusal is not an error.
    async fn drop_holes(&self, inode: &Arc<Inode>, mut emptied: Vec<HoleChunk>, until: Until) {
        {
            // Removing a chunk also removes its cached replies, so a write that is still being retried would be applied
            // twice.
            let state = inode.lock();
            emptied.retain(|hole| state.ops.is_idle(hole.index));
        }
        for part in emptied.chunks(DROP_MAX) {
            let request = DropHoles { ino: inode.ino, chunks: part.to_vec() };
            let holes = part.to_vec();
            let step = inode.step(move |state, reply| {
                holes.iter().for_each(|hole| state.locations_mut().remove(hole.index));
                state.ops.remove_idle();
                state.take_reply(&reply);
            });
            if let Err(refused) = self.rpc.apply(&request, inode.scope(), until, step).await {
                return log::debug!("inode {}: cannot free the chunks of a hole: {refused}", inode.ino);
            }
        }
    }

    /// Commits the mtime and an optional minimum size.
    async fn commit_size(&self, inode: &Arc<Inode>, size: Option<u64>, until: Until) -> Result<()> {
        let _turn = inode.turn.lock().await;
        loop {
            let epoch = inode.size_epoch();
            match self.commit_through(inode, size, size.is_some(), epoch, until).await {
                Ok(()) => return Ok(()),
                Err(Refused::OldEpoch) => self.chunks.take_epoch(inode, until).await?,
                Err(refused) => return Err(refused.into()),
            }
            until.check()?;
        }
    }

    /// Zeroes a range on the replicas and in the write buffer. Sets `is_sent` once zeros may have reached the replicas.
    pub(crate) async fn punch_in_session(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        offset: u64,
        len: u64,
        is_sent: &mut bool,
        until: Until,
    ) -> Result<()> {
        let inode = &open.inode;
        self.check_writer(open, offset, len, false)?;
        let end = offset.saturating_add(len);
        let _alone = self.locks.exclude_appenders(open, until).await?;
        self.replace_set_mtime(inode, until).await?;
        let barrier = self.close_gate(inode, until).await?;
        let emptied = self.put_zeros(inode, (offset, end), 0, is_sent, until).await?;
        let buffers = {
            let mut state = inode.lock();
            self.env.memory.free(state.punch_buffer(offset, end));
            let buffers = state.may_buffer();
            if buffers {
                self.env.memory.free(state.note_write());
                open.note_write(&state);
                self.write_back_later(inode, &mut state);
            }
            buffers
        };
        if buffers {
            self.drop_holes(inode, emptied, until).await;
            self.commit_if_paused(inode, until).await?;
        } else {
            self.commit_size(inode, None, until).await?;
        }
        drop(barrier);
        Ok(())
    }

    /// Commits a larger size without writing data.
    pub(crate) async fn extend_in_session(
        self: &Arc<Self>,
        open: Arc<OpenFile>,
        size: u64,
        until: Until,
    ) -> Result<()> {
        let inode = &open.inode;
        self.check_writer(&open, 0, size, false)?;
        let _alone = self.locks.exclude_appenders(&open, until).await?;
        let barrier = self.close_gate(inode, until).await?;
        {
            let mut state = inode.lock();
            state.attrs.drop_pending_mtime();
            if size > state.visible_size() {
                state.budget.note_holes();
            }
        }
        self.commit_size(inode, Some(size), until).await?;
        drop(barrier);
        Ok(())
    }
}
