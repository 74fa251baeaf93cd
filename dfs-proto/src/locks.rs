//! Byte-range locks with fcntl(2) semantics: ownership, conflicts, splitting and merging.
//!
//! The master decides with this table. A client keeps its own, to reclaim its locks after a master restart. They share
//! this code because they must reach the same state.

use serde::{Deserialize, Serialize};

/// The most locks and queued requests of one session; further ones get ENOLCK. Each takes a few hundred bytes of the
/// master's memory.
pub const SESSION_LOCKS_MAX: usize = 65_536;

/// A shared or an exclusive lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// F_RDLCK or LOCK_SH. It conflicts with other owners' write locks.
    Read,
    /// F_WRLCK or LOCK_EX. It conflicts with all locks of other owners.
    Write,
}

/// The interface through which a lock was taken. flock(2) and fcntl(2) locks do not conflict with each other.
///
/// The class travels in the top byte of a lock's `pid`; Linux pids have 22 bits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum LockClass {
    /// From a program that passes a plain pid to the library. Conflicts with both.
    Unspecified,
    Fcntl,
    Flock,
}

impl LockClass {
    const TAG: u32 = 0xff << 24;
    const FCNTL: u32 = 0xf1 << 24;
    const FLOCK: u32 = 0xf2 << 24;

    /// Returns the class of a lock with this `pid` field.
    #[must_use]
    pub fn of(pid: u32) -> LockClass {
        match pid & Self::TAG {
            Self::FCNTL => LockClass::Fcntl,
            Self::FLOCK => LockClass::Flock,
            _ => LockClass::Unspecified,
        }
    }

    /// Returns the `pid` field for a lock of this class.
    #[must_use]
    pub fn tag(self, pid: u32) -> u32 {
        match self {
            LockClass::Unspecified => pid,
            LockClass::Fcntl => (pid & !Self::TAG) | Self::FCNTL,
            LockClass::Flock => (pid & !Self::TAG) | Self::FLOCK,
        }
    }

    /// Returns the process id in a `pid` field.
    #[must_use]
    pub fn untag(pid: u32) -> u32 {
        if LockClass::of(pid) == LockClass::Unspecified { pid } else { pid & !Self::TAG }
    }

    fn conflicts_with(self, other: LockClass) -> bool {
        self == other || self == LockClass::Unspecified || other == LockClass::Unspecified
    }
}

/// An inclusive byte range of a file. An `end` of [`Range::EVER`] extends it to the end of the file, however that
/// grows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Range {
    pub start: u64,
    pub end: u64,
}

impl Range {
    /// The highest offset of a file.
    pub const EVER: u64 = i64::MAX as u64;
    /// The whole file.
    pub const ALL: Range = Range { start: 0, end: Range::EVER };

    /// A reserved range that applications cannot lock. It serializes appends when several clients write a file.
    pub const APPEND: Range = Range { start: u64::MAX, end: u64::MAX };

    /// Returns the reserved range that serializes merges into `len` bytes at `offset`. They must lie within a file.
    #[must_use]
    pub fn merging(offset: u64, len: u64) -> Range {
        Range { start: Range::EVER + 1 + offset, end: Range::EVER + offset + len }
    }

    /// Returns whether the range lies beyond those of applications.
    #[must_use]
    pub fn is_reserved(self) -> bool {
        self.start > Range::EVER
    }

    /// Returns whether this is a valid range of an application, or a reserved one.
    #[must_use]
    pub fn is_lockable(self) -> bool {
        self.start <= self.end && (self.is_reserved() || self.end <= Range::EVER)
    }

    /// Returns `None` if the range ends before its start or after the highest file offset.
    #[must_use]
    pub fn new(start: u64, end: u64) -> Option<Range> {
        (start <= end && end <= Range::EVER).then_some(Range { start, end })
    }

    #[must_use]
    pub fn overlaps(self, other: Range) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    fn covers(self, other: Range) -> bool {
        self.start <= other.start && other.end <= self.end
    }

    /// Returns the intersection with `other`, which must overlap this range.
    fn within(self, other: Range) -> Range {
        Range { start: self.start.max(other.start), end: self.end.min(other.end) }
    }

    /// Returns the parts of this range before and after `other`.
    fn without(self, other: Range) -> impl Iterator<Item = Range> {
        let before = other.start.checked_sub(1).and_then(|end| Range::new(self.start, end.min(self.end)));
        let after = Range::new(self.start.max(other.end.saturating_add(1)), self.end);
        before.into_iter().chain(after)
    }
}

