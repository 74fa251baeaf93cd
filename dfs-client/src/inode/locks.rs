//! The locks that this client's applications hold or wait for on the file.
//!
//! Invariants: the held locks are never more than the master has granted, unless they were granted locally under a write grant
//! that the master still records. Only a waiting request is marked as granted.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{Handle, Ino};
use dfs_proto::locks::{LockKind, Locked, Range, RecordLocks};
use dfs_proto::meta::LockClaim;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::inode::lock_quota::LockCharge;

/// A close that may be a handle's last.
#[derive(Clone, Copy, Debug)]
struct Announced {
    expires: Instant,
    /// The inode's number of opens at the time.
    opens: u64,
}

/// How many of the held locks the master knows.
#[derive(Debug, Default)]
enum Reported {
    #[default]
    All,
    /// Changes go to the master, but it may lack earlier locks.
    Some { slot: OwnedSemaphorePermit },
    /// The locks are local. `slot` counts the file against the client's limit.
    None { slot: OwnedSemaphorePermit },
}

#[derive(Debug, Default)]
pub(crate) struct LockState {
    held: RecordLocks<u64>,
    /// `All` while no lock is held.
    reported: Reported,
    /// Each owner's share of its user's quota: one for every range in `held`.
    charges: BTreeMap<u64, LockCharge>,
    /// Which owners have locked through which handles.
    by_handle: BTreeSet<(Handle, u64)>,
    /// The pairs of `by_handle`, ordered by owner.
    by_owner: BTreeSet<(u64, Handle)>,
    /// The numbers of the requests that wait in the master's queue.
    waiting: BTreeSet<u64>,
    /// The waiting requests that the master has granted.
    granted: BTreeSet<u64>,
    announced: BTreeMap<Handle, Announced>,
    /// Owners whose locks ended with a close that the master has not acknowledged yet.
    unlocks_due: BTreeSet<u64>,
}

impl LockState {
    pub(crate) fn has_any(&self, owner: u64, range: Range) -> bool {
        self.held.has_any(owner, range)
    }

    pub(crate) fn owners_through(&self, handle: Handle) -> impl Iterator<Item = u64> {
        self.by_handle.range((handle, 0)..=(handle, u64::MAX)).map(|(_, owner)| *owner)
    }

    /// Returns whether an application holds a lock that it took through this handle.
    pub(crate) fn holds_through(&self, handle: Handle) -> bool {
        self.owners_through(handle).any(|owner| self.has_any(owner, Range::ALL))
    }

    /// Returns the held locks in the form that a session resume carries.
    pub(crate) fn claims(&self, ino: Ino) -> impl Iterator<Item = LockClaim> {
        let claim = move |&Locked { owner, pid, range, kind }| LockClaim { ino, owner, pid, range, kind };
        self.held.iter().map(claim)
    }

    /// Adopts a predecessor's locks, which the resume claims. [`LockState::attach`] must follow for their handles.
    pub(super) fn restore(&mut self, claims: &[LockClaim]) {
        claims.iter().for_each(|claim| self.held.lock(claim.owner, claim.pid, claim.range, claim.kind));
    }

    /// Records that the owner has locked through the handle.
    pub(crate) fn attach(&mut self, handle: Handle, owner: u64) {
        self.by_handle.insert((handle, owner));
        self.by_owner.insert((owner, handle));
    }

    fn handle_of(&self, owner: u64) -> Option<Handle> {
        self.by_owner.range((owner, Handle(0))..=(owner, Handle(u64::MAX))).next().map(|(_, handle)| *handle)
    }

    pub(crate) fn held(&self) -> &RecordLocks<u64> {
        &self.held
    }

