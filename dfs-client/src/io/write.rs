//! Accepts writes: into the write buffer under a write grant, and through to all replicas without one.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use dfs_proto::chunk::{Capability, RANGES_MAX};
use dfs_proto::ids::{ChunkId, ChunkVersion, SizeEpoch};
use dfs_proto::meta::{ChunkPlace, Commit, ReadMap, SetTime};
use dfs_proto::planted;
use dfs_proto::units::{ChunkIndex, ChunkSize, FILE_SIZE_MAX};

use crate::chunk::Put;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{FileHandle, Inode, OpenFile, Span};
use crate::io::Io;
use crate::io::writeback::SCATTERED_MAX;
use crate::lock::Reserved;
use crate::net::Net;
use crate::rpc::Refused;
use crate::split::{Piece, pieces};

/// The complete windows that may wait to be sent, beyond one for each request in flight. They keep a stream flowing while its writer
/// waits for the master to allocate a chunk. More would only delay recalls and other writers.
const BACKLOG_MAX: usize = 72;
/// A write that waits costs its caller a copy. It resumes at a shorter backlog, so that the following writes need not wait.
const BACKLOG_RESUME: usize = 64;

/// The outcome of an attempt to buffer a write without waiting.
enum Buffered {
    Done,
    /// Memory is short, the gate is closed, the file is paused, or its end is being dropped after a failed write.
    Wait,
    /// The file is under a quota, and the write needs an allowance or a chunk first.
    Admit,
    /// The session's lease may have expired. The grant is valid again after a renewal.
    Renew,
    /// An application has set the mtime, and a new one must be committed first.
    Touch,
    /// There is no write grant.
    Through,
}

/// The arguments of a write.
#[derive(Clone, Copy)]
pub(crate) struct Write<'a> {
    pub(crate) offset: u64,
    pub(crate) data: &'a Bytes,
    /// The parts of `data` to store, in order. The file keeps its bytes between them.
    pub(crate) runs: &'a [Range<usize>],
    pub(crate) append: bool,
    /// For a later part of an append, the end of the previous one. If a truncation has removed that, it removes this part too.
    pub(crate) follows: Option<u64>,
    /// A size epoch in which the data lies within the file. If it is written through in that epoch, its commit is left to the next flush.
    pub(crate) within: Option<SizeEpoch>,
    /// Without a grant, the caller may ask for its turn instead of the lock.
    pub(crate) takes_turn: bool,
    /// The data includes cached bytes that the application has not changed. Those can be stale in a later session.
    pub(crate) is_cached: bool,
}

impl<'a> Write<'a> {
    pub(crate) fn new(offset: u64, data: &'a Bytes, runs: &'a [Range<usize>], append: bool) -> Write<'a> {
        Write { offset, data, runs, append, follows: None, within: None, takes_turn: false, is_cached: false }
    }

    /// Returns the requests that store the runs when `data` begins at the offset `at`, each with its range in the file.
    fn puts(&self, chunk: ChunkSize, at: u64) -> Vec<(Range<u64>, Put)> {
        let of_run = |run: &Range<usize>| pieces(chunk, at + run.start as u64, run.len() as u64);
        let all: Vec<Piece> = self.runs.iter().flat_map(of_run).collect();
        let window = crate::split::window(chunk);
        let end = |piece: &Piece| piece.offset + u64::from(piece.range.len);
        let index = |offset: u64| usize::try_from(offset - at).unwrap_or(usize::MAX);
        let part = |piece: &Piece| (piece.range, self.data.slice(index(piece.offset)..index(end(piece))));
        let requests =
            all.chunk_by(|a, b| a.offset / window == b.offset / window).flat_map(|it| it.chunks(RANGES_MAX));
        let range = |some: &[Piece]| some[0].offset..end(&some[some.len() - 1]);
        requests.map(|some| (range(some), Put::of_ranges(some[0].index, some.iter().map(part)))).collect()
    }
}

/// Progress of a write-through call across its retries.
#[derive(Debug, Default)]
pub(crate) struct Placed {
    at: u64,
    /// For an append, the size epoch in which `at` was the end of the file.
    append_epoch: Option<SizeEpoch>,
    /// Completed pieces by file offset. A chunk holds several pieces if it is larger than one request.
    pieces: BTreeMap<u64, PutPiece>,
    /// The last piece has failed, but may have reached the replicas.
    is_in_doubt: bool,
}

/// A piece that all members of a chunk have.
#[derive(Clone, Copy, Debug)]
struct PutPiece {
    chunk: ChunkId,
    version: ChunkVersion,
    /// A truncation with a later epoch is ordered after this piece.
    epoch: SizeEpoch,
    end: u64,
}