/// A held lock. An owner's locks of the same kind neither overlap nor touch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Locked<O> {
    pub owner: O,
    /// The process that took the lock, for F_GETLK.
    pub pid: u32,
    pub range: Range,
    pub kind: LockKind,
}

impl<O: Eq> Locked<O> {
    /// Returns whether the two cannot be held together, if their classes are ignored.
    fn conflicts(&self, owner: &O, range: Range, kind: LockKind) -> bool {
        self.owner != *owner && self.range.overlaps(range) && self.kind.max(kind) == LockKind::Write
    }

    fn blocks(&self, wanted: &Locked<O>) -> bool {
        self.conflicts(&wanted.owner, wanted.range, wanted.kind)
            && LockClass::of(self.pid).conflicts_with(LockClass::of(wanted.pid))
    }
}

/// The locks of one file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordLocks<O> {
    held: Vec<Locked<O>>,
}

impl<O> Default for RecordLocks<O> {
    fn default() -> RecordLocks<O> {
        RecordLocks { held: Vec::new() }
    }
}

impl<O: Copy + Eq> RecordLocks<O> {
    pub fn iter(&self) -> impl Iterator<Item = &Locked<O>> {
        self.held.iter()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the locks of other owners that conflict with this request.
    pub fn conflicts(&self, owner: O, range: Range, kind: LockKind) -> impl Iterator<Item = &Locked<O>> {
        self.held.iter().filter(move |held| held.conflicts(&owner, range, kind))
    }

    /// Returns the locks that block `wanted`: its [`RecordLocks::conflicts`], except those of an independent [`LockClass`].
    pub fn blockers(&self, wanted: Locked<O>) -> impl Iterator<Item = &Locked<O>> {
        self.held.iter().filter(move |held| held.blocks(&wanted))
    }

    /// Returns whether `owner` has locked the whole range with `kind` or a stronger kind.
    #[must_use]
    pub fn has(&self, owner: O, range: Range, kind: LockKind) -> bool {
        let mut open = vec![range];
        for held in self.held.iter().filter(|held| held.owner == owner && held.kind >= kind) {
            open = open.into_iter().flat_map(|range| range.without(held.range)).collect();
        }
        open.is_empty()
    }

    /// Returns whether `owner` has locked any part of the range.
    #[must_use]
    pub fn has_any(&self, owner: O, range: Range) -> bool {
        self.held.iter().any(|held| held.owner == owner && held.range.overlaps(range))
    }

    /// Returns whether unlocking `range` would split one of the owner's locks in two.
    #[must_use]
    pub fn would_split(&self, owner: O, range: Range) -> bool {
        let surrounds = |held: Range| held.start < range.start && range.end < held.end;
        self.held.iter().any(|held| held.owner == owner && surrounds(held.range))
    }

    /// Returns whether the request replaces or repeats one of the owner's locks, and so cannot add to their number.
    #[must_use]
    pub fn would_replace(&self, owner: O, range: Range, kind: LockKind) -> bool {
        let mut own = self.held.iter().filter(|held| held.owner == owner);
        own.any(|held| range.covers(held.range) || (held.kind == kind && held.range.covers(range)))
    }

    /// Adds all locks of another table, whose owners have none here. Returns false and changes nothing if a lock here
    /// blocks one of them. Takes O(n log n) time, where repeated calls of [`RecordLocks::lock`] would take O(n²).
    pub fn merge(&mut self, added: &[Locked<O>]) -> bool {
        let mut all: Vec<(bool, &Locked<O>)> = self.held.iter().map(|held| (false, held)).collect();
        all.extend(added.iter().map(|new| (true, new)));
        all.sort_by_key(|(_, lock)| lock.range.start);
        // Of the locks that start earlier, only the one that ends last matters for each side, class and kind.
        let mut farthest: Vec<(bool, &Locked<O>)> = Vec::new();
        let group = |side: bool, lock: &Locked<O>| (side, LockClass::of(lock.pid), lock.kind);
        for (side, lock) in all {
            if farthest.iter().any(|(other_side, other)| *other_side != side && other.blocks(lock)) {
                return false;
            }
            match farthest
                .iter_mut()
                .find(|(other_side, other)| group(*other_side, other) == group(side, lock))
            {
                Some((_, other)) if other.range.end < lock.range.end => *other = lock,
                Some(_) => {}
                None => farthest.push((side, lock)),
            }
        }
        self.held.extend_from_slice(added);
        true
    }

    /// Locks the range, replacing the owner's existing locks in it. The caller must have checked for conflicts.
    pub fn lock(&mut self, owner: O, pid: u32, range: Range, kind: LockKind) {
        // Fast path: a repeated request is usually covered by an existing lock of the same kind.
        if self.held.iter().any(|held| held.owner == owner && held.kind == kind && held.range.covers(range)) {
            return;
        }
        self.unlock(owner, range);
        let mut merged = range;
        self.held.retain(|held| {
            let same = held.owner == owner && held.kind == kind;
            let touches = held.range.end.checked_add(1) == Some(merged.start)
                || merged.end.checked_add(1) == Some(held.range.start);
            if same && touches {
                merged =
                    Range { start: merged.start.min(held.range.start), end: merged.end.max(held.range.end) };
            }
            !(same && touches)
        });
        self.held.push(Locked { owner, pid, range: merged, kind });
    }

    /// Releases the owner's locks in the range. Returns whether there were any.
    pub fn unlock(&mut self, owner: O, range: Range) -> bool {
        self.replace(owner, range, |_| None)
    }

    /// Downgrades the owner's locks in the range to at most `kind`. Returns whether any was stronger.
    pub fn weaken(&mut self, owner: O, range: Range, kind: LockKind) -> bool {
        let stricter = self
            .held
            .iter()
            .any(|held| held.owner == owner && held.range.overlaps(range) && held.kind > kind);
        stricter && self.replace(owner, range, |had| Some(had.min(kind)))
    }

    fn replace(&mut self, owner: O, range: Range, to: impl Fn(LockKind) -> Option<LockKind>) -> bool {
        let hit = |held: &Locked<O>| held.owner == owner && held.range.overlaps(range);
        if !self.held.iter().any(hit) {
            return false;
        }
        let (affected, mut rest): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.held).into_iter().partition(hit);
        let mut relocked = Vec::new();
        for held in affected {
            rest.extend(held.range.without(range).map(|range| Locked { range, ..held }));
            relocked.extend(to(held.kind).map(|kind| Locked {
                range: held.range.within(range),
                kind,
                ..held
            }));
        }
        self.held = rest;
        for held in relocked {
            self.lock(held.owner, held.pid, held.range, held.kind);
        }
        true
    }

