//! The file's budget under a byte quota: the rest of the master's allowance, and the cost of a write.
//!
//! A write costs the blocks that it may allocate. The estimate errs on the high side, because the client does not know
//! where a sparse file has its holes.

use std::ops::Range;

use dfs_proto::meta::Attr;
use dfs_proto::protect::Allowance;
use dfs_proto::units::{BLOCK_SIZE, Micros};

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
    /// The file is under a byte quota.
    is_limited: bool,
    left: u64,
    expires: Micros,
    /// The allowance is renewed in the background below this many bytes, or after this time.
    renew_at: Option<(u64, Micros)>,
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
}

fn round_up(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK).saturating_mul(BLOCK)
}

impl Budget {
    pub(crate) fn is_limited(&self) -> bool {
        self.is_limited
    }

    /// Reduces the rest of the allowance to at most `bytes`, and returns it.
    pub(crate) fn keep_at_most(&mut self, bytes: u64) -> u64 {
        self.left = self.left.min(bytes);
        self.left
    }

    pub(crate) fn spent(&self) -> u64 {
        self.spent
    }

    /// Records that the file is under a byte quota.
    pub(crate) fn limit(&mut self) {
        self.is_limited = true;
    }

    /// Drops the rest of the allowance.
    pub(crate) fn revoke(&mut self) {
        (self.left, self.renew_at) = (0, None);
    }

    /// Adopts the allowance of an open that was sent at `sent`. It is not renewed ahead, since most files are small.
    pub(crate) fn start(&mut self, allowance: Option<Allowance>, sent: Micros) {
        let Allowance { bytes, valid_ms } = allowance.unwrap_or(Allowance { bytes: 0, valid_ms: 0 });
        (self.is_limited, self.left, self.renew_at) = (allowance.is_some(), bytes, None);
        self.expires = Micros(sent.0.saturating_add(valid_ms.saturating_mul(1000)));
    }

    /// Adopts a requested allowance. `spent` is the value of [`Budget::spent`] at the time of the request.
    pub(crate) fn renew(&mut self, allowance: Option<Allowance>, sent: Micros, spent: u64) {
        self.start(allowance, sent);
        self.renew_at = Some((self.left / 2, Micros(sent.0.midpoint(self.expires.0))));
        self.left = self.left.saturating_sub(self.spent - spent);
    }

    /// Returns true, once per allowance, when half of its bytes or of its time are used.
    pub(crate) fn take_renewal(&mut self, now: Micros) -> bool {
        self.renew_at.take_if(|(bytes, time)| self.left < *bytes || now >= *time).is_some()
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
        self.forget_dense();
    }

    /// Records that the blocks which `range` touches are allocated.
    pub(crate) fn note_dense(&mut self, range: &Range<u64>) {
        self.dense = range.start / BLOCK * BLOCK..round_up(range.end);
    }

    pub(super) fn forget_dense(&mut self) {
        self.dense = 0..0;
    }

    pub(super) fn take_attr(&mut self, attr: &Attr) {
        self.is_sparse |= attr.blocks.saturating_mul(512).saturating_add(BLOCK) <= attr.size;
    }

    /// Records this client's truncation or extension of the file.
    pub(super) fn resize(&mut self, from: u64, to: u64) {
        self.is_sparse = to > 0 && (self.is_sparse || to > round_up(from));
        self.forget_dense();
    }
}

impl State {
    /// Returns the bytes that a write may add to the file's allocation.
    pub(crate) fn cost(&self, span: Span) -> u64 {
        if span.append && !self.may_buffer() {
            // Other clients move the end, so its position in a block is unknown.
            return span.len;
        }
        let (size, Budget { is_sparse, dense, .. }) = (self.size.visible(), &self.budget);
        let Range { start, end } = span.range(size);
        let is_dense = !is_sparse || start >= size || (dense.contains(&start) && size.min(end) <= dense.end);
        let first = start / BLOCK * BLOCK;
        round_up(end).saturating_sub(if is_dense { first.max(round_up(size)) } else { first })
    }

    /// Debits a write if the allowance covers it, and returns its cost. [`Budget::end_write`] must follow.
    pub(crate) fn debit(&mut self, span: Span, now: Micros) -> Option<u64> {
        let cost = if self.budget.is_limited { self.cost(span) } else { 0 };
        if cost > 0 && (cost > self.budget.left || now >= self.budget.expires) {
            return None;
        }
        if self.is_settled() {
            self.budget.committed = self.budget.accepted();
        }
        let size = self.size.visible();
        let budget = &mut self.budget;
        budget.is_sparse |= span.range(size).start > round_up(size);
        budget.left -= cost;
        budget.spent += cost;
        budget.in_flight += cost;
        Some(cost)
    }

    /// Returns the bytes that writes have added or are adding, and that the master does not count yet.
    pub(crate) fn uncommitted(&self) -> u64 {
        let budget = &self.budget;
        if self.is_settled() {
            budget.in_flight
        } else if budget.is_sparse {
            budget.spent - budget.committed
        } else {
            budget.in_flight + round_up(self.size.visible()).saturating_sub(round_up(self.size.committed()))
        }
    }
}
