//! Copies a range between chunk servers: the target's primary reads the source (COPY_RANGE).
//!
//! This client has no other write to the file in flight meanwhile. An acknowledged piece counts like a buffered write
//! that has completed. Each piece is tried once. If its outcome is unknown, the client reads the data and repeats the
//! operation as a WRITE with the same id, so that it takes effect once (I23).

use std::sync::Arc;

use dfs_proto::chunk::{CopyRange, CopySource, Range, cut_of};
use dfs_proto::conn::Timeouts;
use dfs_proto::frame::Outgoing;
use dfs_proto::ids::SizeEpoch;
use dfs_proto::meta::ChunkPlace;
use dfs_proto::status::Status;
use dfs_proto::trace;
use tokio::task::JoinSet;

use crate::chunk::{Put, Source, Taken, written_at};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{IN_FLIGHT_MIN, Inode, OpenFile, Span};
use crate::io::Io;
use crate::io::barrier::Barrier;
use crate::io::quota::Debit;
use crate::io::reflink::{OpenPlace, PARTS};
use crate::io::writeback::Extra;
use crate::net::{Net, NetError};
use crate::rpc::Refused;
use crate::split::{Piece, pieces};

/// Whether the servers can copy the next range.
pub(crate) enum Prepared<N: Net> {
    Ready(Relay<N>),
    /// Only after this client has written to the target chunk. A chunk that was allocated for a copy and then got no
    /// data would have no replica file.
    AfterAWrite,
    No,
}

/// A copy of a few megabytes from one chunk to another. Writes to the target file wait until it is dropped.
pub(crate) struct Relay<N: Net> {
    ends: Arc<Ends>,
    /// The source's pieces, in order.
    pieces: Vec<Piece>,
    /// The offset of the first piece in the target file.
    to_at: u64,
    _barrier: Barrier<N>,
    _debit: Debit,
}

struct Ends {
    from: Arc<Inode>,
    /// The epoch in which the source's size was read.
    size_epoch: SizeEpoch,
    source: Arc<ChunkPlace>,
    to: Arc<Inode>,
    writer: Arc<OpenFile>,
    target: Arc<ChunkPlace>,
    until: Until,
}

/// The outcome of a [`Relay`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Relayed {
    /// The length of the copied prefix. Pieces after a failed one may have been copied too.
    pub(crate) bytes: u64,
    /// The servers copied everything, without a fallback to the client.
    pub(crate) without_fallback: bool,
}

/// A piece that all members have.
struct CopiedPiece {
    place: Arc<ChunkPlace>,
    without_fallback: bool,
}

impl<N: Net> Io<N> {
    /// Acquires everything that a copy needs. Writes nothing, so it can be cancelled.
    pub(crate) async fn prepare_relay(
        self: &Arc<Self>,
        (from, from_at): OpenPlace<'_>,
        (to, to_at): OpenPlace<'_>,
        len: u64,
    ) -> Result<Prepared<N>> {
        let (until, chunk_size) = (self.env.default_deadline(), self.session.facts().chunk_size);
        let whole = u64::from(chunk_size.bytes());
        let ((_, from_off), (index, to_off)) = (chunk_size.locate(from_at), chunk_size.locate(to_at));
        if !from.access.read || !self.session.lease_is_valid(self.env.now()) || !to.inode.lock().may_buffer()
        {
            return Ok(Prepared::No);
        }
        let (mut pieces, size_epoch) = {
            let state = from.inode.lock();
            let len = len.min(state.visible_size().saturating_sub(from_at));
            if !state.may_cache() || len < whole / u64::from(PARTS) {
                return Ok(Prepared::No);
            }
            let len = len.min(whole - u64::from(from_off.max(to_off)));
            if state.buffer.has_any(from_at, len) {
                return Ok(Prepared::No);
            }
            (pieces(chunk_size, from_at, len), state.size.epoch())
        };
        pieces.truncate(IN_FLIGHT_MIN);
        let len = pieces.iter().map(|piece| u64::from(piece.range.len)).sum();
        self.check_writer(to, to_at, len, false)?;
        let writer = Arc::clone(to);
        let (from, to) = (Arc::clone(&from.inode), Arc::clone(&to.inode));
        let granted = Source::Grant(size_epoch);
        let source = match self.chunks.place_of(&from, (pieces[0], size_epoch), &granted, until).await {
            // Only a read notices lost data.
            Ok(Some(place)) if place.lost.is_none() => place,
            Ok(_) | Err(Refused::OldEpoch) => return Ok(Prepared::No),
            Err(refused) => return Err(refused.into()),
        };
        let debit = match self.admit(&to, Span { offset: to_at, len, append: false }, until).await {
            // A shorter write may still fit.
            Err(Error::Quota) => return Ok(Prepared::No),
            debit => debit?,
        };
        self.pump_all(&to, &mut to.lock());
        let barrier = self.close_gate(&to, until).await?;
        let target = {
            let state = to.lock();
            if !state.may_buffer() || state.buffer.has_any(to_at, len) {
                return Ok(Prepared::No);
            }
            self.chunks.known_write_place(&state, index, None).filter(|place| !place.new)
        };
        let Some(target) = target else { return Ok(Prepared::AfterAWrite) };
        if !self.session.lease_is_valid(self.env.now()) {
            return Ok(Prepared::No);
        }
        let ends = Arc::new(Ends { from, size_epoch, source, to, writer, target, until });
        Ok(Prepared::Ready(Relay { ends, pieces, to_at, _barrier: barrier, _debit: debit }))
    }