impl Placed {
    /// Returns whether no piece can have reached the replicas.
    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && !self.is_in_doubt
    }

    /// Returns the offset of an append that was written through.
    pub(crate) fn appended_at(&self) -> Option<u64> {
        self.append_epoch.map(|_| self.at)
    }

    /// Returns the end of the pieces that no truncation up to `epoch` has followed. A piece with a higher epoch stems
    /// from records that the master has lost.
    fn end(&self, epoch: SizeEpoch) -> Option<u64> {
        self.pieces.values().filter(|piece| piece.epoch >= epoch).map(|piece| piece.end).max()
    }

    /// Returns whether an append of `len` bytes was complete before a truncation that may have kept it. Repeating it could
    /// store it twice.
    fn precedes_truncation(&self, len: u64, map: &ReadMap) -> bool {
        let complete = self.pieces.values().any(|piece| piece.end == self.at + len);
        complete && map.size > self.at && self.append_epoch.is_some_and(|epoch| epoch < map.size_epoch)
    }

    /// Positions an append at the end of the file. A truncation erases the stored pieces, so the append starts again.
    fn seek_end(&mut self, map: &ReadMap) {
        if self.pieces.is_empty() || self.append_epoch != Some(map.size_epoch) {
            *self = Placed { at: map.size, append_epoch: Some(map.size_epoch), ..Placed::default() };
        }
    }
}

impl<N: Net> Io<N> {
    pub(crate) fn check_writer(&self, open: &OpenFile, offset: u64, len: u64, append: bool) -> Result<()> {
        if !open.access.write {
            return Err(Error::BadHandle);
        }
        let state = open.inode.lock();
        state.errors.at_write(&mut open.seen.lock())?;
        if state.is_dead() {
            return Err(Error::Stale);
        }
        let at = if append { state.visible_size() } else { offset };
        match at.checked_add(len) {
            Some(end) if end <= FILE_SIZE_MAX => Ok(()),
            Some(_) | None => Err(Error::TooBig),
        }
    }

    /// Buffers a write if that needs no waiting. `is_admitted` says that its cost under a quota is debited already.
    fn buffer(
        self: &Arc<Self>,
        open: &OpenFile,
        span: Span,
        (data, runs): (&[u8], &[Range<usize>]),
        is_admitted: bool,
        backlog: usize,
    ) -> Result<Buffered> {
        let inode = &open.inode;
        let lease_is_valid = self.session.lease_is_valid(self.env.now());
        let mut state = inode.lock();
        if state.is_dead() {
            return Err(Error::Stale);
        }
        if data.is_empty() {
            return Ok(Buffered::Done);
        }
        if !state.gate.is_open() || state.size.failed_at().is_some() {
            return Ok(Buffered::Wait);
        }
        if !span.append && span.offset > state.visible_size() {
            state.errors.at_gap(&mut open.seen.lock())?;
        }
        if state.attrs.set_mtime.is_some() {
            return Ok(Buffered::Touch);
        }
        let must_admit = state.budget.is_limited() && !is_admitted;
        if !state.may_buffer() {
            return Ok(if must_admit { Buffered::Admit } else { Buffered::Through });
        }
        if self.pauses.is_paused(inode, &state) {
            return Ok(Buffered::Wait);
        }
        if !lease_is_valid {
            return Ok(Buffered::Renew);
        }
        // Prefetched data may keep half of the budget, so a call larger than the other half might never fit.
        let fits = self.env.memory.has_capacity(span.len) || self.env.memory.has_spare(0);
        let is_far_ahead = state.buffer.full_windows() >= backlog + state.writeback.pipeline.limit();
        let at = span.range(state.visible_size()).start;
        if state.writeback.blocks_write_at(at) || !fits || is_far_ahead {
            self.pump(inode, &mut state);
            return Ok(Buffered::Wait);
        }
        if must_admit && !self.try_admit(inode, &mut state, span) {
            return Ok(Buffered::Admit);
        }
        for run in runs {
            self.env.memory.add(state.buffer_write(at + run.start as u64, &data[run.clone()]));
        }
        self.env.memory.free(state.note_write());
        open.note_write(&state);
        // If a truncation dropped a flush's data, no completion is left to send this write, and the flush would wait
        // forever.
        let flush_idles = state.writeback.is_flushing() && state.buffer.batches_in_flight() == 0;
        if flush_idles || state.buffer.full_windows() > 0 || state.buffer.bytes() > SCATTERED_MAX {
            self.pump(inode, &mut state);
        }
        self.write_back_later(inode, &mut state);
        Ok(Buffered::Done)
    }

