//! Metadata leases: decides how long cached names and attributes are valid. During a lease, the master calls this
//! client back before it acknowledges another client's change.
//!
//! A reply's attributes travel on to a kernel or an application, where a callback or a local change can overtake them. Each reply is
//! therefore stamped with the number of invalidations at the time of its request, and a later invalidation of the same inode voids it.
//!
//! Owns the invalidation counters and the permissions of busy directories. Uses no other folder.

mod permissions;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::units::Micros;

use self::permissions::Permissions;

/// A request sent within this time after a local change gets a lease of at most this length. Depending on how its
/// processes are scheduled, the kernel may apply a reply from before the change after the change.
const OWN_CHANGE: Duration = Duration::from_secs(1);

/// A change by this client.
#[derive(Clone, Copy, Debug)]
struct Own {
    count: u64,
    at: Micros,
}

/// The lease stamp of a reply: it may be cached until the stamp expires or a callback revokes it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeaseStamp {
    /// The invalidation count when the request was sent.
    count: u64,
    until: Micros,
}

impl LeaseStamp {
    /// Returns whether the reply came without a lease.
    pub(crate) fn has_no_lease(self) -> bool {
        self.until == Micros(0)
    }

    fn left(self, now: Micros) -> Duration {
        Duration::from_micros(self.until.0.saturating_sub(now.0))
    }
}

/// An inode's attributes with their lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CachedAttr {
    pub attr: Attr,
    pub told: LeaseStamp,
}

impl Deref for CachedAttr {
    type Target = Attr;

    fn deref(&self) -> &Attr {
        &self.attr
    }
}

/// The result of a lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    Inode(CachedAttr),
    /// The name does not exist. Contains the directory's lease.
    Nothing(LeaseStamp),
}

/// A value per inode, in two generations. Eviction drops the older generation.
#[derive(Debug)]
pub(crate) struct Marks<T> {
    young: BTreeMap<Ino, T>,
    old: BTreeMap<Ino, T>,
}

impl<T> Default for Marks<T> {
    fn default() -> Marks<T> {
        Marks { young: BTreeMap::new(), old: BTreeMap::new() }
    }
}

impl<T: Clone> Marks<T> {
    pub(crate) fn last(&self, ino: Ino) -> Option<T> {
        self.young.get(&ino).or_else(|| self.old.get(&ino)).cloned()
    }

    /// Inserts a value, and starts a new generation first if the current one has `most` entries.
    pub(crate) fn insert_within(&mut self, most: usize, ino: Ino, mark: T) {
        if self.young.len() >= most {
            self.turn();
        }
        self.young.insert(ino, mark);
    }

    pub(crate) fn remove(&mut self, ino: Ino) {
        self.young.remove(&ino);
        self.old.remove(&ino);
    }

    fn turn(&mut self) {
        self.old = std::mem::take(&mut self.young);
    }
}

/// The invalidations that limit the leases handed out so far.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    /// The length of a lease, counted from the request.
    life_us: u64,
    /// The invalidation count: callbacks, lost links and local changes.
    count: u64,
    /// Stamps with a lower count are void.
    floor: u64,
    /// The count at an inode's last callback.
    called: Marks<u64>,
    /// The count at the last callback that ended a directory's whole lease.
    ended: Marks<u64>,
    /// This client's last change of an inode.
    changed: Marks<Own>,
    /// The count when this client last finished writing a file. Writes are not in `changed`, because an open file's
    /// inode has newer attributes than any lease.
    written: Marks<u64>,
    /// The latest lease of each directory.
    dirs: Marks<LeaseStamp>,
    /// The count at the last reply that called a directory busy. That reply's stamp is valid only for its other inodes.
    busy: Marks<u64>,
    permissions: Marks<Permissions>,
    turned: Micros,
    /// A lease was handed out since the kernel's caches were last invalidated completely.
    has_leased: bool,
}

impl Leases {
    /// Sets the lease length that the session's master grants.
    pub(crate) fn hold_for(&mut self, life_ms: u64) {
        self.life_us = life_ms * 1000;
    }

    pub(crate) fn life(&self) -> Duration {
        Duration::from_micros(self.life_us)
    }

    /// Returns the invalidation count. Read it before sending a request.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns the stamp of a reply.
    pub(crate) fn stamp(&mut self, count: u64, sent: Micros, is_leased: bool) -> LeaseStamp {
        if !is_leased {
            return LeaseStamp::default();
        }
        self.has_leased = true;
        LeaseStamp { count, until: self.end_of(sent) }
    }

    /// Returns the end of a lease whose request was sent at `sent`.
    pub(crate) fn end_of(&self, sent: Micros) -> Micros {
        Micros(sent.0 + self.life_us)
    }

