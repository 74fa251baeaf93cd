//! The allowance that the files under the same byte quotas share.
//!
//! A file has a pool of its own if it has no name, or if its pool is not known yet.

use dfs_proto::protect::{Allowance, PoolId};
use dfs_proto::units::Micros;
use parking_lot::Mutex;

use crate::net::LinkId;

#[derive(Debug, Default)]
pub(crate) struct Pool {
    /// `None` for a file's own pool.
    pub(crate) id: Option<PoolId>,
    /// One message to the master at a time, because each replaces the reservation of the previous one.
    pub(crate) turn: tokio::sync::Mutex<()>,
    /// Held while a recall flushes the pool's files.
    pub(crate) flush_turn: tokio::sync::Mutex<()>,
    credit: Mutex<Credit>,
}

#[derive(Debug, Default)]
struct Credit {
    left: u64,
    expires: Micros,
    /// The allowance is renewed in the background below this many bytes, or after this time.
    renew_at: Option<(u64, Micros)>,
    /// The sum of all debits.
    spent: u64,
    /// The link whose master holds a reservation for the pool.
    reserved_on: Option<LinkId>,
    /// The last request failed, because the quota is full.
    is_full: bool,
}

impl Pool {
    pub(crate) fn new(id: Option<PoolId>) -> Pool {
        Pool { id, ..Pool::default() }
    }

    /// Debits `bytes` if the allowance covers them.
    pub(crate) fn take(&self, bytes: u64, now: Micros) -> bool {
        let mut credit = self.credit.lock();
        let is_covered = bytes <= credit.left && now < credit.expires;
        if is_covered {
            credit.left -= bytes;
            credit.spent = credit.spent.wrapping_add(bytes);
        }
        is_covered
    }

    /// Reduces the rest of the allowance to at most `bytes`, and returns it with the sum of all debits.
    pub(crate) fn keep_at_most(&self, bytes: u64) -> (u64, u64) {
        let mut credit = self.credit.lock();
        (credit.left, credit.renew_at) = (credit.left.min(bytes), None);
        (credit.left, credit.spent)
    }

    /// Drops the rest of the allowance.
    pub(crate) fn revoke(&self) {
        self.keep_at_most(0);
    }

    /// Adopts the allowance of an open that was sent at `sent`. It is not renewed ahead, since most files are small.
    pub(crate) fn start(&self, allowance: Allowance, sent: Micros) {
        let mut credit = self.credit.lock();
        (credit.left, credit.expires, credit.renew_at) = (allowance.bytes, end_of(allowance, sent), None);
    }

    /// Adopts a requested allowance. `spent` was the sum of all debits at the time of the request.
    pub(crate) fn renew(&self, allowance: Allowance, sent: Micros, spent: u64) {
        let (mut credit, expires) = (self.credit.lock(), end_of(allowance, sent));
        credit.left = allowance.bytes.saturating_sub(credit.spent.wrapping_sub(spent));
        credit.renew_at = Some((allowance.bytes / 2, Micros(sent.0.midpoint(expires.0))));
        (credit.expires, credit.is_full) = (expires, false);
    }

    /// Returns true, once per allowance, when half of its bytes or of its time are used and some bytes are left.
    pub(crate) fn take_renewal(&self, now: Micros) -> bool {
        let mut credit = self.credit.lock();
        let left = credit.left;
        credit.renew_at.take_if(|(bytes, time)| left > 0 && (left < *bytes || now >= *time)).is_some()
    }

    pub(crate) fn note_full(&self) {
        self.credit.lock().is_full = true;
    }

    pub(crate) fn is_full(&self) -> bool {
        self.credit.lock().is_full
    }

    pub(crate) fn has_expired(&self, now: Micros) -> bool {
        now >= self.credit.lock().expires
    }

    pub(crate) fn reserved_on(&self) -> Option<LinkId> {
        self.credit.lock().reserved_on
    }

    pub(crate) fn set_reserved_on(&self, link: Option<LinkId>) {
        self.credit.lock().reserved_on = link;
    }
}

fn end_of(allowance: Allowance, sent: Micros) -> Micros {
    Micros(sent.0.saturating_add(allowance.valid_ms.saturating_mul(1000)))
}