    /// Returns whether locks are held and the master knows none of them.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.reported, Reported::None { .. })
    }

    /// Returns whether the master knows all held locks.
    pub(crate) fn is_reported(&self) -> bool {
        matches!(self.reported, Reported::All)
    }

    /// Returns whether no lock is held, awaited or left to unlock at the master.
    pub(crate) fn is_unused(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty() && self.unlocks_due.is_empty()
    }

    /// Makes the next lock, and those that join it, local.
    pub(crate) fn begin_local(&mut self, slot: OwnedSemaphorePermit) {
        assert!(self.is_unused(), "locks became local while the master has some: {self:?}");
        self.reported = Reported::None { slot };
    }

    /// Sends all further changes to the master. Must precede every request that changes a lock there.
    pub(crate) fn end_local(&mut self) {
        self.reported = match std::mem::take(&mut self.reported) {
            Reported::None { slot } | Reported::Some { slot } => Reported::Some { slot },
            Reported::All => Reported::All,
        };
    }

    /// Records that the master has all held locks, or gets them before any other request.
    pub(crate) fn note_reported(&mut self) {
        self.reported = Reported::All;
    }

    fn note_unlocked(&mut self) {
        if self.held.is_empty() {
            self.note_reported();
        }
    }

    /// Records a granted lock.
    pub(crate) fn lock(&mut self, handle: Handle, Locked { owner, pid, range, kind }: Locked<u64>) {
        self.change(owner, |held| held.lock(owner, pid, range, kind));
        self.attach(handle, owner);
    }

    /// Turns the reservation of a granted request into the charge for all of the owner's locks.
    pub(crate) fn charge(&mut self, owner: u64, mut reserved: LockCharge) {
        if !self.charges.contains_key(&owner) {
            reserved.resize(self.held.of(owner, Range { start: 0, end: u64::MAX }).count());
            self.charges.extend((reserved.count() > 0).then_some((owner, reserved)));
        }
    }

    /// Stops charging the locks, because they have ended with the session.
    pub(crate) fn clear_charges(&mut self) {
        self.charges.clear();
        self.note_reported();
    }

    /// Applies a change to the owner's locks, and to its charge.
    fn change<T>(&mut self, owner: u64, how: impl FnOnce(&mut RecordLocks<u64>) -> T) -> T {
        let before = self.held.len();
        let result = how(&mut self.held);
        if let Some(charge) = self.charges.get_mut(&owner) {
            match charge.count() + self.held.len() - before {
                0 => drop(self.charges.remove(&owner)),
                count => charge.resize(count),
            }
        }
        result
    }

    /// Downgrades the owner's locks in `range` that are stricter than `kind`. Returns whether there were any.
    pub(crate) fn weaken(&mut self, owner: u64, range: Range, kind: LockKind) -> bool {
        self.change(owner, |held| held.weaken(owner, range, kind))
    }

    /// Releases the owner's locks in `range`. Returns whether there were any.
    pub(crate) fn unlock(&mut self, owner: u64, range: Range) -> bool {
        let had = self.change(owner, |held| held.unlock(owner, range));
        if !self.has_any(owner, Range::ALL) {
            // The kernel reuses owner numbers.
            while let Some(handle) = self.handle_of(owner) {
                self.detach(handle, owner);
            }
        }
        self.note_unlocked();
        had
    }

    /// Releases all locks of an owner that has closed a descriptor. Returns whether there were any.
    pub(crate) fn end_owner(&mut self, owner: u64) -> bool {
        let was_local = self.is_local();
        let had = self.unlock(owner, Range::ALL);
        if had && !was_local {
            self.unlocks_due.insert(owner);
        }
        had
    }

    /// Makes the owner's locks independent of the handle's release.
    pub(crate) fn detach(&mut self, handle: Handle, owner: u64) {
        self.by_handle.remove(&(handle, owner));
        self.by_owner.remove(&(owner, handle));
    }

    /// Releases the locks of the owners that locked only through `handle`: they have exited or closed the file. Returns those
    /// owners.
    pub(crate) fn close_handle(&mut self, handle: Handle) -> Vec<u64> {
        let mut owners: Vec<u64> = self.owners_through(handle).collect();
        owners.retain(|&owner| {
            self.detach(handle, owner);
            self.handle_of(owner).is_none() && self.held.unlock(owner, Range::ALL)
        });
        for owner in &owners {
            self.charges.remove(owner);
        }
        self.announced.remove(&handle);
        if !self.is_local() {
            self.unlocks_due.extend(&owners);
        }
        self.note_unlocked();
        owners
    }

    /// Returns the owners whose locks ended with a close that the master has not acknowledged yet.
    pub(crate) fn unlocks_due(&self) -> &BTreeSet<u64> {
        &self.unlocks_due
    }

    pub(crate) fn note_unlock_sent(&mut self, owner: u64) {
        self.unlocks_due.remove(&owner);
    }

    pub(crate) fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn begin_wait(&mut self, number: u64) {
        assert!(self.waiting.insert(number), "two lock requests have the number {number}");
    }

    pub(crate) fn end_wait(&mut self, number: u64) {
        assert!(self.waiting.remove(&number), "lock request {number} was not waiting");
        self.granted.remove(&number);
    }

    /// Records the master's notice that a request was granted. Returns false if it no longer waits.
    pub(crate) fn note_granted(&mut self, number: u64) -> bool {
        let waits = self.waiting.contains(&number);
        if waits {
            self.granted.insert(number);
        }
        waits
    }

    /// Consumes the notice of [`LockState::note_granted`]. Returns whether there was one.
    pub(crate) fn take_granted(&mut self, number: u64) -> bool {
        self.granted.remove(&number)
    }

    /// Records a close of a handle with locks, whose release may follow until `expires`. `opens` is the inode's number of opens.
    pub(crate) fn announce_close(&mut self, handle: Handle, expires: Instant, opens: u64) {
        if self.holds_through(handle) {
            // Each lock request examines them, and a handle that was not released keeps its entry.
            let now = Instant::now();
            self.announced.retain(|_, close| now < close.expires);
            self.announced.insert(handle, Announced { expires, opens });
        }
    }

    /// Returns the owners whose locks an announced close may still release.
    pub(crate) fn closing_owners(&self, now: Instant) -> Vec<u64> {
        let current = self.announced.iter().filter(|(_, close)| now < close.expires);
        current.flat_map(|(handle, _)| self.owners_through(*handle)).collect()
    }

    /// Returns the latest expiry of the announced closes whose release would change the outcome of a request. `serial` is the
    /// serial number of the open that makes the request.
    pub(crate) fn awaited_close(
        &self,
        wanted: Locked<u64>,
        serial: u64,
        blocking: bool,
        now: Instant,
    ) -> Option<Instant> {
        let matters = |handle: Handle, close: &Announced| {
            let closes = |owner| self.by_handle.contains(&(handle, owner));
            // The kernel can give a closed file's owner number to the next file, which must not inherit its locks.
            let reuses_owner = serial > close.opens && closes(wanted.owner);
            reuses_owner || (!blocking && self.held.blockers(wanted).any(|held| closes(held.owner)))
        };
        let current = self.announced.iter().filter(|(_, close)| now < close.expires);
        current.filter(|(handle, close)| matters(**handle, close)).map(|(_, close)| close.expires).max()
    }
}
