//! [`State`]: the parts of an inode's state, and the transitions that change several parts together.
//!
//! A part's field or method that could leave another part inconsistent is visible only in this folder.
//! Methods that drop buffered or prefetched data return the number of bytes to free from the memory budget.

use std::sync::Arc;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Attr, ChunkPlace, Commit, GrantKind, ReadMap, SetTime};
use dfs_proto::planted;
use dfs_proto::units::{ChunkIndex, ChunkSize, Micros};

use crate::error::Error;
use crate::handover::SavedInode;
use crate::inode::acked::Acked;
use crate::inode::attrs::{AttrState, Pending};
use crate::inode::budget::Budget;
use crate::inode::crowd::Crowd;
use crate::inode::errseq::ErrSeq;
use crate::inode::gate::{Gate, GateState};
use crate::inode::grant::Granted;
use crate::inode::locations::Locations;
use crate::inode::locks::LockState;
use crate::inode::opens::Handles;
use crate::inode::pipeline::Pipeline;
use crate::inode::size::SizeState;
use crate::inode::sync::{SyncState, SyncedChunk, Unsynced};
use crate::inode::write_buffer::{Batch, BatchId, WriteBuffer};
use crate::inode::write_ops::WriteOps;
use crate::inode::writeback::WriteBack;
use crate::lease::CachedAttr;
use crate::rpc::Reply;

/// The mutable state of an inode. One mutex protects all parts.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(super) granted: Option<Granted>,
    pub(crate) gate: GateState,
    pub(crate) handles: Handles,
    pub(crate) attrs: AttrState,
    pub(crate) size: SizeState,
    pub(crate) budget: Budget,
    /// The write locations while there is no grant.
    pub(super) ungranted: Locations,
    pub(crate) acked: Acked,
    pub(crate) ops: WriteOps,
    pub(crate) buffer: WriteBuffer,
    pub(crate) writeback: WriteBack,
    pub(crate) sync: SyncState,
    pub(crate) errors: ErrSeq,
    /// Shared by the file's read streams, which use the same servers.
    pub(crate) read_pipeline: Pipeline,
    pub(crate) crowd: Crowd,
    pub(crate) locks: LockState,
    /// See [`dfs_proto::meta::Opened::was_taken_over`].
    pub(crate) was_taken_over: bool,
}

/// The writes and the deferred change that a commit in flight covers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitScope {
    writes: u64,
    pending: Option<Pending>,
}

impl State {
    /// Returns whether the inode was evicted or its session has ended.
    pub(crate) fn is_dead(&self) -> bool {
        self.gate.is_dead()
    }

    /// Returns whether other clients may have unsynced writes.
    pub(crate) fn is_shared(&self) -> bool {
        !self.may_buffer() || !self.sync.is_alone_under(self.grant().id)
    }

    /// Returns whether nothing is left to write or commit.
    pub(crate) fn is_flushed(&self) -> bool {
        self.buffer.is_clean() && !self.must_commit() && !self.writeback.has_queued()
    }

    /// Returns whether a truncation is in progress under a write grant, or with unflushed data. The master recalls nothing from this
    /// client for it.
    pub(crate) fn is_truncating_own_data(&self) -> bool {
        self.gate.get() == Gate::Truncating && !self.is_dead() && (self.may_buffer() || !self.is_flushed())
    }

    /// Returns whether this client's writes may change the attributes.
    pub(crate) fn is_written(&self) -> bool {
        self.handles.has_writer() || !self.is_flushed()
    }

    pub(crate) fn must_commit(&self) -> bool {
        self.attrs.need_commit() || self.size.needs_commit()
    }

    /// Returns whether attributes that the master read at `as_of` may lack the mtime of this client's writes, because
    /// their commit is pending or came later.
    pub(crate) fn outdates(&self, as_of: LogIndex) -> bool {
        self.attrs.need_commit() || as_of < self.attrs.as_of().max(self.sync.last_change())
    }

