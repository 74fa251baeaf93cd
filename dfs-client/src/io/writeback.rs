//! Sends buffered data to the replicas, and commits the size and mtime at the master. close(2) waits for both.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::ids::ChunkVersion;
use dfs_proto::meta::{AskSize, Attr, SetTime, TellSize};
use dfs_proto::units::IO_MAX;
use dfs_proto::{planted, trace};
use parking_lot::MutexGuard;
use tokio::task::JoinSet;

use crate::chunk::Put;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Batch, BatchId, Inode, State, SyncedChunk, Unsynced};
use crate::io::Io;
use crate::lease::CachedAttr;
use crate::net::Net;
use crate::rpc::{Refused, Reply, Scope};

/// How long data may stay buffered, and a size uncommitted, without a flush.
const WRITE_BACK_AFTER_US: u64 = 1_000_000;
/// Above this many dirty bytes in one file, partly filled windows are sent too.
pub(super) const SCATTERED_MAX: u64 = 8 << 20;

/// The parts of a commit besides the size and mtime.
#[derive(Clone, Debug, Default)]
pub(crate) struct Extra {
    pub(crate) durable: bool,
    pub(crate) synced: Vec<SyncedChunk>,
    /// The file's size when their sync began.
    pub(crate) synced_size: u64,
}

impl Extra {
    pub(super) const DURABLE: Extra = Extra { durable: true, synced: Vec::new(), synced_size: 0 };
}

/// The sync that a batch requests with its write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Durable {
    /// The unsynced writes of the batch's slot, all acknowledged before the batch is sent.
    earlier: Option<Unsynced>,
}

/// Returns the number of writes that have returned, and their debits under a quota.
fn writes_so_far(state: &State) -> (u64, u64) {
    (state.writeback.writes(), state.budget.accepted())
}

impl<N: Net> Io<N> {
    /// Adds the inode to the dirty list, so that it is flushed in time.
    pub(super) fn write_back_later(&self, inode: &Arc<Inode>, state: &mut State) {
        if state.writeback.start_timer(|| self.env.now()) {
            self.dirty.lock().insert(inode.ino, Arc::clone(inode));
        }
    }

    /// Sends the batches that are due, up to the limit of requests in flight.
    pub(super) fn pump(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) {
        loop {
            let all = state.writeback.is_flushing()
                || state.buffer.bytes() > SCATTERED_MAX
                || !self.env.memory.has_spare(0);
            let Some(batch) = state.next_batch(all) else { return };
            self.send(inode, batch);
        }
    }

    /// Sends all dirty data, up to the limit of requests in flight.
    pub(super) fn pump_all(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State) {
        while let Some(batch) = state.next_batch(true) {
            self.send(inode, batch);
        }
    }