    /// Copies all pieces. Must run to completion.
    ///
    /// # Errors
    /// Only if the first piece fails.
    pub(crate) async fn relay(self: &Arc<Self>, relay: Relay<N>) -> Result<Relayed> {
        let Relay { ends, pieces, to_at, _barrier, _debit } = relay;
        let mut tasks = JoinSet::new();
        for &piece in &pieces {
            let (io, ends) = (Arc::clone(self), Arc::clone(&ends));
            let at = piece.offset - pieces[0].offset;
            let task = async move {
                let copied = io.relay_piece(&ends, piece, to_at + at).await;
                let end = at + u64::from(piece.range.len);
                let note = |copied| io.note_copied(&ends.writer, &copied, to_at + end);
                (end, copied.map(|copied| copied.map(note)))
            };
            self.env.spawn_in(&mut tasks, trace::carry(task));
        }
        let mut done = Vec::new();
        while let Some(next) = tasks.join_next().await {
            // A task that panicked may have done anything.
            done.push(next.unwrap_or((0, Err(Error::Io.into()))));
        }
        if ends.to.lock().is_dead() {
            return Err(Error::Io);
        }
        if ends.to.lock().may_buffer() {
            self.commit_if_paused(&ends.to, ends.until).await?;
        } else {
            self.commit(&ends.to, Extra::default(), ends.until).await?;
        }
        done.sort_by_key(|(end, _)| *end);
        let mut relayed = Relayed { bytes: 0, without_fallback: true };
        for (end, outcome) in done {
            match outcome {
                Ok(Some(without_fallback)) => {
                    relayed =
                        Relayed { bytes: end, without_fallback: relayed.without_fallback && without_fallback }
                }
                Err(refused) if relayed.bytes == 0 => return Err(refused.into()),
                Ok(None) | Err(_) => return Ok(Relayed { without_fallback: false, ..relayed }),
            }
        }
        Ok(relayed)
    }

    /// Records a copied piece that ends at `end`, which still needs a commit and a sync. Returns [`CopiedPiece::without_fallback`].
    fn note_copied(&self, writer: &OpenFile, copied: &CopiedPiece, end: u64) -> bool {
        let inode = &writer.inode;
        let mut state = inode.lock();
        if !state.is_dead() {
            state.note_ack(&copied.place, end);
            state.update_size();
            self.env.memory.free(state.note_write());
            writer.note_write(&state);
            self.write_back_later(inode, &mut state);
        }
        copied.without_fallback
    }

    /// Copies one piece. Returns `None` if nothing was written and nothing can be written later.
    async fn relay_piece(
        &self,
        ends: &Ends,
        piece: Piece,
        to_at: u64,
    ) -> Result<Option<CopiedPiece>, Refused> {
        let Ends { to, target, until, .. } = ends;
        let (index, offset) = self.session.facts().chunk_size.locate(to_at);
        let range = Range { offset, len: piece.range.len };
        let Some(primary) = target.members.first().map(|member| member.server) else { return Ok(None) };
        let mut taken = self.chunks.take_op(to, target, *until).await?;
        let Some(out) = self.copy_message(ends, &taken, piece, range) else { return Ok(None) };
        taken.sent = true;
        let call =
            self.rpc.call_server(primary, out, Timeouts::fixed(until.cap(self.env.config.chunk_deadline)));
        match self.chunks.unless_moved(to, std::slice::from_ref(target), call, *until).await {
            Some(Ok(reply)) if to.acknowledged(target) => {
                taken.sent = false;
                let place = written_at(Arc::clone(target), cut_of(&reply.header.words));
                return Ok(Some(CopiedPiece { place, without_fallback: true }));
            }
            Some(Err(NetError::Status(Status::NoSource, _))) => {
                taken.sent = false;
                return Ok(None);
            }
            Some(Err(error)) => {
                log::debug!("cannot copy to chunk {} on server {primary}: {error}", target.chunk())
            }
            Some(Ok(_)) | None => {}
        }
        let bytes = self.chunks.get(&ends.from, piece, Source::Grant(ends.size_epoch), *until).await?;
        let put = Put::of_ranges(index, [(range, bytes)]);
        let place = self.chunks.put_as(to, &put, &mut Some(taken), *until).await?;
        Ok(Some(CopiedPiece { place, without_fallback: false }))
    }

    fn copy_message(&self, ends: &Ends, taken: &Taken<'_>, piece: Piece, range: Range) -> Option<Outgoing> {
        let Ends { source, target, .. } = ends;
        let primary = target.members.first()?.server;
        // A source replica on the target's primary needs no network transfer.
        let own = source.members.iter().copied().find(|member| member.server == primary);
        let server = own.or_else(|| self.rpc.choose(&source.members, &[]))?.server;
        let (capability, lease) = (source.capability_for(server), self.session.fresh_lease(self.env.now())?);
        let from = CopySource { server, capability, offset: piece.range.offset, lease };
        let (capability, op, done) = (target.capability_for(primary), taken.op, taken.done());
        Outgoing::request(&CopyRange { capability, op, done, range, from }).ok()
    }
}