    /// Returns `attr` with this client's deferred changes and buffered writes applied.
    pub(crate) fn show(&self, mut attr: Attr) -> Attr {
        self.attrs.overlay(&mut attr);
        if self.may_buffer() {
            attr.size = self.visible_size();
            // Applications treat a file with fewer blocks than bytes as sparse.
            attr.blocks = attr.blocks.saturating_add(self.buffer.bytes().div_ceil(512));
        }
        attr
    }

    /// Adopts the attributes in a reply. See [`State::take_attr`].
    pub(crate) fn take_reply(&mut self, reply: &Reply<Attr>) {
        self.take_attr(&CachedAttr { attr: reply.body, told: reply.told }, reply.index);
    }

    /// Adopts the attributes in the reply to a change, on which a later fsync depends.
    pub(crate) fn take_change(&mut self, reply: &Reply<Attr>) {
        self.sync.note_change(reply.index);
        self.take_reply(reply);
    }

    /// Adopts the attributes that the master read at `index`, unless their reply was held and newer ones are known.
    pub(crate) fn take_attr(&mut self, attr: &CachedAttr, index: LogIndex) {
        // A truncation can first appear in a chunk map, which carries no attributes.
        if index >= self.attrs.as_of() && (attr.size_epoch >= self.size.epoch() || self.size.is_rewound()) {
            (self.attrs.cached, self.attrs.as_of) = (Some(*attr), index);
            if attr.size_epoch > self.size.epoch() {
                self.locations_mut().invalidate_before(attr.size_epoch);
                self.ops.remove_idle();
            }
            self.budget.take_attr(attr, self.visible_size());
            self.size.take_attr(attr);
        }
        self.update_size();
    }

    /// Adopts the master's size epoch from the reply to a `Getattr`.
    ///
    /// - A higher epoch: the file was truncated, by another client after the grant ended or by an open of this client. That
    ///   cancels the uncommitted changes from before it. Writes in the new epoch must still be committed.
    /// - A lower epoch: the master lost the truncation with its log tail, and its view of the file is valid.
    pub(crate) fn take_epoch(&mut self, reply: &Reply<Attr>) {
        if reply.body.size_epoch > self.size.epoch() {
            self.locations_mut().clear();
            self.attrs.clear_touched();
        } else if reply.body.size_epoch < self.size.epoch() {
            self.locations_mut().clear();
            self.size.rewind();
        }
        self.take_reply(reply);
    }

    /// Detects another client's truncation in a chunk map, so that no later write uses a location from before it.
    pub(crate) fn detect_truncation(&mut self, map: &ReadMap) {
        if map.size_epoch > self.size.epoch() && !self.may_cache() {
            self.ungranted.clear();
            self.size.take_map(map);
        }
    }

    /// Caches a location that the master assigned at `index`. Returns false if it predates the grant or a truncation: its chunk may
    /// have left the file, and a server that has not learned this still accepts writes to it.
    pub(crate) fn take_place(&mut self, place: &Arc<ChunkPlace>, index: LogIndex) -> bool {
        let is_in_epoch = place.capability.size_epoch >= self.size.epoch()
            || self.size.is_rewound()
            || planted!(PlaceFromBeforeCut);
        let holds = is_in_epoch && self.granted.as_ref().is_none_or(|granted| index >= granted.since);
        if holds {
            self.acked.named(place.index, place.chunk());
            self.locations_mut().assign(place);
        }
        if place.under_quota {
            self.budget.limit();
        }
        holds
    }

    /// Applies a truncation or extension that the master has carried out for this client. Its attributes must follow. Returns the bytes
    /// freed.
    #[must_use]
    pub(crate) fn truncate_to(&mut self, size: u64, chunk: ChunkSize) -> u64 {
        self.budget.resize(self.visible_size(), size);
        self.size.truncate_to(size);
        let chunks = chunk.chunks_for(size);
        self.buffer.truncate(size) + self.replace_chunks(|index| index.0 >= chunks)
    }

    /// Records that the selected chunk slots now hold other chunks, or none. Returns the bytes freed.
    #[must_use]
    pub(crate) fn replace_chunks(&mut self, replaced: impl Fn(ChunkIndex) -> bool) -> u64 {
        self.locations_mut().clear();
        self.budget.clear_dense();
        self.sync.remove_slots(replaced);
        self.size.truncations += 1;
        self.writeback.count_write();
        self.drop_ahead()
    }

