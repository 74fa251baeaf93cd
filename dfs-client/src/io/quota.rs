//! Enforces byte quotas in `write`, with allowances from the master.
//!
//! A write is accepted only if nothing can refuse its data later: the allowance covers it, and its chunks exist. A write
//! that adds no block always succeeds.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{ALLOCATED_XATTR, Getxattr, allocated_length};
use dfs_proto::protect::{Reserve, Reserved};
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped, Pool, Span, State};
use crate::io::Io;
use crate::io::seek::Seek;
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Reply, Scope};

/// The most that is written during a background renewal. If the master refuses the renewal, a quota can be exceeded by this much.
const BRIDGE_MAX: u64 = 1 << 20;

/// The cost of an admitted write. It counts as in flight until this is dropped.
#[derive(Debug)]
pub(super) struct Debit {
    inode: Arc<Inode>,
    cost: u64,
}

impl Drop for Debit {
    fn drop(&mut self) {
        self.inode.lock().budget.end_write(self.cost);
    }
}

impl<N: Net> Io<N> {
    /// Admits a write that is buffered under the same lock, if that needs no request.
    pub(super) fn try_admit(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, span: Span) -> bool {
        if state.cost(span) > 0 && self.unmapped_slot(state, span).is_some() {
            return false;
        }
        self.debit(inode, state, span).map(|cost| state.budget.end_write(cost)).is_some()
    }

    /// Waits until the allowance covers a write, and debits it.
    ///
    /// # Errors
    /// [`Error::Quota`] if the write adds blocks that do not fit.
    pub(super) async fn admit(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        span: Span,
        until: Until,
    ) -> Result<Debit> {
        let debit = |cost| Debit { inode: Arc::clone(inode), cost };
        let obtain = |span| {
            self.obtain(inode, until, move |state| {
                self.debit(inode, state, span).ok_or_else(|| state.cost(span))
            })
        };
        // At a full quota, asking the replicas first spares each overwrite a recount.
        let is_full = {
            let state = inode.lock();
            state.cost(span) > 0 && state.budget.pool.as_ref().is_some_and(|pool| pool.is_full())
        };
        if is_full && self.unallocated_rest(inode, span, until).await?.len == 0 {
            return Ok(debit(0));
        }
        match obtain(span).await {
            Err(Error::Quota) => {}
            cost => return cost.map(debit),
        }
        match self.unallocated_rest(inode, span, until).await? {
            rest if rest.len == 0 => Ok(debit(0)),
            rest if rest.len < span.len => obtain(rest).await.map(debit),
            _ => Err(Error::Quota),
        }
    }

    /// Allocates the chunks of an admitted write. The master could refuse them once the data is buffered.
    pub(super) async fn allocate_for(&self, debit: &Debit, span: Span, until: Until) -> Result<()> {
        let (inode, mut rest) = (&debit.inode, span);
        let chunk_size = self.session.facts().chunk_size;
        let range = span.range(inode.lock().visible_size());
        while debit.cost > 0 && rest.len > 0 {
            let Some(index) = self.unmapped_slot(&inode.lock(), rest) else { break };
            self.chunks.write_place(inode, index, None, None, until).await?;
            let offset = chunk_size.start_of(ChunkIndex(index.0 + 1));
            rest = Span { offset, len: range.end.saturating_sub(offset), append: false };
        }
        Ok(())
    }

    /// Fails with [`Error::Quota`] unless the file may grow by `bytes`.
    pub(crate) async fn check_quota(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        bytes: u64,
        until: Until,
    ) -> Result<()> {
        let take = |state: &mut State| match state.budget.pool.as_ref() {
            Some(pool) if bytes > 0 && !pool.take(bytes, self.env.now()) => Err(bytes),
            Some(_) | None => Ok(bytes),
        };
        self.obtain(inode, until, take).await.map(drop)
    }

    /// Returns the first slot of a write that is not known to have a chunk.
    fn unmapped_slot(&self, state: &State, span: Span) -> Option<ChunkIndex> {
        let (chunk_size, range) = (self.session.facts().chunk_size, span.range(state.visible_size()));
        let mut slots =
            (chunk_size.locate(range.start).0.0..chunk_size.chunks_for(range.end)).map(ChunkIndex);
        slots.find(|index| !matches!(state.locations().get(*index), Some(Mapped::Place(_))))
    }

    /// Debits a write, and starts the next renewal early so that a streaming writer does not wait for it.
    fn debit(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, span: Span) -> Option<u64> {
        let now = self.env.now();
        let cost = state.debit(span, now)?;
        if let Some(pool) = state.budget.pool.as_ref().filter(|pool| cost > 0 && pool.take_renewal(now)) {
            self.env.spawn(Arc::clone(self).renew_ahead(Arc::clone(inode), Arc::clone(pool)));
        }
        Some(cost)
    }

    async fn renew_ahead(self: Arc<Self>, inode: Arc<Inode>, pool: Arc<Pool>) {
        let Ok(_turn) = pool.turn.try_lock() else { return };
        // Writers use the rest of the old allowance meanwhile, so the new one must cover it.
        let (bytes, spent) = pool.keep_at_most(BRIDGE_MAX);
        if let Err(error) =
            self.request_allowance(&inode, &pool, (bytes, spent), self.env.default_deadline()).await
        {
            log::debug!("inode {}: cannot renew the allowance: {error}", inode.ino);
        }
    }

