//! The oracle for a directory that several clients change. A lookup that begins after a change has returned must see
//! that change, whatever its client had cached.
//!
//! Inode numbers are never reused, so a name's inode identifies the change that it comes from. A change without a
//! result may take effect at any time after its start, or never.

use std::collections::VecDeque;

use super::names::Name;
use super::{Tick, Violation};

/// A change of the directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// Creates a file, and fails if the name exists.
    Create(Name),
    Remove(Name),
    /// Replaces an existing target.
    Rename(Name, Name),
    /// Sets a timestamp of the directory to a unique number.
    Stamp(u64),
}

/// The result of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// It was refused.
    None,
    Created(u64),
    Removed(u64),
    Renamed {
        ino: u64,
        replaced: Option<u64>,
    },
    Stamped,
    /// There was no reply, or an error that leaves the outcome unknown.
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    change: Change,
    begun: Tick,
    ended: Tick,
    effect: Effect,
}

/// Identifies a change in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeRef(Tick);

/// One directory.
#[derive(Clone, Debug, Default)]
pub struct SharedDirectory {
    changes: VecDeque<Entry>,
    /// The time at which the master last lost records. Earlier states may have returned then.
    since: Tick,
}

/// The end time of a change that is in flight or in doubt.
const NEVER: Tick = Tick(u64::MAX);

impl Entry {
    /// Returns the inode that this change binds the name to; `Err` if it may be any.
    fn binds(&self, name: Name) -> Option<Result<u64, ()>> {
        match (self.change, self.effect) {
            (Change::Create(created), Effect::Created(ino)) => (created == name).then_some(Ok(ino)),
            (Change::Rename(_, to), Effect::Renamed { ino, .. }) => (to == name).then_some(Ok(ino)),
            (Change::Create(to) | Change::Rename(_, to), Effect::Unknown) => (to == name).then_some(Err(())),
            _ => None,
        }
    }

    /// Returns the inode that this change unbinds the name from; `Err` if it may be any.
    fn unbinds(&self, name: Name) -> Option<Result<u64, ()>> {
        match (self.change, self.effect) {
            (Change::Remove(gone), Effect::Removed(ino)) => (gone == name).then_some(Ok(ino)),
            (Change::Rename(from, _), Effect::Renamed { ino, .. }) if from == name => Some(Ok(ino)),
            (Change::Rename(_, to), Effect::Renamed { replaced, .. }) if to == name => replaced.map(Ok),
            (Change::Remove(gone), Effect::Unknown) => (gone == name).then_some(Err(())),
            (Change::Rename(from, to), Effect::Unknown) => (from == name || to == name).then_some(Err(())),
            _ => None,
        }
    }
}

impl SharedDirectory {
    pub fn begin(&mut self, at: Tick, change: Change) -> ChangeRef {
        self.changes.push_back(Entry { change, begun: at, ended: NEVER, effect: Effect::Unknown });
        ChangeRef(at)
    }

    pub fn end(&mut self, at: Tick, change: ChangeRef, effect: Effect) {
        if let Some(entry) = self.changes.iter_mut().find(|entry| entry.begun == change.0) {
            // A reply that was in flight when the master lost its log tail may depend on a lost record.
            let certain = effect == Effect::None || change.0 >= self.since;
            entry.effect = if certain { effect } else { Effect::Unknown };
            entry.ended = if entry.effect == Effect::Unknown { NEVER } else { at };
        }
    }

    /// Records that the master lost its log tail, which puts all changes so far in doubt.
    pub fn tail_lost(&mut self, at: Tick) {
        self.since = at;
        for entry in &mut self.changes {
            (entry.effect, entry.ended) = match entry.effect {
                Effect::None => (Effect::None, entry.ended),
                _ => (Effect::Unknown, NEVER),
            };
        }
    }