    /// Drops all read-ahead windows. Returns the bytes freed.
    #[must_use]
    pub(crate) fn drop_ahead(&mut self) -> u64 {
        // The prefetch of later chunks stops until the next sequential read.
        self.crowd.stream = None;
        self.evict_ahead(|_, _| true)
    }

    /// Copies `data` into the write buffer. Returns the bytes to charge to the memory budget.
    #[must_use]
    pub(crate) fn buffer_write(&mut self, at: u64, data: &[u8]) -> u64 {
        self.note_gap(at);
        if self.buffer.is_clean() {
            self.size.note_drained();
        }
        let len = data.len() as u64;
        let is_open = self.gate.is_open();
        let granted = self.granted.as_mut().filter(|it| it.grant.kind == GrantKind::Write && is_open);
        let granted = granted.expect("a write was buffered without the right to");
        granted.size = granted.size.max(at + len);
        self.writeback.note_buffered(len);
        self.buffer.write(at, data)
    }

    /// Drops the buffered data in `offset..end` without changing the size. Returns the bytes freed.
    #[must_use]
    pub(crate) fn punch_buffer(&mut self, offset: u64, end: u64) -> u64 {
        self.budget.note_holes();
        let reach = self.buffer.end();
        let freed = self.buffer.punch(offset, end);
        if reach > self.buffer.end() {
            // The buffer no longer implies the file's size.
            self.size.note_acked(self.size.epoch(), reach.unwrap_or(0));
        }
        freed
    }

    /// Records a write that needs a commit. Returns the bytes of read-ahead freed.
    #[must_use]
    pub(crate) fn note_write(&mut self) -> u64 {
        self.attrs.note_write();
        self.writeback.count_write();
        if self.may_cache() && !self.ahead().is_empty() { self.drop_ahead() } else { 0 }
    }

    /// Records the start of a flush that waits for the data below `end`.
    pub(crate) fn begin_flush(&mut self, end: u64) {
        self.writeback.begin_flush(self.buffer.bytes_held(), end);
    }

    /// Takes the next batch to send, if another request may be in flight. Without `all`, only data that is due is taken.
    pub(crate) fn next_batch(&mut self, all: bool) -> Option<Batch> {
        let is_stopped = self.gate.get() == Gate::Truncating || self.writeback.is_held;
        let may = !is_stopped && self.buffer.batches_in_flight() < self.writeback.pipeline.limit();
        if may { self.buffer.take(all) } else { None }
    }

    /// Removes a batch of `bytes` bytes that has succeeded or failed. Returns the bytes freed.
    #[must_use]
    pub(crate) fn complete_batch(&mut self, id: BatchId, bytes: u64) -> u64 {
        self.writeback.note_completed(bytes);
        self.buffer.complete(id)
    }

    /// Records that a batch for `start..end` has failed. [`State::drop_acked_growth`] and [`State::cut_failed_growth`] must follow.
    pub(crate) fn fail_batch(&mut self, start: u64, end: u64) {
        self.size.note_failed(start, end);
    }

    /// Forgets the acknowledged writes behind a failed write by which the file has grown. Returns their range, which the servers still have.
    #[must_use]
    pub(crate) fn drop_acked_growth(&mut self, chunk: ChunkSize) -> Option<(u64, u64)> {
        let (size, end) = (self.size.failed_at()?, self.size.acknowledged());
        self.size.drop_acked(size, chunk);
        (size < end).then_some((size, end))
    }

    /// Drops the buffered data behind such a write, so that the file stays a prefix of what was written. Call it
    /// after each batch. Returns the bytes freed, or `None` if no such write has failed.
    #[must_use]
    pub(crate) fn cut_failed_growth(&mut self) -> Option<u64> {
        let size = self.size.failed_at()?;
        let freed = self.buffer.truncate(size);
        if self.buffer.batches_in_flight() == 0 {
            let before = self.visible_size();
            self.size.failed_at = None;
            self.update_size();
            self.budget.resize(before, self.visible_size());
        }
        Some(freed)
    }

