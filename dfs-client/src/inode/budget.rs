//! The file's budget under a byte quota: the pool that pays for its writes, and the cost of a write.
//!
//! A write costs the blocks that it may allocate. The estimate errs on the high side, because the client does not know
//! where a sparse file has its holes.

use std::ops::Range;
use std::sync::Arc;

use dfs_proto::meta::Attr;
use dfs_proto::protect::QuotaHints;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use crate::inode::pool::Pool;
use crate::inode::state::State;

const BLOCK: u64 = BLOCK_SIZE as u64;

/// The position and length of a write. An append ignores `offset`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) offset: u64,
    pub(crate) len: u64,
    pub(crate) append: bool,
}

impl Span {
    /// Returns the bytes that the write covers in a file of `size` bytes.
    pub(crate) fn range(self, size: u64) -> Range<u64> {
        let start = if self.append { size } else { self.offset };
        start..start.saturating_add(self.len)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Budget {
    /// Set while the file is under a byte quota.
    pub(crate) pool: Option<Arc<Pool>>,
    /// Some user or group had a quota when the file was opened.
    owner_quotas: bool,
    /// The sum of all debits.
    spent: u64,
    /// The part of `spent` whose writes have not returned.
    in_flight: u64,
    /// The part of `spent` that commits have covered.
    committed: u64,
    /// The file may have holes. It stays set, because the master counts an open chunk as if it had none.
    is_sparse: bool,
    /// A range that the replicas showed to be without holes, under the current write grant.
    dense: Range<u64>,
    /// The length that the master has charged for fallocate(2), as known under that grant.
    pub(crate) allocated: u64,
}

fn round_up(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK).saturating_mul(BLOCK)
}

fn has_holes(attr: &Attr) -> bool {
    attr.blocks.saturating_mul(512).saturating_add(BLOCK) <= attr.size
}

impl Budget {
    pub(crate) fn is_limited(&self) -> bool {
        self.pool.is_some()
    }

    pub(crate) fn is_in(&self, pool: &Arc<Pool>) -> bool {
        self.pool.as_ref().is_some_and(|own| Arc::ptr_eq(own, pool))
    }

    /// Records that the file is under a byte quota. The reply to its first request names its pool.
    pub(crate) fn limit(&mut self) {
        self.pool.get_or_insert_default();
    }

    /// Adopts a predecessor's knowledge of the file's quotas. Its holes are unknown.
    pub(super) fn restore(&mut self, (is_limited, owner_quotas): (bool, bool)) {
        (self.pool, self.owner_quotas, self.is_sparse) = (is_limited.then(Arc::default), owner_quotas, true);
    }

    /// Drops the rest of the allowance.
    pub(crate) fn revoke(&self) {
        self.pool.iter().for_each(|pool| pool.revoke());
    }

    /// Returns whether a quota may refuse a change of the file's owner or group.
    pub(crate) fn has_owner_quotas(&self) -> bool {
        self.owner_quotas
    }

    /// Records that a debited write has returned.
    pub(crate) fn end_write(&mut self, cost: u64) {
        self.in_flight -= cost;
    }

    /// Returns the debits of the writes that have returned. A flush that begins now covers them.
    pub(crate) fn accepted(&self) -> u64 {
        self.spent - self.in_flight
    }

    /// Records the end of a flush that began at [`Budget::accepted`].
    pub(crate) fn note_committed(&mut self, accepted: u64) {
        self.committed = self.committed.max(accepted);
    }

    /// Records that the file may have new holes.
    pub(crate) fn note_holes(&mut self) {
        self.is_sparse = true;
        self.clear_dense();
    }

    /// Records that the blocks which `range` touches are allocated.
    pub(crate) fn note_dense(&mut self, range: &Range<u64>) {
        self.dense = range.start / BLOCK * BLOCK..round_up(range.end);
    }

    pub(super) fn clear_dense(&mut self) {
        (self.dense, self.allocated) = (0..0, 0);
    }

    /// Marks the file as sparse if it has holes or has grown beyond `known_size`, its size before these attributes. Growth may have left
    /// holes that the block count does not show yet.
    pub(super) fn take_attr(&mut self, attr: &Attr, known_size: u64) {
        self.is_sparse |= has_holes(attr) || attr.size > round_up(known_size);
    }

    /// Records this client's truncation or extension of the file.
    pub(super) fn resize(&mut self, from: u64, to: u64) {
        self.is_sparse = to > 0 && (self.is_sparse || to > round_up(from));
        self.clear_dense();
    }
}

impl State {
    /// Adopts the quota information in the reply to an open for writing.
    pub(crate) fn take_quotas(&mut self, pool: Option<Arc<Pool>>, hints: QuotaHints, attr: &Attr) {
        if hints.is_counted && self.is_flushed() && attr.size == self.visible_size() {
            self.budget.is_sparse = has_holes(attr);
        }
        (self.budget.pool, self.budget.owner_quotas) = (pool, hints.owner_quotas);
    }

    /// Returns whether the whole file lies within a length that is charged already, also after this write.
    pub(crate) fn fits_in(&self, span: Span, length: u64) -> bool {
        let size = self.visible_size();
        length > 0 && span.range(size).end.max(size) <= length
    }

    /// Returns the bytes that a write may add to the file's allocation.
    pub(crate) fn cost(&self, span: Span) -> u64 {
        if self.fits_in(span, self.budget.allocated) {
            return 0;
        }
        if span.append && !self.may_buffer() {
            // Other clients move the end, so its position in a block is unknown.
            return span.len;
        }
        let (size, Budget { is_sparse, dense, .. }) = (self.visible_size(), &self.budget);
        let Range { start, end } = span.range(size);
        let is_dense = !is_sparse || start >= size || (dense.contains(&start) && size.min(end) <= dense.end);
        let first = start / BLOCK * BLOCK;
        round_up(end).saturating_sub(if is_dense { first.max(round_up(size)) } else { first })
    }

    /// Records the hole that a write at `start` leaves, also without a quota: one may be set later.
    pub(super) fn note_gap(&mut self, start: u64) {
        self.budget.is_sparse |= start > round_up(self.visible_size());
    }

    /// Debits a write if the allowance covers it, and returns its cost. [`Budget::end_write`] must follow.
    pub(crate) fn debit(&mut self, span: Span, now: Micros) -> Option<u64> {
        let cost = if self.budget.is_limited() { self.cost(span) } else { 0 };
        if cost > 0 && !self.budget.pool.as_ref()?.take(cost, now) {
            return None;
        }
        if self.is_flushed() {
            self.budget.committed = self.budget.accepted();
        }
        self.note_gap(span.range(self.visible_size()).start);
        let budget = &mut self.budget;
        budget.spent += cost;
        budget.in_flight += cost;
        Some(cost)
    }

    /// Returns the bytes that writes have added or are adding, and that the master does not count yet.
    pub(crate) fn uncommitted(&self) -> u64 {
        let budget = &self.budget;
        if self.is_flushed() {
            budget.in_flight
        } else if budget.is_sparse {
            budget.spent - budget.committed
        } else {
            budget.in_flight + round_up(self.visible_size()).saturating_sub(round_up(self.size.committed()))
        }
    }
}