    /// Requests allowances until `take` succeeds. `take` returns the bytes that it has debited, or those that it needs.
    async fn obtain(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        until: Until,
        take: impl Fn(&mut State) -> Result<u64, u64>,
    ) -> Result<u64> {
        let (mut backoff, mut flushed, mut drained) = (Backoff::default(), false, false);
        loop {
            let pool = {
                let mut state = inode.lock();
                match (take(&mut state), state.budget.pool.as_ref()) {
                    (Err(_), Some(pool)) => Arc::clone(pool),
                    (Ok(bytes), _) | (Err(bytes), None) => return Ok(bytes),
                }
            };
            // The turn is not held during a wait: a recall needs it.
            let turn = until.bound(pool.turn.lock()).await?;
            let (bytes, was_flushed) = {
                let mut state = inode.lock();
                match take(&mut state) {
                    Ok(bytes) => return Ok(bytes),
                    Err(bytes) => (bytes, state.is_flushed()),
                }
            };
            let (_, spent) = pool.keep_at_most(0);
            let overtakes = !drained && !self.dirs.is_queue_empty();
            let replied = self.request_allowance(inode, &pool, (bytes, spent), until).await;
            if let Ok(true) = replied
                && let Ok(bytes) = take(&mut inode.lock())
            {
                return Ok(bytes);
            }
            drop(turn);
            match replied {
                Ok(true) => until.check()?,
                Ok(false) => self.rpc.pause(&mut backoff, until).await?,
                // A queued removal may free enough quota, so retry after the queue has drained.
                Err(Refused::Final(Error::Quota)) if overtakes => {
                    self.dirs.drain(until).await?;
                    drained = true;
                }
                // The uncommitted bytes are an estimate. For a shared pool, the master has had them flushed.
                Err(Refused::Final(Error::Quota)) if pool.id.is_none() && !was_flushed && !flushed => {
                    self.flush_detached(inode, until).await?;
                    flushed = true;
                }
                Err(refused) => return Err(refused.into()),
            }
        }
    }

    /// Sends one `Reserve` for `bytes`, when the pool's debits sum to `spent`. Returns false if it must be repeated after a
    /// wait. The caller holds the pool's turn.
    async fn request_allowance(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        pool: &Arc<Pool>,
        (bytes, spent): (u64, u64),
        until: Until,
    ) -> Result<bool, Refused> {
        self.rpc.link(until).await?;
        let (pooled, uncommitted) = (self.pool_use(pool), inode.lock().uncommitted());
        let request = Reserve { ino: inode.ino, bytes, uncommitted, pooled };
        let (io, own) = (Arc::clone(self), Arc::clone(pool));
        let step = inode.step(move |state, reply: Reply<Reserved>| match reply.body {
            Reserved { allowance: Some(allowance), pool: id } if id == own.id => {
                own.set_reserved_on(id.map(|_| reply.link));
                own.renew(allowance, reply.sent, spent);
            }
            Reserved { allowance, pool: id } if state.budget.is_in(&own) => {
                state.budget.pool = allowance.map(|_| io.pool(id))
            }
            Reserved { .. } => {}
        });
        let reply = self.rpc.apply_once(&request, inode.scope(), until, step).await;
        if reply != Ok(Some(())) {
            // The master may have given the rest of the old allowance to other writers.
            pool.revoke();
        }
        if reply == Err(Refused::Final(Error::Quota)) {
            pool.note_full();
        }
        reply.map(|reserved| reserved.is_some())
    }

    /// Returns the length up to which fallocate(2) has reserved space for the file.
    pub(crate) async fn allocated_length(&self, ino: Ino, until: Until) -> Result<u64> {
        if self.cache.known_xattrs(ino).is_some_and(|known| !known.summary.has_others) {
            return Ok(0);
        }
        let request = Getxattr { ino, name: ALLOCATED_XATTR.into() };
        match self.rpc.call_in(&request, Scope::Any, until).await.map_err(Error::from) {
            Ok(reply) => Ok(allocated_length(&reply.value).unwrap_or(0)),
            Err(Error::NoData | Error::NotSupported) => Ok(0),
            Err(error) => Err(error),
        }
    }

    /// Asks the master and the replicas which blocks a write finds allocated. Returns its part from the first other block on.
    async fn unallocated_rest(&self, inode: &Arc<Inode>, span: Span, until: Until) -> Result<Span> {
        let before = inode.lock().writeback.writes();
        let allocated = self.allocated_length(inode.ino, until).await?;
        let (is_beyond_end, writes) = {
            let mut state = inode.lock();
            if state.fits_in(span, allocated) {
                if state.may_buffer() && state.writeback.writes() == before {
                    state.budget.allocated = allocated;
                }
                return Ok(Span { len: 0, ..span });
            }
            (state.may_buffer() && span.offset >= state.visible_size(), state.writeback.writes())
        };
        if span.append || is_beyond_end {
            return Ok(span);
        }
        let end = span.range(0).end;
        let hole = loop {
            match self.seek(inode, span.offset..end, Seek::Hole, until).await {
                Err(Refused::OldEpoch) => until.check()?,
                hole => break hole?,
            }
        };
        let Some(hole) = hole.filter(|hole| *hole > span.offset) else { return Ok(span) };
        let mut state = inode.lock();
        if state.may_buffer() && state.writeback.writes() == writes {
            state.budget.note_dense(&(span.offset..hole));
        }
        let offset = hole.next_multiple_of(BLOCK_SIZE.into());
        Ok(Span { offset, len: end.saturating_sub(offset), append: false })
    }
}