    /// Records that all members of `place` have acknowledged a write that ends at file offset `end`.
    pub(crate) fn note_ack(&mut self, place: &ChunkPlace, end: u64) {
        if !self.writeback.is_discarded {
            self.note_acked_end(place, end);
            self.sync.note_write(place);
        }
    }

    /// Works like [`State::note_ack`] for a write that all members have also synced, together with those in `earlier`.
    pub(crate) fn note_durable_ack(&mut self, place: &ChunkPlace, end: u64, earlier: Option<Unsynced>) {
        if !self.writeback.is_discarded {
            self.note_acked_end(place, end);
            self.sync.note_durable_write(place, earlier);
        }
    }

    fn note_acked_end(&mut self, place: &ChunkPlace, end: u64) {
        if end > self.size.committed() {
            self.sync.note_growth(place.index);
            self.size.grown.insert(place.index);
        }
        self.size.note_acked(place.capability.size_epoch, end);
    }

    /// Builds the commit of the size, the mtime and the deferred change. `size` is the file's size when the sync of `synced` began.
    pub(crate) fn begin_commit(
        &self,
        ino: Ino,
        durable: bool,
        (synced, size): (&[SyncedChunk], u64),
    ) -> (Commit, CommitScope) {
        let may_have_grown = !synced.is_empty() && (self.is_shared() || self.size.acknowledged() > size);
        let pending = self.attrs.pending();
        // A batch can end within an append. If this client crashed then, another would continue the torn line.
        let first_buffered =
            self.buffer.start().map(|start| if self.handles.has_appender() { 0 } else { start });
        let commit = Commit {
            size_at_least: self.size.uncommitted_prefix(first_buffered),
            mtime: self.attrs.touched.then_some(SetTime::Now),
            synced: synced.iter().map(|(_, (chunk, _))| *chunk).collect(),
            durable,
            synced_size: may_have_grown.then_some(size),
            skips_first: self.locations().skips_first(),
            set: pending.map(Pending::to_commit),
            ..Commit::nothing(ino, self.size.epoch())
        };
        (commit, CommitScope { writes: self.writeback.writes(), pending })
    }

    /// Applies the reply to a commit. Changes that were made while it was in flight stay uncommitted.
    pub(crate) fn end_commit(
        &mut self,
        scope: CommitScope,
        (synced, size): (Vec<SyncedChunk>, u64),
        reply: &Reply<Attr>,
    ) {
        if self.writeback.writes() == scope.writes {
            self.attrs.clear_touched();
        }
        self.attrs.resolve_pending(scope.pending);
        self.attrs.newly_created = false;
        self.sync.note_recorded(&synced);
        if self.size.acknowledged() > size {
            synced.iter().for_each(|(index, _)| self.sync.note_growth(*index));
        }
        self.take_change(reply);
    }

    /// Records that a queued change has set the mtime, which also covers the writes so far.
    pub(crate) fn note_queued_mtime(&mut self) {
        self.attrs.clear_touched();
        self.attrs.drop_cached();
    }

    /// Records that a commit has entered the queue. If it `confirms` a pending size, no batch leaves until it has ended.
    pub(crate) fn begin_queued_commit(&mut self, confirms: bool) {
        self.note_queued_mtime();
        self.writeback.begin_queued(confirms);
    }

    /// Records that the log record at `index` has applied a queued size.
    pub(crate) fn note_queued_size(&mut self, size: u64, index: LogIndex) {
        self.size.note_committed(size);
        self.attrs.outdate_before(index);
        self.update_size();
    }

    /// Handles a refused commit. Its deferred change is dropped and reported, so that later writes do not fail with it.
    pub(crate) fn fail_commit(&mut self, scope: CommitScope, error: Error) {
        if error != Error::TimedOut && self.attrs.resolve_pending(scope.pending) {
            self.errors.set(error);
        }
    }

    /// Drops the locations, attributes and allowance from an earlier master. Its capabilities expire on another clock.
    pub(crate) fn change_master(&mut self) {
        self.budget.revoke();
        self.locations_mut().clear();
        self.attrs.drop_cached();
    }