    /// Splits the range into the parts that `owner` has locked, with their kinds, and the unlocked parts.
    #[must_use]
    pub fn parts(&self, owner: O, range: Range) -> Vec<(Range, Option<LockKind>)> {
        let mut parts = Vec::new();
        let mut free = vec![range];
        for held in self.held.iter().filter(|held| held.owner == owner && held.range.overlaps(range)) {
            free = free.into_iter().flat_map(|range| range.without(held.range)).collect();
            parts.push((held.range.within(range), Some(held.kind)));
        }
        parts.extend(free.into_iter().map(|range| (range, None)));
        parts
    }

    /// Releases the locks for which `keep` returns false. Returns whether there were any.
    pub fn retain(&mut self, keep: impl Fn(&Locked<O>) -> bool) -> bool {
        let before = self.held.len();
        self.held.retain(keep);
        self.held.len() < before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 12;

    /// The lock on each byte, per owner.
    type Model = Vec<[Option<LockKind>; 3]>;

    fn check(locks: &RecordLocks<usize>, model: &Model) {
        for (byte, owners) in model.iter().enumerate() {
            let at = Range { start: byte as u64, end: byte as u64 };
            for (owner, kind) in owners.iter().enumerate() {
                let held: Vec<_> =
                    locks.iter().filter(|held| held.owner == owner && held.range.overlaps(at)).collect();
                assert_eq!(held.iter().map(|held| held.kind).collect::<Vec<_>>(), Vec::from_iter(*kind));
                assert_eq!(locks.has_any(owner, at), kind.is_some());
                assert_eq!(locks.has(owner, at, LockKind::Read), kind.is_some());
                assert_eq!(locks.has(owner, at, LockKind::Write), *kind == Some(LockKind::Write));
            }
        }
        for one in locks.iter() {
            let twins = locks.iter().filter(|other| {
                (other.owner, other.kind) == (one.owner, one.kind) && other.range.start == one.range.end + 1
            });
            assert_eq!(twins.count(), 0, "{locks:?}: adjacent locks were not merged");
        }
    }

    /// Returns a generator of numbers below its argument.
    fn random() -> impl FnMut(u64) -> u64 {
        let mut seed = 1_u64;
        move |bound| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % bound
        }
    }

