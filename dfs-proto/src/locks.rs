//! Byte-range locks with fcntl(2) semantics: ownership, conflicts, splitting and merging.
//!
//! The master decides with this table. A client keeps its own, to reclaim its locks after a master restart. They share
//! this code because they must reach the same state.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The most locks and queued requests of one session; further ones get ENOLCK. Each takes about 200 bytes of the
/// master's memory, and the first one of a file 1 KiB.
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

impl<O: Copy> Locked<O> {
    fn position(&self) -> ((LockKind, u32), u64, O) {
        ((self.kind, (self.range.end - self.range.start).bit_width()), self.range.start, self.owner)
    }
}

/// The locks of one file. An operation takes logarithmic time, plus the time for the locks in or near its range.
///
/// `O::default()` must be the lowest owner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordLocks<O> {
    /// By owner and start.
    held: BTreeMap<(O, u64), Locked<O>>,
    /// By group, start and owner. A group has one kind, and lengths with the same number of bits. That bounds how far before a range
    /// an overlapping lock can start.
    positions: BTreeSet<((LockKind, u32), u64, O)>,
}

impl<O: Copy + Ord + Default> RecordLocks<O> {
    /// Returns the locks in the order of their owners.
    pub fn iter(&self) -> impl Iterator<Item = &Locked<O>> {
        self.held.values()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.held.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// Returns the owner's locks that overlap the range, from the last to the first.
    pub fn of(&self, owner: O, range: Range) -> impl Iterator<Item = &Locked<O>> {
        let earlier = self.held.range((owner, 0)..=(owner, range.end)).rev();
        earlier.map(|(_, held)| held).take_while(move |held| range.start <= held.range.end.min(range.end))
    }

    /// Returns all locks that overlap the range and are at least as strong as `kind`.
    pub fn overlapping(&self, range: Range, kind: LockKind) -> impl Iterator<Item = &Locked<O>> {
        let from = move |group, start| self.positions.range((group, start, O::default())..);
        let group_from = move |group| from(group, 0).next().map(|(group, ..)| *group);
        let groups =
            std::iter::successors(group_from((kind, 0)), move |&(kind, bits)| group_from((kind, bits + 1)));
        let near = groups.flat_map(move |group| {
            let reach = u64::MAX.unbounded_shr(u64::BITS - group.1);
            from(group, range.start.saturating_sub(reach))
                .take_while(move |(of, start, _)| *of == group && *start <= range.end)
        });
        near.map(|&(_, start, owner)| &self.held[&(owner, start)])
            .filter(move |held| held.range.overlaps(range))
    }

    /// Returns the locks of other owners that conflict with `wanted`, except those of an independent [`LockClass`].
    pub fn blockers(&self, wanted: Locked<O>) -> impl Iterator<Item = &Locked<O>> {
        let weakest = if wanted.kind == LockKind::Write { LockKind::Read } else { LockKind::Write };
        self.overlapping(wanted.range, weakest).filter(move |held| {
            held.owner != wanted.owner && LockClass::of(held.pid).conflicts_with(LockClass::of(wanted.pid))
        })
    }

    /// Returns whether `owner` has locked the whole range with `kind` or a stronger kind.
    #[must_use]
    pub fn has(&self, owner: O, range: Range, kind: LockKind) -> bool {
        self.parts(owner, range).iter().all(|(_, held)| *held >= Some(kind))
    }

    /// Returns whether `owner` has locked any part of the range.
    #[must_use]
    pub fn has_any(&self, owner: O, range: Range) -> bool {
        self.of(owner, range).next().is_some()
    }

    /// Returns whether unlocking `range` would split one of the owner's locks in two.
    #[must_use]
    pub fn would_split(&self, owner: O, range: Range) -> bool {
        self.of(owner, range).any(|held| held.range.start < range.start && range.end < held.range.end)
    }

    /// Returns whether the request replaces or repeats one of the owner's locks, and so cannot add to their number.
    #[must_use]
    pub fn would_replace(&self, owner: O, range: Range, kind: LockKind) -> bool {
        self.of(owner, range)
            .any(|held| range.covers(held.range) || (held.kind == kind && held.range.covers(range)))
    }

    /// Locks the range, replacing the owner's existing locks in it. The caller must have checked for conflicts.
    pub fn lock(&mut self, owner: O, pid: u32, mut range: Range, kind: LockKind) {
        // Fast path: a repeated request is usually covered by an existing lock of the same kind.
        if self.of(owner, range).any(|held| held.kind == kind && held.range.covers(range)) {
            return;
        }
        self.unlock(owner, range);
        let touching = Range { start: range.start.saturating_sub(1), end: range.end.saturating_add(1) };
        for held in self.take(owner, touching, |held| held == kind) {
            range = Range { start: range.start.min(held.range.start), end: range.end.max(held.range.end) };
        }
        self.insert(Locked { owner, pid, range, kind });
    }

    /// Releases the owner's locks in the range. Returns whether there were any.
    pub fn unlock(&mut self, owner: O, range: Range) -> bool {
        !self.cut(owner, range, |_| true).is_empty()
    }

    /// Downgrades the owner's locks in the range to at most `kind`. Returns whether any was stronger.
    pub fn weaken(&mut self, owner: O, range: Range, kind: LockKind) -> bool {
        let stronger = self.cut(owner, range, |held| held > kind);
        for held in &stronger {
            self.lock(owner, held.pid, held.range.within(range), kind);
        }
        !stronger.is_empty()
    }

    /// Releases the range from the owner's locks of the selected kinds. Returns those locks as they were.
    fn cut(&mut self, owner: O, range: Range, selects: impl Fn(LockKind) -> bool) -> Vec<Locked<O>> {
        let taken = self.take(owner, range, selects);
        for held in &taken {
            held.range.without(range).for_each(|range| self.insert(Locked { range, ..*held }));
        }
        taken
    }

    /// Removes the owner's locks of the selected kinds that overlap the range.
    fn take(&mut self, owner: O, range: Range, selects: impl Fn(LockKind) -> bool) -> Vec<Locked<O>> {
        let taken: Vec<_> = self.of(owner, range).filter(|held| selects(held.kind)).copied().collect();
        for held in &taken {
            self.held.remove(&(owner, held.range.start));
            self.positions.remove(&held.position());
        }
        taken
    }

    fn insert(&mut self, lock: Locked<O>) {
        self.held.insert((lock.owner, lock.range.start), lock);
        self.positions.insert(lock.position());
    }

    /// Splits the range into the parts that `owner` has locked, with their kinds, and the unlocked parts.
    #[must_use]
    pub fn parts(&self, owner: O, range: Range) -> Vec<(Range, Option<LockKind>)> {
        let (mut parts, mut rest) = (Vec::new(), Some(range));
        for held in self.of(owner, range) {
            let (part, end) = (held.range.within(range), rest.map_or(0, |rest| rest.end));
            parts.extend((part.end < end).then(|| (Range { start: part.end + 1, end }, None)));
            parts.push((part, Some(held.kind)));
            rest = (range.start < part.start).then(|| Range { start: range.start, end: part.start - 1 });
        }
        parts.extend(rest.map(|rest| (rest, None)));
        parts.reverse();
        parts
    }

    /// Releases the locks for which `keep` returns false. Returns whether there were any.
    pub fn retain(&mut self, keep: impl Fn(&Locked<O>) -> bool) -> bool {
        let before = self.len();
        for (_, held) in self.held.extract_if(.., |_, held| !keep(held)) {
            self.positions.remove(&held.position());
        }
        self.len() < before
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
    fn index_finds_the_same_locks_as_a_scan() {
        let mut below = random();
        let mut locks = RecordLocks::default();
        for _ in 0..5000 {
            let mut offset = || {
                let bits = below(64);
                ((1 << bits) + below(5)).saturating_sub(3).min(Range::EVER)
            };
            let ends = [offset(), offset()];
            let range = Range { start: ends[0].min(ends[1]), end: ends[0].max(ends[1]) };
            let kind = if below(2) == 0 { LockKind::Read } else { LockKind::Write };
            let mut found: Vec<&Locked<u64>> = locks.overlapping(range, kind).collect();
            found.sort_by_key(|held| (held.owner, held.range.start));
            assert!(locks.iter().filter(|held| held.range.overlaps(range) && held.kind >= kind).eq(found));
            locks.lock(below(30), 1, range, kind);
            let ended = below(300);
            locks.retain(|held| held.owner != ended);
            assert_eq!(locks.positions.len(), locks.len());
        }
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
                        let (before, splits) = (locks.len(), locks.would_split(owner, range));
                        assert_eq!(locks.unlock(owner, range), had);
                        assert_eq!(locks.len() > before, splits);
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
                        assert_eq!(
                            locks.blockers(Locked { owner, pid: 1, range, kind }).next().is_some(),
                            is_blocked
                        );
                        if !is_blocked {
                            let (before, replaces) = (locks.len(), locks.would_replace(owner, range, kind));
                            locks.lock(owner, 1, range, kind);
                            assert!(!replaces || locks.len() <= before);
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