    /// Handles the loss of the master's log after `durable`. Returns the bytes freed.
    #[must_use]
    pub(crate) fn lose_tail(&mut self, durable: LogIndex) -> u64 {
        self.sync.clear_recorded();
        self.size.lose_tail();
        // The log's indexes continue from a lower one.
        self.attrs.as_of = LogIndex(0);
        self.granted.iter_mut().for_each(|granted| granted.since = LogIndex(0));
        if self.sync.last_change() > durable {
            self.errors.set(Error::Io);
        }
        self.drop_ahead()
    }

    /// Discards buffered and uncommitted changes, which every handle then reports. Returns the bytes freed.
    #[must_use]
    pub(crate) fn lose_dirty(&mut self) -> u64 {
        if !self.is_flushed() {
            self.errors.set(Error::Io);
        }
        self.size.clear_acked();
        self.attrs.discard_uncommitted();
        self.buffer.drop_dirty()
    }

    /// Discards the changes to a file that was deleted. Returns the bytes freed.
    #[must_use]
    pub(crate) fn lose_file(&mut self) -> u64 {
        self.sync.clear_unsynced();
        // The loss of a deleted file's mtime is not an error.
        self.attrs.clear_touched();
        let before = self.errors;
        let freed = self.lose_dirty();
        if self.handles.is_empty() {
            // The file cannot be opened again to report the error.
            self.errors = before;
        }
        freed
    }

    /// Discards the changes to a file that will never get a name. Batches in flight run to their end, so that no write
    /// stays in doubt. Returns the bytes freed.
    #[must_use]
    pub(crate) fn discard(&mut self) -> u64 {
        self.writeback.is_discarded = true;
        self.sync.clear_unsynced();
        self.size.clear_acked();
        self.attrs.discard_uncommitted();
        self.buffer.truncate(0)
    }

    /// Takes over the pending mtime update for a publish. A concurrent commit must not move the published mtime.
    pub(crate) fn begin_publish(&mut self) -> (bool, CommitScope) {
        let touched = self.attrs.touched;
        self.attrs.clear_touched();
        (touched, CommitScope { writes: self.writeback.writes(), pending: None })
    }

    /// Cancels the mtime update if all writes are flushed, as after fdatasync. Its loss is then not an error.
    pub(crate) fn drop_flushed_mtime(&mut self) {
        if self.writeback.has_flushed(self.writeback.writes()) {
            self.attrs.clear_touched();
        }
    }

    /// Saves a flushed inode for a successor, apart from its handles and its unsynced state.
    pub(crate) fn save(&self, ino: Ino) -> SavedInode {
        SavedInode {
            ino,
            grant: self.grant(),
            size: self.size.save(self.visible_size()),
            quotas: (self.budget.is_limited(), self.budget.has_owner_quotas()),
            abandoned: self.ops.has_abandoned(),
            // No append or merge is in progress, but the task that unlocks after the last one may not have run.
            locks: self.locks.claims(ino).filter(|claim| !claim.range.is_reserved()).collect(),
            mtime: self.attrs.set_mtime,
        }
    }

    /// Adopts a predecessor's [`State::save`].
    pub(crate) fn restore(&mut self, saved: &SavedInode) {
        self.attrs.note_mtime(saved.mtime);
        let size = self.size.restore(saved.size);
        self.granted =
            (saved.grant.kind != GrantKind::None).then(|| Granted::new(saved.grant, LogIndex(0), size));
        self.budget.restore(saved.quotas);
        if saved.abandoned {
            self.ops.note_abandoned();
        }
        self.locks.restore(&saved.locks);
    }

    /// Kills an idle inode because it leaves the inode table. Returns the bytes freed.
    #[must_use]
    pub(crate) fn evict(&mut self) -> u64 {
        assert!(self.handles.is_empty() && self.is_flushed(), "an inode in use was evicted");
        self.gate.evict();
        self.drop_grant()
    }

    /// Kills the inode because its session has ended. Returns the bytes freed.
    #[must_use]
    pub(crate) fn end_session(&mut self, capabilities_expire: Micros) -> u64 {
        let freed = self.lose_dirty() + self.drop_grant();
        self.gate.end_session(capabilities_expire);
        self.ungranted.clear();
        freed
    }
}
