//! Enforces byte quotas in `write`, with allowances from the master.
//!
//! A write is accepted only if nothing can refuse its data later: the allowance covers it, and its chunks exist. A write
//! that adds no block always succeeds.

use std::sync::Arc;

use dfs_proto::protect::Reserve;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::{Inode, Mapped, Span, State};
use crate::io::seek::Seek;
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Scope};
use crate::shared::Shared;

/// The most that is written during a background renewal. The master treats it as used, and may refuse other writers for it.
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

impl<N: Net> Shared<N> {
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
        let mut turn = None;
        loop {
            let cost = {
                let mut state = inode.lock();
                self.debit(inode, &mut state, span).ok_or_else(|| state.cost(span))
            };
            match cost {
                Ok(cost) => return Ok(debit(cost)),
                // The previous holder of the turn may have renewed the allowance.
                Err(_) if turn.is_none() => turn = Some(until.bound(inode.reserve_turn.lock()).await?),
                Err(cost) => match self.reserve(inode, cost, until).await {
                    Err(Error::Quota) if self.is_overwrite(inode, span, until).await? => return Ok(debit(0)),
                    reserved => reserved.and_then(|()| until.check())?,
                },
            }
        }
    }

    /// Allocates the chunks of an admitted write. The master could refuse them once the data is buffered.
    pub(super) async fn allocate_for(&self, debit: &Debit, span: Span, until: Until) -> Result<()> {
        let (inode, mut rest) = (&debit.inode, span);
        let chunk_size = self.session.facts().chunk_size;
        let range = span.range(inode.lock().size.visible());
        while debit.cost > 0 && rest.len > 0 {
            let Some(index) = self.unmapped_slot(&inode.lock(), rest) else { break };
            self.write_place(inode, index, None, None, until).await?;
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
        if bytes == 0 || !inode.lock().budget.is_limited() {
            return Ok(());
        }
        let _turn = until.bound(inode.reserve_turn.lock()).await?;
        self.reserve(inode, bytes, until).await
    }

    /// Returns the first slot of a write that is not known to have a chunk.
    fn unmapped_slot(&self, state: &State, span: Span) -> Option<ChunkIndex> {
        let (chunk_size, range) = (self.session.facts().chunk_size, span.range(state.size.visible()));
        let mut slots =
            (chunk_size.locate(range.start).0.0..chunk_size.chunks_for(range.end)).map(ChunkIndex);
        slots.find(|index| !matches!(state.locations.get(*index), Some(Mapped::Place(_))))
    }

    /// Debits a write, and starts the next renewal early so that a streaming writer does not wait for it.
    fn debit(self: &Arc<Self>, inode: &Arc<Inode>, state: &mut State, span: Span) -> Option<u64> {
        let now = self.now();
        let cost = state.debit(span, now)?;
        if cost > 0 && state.budget.take_renewal(now) {
            self.spawn(Arc::clone(self).renew_ahead(Arc::clone(inode)));
        }
        Some(cost)
    }

    async fn renew_ahead(self: Arc<Self>, inode: Arc<Inode>) {
        let Ok(_turn) = inode.reserve_turn.try_lock() else { return };
        // Writers use the rest of the old allowance meanwhile, so the new one must cover it.
        let bytes = inode.lock().budget.keep_at_most(BRIDGE_MAX);
        if let Err(error) = self.request_allowance(&inode, bytes, self.patience()).await {
            log::debug!("inode {}: cannot renew the allowance: {error}", inode.ino);
        }
    }

    /// Obtains an allowance of at least `bytes`. The caller holds the inode's `reserve_turn`.
    async fn reserve(self: &Arc<Self>, inode: &Arc<Inode>, bytes: u64, until: Until) -> Result<()> {
        let (mut backoff, mut flushed) = (Backoff::default(), false);
        loop {
            let was_settled = inode.lock().is_settled();
            match self.request_allowance(inode, bytes, until).await {
                Ok(true) => return Ok(()),
                Ok(false) => self.pause(&mut backoff, until).await?,
                // The uncommitted bytes are an estimate, and a commit in flight makes them count twice.
                Err(Refused::Final(Error::Quota)) if !was_settled && !flushed => {
                    self.settle_detached(inode, until).await?;
                    flushed = true;
                }
                Err(refused) => return Err(refused.into()),
            }
        }
    }

    /// Sends one `Reserve`. Returns false if it must be repeated.
    async fn request_allowance(&self, inode: &Inode, bytes: u64, until: Until) -> Result<bool, Refused> {
        self.link(until).await?;
        let (uncommitted, spent) = {
            let state = inode.lock();
            (state.uncommitted(), state.budget.spent())
        };
        let (request, sent) = (Reserve { ino: inode.ino, bytes, uncommitted }, self.now());
        let reply = self.ask_once(&request, Scope::Session(inode.incarnation), until).await;
        let budget = &mut inode.lock().budget;
        match reply {
            Ok(Some(reserved)) => budget.renew(reserved.allowance, sent, spent),
            // The master may have given the rest of the old allowance to other writers.
            Ok(None) | Err(_) => budget.revoke(),
        }
        reply.map(|reserved| reserved.is_some())
    }

    /// Asks the replicas whether every block of a write is allocated already.
    async fn is_overwrite(self: &Arc<Self>, inode: &Arc<Inode>, span: Span, until: Until) -> Result<bool> {
        let (is_beyond_end, writes) = {
            let state = inode.lock();
            (state.may_buffer() && span.offset >= state.size.visible(), state.writeback.writes())
        };
        if span.append || is_beyond_end {
            return Ok(false);
        }
        let end = span.range(0).end;
        let hole = loop {
            match self.seek(inode, span.offset..end, Seek::Hole, until).await {
                Err(Refused::OldEpoch) => until.check()?,
                hole => break hole?,
            }
        };
        let Some(hole) = hole.filter(|hole| *hole > span.offset) else { return Ok(false) };
        let mut state = inode.lock();
        if state.may_buffer() && state.writeback.writes() == writes {
            state.budget.note_dense(&(span.offset..hole));
        }
        Ok(end <= hole.next_multiple_of(BLOCK_SIZE.into()))
    }
}