    pub(super) fn send(self: &Arc<Self>, inode: &Arc<Inode>, batch: Batch) {
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move { io.write_batch(&inode, batch, None).await });
    }

    /// Sends the dirty data of all files if memory is short.
    pub(super) fn relieve(self: &Arc<Self>) {
        if self.env.memory.has_spare(0) {
            return;
        }
        for inode in self.dirty_inodes() {
            self.pump(&inode, &mut inode.lock());
        }
    }

    /// Writes one batch and records the outcome. Must run to completion, because no other task retries the batch.
    pub(super) async fn write_batch(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        batch: Batch,
        durable: Option<Durable>,
    ) {
        // Without earlier writes, no recovery can have lost any.
        let since = durable.map(|sync| sync.earlier.map_or(ChunkVersion(u32::MAX), |earlier| earlier.since));
        let crcs = batch.crcs();
        let Batch { id, index, ranges, parts, bytes, start, end, .. } = batch;
        let put = Put { index, ranges, crcs, parts, is_buffered: true, ..Put::default() };
        let started = inode.lock().writeback.pipeline.start(self.env.now());
        // Buffered data is retried indefinitely, or on a soft mount until its timeout.
        let until = self.env.default_deadline();
        let reply = tokio::select! {
            biased;
            reply = async { self.chunks.write(inode, &put, since, &mut None, until).await } => reply,
            () = inode.until(|state| state.buffer.is_abandoned(id).then_some(())) => Err(Error::Io.into()),
        };
        drop(put);
        if let Some(written) = reply.as_ref().ok().filter(|_| bytes == u64::from(IO_MAX)) {
            let place = &written.place;
            self.complete_in_pipeline((inode, |state| &mut state.writeback.pipeline), place, started);
        }
        let (from, to) = {
            let mut state = inode.lock();
            match reply {
                Ok(written) => match durable.filter(|_| written.is_synced) {
                    Some(sync) => state.note_durable_ack(&written.place, end, sync.earlier),
                    None => state.note_ack(&written.place, end),
                },
                Err(_) if state.writeback.is_discarded => {}
                Err(refused) => {
                    let error = Error::from(refused);
                    log::error!(
                        ino:% = inode.ino, bytes;
                        "buffered writes are lost: {error}; the next fsync or close returns the error"
                    );
                    if !state.is_dead() && !planted!(LossNotLatched) {
                        state.errors.set(error);
                    }
                    if error == Error::Quota {
                        state.budget.limit();
                    }
                    state.fail_batch(start, end);
                }
            }
            let Some(dropped) = state.drop_acked_growth(self.session.facts().chunk_size) else {
                return self.end_batch(inode, state, id, bytes);
            };
            dropped
        };
        // The batch stays in flight meanwhile, so a recall or a close waits for the zeros.
        Box::pin(self.zero_dropped(inode, from, to)).await;
        self.end_batch(inode, inode.lock(), id, bytes);
    }

    fn end_batch(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        mut state: MutexGuard<'_, State>,
        id: BatchId,
        bytes: u64,
    ) {
        let freed = state.complete_batch(id, bytes);
        let cut = state.cut_failed_growth();
        if cut.is_some() && state.size.failed_at().is_none() && !state.is_dead() {
            // The kernel has the size and the pages of the dropped writes.
            let (io, ino) = (Arc::clone(self), inode.ino);
            self.env.spawn(async move { io.cache.invalidate(ino).await });
        }
        self.pump(inode, &mut state);
        drop(state);
        self.env.memory.free(freed + cut.unwrap_or(0));
        inode.changed.notify_waiters();
    }

    /// Sends all dirty data and waits until every replica has it.
    pub(crate) async fn drain(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<()> {
        self.drain_below(inode, u64::MAX, until).await
    }

    /// Works like [`Io::drain`], but waits only for the data below `end`.
    async fn drain_below(self: &Arc<Self>, inode: &Arc<Inode>, end: u64, until: Until) -> Result<()> {
        let is_drained = |state: &State| state.buffer.start().is_none_or(|start| start >= end);
        if is_drained(&inode.lock()) {
            return Ok(());
        }
        inode.lock().begin_flush(end);
        let _flushing = scopeguard::guard((), |()| {
            inode.lock().writeback.end_flush();
            inode.changed.notify_waiters();
        });
        // This task sends one batch itself. A small file has only one, and spawning a task would cost more than the
        // round trip.
        let own = {
            let mut state = inode.lock();
            let own = state.next_batch(true);
            self.pump(inode, &mut state);
            own
        };
        if let Some(batch) = own {
            self.write_batch(inode, batch, None).await;
        }
        until.bound(inode.until(|state| (state.is_dead() || is_drained(state)).then_some(()))).await
    }

    /// Works like [`Io::drain`] for an fsync. Sends durable writes if they can replace all of its SYNC requests. It then
    /// does not wait for later writes.
    pub(super) async fn drain_durably(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<()> {
        let Some(mut batches) = self.take_durable(inode) else { return self.drain(inode, until).await };
        let written_end = batches.iter().map(|(batch, _)| batch.end).max().unwrap_or(0);
        let end = written_end.max(inode.lock().size.acknowledged());
        let own = batches.pop();
        let spawn = |(batch, sync)| {
            let (io, inode) = (Arc::clone(self), Arc::clone(inode));
            let write = async move { io.write_batch(&inode, batch, Some(sync)).await };
            self.env.spawn_joinable(trace::carry(write))
        };
        let others: Vec<_> = batches.into_iter().map(spawn).collect();
        if let Some((batch, sync)) = own {
            self.write_batch(inode, batch, Some(sync)).await;
        }
        for task in others {
            until.bound(task).await?.map_err(|_| Error::Io)?;
        }
        // Later writes must not hold back the size that this fsync commits.
        inode.lock().size.confirm_up_to(end);
        Ok(())
    }

    /// Takes all dirty data, if it makes one batch for each chunk that needs a sync and no other batch is in flight.
    /// Otherwise a SYNC would follow anyway, and the disks would sync twice. Any batches taken by then are sent as plain
    /// writes.
    fn take_durable(self: &Arc<Self>, inode: &Arc<Inode>) -> Option<Vec<(Batch, Durable)>> {
        let mut state = inode.lock();
        if state.buffer.batches_in_flight() > 0 {
            return None;
        }
        let batches: Vec<Batch> = std::iter::from_fn(|| state.next_batch(true)).collect();
        let unsynced = state.sync.unsynced();
        let slots: BTreeSet<_> = batches.iter().map(|batch| batch.index).collect();
        if state.buffer.bytes() > 0
            || slots.len() < batches.len()
            || !unsynced.iter().all(|chunk| slots.contains(&chunk.index))
        {
            batches.into_iter().for_each(|batch| self.send(inode, batch));
            return None;
        }
        let with_sync = |batch: Batch| {
            // Of two chunks in a slot, the later one has replaced the other.
            let earlier = unsynced.iter().rfind(|chunk| chunk.index == batch.index).copied();
            (batch, Durable { earlier })
        };
        Some(batches.into_iter().map(with_sync).collect())
    }

    /// Flushes the file: drains the write buffer, then commits.
    pub(crate) async fn flush(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<()> {
        let covered = writes_so_far(&inode.lock());
        self.drain(inode, until).await?;
        self.commit_flushed(inode, covered, until).await
    }

    /// Flushes the writes that have returned. A stream continues behind them meanwhile, and keeps its requests in flight.
    async fn flush_in_background(self: &Arc<Self>, inode: &Arc<Inode>) -> Result<()> {
        let until = self.env.default_deadline();
        let (covered, truncations, end) = {
            let state = inode.lock();
            let end = state.buffer.end().max(state.size.uncommitted_end()).unwrap_or(0);
            (writes_so_far(&state), state.size.truncations(), end)
        };
        self.drain_below(inode, end, until).await?;
        {
            let mut state = inode.lock();
            if state.size.truncations() != truncations {
                // `end` may now lie within an append. The next flush takes over.
                return Ok(());
            }
            state.size.confirm_up_to(end);
        }
        self.commit_flushed(inode, covered, until).await
    }

    /// Ends a flush that began at [`writes_so_far`].
    async fn commit_flushed(
        &self,
        inode: &Arc<Inode>,
        (writes, accepted): (u64, u64),
        until: Until,
    ) -> Result<()> {
        self.commit(inode, Extra::default(), until).await?;
        let mut state = inode.lock();
        state.writeback.note_flushed(writes);
        state.budget.note_committed(accepted);
        Ok(())
    }

    /// Starts a task for each file that needs a flush.
    pub(super) fn spawn_flushes(
        self: &Arc<Self>,
        inodes: impl Iterator<Item = Arc<Inode>>,
    ) -> JoinSet<Result<()>> {
        let mut tasks = JoinSet::new();
        for inode in inodes.filter(|inode| !inode.lock().is_flushed()) {
            let io = Arc::clone(self);
            self.env.spawn_in(&mut tasks, async move { io.flush(&inode, io.env.default_deadline()).await });
        }
        tasks
    }

    /// Flushes the file in a task of its own, for a caller that may be cancelled.
    pub(crate) async fn flush_detached(self: &Arc<Self>, inode: &Arc<Inode>, until: Until) -> Result<()> {
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        let flush = trace::carry(async move { io.flush(&inode, until).await });
        self.env.spawn_joinable(flush).await.map_err(|_| Error::Io)?
    }

    /// Commits a change that bypassed the write buffer, if a pause does not allow it to stay uncommitted.
    pub(super) async fn commit_if_paused(&self, inode: &Arc<Inode>, until: Until) -> Result<()> {
        let is_paused = self.pauses.is_paused(inode, &inode.lock());
        if is_paused { Box::pin(self.commit(inode, Extra::default(), until)).await } else { Ok(()) }
    }

    /// Commits the mtime of earlier writes, if the master lacks it.
    pub(crate) async fn commit_writes(&self, inode: &Arc<Inode>, until: Until) -> Result<()> {
        let is_due = inode.lock().attrs.need_commit();
        if is_due { Box::pin(self.commit(inode, Extra::default(), until)).await } else { Ok(()) }
    }

    /// Commits a new mtime if an application has set one. Call it before the file's data changes: the master keeps such a time if
    /// this client dies.
    pub(crate) async fn replace_set_mtime(&self, inode: &Arc<Inode>, until: Until) -> Result<()> {
        if inode.lock().attrs.set_mtime.is_some() {
            inode.lock().attrs.note_write();
            Box::pin(self.commit(inode, Extra::default(), until)).await?;
            inode.lock().attrs.note_mtime(Some(SetTime::Now));
        }
        Ok(())
    }

    /// Commits the acknowledged size, the mtime and any deferred attribute change.
    pub(super) async fn commit(&self, inode: &Arc<Inode>, extra: Extra, until: Until) -> Result<()> {
        self.commit_for_attr(inode, extra, until).await.map(drop)
    }

    /// Commits like [`Io::commit`]. Returns the attributes in the reply, or `None` if there was nothing to commit.
    async fn commit_for_attr(
        &self,
        inode: &Arc<Inode>,
        extra: Extra,
        until: Until,
    ) -> Result<Option<CachedAttr>> {
        if inode.lock().writeback.has_queued() {
            // A queued commit probably leaves nothing to do.
            Box::pin(until.bound(inode.until(|state| (!state.writeback.has_queued()).then_some(())))).await?;
        }
        let _turn = inode.turn.lock().await;
        let attr = loop {
            let (mut request, scope) = {
                let state = inode.lock();
                if state.is_dead() || !(state.must_commit() || extra.durable) {
                    return Ok(None);
                }
                state.begin_commit(inode.ino, extra.durable, (&extra.synced, extra.synced_size))
            };
            let (cache, synced) = (Arc::clone(&self.cache), (extra.synced.clone(), extra.synced_size));
            let step = inode.step(move |state, reply: Reply<Attr>| {
                cache.note_written(reply.body.ino);
                state.end_commit(scope, synced, &reply);
                CachedAttr { attr: reply.body, told: reply.told }
            });
            request.released = self.session.carry_releases();
            match self.rpc.apply(&request, inode.scope(), until, step).await {
                Ok(attr) => {
                    self.session.note_released(&request.released);
                    break attr;
                }
                Err(Refused::OldEpoch) => self.chunks.take_epoch(inode, until).await?,
                // The end of the session has dropped the data and latched the error.
                Err(Refused::SessionLost) => return Ok(None),
                Err(Refused::Final(Error::Stale)) => {
                    log::info!(ino:% = inode.ino; "the file was deleted; discarding its uncommitted changes");
                    self.env.memory.free(inode.lock().lose_file());
                    inode.changed.notify_waiters();
                    return Err(Error::Stale);
                }
                Err(refused) => {
                    let error = Error::from(refused);
                    inode.lock().fail_commit(scope, error);
                    return Err(error);
                }
            }
        };
        let mut state = inode.lock();
        if state.is_flushed() {
            state.writeback.mark_clean();
            self.dirty.lock().remove(&inode.ino);
        }
        Ok(Some(attr))
    }

    /// Starts a flush of each inode that has been dirty for too long.
    pub(crate) fn write_back(self: &Arc<Self>) {
        let now = self.env.now();
        for inode in self.dirty_inodes() {
            let mut state = inode.lock();
            if state.is_dead() || state.is_flushed() {
                state.writeback.mark_clean();
                self.dirty.lock().remove(&inode.ino);
                continue;
            }
            if !state.writeback.take_due(now, WRITE_BACK_AFTER_US) {
                continue;
            }
            drop(state);
            let io = Arc::clone(self);
            self.env.spawn(async move {
                match io.flush_in_background(&inode).await {
                    // A deleted file has nothing left to write.
                    Ok(()) | Err(Error::Stale) => {}
                    // The connection task has logged the reason.
                    Err(Error::Access) if io.session.view().denied => {}
                    // The flush is retried, and close reports the error to the application.
                    Err(error) => log::warn!(ino:% = inode.ino; "writeback failed: {error}; retrying"),
                }
            });
        }
    }

    /// Commits a pending mtime or deferred change, so that two stats of an unchanged file agree. Returns the master's
    /// attributes if it sent a commit.
    pub(crate) async fn commit_times(&self, inode: &Arc<Inode>) -> Result<Option<CachedAttr>> {
        self.queue_times(inode);
        let waits = {
            let state = inode.lock();
            state.attrs.need_commit() && state.may_buffer()
        };
        if !waits {
            return Ok(None);
        }
        Box::pin(self.commit_for_attr(inode, Extra::default(), self.env.default_deadline())).await
    }

    /// Flushes the file if a read of this range could otherwise miss a write that has returned. Returns the size up to which the
    /// range is then complete, or `None` if the flush has failed.
    async fn flush_for_reader(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        (offset, len): (u64, u64),
    ) -> Option<u64> {
        let (size, is_due, errors) = {
            let state = inode.lock();
            // The grant may still be on its way here. Until then, only the master knows the size.
            let size = if state.may_buffer() { state.visible_size() } else { u64::MAX };
            let is_committed = offset.saturating_add(len).min(size) <= state.size.committed();
            (size, !is_committed || state.buffer.has_any(offset, len), state.errors)
        };
        if is_due && !planted!(FollowedWithoutFlush) {
            self.flush(inode, self.env.default_deadline()).await.ok()?;
        }
        let state = inode.lock();
        (!state.is_dead() && state.errors.is_as(&errors)).then_some(size)
    }

    /// Reports the buffered size to the master, because another client stats or follows the file.
    pub(crate) fn report_size(self: &Arc<Self>, query: AskSize) {
        let (io, incarnation) = (Arc::clone(self), self.session.incarnation());
        self.env.spawn(async move {
            let AskSize { ino, number, flush } = query;
            let inode = io.inodes.get(ino);
            // Another client now knows a data version, so an mtime must no longer replace the commit of later writes.
            inode.iter().for_each(|inode| inode.lock().attrs.newly_created = false);
            let flushed = match (&inode, flush) {
                (Some(inode), Some(range)) => io.flush_for_reader(inode, range).await,
                (Some(inode), None) => {
                    if let Err(error) = io.commit_times(inode).await {
                        io.rpc.warn_unless_closed(format_args!(
                            "cannot report the mtime of inode {ino} to another client: {error}"
                        ));
                    }
                    None
                }
                (None, flush) => flush.map(|_| u64::MAX),
            };
            // After the grant is returned, the master has the size.
            let buffered = |inode: &Arc<Inode>| {
                let state = inode.lock();
                if state.may_buffer() { state.visible_size() } else { 0 }
            };
            let (size, is_flushed) =
                (flushed.unwrap_or_else(|| inode.as_ref().map_or(0, buffered)), flushed.is_some());
            let report = TellSize { ino, number, size, is_flushed };
            match io.rpc.call_in(&report, Scope::Session(incarnation), Until::NEVER).await {
                Ok(_) | Err(Refused::SessionLost) => {}
                Err(error) => io.rpc.warn_unless_closed(format_args!(
                    "cannot report the size of inode {ino} to another client: {error}"
                )),
            }
        });
    }
}
