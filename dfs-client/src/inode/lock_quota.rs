//! Limits the locks of each user of a client. The master limits a session's locks, and does not know the users behind them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use dfs_proto::locks::SESSION_LOCKS_MAX;
use parking_lot::Mutex;

use crate::error::{Error, Result};

/// Locked ranges and lock requests of one user. The rest of the session's limit is left for other users and for appends.
const USER_LOCKS_MAX: usize = SESSION_LOCKS_MAX / 2;

/// The quotas of the users who have locked a file that is still open.
#[derive(Debug, Default)]
pub(crate) struct LockQuotas(Mutex<BTreeMap<u32, Weak<AtomicUsize>>>);

impl LockQuotas {
    pub(crate) fn of(&self, uid: u32) -> LockQuota {
        let mut users = self.0.lock();
        let used = users.get(&uid).and_then(Weak::upgrade).unwrap_or_else(|| {
            users.retain(|_, used| used.strong_count() > 0);
            let used = Arc::default();
            users.insert(uid, Arc::downgrade(&used));
            used
        });
        LockQuota { uid, used }
    }
}

/// The number of locks that are charged to one user.
#[derive(Clone, Debug)]
pub(crate) struct LockQuota {
    pub(crate) uid: u32,
    used: Arc<AtomicUsize>,
}

impl LockQuota {
    /// Charges a request that can add a lock, or fails with [`Error::NoLocks`] at the limit.
    pub(crate) fn reserve(&self) -> Result<LockCharge> {
        let used = self.used.fetch_add(1, Ordering::Relaxed);
        let charge = LockCharge { quota: self.clone(), count: 1 };
        if used < USER_LOCKS_MAX { Ok(charge) } else { Err(Error::NoLocks) }
    }

    /// Returns an empty charge, for locks that a predecessor has granted.
    pub(crate) fn restore(&self) -> LockCharge {
        LockCharge { quota: self.clone(), count: 0 }
    }
}

/// Locks that count against a quota until this is dropped.
#[derive(Debug)]
pub(crate) struct LockCharge {
    quota: LockQuota,
    count: usize,
}

impl LockCharge {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    pub(crate) fn resize(&mut self, count: usize) {
        self.quota.used.fetch_add(count, Ordering::Relaxed);
        self.quota.used.fetch_sub(std::mem::replace(&mut self.count, count), Ordering::Relaxed);
    }
}

impl Drop for LockCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::Handle;
    use dfs_proto::locks::{LockKind, Locked, Range};

    use super::*;
    use crate::inode::locks::LockState;

    #[test]
    fn limit_applies_to_each_user() {
        let quotas = LockQuotas::default();
        let mut held = quotas.of(1).reserve().unwrap();
        held.resize(USER_LOCKS_MAX - 1);
        let last = quotas.of(1).reserve().unwrap();
        assert_eq!(quotas.of(1).reserve().err(), Some(Error::NoLocks));
        assert!(quotas.of(2).reserve().is_ok());
        drop(last);
        assert!(quotas.of(1).reserve().is_ok());
    }

    #[test]
    fn charge_follows_the_locked_ranges() {
        let quota = LockQuotas::default().of(1);
        let used = || quota.used.load(Ordering::Relaxed);
        let byte = |at| Range { start: at, end: at };
        let mut state = LockState::default();
        let lock_all = |state: &mut LockState, owner| {
            state.lock(Handle(owner), Locked { owner, pid: 1, range: Range::ALL, kind: LockKind::Write });
            state.charge(owner, quota.reserve().unwrap());
        };
        (1..=3).for_each(|owner| lock_all(&mut state, owner));
        assert_eq!(used(), 3);
        state.unlock(1, byte(5));
        assert_eq!(used(), 4);
        state.weaken(1, byte(9), LockKind::Read);
        assert_eq!(used(), 6);
        lock_all(&mut state, 1);
        assert_eq!(used(), 3);
        state.unlock(1, Range::ALL);
        state.close_handle(Handle(2));
        assert_eq!(used(), 1);
        drop(state);
        assert_eq!(used(), 0);
    }
}
