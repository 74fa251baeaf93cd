//! Fetches windows of a file before they are read, under a grant.
//!
//! A write or truncation drops all windows, so a window never lacks a written byte. No window exists during a
//! truncation or hole punch. The servers finish parts of those before the caller has a reply, and a read that sees the
//! new data must not be followed by one that sees the old.

use std::sync::Arc;

use dfs_proto::ids::{Handle, SizeEpoch};
use dfs_proto::units::IO_MAX;

use crate::chunk::Origin;
use crate::inode::{Gate, IN_FLIGHT_MIN, Inode, Mapped, Plan, Slot, Started, State};
use crate::io::Io;
use crate::net::Net;
use crate::split::{pieces, window};

/// Most windows that one stream holds for each MiB of its reach. This only limits chunk sizes below 1 MiB.
const SLOTS_PER_MIB: u64 = 2;

impl<N: Net> Io<N> {
    /// Prefetches the windows after the current read of `len` bytes, and evicts those behind the stream. The reader
    /// itself fetches a window that it reads completely, typically a small file, because a task would only wake one
    /// more thread.
    pub(super) fn run_ahead(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        (offset, len): (u64, u64),
        (owner, plan): (Handle, Plan),
    ) {
        for fetch in self.plan_ahead(inode, state, (offset, len), (owner, plan)) {
            self.env.spawn(fetch);
        }
        if plan.limit >= state.visible_size() {
            self.follow_crowd(inode, state, owner, offset, plan);
        }
    }

    /// Returns the fetches of [`Io::run_ahead`] without starting them. Readers wait for each until it completes or is
    /// dropped.
    pub(crate) fn plan_ahead(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        (offset, len): (u64, u64),
        (owner, plan): (Handle, Plan),
    ) -> Vec<impl Future<Output = ()> + Send + use<N>> {
        let mut fetches = Vec::new();
        let read_end = offset.saturating_add(len);
        let step = window(self.session.facts().chunk_size);
        let behind = plan.behind / step;
        // Windows out of reach are left over from before a backward seek.
        let reach = behind..=offset.saturating_add(plan.reach) / step;
        let is_left = |at, slot: &Slot| at < behind || (!slot.is_far() && !reach.contains(&at));
        self.env.memory.free(state.evict_ahead(|at, slot| slot.owner == owner && is_left(at, slot)));
        if state.gate.get() == Gate::Truncating {
            return fetches;
        }
        let mut at = offset / step;
        while at * step < plan.ahead_to && at - offset / step < SLOTS_PER_MIB * (plan.reach >> 20) {
            let start = at * step;
            let len = step.min(state.visible_size().min(plan.limit).saturating_sub(start));
            // The last window before a limit is useless once this read reaches its end.
            let read_now = (start >= offset || start + len == plan.limit) && start + len <= read_end;
            let wanted =
                len > 0 && !read_now && !state.ahead().contains(at) && !state.buffer.overlaps(start, len);
            if wanted {
                let is_distant = start > read_end.saturating_add(IN_FLIGHT_MIN as u64 * u64::from(IO_MAX));
                if !self.env.memory.has_spare(len) || is_distant && !self.env.memory.has_plenty() {
                    break;
                }
                fetches.push(self.add_slot(inode, state, at, Slot::new(start, len, owner, None)));
            }
            at += 1;
        }
        fetches
    }

    /// Adds window number `at`, which must be absent, and returns its fetch.
    pub(super) fn add_slot(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        state: &mut State,
        at: u64,
        slot: Slot,
    ) -> impl Future<Output = ()> + Send + use<N> {
        self.env.memory.add(slot.len);
        let slot = Arc::new(slot);
        state.ahead().insert(at, Arc::clone(&slot));
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        // The slot fails if its fetch ends without data, or is dropped.
        let (slot, size_epoch) = (scopeguard::guard(slot, |slot| slot.complete(None)), state.size.epoch());
        let started = state.read_pipeline.start(self.env.now());
        async move {
            io.fetch_slot(&inode, &slot, size_epoch, started).await;
            drop(slot);
        }
    }

    async fn fetch_slot(&self, inode: &Arc<Inode>, slot: &Slot, size_epoch: SizeEpoch, started: Started) {
        let (until, &Slot { start, len, .. }) = (self.env.default_deadline(), slot);
        for piece in pieces(self.session.facts().chunk_size, start, len) {
            // A slot is one window, and that is one piece.
            match self.chunks.get_cached(inode, (piece, size_epoch), until).await {
                Ok((bytes, origin)) => {
                    let mapped = inode.lock().locations().get(piece.index).cloned();
                    // A hole or a cache hit says nothing about the network.
                    if let Some(Mapped::Place(place)) =
                        mapped.filter(|_| len == u64::from(IO_MAX) && origin == Origin::Cluster)
                    {
                        self.complete_in_pipeline((inode, |state| &mut state.read_pipeline), &place, started);
                    }
                    slot.complete(Some(bytes));
                }
                Err(error) => log::debug!("inode {}: read-ahead failed: {error}", inode.ino),
            }
        }
    }
}