    /// Returns the stamp of something that is known to be valid now, under a lease that lasts until `until`.
    pub(crate) fn stamp_until(&mut self, until: Micros) -> LeaseStamp {
        self.has_leased = true;
        LeaseStamp { count: self.count, until }
    }

    fn is_called_back(&self, ino: Ino, told: LeaseStamp) -> bool {
        self.is_overtaken(&self.called, ino, told) || self.is_overtaken(&self.busy, ino, told)
    }

    /// Returns whether a callback in `by`, or the revocation of all leases, came after the request.
    fn is_overtaken(&self, by: &Marks<u64>, ino: Ino, told: LeaseStamp) -> bool {
        told.count < self.floor || by.last(ino).is_some_and(|last| last > told.count)
    }

    /// Returns whether this client or another has changed the inode since the request that has this stamp.
    pub(crate) fn is_changed_since(&self, ino: Ino, told: LeaseStamp) -> bool {
        self.is_called_back(ino, told) || self.last_change(ino) > Some(told.count)
    }

    pub(crate) fn trust(&self, ino: Ino, told: LeaseStamp, now: Micros) -> Duration {
        if self.is_called_back(ino, told) { Duration::ZERO } else { self.left(ino, told, now) }
    }

    /// See [`crate::Client::trust_name`].
    pub(crate) fn trust_name(&self, dir: Ino, told: LeaseStamp, now: Micros) -> Duration {
        if self.trust(dir, told, now).is_zero() { Duration::ZERO } else { told.left(now) }
    }

    /// See [`crate::Client::trust_listed`].
    pub(crate) fn trust_listed(&self, dir: Ino, told: LeaseStamp, now: Micros) -> Duration {
        if self.is_overtaken(&self.ended, dir, told) { Duration::ZERO } else { self.left(dir, told, now) }
    }

    /// Returns the remaining time of a lease, limited by local changes but not by callbacks.
    fn left(&self, ino: Ino, told: LeaseStamp, now: Micros) -> Duration {
        let own = self.changed.last(ino);
        if own.is_some_and(|own| own.count > told.count) {
            return Duration::ZERO;
        }
        let left = told.left(now);
        let requested = Micros(told.until.0.saturating_sub(self.life_us));
        let lately =
            own.is_some_and(|own| Duration::from_micros(requested.0.saturating_sub(own.at.0)) < OWN_CHANGE);
        if lately { left.min(OWN_CHANGE) } else { left }
    }

    /// Works like [`Leases::trust`], but returns zero if this client has written the file since. The file must not be
    /// open for writing.
    pub(crate) fn unwritten(&self, ino: Ino, told: LeaseStamp, now: Micros) -> Duration {
        let written = self.written.last(ino).is_some_and(|last| last > told.count);
        if written { Duration::ZERO } else { self.trust(ino, told, now) }
    }

    /// Starts a new generation once per lease length. The dropped marks are older than any valid lease.
    fn age(&mut self, now: Micros) {
        if now.0.saturating_sub(self.turned.0) > self.life_us {
            self.called.turn();
            self.ended.turn();
            self.changed.turn();
            self.written.turn();
            self.dirs.turn();
            self.busy.turn();
            self.permissions.turn();
            self.turned = now;
        }
    }

    /// Increments the invalidation count and returns it.
    fn next(&mut self, now: Micros) -> u64 {
        self.age(now);
        self.count += 1;
        self.count
    }

    /// Returns the stamp of a failed lookup that was sent at `count`. It is valid as long as the directory's lease.
    pub(crate) fn nothing_found(&self, dir: Ino, count: u64) -> LeaseStamp {
        // A revoked lease stays revoked, even for a later request.
        let lives = |told: &LeaseStamp| !self.is_called_back(dir, *told);
        self.dirs.last(dir).filter(lives).map_or(LeaseStamp::default(), |told| LeaseStamp { count, ..told })
    }

    /// Records that a reply also leased the directory.
    pub(crate) fn note_dir_lease(&mut self, dir: Ino, told: LeaseStamp, now: Micros) {
        // A read-only workload changes nothing and may get no callback for days, so the marks must also age here.
        self.age(now);
        if !self.is_called_back(dir, told) {
            // The attributes kept for permission checks have old times, which must not replace those that a kernel caches from now on.
            self.permissions.remove(dir);
        }
        if told != LeaseStamp::default() && self.dirs.last(dir).is_none_or(|last| last.until < told.until) {
            self.dirs.young.insert(dir, told);
        }
    }