    /// Writes to all replicas and commits. Returns false if a write grant has arrived, and the caller must buffer
    /// instead.
    async fn write_through(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        write: Write<'_>,
        done: &mut Placed,
        until: Until,
    ) -> Result<bool> {
        let (inode, Write { offset, data, append, .. }) = (&open.inode, write);
        *done = Placed { at: offset, ..Placed::default() };
        loop {
            let tails_lost = inode.lock().size.tails_lost();
            if append {
                let map = self.chunks.fetch_map(inode, ChunkIndex(0), 1, until).await?;
                if done.precedes_truncation(data.len() as u64, &map)
                    || write.follows.is_some_and(|end| map.size < end)
                {
                    break;
                }
                done.seek_end(&map);
            }
            // Stored pieces are never buffered again: another client may have read or overwritten them.
            if done.is_empty() && inode.lock().may_buffer() {
                return Ok(false);
            }
            let Some(epoch) = self.put_pieces(inode, done, write, until).await? else {
                inode.lock().locations_mut().clear();
                until.check()?;
                continue;
            };
            if write.within == Some(epoch) {
                let mut state = inode.lock();
                self.env.memory.free(state.note_write());
                open.note_write(&state);
                self.write_back_later(inode, &mut state);
                break;
            }
            match self.commit_through(inode, done.end(epoch), false, epoch, until).await {
                Ok(()) if inode.lock().size.tails_lost() == tails_lost => break,
                // The master lost its log tail. Pieces in chunks that it no longer knows are written again.
                Ok(()) => {}
                // Another client truncated the file meanwhile. Pieces in dropped chunks are written again.
                Err(Refused::OldEpoch) => {
                    self.chunks.take_epoch(inode, until).await?;
                    inode.lock().locations_mut().clear();
                }
                Err(refused) => return Err(refused.into()),
            }
        }
        if inode.lock().may_cache() {
            // The kernel may have cached the old pages. The invalidation runs in the background, because a write from
            // the page cache keeps its page locked until this call returns.
            let (io, ino) = (Arc::clone(self), inode.ino);
            self.env.spawn(async move { io.cache.invalidate(ino).await });
        }
        Ok(true)
    }

    /// Stores the missing pieces of a write on all replicas. Returns their common size epoch, or `None` if a truncation
    /// intervened and the caller must retry.
    ///
    /// A piece is never stored twice in one chunk. If the chunk survived a truncation, the piece is ordered before that
    /// truncation, and another client may have overwritten it since.
    async fn put_pieces(
        &self,
        inode: &Arc<Inode>,
        done: &mut Placed,
        write: Write<'_>,
        until: Until,
    ) -> Result<Option<SizeEpoch>> {
        let (append, mut epoch) = (write.append, done.append_epoch);
        for (Range { start, end }, piece) in write.puts(self.session.facts().chunk_size, done.at) {
            let key = if planted!(PiecesByChunk) { piece.index.0 } else { start };
            let mut stored = None;
            if let Some(put) = done.pieces.get(&key) {
                let place = self.chunks.write_place(inode, piece.index, None, None, until).await?;
                if place.chunk() == put.chunk || Box::pin(self.was_cloned(inode, put, &place, until)).await? {
                    stored = Some(place);
                } else if append {
                    // The chunk is gone, so the append starts again at the current end.
                    *done = Placed::default();
                    return Ok(None);
                }
            }
            let place = match stored {
                Some(place) => place,
                None => {
                    let put = Put { epoch: done.append_epoch, ..piece };
                    let mut taken = None;
                    let place = match self.chunks.put_as(inode, &put, &mut taken, until).await {
                        Err(Refused::OldEpoch) if append => return Ok(None),
                        place => place
                            .inspect_err(|_| done.is_in_doubt = taken.take().is_some_and(|op| op.sent))?,
                    };
                    let Capability { chunk, version, size_epoch, .. } = place.capability;
                    done.pieces.insert(key, PutPiece { chunk, version, epoch: size_epoch, end });
                    place
                }
            };
            let mut state = inode.lock();
            state.sync.note_write(&place);
            // Under a grant that arrived meanwhile, read-ahead may have fetched the old data.
            state.writeback.count_write();
            self.env.memory.free(state.drop_ahead());
            let under = place.capability.size_epoch;
            if epoch.is_some_and(|before| before != under) {
                return Ok(None);
            }
            epoch = Some(under);
        }
        Ok(Some(epoch.unwrap_or(inode.size_epoch())))
    }

