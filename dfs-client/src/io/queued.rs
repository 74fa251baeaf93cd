//! Commits a file's writes and attributes through the queue of a directory grant.
//!
//! Invariant (N4): a queued size is sent only after the replicas have acknowledged its data. A pending size goes ahead of its data,
//! but takes effect only if the chunk has that data, so nothing more is written to the file until the size is confirmed.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::checksum::{Crc, digest_of, entry_of};
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::Attr;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};
use tokio::sync::oneshot;

use crate::config::{Caller, Queueing, SetAttrs};
use crate::deadline::Until;
use crate::dirs::{QueuedSize, Ticket, Verdict};
use crate::error::Result;
use crate::inode::{Batch, ErrSeq, Inode, State};
use crate::io::Io;
use crate::net::Net;

/// How long a pending size holds up the queue for its data. After that it is withdrawn, and the close commits by itself.
const PENDING_WAIT: Duration = Duration::from_millis(100);

/// A commit in the queue, and the state of the file at that time.
#[derive(Clone, Copy, Debug)]
struct Committing {
    ticket: Ticket,
    size: Option<u64>,
    writes: u64,
    errors: ErrSeq,
}

/// Returns the digest of a chunk that holds only this batch, if the batch is one range from the start of the file to `size`.
fn digest_alone(batch: &Batch, size: u64) -> Option<u128> {
    (batch.index == ChunkIndex(0) && batch.bytes == size && batch.end == size).then_some(())?;
    let padding = usize::try_from(size.next_multiple_of(BLOCK_SIZE.into()) - size).ok()?;
    let mut crcs: Vec<Crc> = batch.crcs().into_iter().map(Crc).collect();
    let last = crcs.pop()?.followed_by(&[0; BLOCK_SIZE as usize][..padding]);
    Some(digest_of(&crcs.into_iter().chain([last]).map(entry_of).collect::<Vec<_>>()).0)
}

fn may_queue(state: &State) -> bool {
    state.may_buffer()
        && state.gate.is_open()
        && state.handles.has_writer()
        && state.attrs.pending().is_none()
        && !state.size.is_rewound()
        && state.size.failed_at().is_none()
        && !state.locations().skips_first()
}

impl<N: Net> Io<N> {
    /// Runs `queue` if a commit of the file may be queued, and none is in flight.
    fn with_queueable<T>(&self, inode: &Inode, queue: impl FnOnce(&mut State) -> Option<T>) -> Option<T> {
        let _turn = inode.turn.try_lock().ok().filter(|_| self.dirs.queueing() != Queueing::Off)?;
        Some(inode.lock()).filter(|state| may_queue(state)).and_then(|mut state| queue(&mut state))
    }

    /// Queues a commit of `size` and of the mtime. Returns the change for which a close must wait, and the commit.
    fn queue_commit(
        &self,
        ino: Ino,
        state: &mut State,
        size: Option<u64>,
        pending: Option<(ChunkId, u128)>,
    ) -> Option<(Ticket, Committing)> {
        let (epoch, sets_mtime) = (state.size.epoch(), state.attrs.need_commit());
        let awaits_data = !state.buffer.is_clean();
        let (first, ticket) =
            self.dirs.commit(QueuedSize { ino, epoch, size, sets_mtime, awaits_data, pending })?;
        state.begin_queued_commit(pending.is_some());
        Some((first, Committing { ticket, size, writes: state.writeback.writes(), errors: state.errors }))
    }

    /// Waits for a queued commit, and updates the file.
    async fn end_queued(self: Arc<Self>, inode: Arc<Inode>, commit: Committing) {
        let is_applied = self.dirs.outcome(commit.ticket).await.is_ok();
        let mut state = inode.lock();
        if !is_applied {
            // A later commit must not give the file a size that covers missing data.
            self.env.memory.free(state.lose_dirty());
        } else if commit.size.is_some() {
            state.writeback.note_flushed(commit.writes);
        }
        state.writeback.end_queued();
        self.pump(&inode, &mut state);
        drop(state);
        inode.changed.notify_waiters();
    }

    /// Gives the file's writes their mtime, so that a stat needs no request.
    pub(crate) fn queue_times(&self, inode: &Inode) {
        self.with_queueable(inode, |state| {
            let (ino, epoch) = state.attrs.need_commit().then(|| (inode.ino, state.size.epoch()))?;
            let times =
                QueuedSize { ino, epoch, size: None, sets_mtime: true, awaits_data: false, pending: None };
            self.dirs.commit(times)?;
            state.note_queued_mtime();
            Some(())
        });
    }

    /// Queues a change of attributes, and returns the new ones.
    pub(crate) fn queue_setattr(&self, ino: Ino, set: &SetAttrs, caller: Caller) -> Option<Attr> {
        let Some(inode) = self.inodes.get(ino) else { return self.dirs.setattr(ino, set, caller) };
        // The master changes the data version only for a commit. No other client has seen that of a newly created file.
        let hides_writes =
            |state: &State| set.mtime.is_some() && state.attrs.need_commit() && !state.attrs.newly_created;
        if hides_writes(&inode.lock()) {
            self.queue_times(&inode);
        }
        // A commit in flight could overwrite the mtime.
        let _turn = inode.turn.try_lock().ok()?;
        let mut state =
            Some(inode.lock()).filter(|state| state.attrs.pending().is_none() && !hides_writes(state))?;
        let attr = self.dirs.setattr(ino, set, caller)?;
        state.attrs.drop_cached();
        state.attrs.note_mtime(set.mtime);
        if set.mtime.is_some() {
            state.note_queued_mtime();
        }
        Some(state.show(attr))
    }