    /// Records a callback. `ended` lists the directories whose whole lease it revokes.
    pub(crate) fn call(&mut self, inos: impl Iterator<Item = Ino>, ended: &[Ino], now: Micros) {
        let count = self.next(now);
        self.ended.young.extend(ended.iter().map(|dir| (*dir, count)));
        self.called.young.extend(inos.map(|ino| (ino, count)));
    }

    /// Records a local change of the inode, and returns the stamp of the attributes in its reply. Replies to local
    /// changes are ordered by their log index.
    pub(crate) fn change(&mut self, ino: Ino, told: LeaseStamp, now: Micros) -> LeaseStamp {
        let count = self.next(now);
        self.changed.young.insert(ino, Own { count, at: now });
        if self.is_called_back(ino, told) { LeaseStamp::default() } else { LeaseStamp { count, ..told } }
    }

    /// Records a write or truncation by this client, which earlier listings do not show.
    pub(crate) fn note_written(&mut self, ino: Ino, now: Micros) {
        let count = self.next(now);
        self.written.young.insert(ino, count);
    }

    /// Returns the count at this client's last change of the inode.
    pub(crate) fn last_change(&self, ino: Ino) -> Option<u64> {
        self.changed.last(ino).map(|own| own.count)
    }

    /// Revokes the leases of all requests sent so far.
    pub(crate) fn end_all(&mut self) {
        self.count += 1;
        self.floor = self.count;
    }

    /// Returns whether a lease was handed out since the last call.
    pub(crate) fn take_has_leased(&mut self) -> bool {
        std::mem::take(&mut self.has_leased)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);

    #[test]
    fn callback_revokes_leases_of_earlier_requests() {
        let mut leases = Leases::default();
        leases.hold_for(8_000);
        let at = |s: u64| Micros(s * 1_000_000);
        let before = leases.count();
        assert_eq!(leases.stamp(before, at(1), false), LeaseStamp::default());
        let told = leases.stamp(before, at(1), true);
        assert_eq!(leases.trust(INO, told, at(3)), Duration::from_secs(6));
        assert_eq!(leases.trust(INO, told, at(9)), Duration::ZERO);
        leases.call([INO].into_iter(), &[], at(3));
        assert_eq!(leases.trust(INO, told, at(3)), Duration::ZERO);
        assert_eq!(leases.trust(Ino(8), told, at(3)), Duration::from_secs(6));
        let after = leases.stamp(leases.count(), at(3), true);
        assert_eq!(leases.trust(INO, after, at(4)), Duration::from_secs(7));
        // Old marks can be dropped: a reply that was in flight for a whole lease has expired anyway.
        leases.call([Ino(9)].into_iter(), &[], at(12));
        leases.call([Ino(9)].into_iter(), &[], at(21));
        assert_eq!(leases.called.last(INO), None, "old marks must be dropped");
        leases.end_all();
        assert_eq!(leases.trust(INO, after, at(4)), Duration::ZERO);
    }

    #[test]
    fn directory_leases_are_evicted_without_callbacks() {
        let mut leases = Leases::default();
        leases.hold_for(8_000);
        for n in 1..1000 {
            let now = Micros(n * 1_000_000);
            let told = leases.stamp(leases.count(), now, true);
            leases.note_dir_lease(Ino(n), told, now);
            assert!(leases.dirs.last(Ino(n.saturating_sub(7).max(1))).is_some(), "kept during its lease");
        }
        assert!(leases.dirs.young.len() + leases.dirs.old.len() < 20);
    }

    #[test]
    fn local_change_revokes_earlier_leases_except_its_own() {
        let mut leases = Leases::default();
        leases.hold_for(8_000);
        let now = Micros(1_000_000);
        let before = leases.stamp(leases.count(), now, true);
        let with = leases.change(INO, before, now);
        assert_eq!(leases.trust(INO, before, now), Duration::ZERO);
        assert_eq!(leases.trust(INO, with, now), OWN_CHANGE);
        assert_eq!(leases.trust_name(INO, before, now), Duration::ZERO);
        assert_eq!(leases.trust_name(INO, with, now), Duration::from_secs(8));
        let mut requested = |at: Micros| {
            let told = leases.stamp(leases.count(), at, true);
            leases.trust(INO, told, at)
        };
        assert_eq!(
            requested(Micros(1_999_999)),
            OWN_CHANGE,
            "a reply from before the change may still be in flight"
        );
        assert_eq!(requested(Micros(2_000_000)), Duration::from_secs(8));
        leases.call([INO].into_iter(), &[], now);
        assert_eq!(
            leases.change(INO, with, now),
            LeaseStamp::default(),
            "another client has changed it since"
        );
    }
}