    /// Returns whether a snapshot finalized a piece's chunk before `place` replaced it. The piece has then taken effect.
    async fn was_cloned(
        &self,
        inode: &Arc<Inode>,
        put: &PutPiece,
        place: &ChunkPlace,
        until: Until,
    ) -> Result<bool> {
        if place.new {
            return Ok(false);
        }
        match self.chunks.place_to_sync(inode, (place.index, put.chunk), put.version, None, until).await {
            Err(Refused::Final(Error::Exists)) => Ok(true),
            Ok(_) | Err(Refused::Final(Error::Stale) | Refused::WritesLost) => Ok(false),
            Err(refused) => Err(refused.into()),
        }
    }

    /// Commits a write-through's size and mtime. `hole` means that the file was extended to `end` without data.
    pub(super) async fn commit_through(
        &self,
        inode: &Arc<Inode>,
        end: Option<u64>,
        hole: bool,
        epoch: SizeEpoch,
        until: Until,
    ) -> Result<(), Refused> {
        let mtime = Some(SetTime::Now);
        let request = Commit { size_at_least: end, mtime, hole, ..Commit::nothing(inode.ino, epoch) };
        self.rpc.apply(&request, inode.scope(), until, inode.step(|state, it| state.take_change(&it))).await
    }

    /// Buffers a write or writes it through. `done` records which pieces have reached the replicas. An append that is written
    /// through puts its lock into `appending`, unless the caller has it from an earlier one. So does any such write of an appender.
    ///
    /// Returns `None` if the caller must ask for its turn first.
    pub(crate) async fn write_in_session(
        self: &Arc<Self>,
        open: &Arc<OpenFile>,
        write: Write<'_>,
        appending: &mut Option<Reserved<N>>,
        done: &mut Placed,
        until: Until,
    ) -> Result<Option<usize>> {
        let (inode, Write { offset, data, runs, append, .. }) = (&open.inode, write);
        let span = Span { offset, len: data.len() as u64, append };
        self.check_writer(open, offset, span.len, append)?;
        let mut debit = None;
        loop {
            let mut changed = std::pin::pin!(inode.changed.notified());
            changed.as_mut().enable();
            let mut freed = std::pin::pin!(self.env.memory.freed.notified());
            freed.as_mut().enable();
            // A write grant can arrive during a write-through append. The cached size is behind until that append commits.
            let needs_turn = (append || open.id.appends()) && appending.is_none();
            let turn = if needs_turn { Some(until.bound(inode.append_turn.lock()).await?) } else { None };
            let buffered = self.buffer(open, span, (data, runs), debit.is_some(), BACKLOG_RESUME)?;
            drop(turn);
            match buffered {
                Buffered::Done => return Ok(Some(data.len())),
                Buffered::Admit | Buffered::Through if write.takes_turn && inode.lock().needs_turn() => {
                    return Ok(None);
                }
                Buffered::Renew => self.rpc.renew(until).await?,
                Buffered::Touch => self.replace_set_mtime(inode, until).await?,
                Buffered::Admit => {
                    let admitted = debit.insert(Box::pin(self.admit(inode, span, until)).await?);
                    if inode.lock().may_buffer() {
                        Box::pin(self.allocate_for(admitted, span, until)).await?;
                    }
                }
                Buffered::Through => {
                    if needs_turn {
                        *appending = Some(self.locks.begin_append(open, until).await?);
                    }
                    if self.write_through(open, write, done, until).await? {
                        return Ok(Some(data.len()));
                    }
                }
                Buffered::Wait => {
                    self.relieve();
                    let progress = async {
                        tokio::select! {
                            biased;
                            () = changed => {}
                            () = freed => {}
                        }
                    };
                    until.bound(progress).await?;
                }
            }
        }
    }

    /// Buffers a write if that needs no waiting.
    pub(crate) fn try_write(
        self: &Arc<Self>,
        handle: &FileHandle,
        offset: u64,
        data: &[u8],
        append: bool,
    ) -> Option<Result<usize>> {
        let open = handle.open();
        let _turn = if append { Some(open.inode.append_turn.try_lock().ok()?) } else { None };
        let span = Span { offset, len: data.len() as u64, append };
        let checked = self.check_writer(&open, offset, span.len, append);
        let whole = 0..data.len();
        match checked.and_then(|()| self.buffer(&open, span, (data, &[whole]), false, BACKLOG_MAX)) {
            Ok(Buffered::Done) => Some(Ok(data.len())),
            Ok(_) => None,
            Err(error) if open.inode.ended_with(error) && !handle.is_stale() => None,
            Err(error) => Some(Err(error)),
        }
    }
}