    /// Queues the change or, without a value, the removal of an ACL. Returns whether it did.
    pub(crate) fn queue_acl(&self, ino: Ino, is_default: bool, value: Option<&[u8]>, caller: Caller) -> bool {
        let inode = self.inodes.get(ino);
        let mut state = inode.as_ref().map(|inode| inode.lock());
        let is_queued = state.as_ref().is_none_or(|state| state.attrs.pending().is_none())
            && self.dirs.set_acl(ino, is_default, value, caller).is_some();
        state.iter_mut().filter(|_| is_queued).for_each(|state| state.attrs.drop_cached());
        is_queued
    }

    /// Queues the commit of all writes so far. Unless it `may_await_data`, none may be buffered or in flight.
    fn queue_writes(&self, inode: &Inode, may_await_data: bool) -> Option<Committing> {
        self.with_queueable(inode, |state| {
            let size = if state.buffer.is_clean() {
                state.size.uncommitted_end()
            } else {
                Some(may_await_data.then(|| state.visible_size())?)
            };
            self.queue_commit(inode.ino, state, size, None).map(|(_, commit)| commit)
        })
    }

    /// Queues the commit of all writes so far, to be sent once the replicas have them. Returns whether it did.
    pub(crate) fn commit_behind(self: &Arc<Self>, inode: &Arc<Inode>) -> bool {
        let Some(commit) = self.queue_writes(inode, true) else { return false };
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        self.env.spawn(async move {
            // Each write has a deadline of its own.
            let is_written =
                io.drain(&inode, Until::NEVER).await.is_ok() && commit.has_no_loss(&inode.lock());
            io.dirs.decide(commit.ticket, if is_written { Verdict::Written } else { Verdict::Failed });
            io.end_queued(inode, commit).await;
        });
        true
    }

    /// Sends a new file's only write and its pending size at the same time. The result resolves once the file would survive this
    /// client, and fails if the caller must flush it after all.
    fn commit_beside(self: &Arc<Self>, inode: &Arc<Inode>) -> Option<oneshot::Receiver<()>> {
        let (chunk, (expected, commit)) = self.with_queueable(inode, |state| {
            let is_unwritten =
                state.size.committed() == 0 && !state.size.needs_commit() && !state.ops.any_in_doubt();
            let place = self.chunks.known_write_place(state, ChunkIndex(0), None);
            let is_idle = state.buffer.batches_in_flight() == 0;
            let chunk = place.filter(|place| place.new && is_unwritten && is_idle)?.chunk();
            let (batch, size) = (state.next_batch(true)?, state.visible_size());
            let digest = digest_alone(&batch, size);
            self.send(inode, batch);
            Some((chunk, self.queue_commit(inode.ino, state, Some(size), Some((chunk, digest?)))?))
        })?;
        let (io, inode, (closed, result)) = (Arc::clone(self), Arc::clone(inode), oneshot::channel());
        self.dirs.send_up_to(expected);
        self.env.spawn(async move {
            let ended = inode.until(|state| {
                let is_there = || state.sync.unsynced().iter().map(|unsynced| unsynced.chunk).eq([chunk]);
                (state.buffer.batches_in_flight() == 0).then(|| commit.has_no_loss(state).then(is_there))
            });
            let in_expected_chunk = tokio::time::timeout(PENDING_WAIT, ended).await.ok().flatten();
            let verdict = if in_expected_chunk.is_some() { Verdict::Written } else { Verdict::Withdrawn };
            io.dirs.decide(commit.ticket, verdict);
            if in_expected_chunk == Some(true) && io.dirs.outcome(expected).await.is_ok() {
                _ = closed.send(());
            } else {
                io.dirs.send_up_to(commit.ticket);
                drop(closed);
            }
            io.end_queued(inode, Committing { size: in_expected_chunk.and(commit.size), ..commit }).await;
        });
        Some(result)
    }

    /// Flushes a file for close(2). If it `was_written` through that descriptor, all queued changes are applied too.
    pub(crate) async fn close(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        was_written: bool,
        until: Until,
    ) -> Result<()> {
        let queueing = self.dirs.queueing();
        if queueing != Queueing::Off && !inode.lock().is_flushed() {
            self.dirs.admit(until).await?;
            if queueing == Queueing::WriteBehind && self.commit_behind(inode) {
                return Ok(());
            }
            // Behind a pending size, a commit that waits for its data would wait forever.
            if queueing == Queueing::Changes
                && let Some(closed) = self.commit_beside(inode)
                && until.bound(closed).await?.is_ok()
            {
                return Ok(());
            }
            self.drain(inode, until).await?;
            let must_commit = inode.lock().must_commit();
            if must_commit && let Some(commit) = self.queue_writes(inode, false) {
                self.env.spawn(Arc::clone(self).end_queued(Arc::clone(inode), commit));
                self.dirs.send_now();
            }
        }
        self.flush(inode, until).await?;
        if was_written && queueing == Queueing::Changes { self.dirs.drain(until).await } else { Ok(()) }
    }
}

impl Committing {
    /// Returns whether all writes since the commit was queued have succeeded.
    fn has_no_loss(&self, state: &State) -> bool {
        !state.is_dead() && state.errors.is_as(&self.errors)
    }
}