    /// Checks a lookup that lasted from `begun` to `ended` and returned `found`.
    #[must_use]
    pub fn check_lookup(
        &self,
        name: Name,
        found: Option<u64>,
        begun: Tick,
        ended: Tick,
    ) -> Option<Violation> {
        if begun < self.since {
            return None;
        }
        let same = |what: Option<Result<u64, ()>>, ino| match what {
            Some(Ok(other)) => other == ino,
            Some(Err(())) => true,
            None => false,
        };
        let wrong = match found {
            // Search for an inode that was certainly bound before, and that no change can have unbound since.
            None => self.changes.iter().find_map(|binding| {
                let Some(Ok(ino)) = binding.binds(name) else { return None };
                let may_unbind = |gone: &Entry| {
                    same(gone.unbinds(name), ino) && gone.begun < ended && gone.ended > binding.begun
                };
                (binding.ended < begun && !self.changes.iter().any(may_unbind))
                    .then(|| format!("{name} is not there, and inode {ino} was, by {binding:?}"))
            }),
            // Search for a change that certainly unbound the inode before, and that no change can have reverted.
            Some(ino) => self.changes.iter().find_map(|gone| {
                let rebinds = |binding: &Entry| {
                    same(binding.binds(name), ino) && binding.begun < ended && binding.ended > gone.begun
                };
                let left = gone.unbinds(name) == Some(Ok(ino)) && gone.ended < begun;
                (left && !self.changes.iter().any(rebinds))
                    .then(|| format!("{name} is inode {ino}, which was gone by {gone:?}"))
            }),
        };
        wrong
            .map(|what| Violation::new("shared", Some(ended), format!("from {begun:?} to {ended:?}: {what}")))
    }

    /// Checks a read of the directory's timestamp that returned the stamp `found`.
    #[must_use]
    pub fn check_stamp(&self, found: u64, begun: Tick, ended: Tick) -> Option<Violation> {
        let stamps = || self.changes.iter().filter(|entry| matches!(entry.change, Change::Stamp(_)));
        let old = stamps().find(|entry| entry.change == Change::Stamp(found))?;
        let newer = stamps().find(|entry| {
            entry.effect == Effect::Stamped && entry.begun > old.ended && entry.ended < begun
        })?;
        (begun >= self.since).then(|| {
            let what = format!("from {begun:?} to {ended:?}: the stamp of {old:?} is seen after {newer:?}");
            Violation::new("shared", Some(ended), what)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(dir: &mut SharedDirectory, at: u64, change: Change, effect: Effect) {
        let begun = dir.begin(Tick(at), change);
        dir.end(Tick(at + 1), begun, effect);
    }

    #[test]
    fn completed_changes_must_be_visible() {
        let mut dir = SharedDirectory::default();
        let accepts = |dir: &SharedDirectory, name, found, at| {
            dir.check_lookup(name, found, Tick(at), Tick(at + 1)).is_none()
        };
        done(&mut dir, 10, Change::Create(1), Effect::Created(7));
        assert!(accepts(&dir, 1, Some(7), 20) && !accepts(&dir, 1, None, 20) && accepts(&dir, 1, None, 10));
        done(&mut dir, 30, Change::Rename(1, 2), Effect::Renamed { ino: 7, replaced: None });
        assert!(
            accepts(&dir, 2, Some(7), 40) && !accepts(&dir, 1, Some(7), 40) && accepts(&dir, 1, None, 40)
        );
        done(&mut dir, 50, Change::Rename(2, 1), Effect::Renamed { ino: 7, replaced: None });
        assert!(accepts(&dir, 1, Some(7), 60) && !accepts(&dir, 1, None, 60));
        // A removal without a result may take effect at any time.
        dir.begin(Tick(70), Change::Remove(1));
        assert!(accepts(&dir, 1, None, 80) && accepts(&dir, 1, Some(7), 90));
        dir.tail_lost(Tick(100));
        assert!(accepts(&dir, 2, Some(7), 110));
    }

    #[test]
    fn reply_in_flight_may_depend_on_a_lost_record() {
        let mut dir = SharedDirectory::default();
        let created = dir.begin(Tick(10), Change::Create(1));
        dir.tail_lost(Tick(12));
        dir.end(Tick(14), created, Effect::Created(7));
        assert!(dir.check_lookup(1, None, Tick(20), Tick(21)).is_none());
        done(&mut dir, 30, Change::Create(1), Effect::Created(8));
        assert!(dir.check_lookup(1, None, Tick(40), Tick(41)).is_some());
    }

    #[test]
    fn latest_stamp_must_be_visible() {
        let mut dir = SharedDirectory::default();
        done(&mut dir, 10, Change::Stamp(1), Effect::Stamped);
        done(&mut dir, 20, Change::Stamp(2), Effect::Stamped);
        assert!(dir.check_stamp(1, Tick(15), Tick(30)).is_none());
        assert!(dir.check_stamp(1, Tick(25), Tick(30)).is_some());
        assert!(dir.check_stamp(2, Tick(25), Tick(30)).is_none());
    }
}