    #[test]
    fn merge_finds_the_same_conflicts_as_single_locks() {
        let mut below = random();
        let mut refused = 0;
        for _ in 0..2000 {
            let mut draw = |owner: u64| {
                let start = below(40);
                let class = [LockClass::Unspecified, LockClass::Fcntl, LockClass::Flock]
                    [usize::try_from(below(3)).unwrap()];
                let kind = if below(4) == 0 { LockKind::Write } else { LockKind::Read };
                Locked { owner, pid: class.tag(1), range: Range { start, end: start + below(12) }, kind }
            };
            let mut locks = RecordLocks { held: (0..4).map(&mut draw).collect() };
            let added: Vec<_> = (4..8).map(&mut draw).collect();
            let is_free = added.iter().all(|new| locks.blockers(*new).next().is_none());
            assert_eq!(locks.merge(&added), is_free, "{locks:?} {added:?}");
            assert_eq!(locks.iter().count(), if is_free { 8 } else { 4 });
            refused += usize::from(!is_free);
        }
        assert!((400..1600).contains(&refused), "{refused}");
    }

    #[test]
    fn range_locks_match_per_byte_model() {
        let mut below = random();
        for _ in 0..300 {
            let mut locks = RecordLocks::default();
            let mut model: Model = vec![[None; 3]; usize::try_from(BYTES).unwrap()];
            for _ in 0..40 {
                let owner = usize::try_from(below(3)).unwrap();
                let start = below(BYTES);
                let end = start + below(BYTES - start);
                let range = Range::new(start, end).unwrap();
                let kind = if below(2) == 0 { LockKind::Read } else { LockKind::Write };
                let bytes = || (start..=end).map(|byte| usize::try_from(byte).unwrap());
                match below(4) {
                    0 => {
                        let had = bytes().any(|byte| model[byte][owner].is_some());
                        let (before, splits) = (locks.iter().count(), locks.would_split(owner, range));
                        assert_eq!(locks.unlock(owner, range), had);
                        assert_eq!(locks.iter().count() > before, splits);
                        bytes().for_each(|byte| model[byte][owner] = None);
                    }
                    1 => {
                        let had = bytes().any(|byte| model[byte][owner] > Some(kind));
                        assert_eq!(locks.weaken(owner, range, kind), had);
                        bytes().for_each(|byte| model[byte][owner] = model[byte][owner].map(|k| k.min(kind)));
                    }
                    _ => {
                        let is_blocked = bytes().any(|byte| {
                            (0..3).any(|other| {
                                other != owner
                                    && model[byte][other].is_some()
                                    && (kind == LockKind::Write
                                        || model[byte][other] == Some(LockKind::Write))
                            })
                        });
                        assert_eq!(locks.conflicts(owner, range, kind).next().is_some(), is_blocked);
                        if !is_blocked {
                            let (before, replaces) =
                                (locks.iter().count(), locks.would_replace(owner, range, kind));
                            locks.lock(owner, 1, range, kind);
                            assert!(!replaces || locks.iter().count() <= before);
                            bytes().for_each(|byte| model[byte][owner] = Some(kind));
                        }
                    }
                }
                check(&locks, &model);
            }
        }
    }

    #[test]
    fn locks_split_and_merge_at_offset_limits() {
        assert_eq!(Range::new(0, u64::MAX), None);
        assert_eq!(Range::new(3, 2), None);
        let mut locks = RecordLocks::default();
        locks.lock('a', 1, Range::ALL, LockKind::Write);
        assert!(locks.unlock('a', Range { start: 5, end: Range::EVER }));
        assert!(locks.unlock('a', Range { start: 0, end: 0 }));
        assert_eq!(locks.iter().map(|held| held.range).collect::<Vec<_>>(), [Range { start: 1, end: 4 }]);
        locks.lock('a', 1, Range { start: 5, end: 5 }, LockKind::Write);
        assert!(locks.has('a', Range { start: 1, end: 5 }, LockKind::Write));
        let part = |start, end, kind| (Range { start, end }, kind);
        let parts = [part(3, 5, Some(LockKind::Write)), part(6, 9, None)];
        assert_eq!(locks.parts('a', Range { start: 3, end: 9 }), parts);
        assert!(locks.retain(|_| false) && locks.is_empty());
    }
}
