//! Tracks the hard links of a copy, so that the names of each source end as one inode that has no other names.

use std::collections::BTreeMap;
use std::ops::Bound;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::status::Status;

use super::forecast::Forecast;
use super::rights::Rights;
use crate::core::state::State;
use crate::core::state::namespace::{Inode, Namespace, SubtreeId};

/// The memory of a table entry with its share of the tree's nodes, rounded up.
pub(super) const ENTRY_BYTES: usize = 160;

/// A hard-linked source. It gets one copy per export, because links cannot cross exports.
type Key = (Ino, SubtreeId);

/// A directory in which a copy could be created, and thereby be charged.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    /// In the snapshot.
    source_dir: Ino,
    /// The live directory, or the nearest above it that exists.
    dir: Ino,
}

/// The state of the live inode for a source.
#[derive(Debug)]
enum Home {
    /// The check has found no live inode to keep. There is one candidate per innermost quota.
    Wanted(Vec<Candidate>),
    /// The copy is to be created in the counterpart of this directory of the snapshot.
    Chosen(Ino),
    /// The live inode has this name. `kept` is its number, unless it is a new copy.
    Named { dir: Ino, name: Name, kept: Option<Ino> },
}

#[derive(Debug, Default)]
pub(super) struct Links {
    homes: BTreeMap<Key, Home>,
    /// For each hard-linked live inode that is kept, its source.
    claims: BTreeMap<Ino, Ino>,
    /// How many names the restore would take from each hard-linked live inode, per directory.
    leaving: BTreeMap<(Ino, Ino), usize>,
    /// The last source that [`Links::settle_next`] has handled.
    settled: Option<Key>,
    /// Some copies have to be created before other names of them that come earlier in the tree.
    pub(super) has_chosen: bool,
    /// The memory of names and candidates.
    heap_bytes: usize,
}

fn key(ns: &Namespace, from: Ino, dir: Ino) -> Key {
    (from, ns.subtrees().of(dir))
}

impl Links {
    /// Returns the name that further names of `from` in `dir` are linked to.
    pub(super) fn first_name(&self, ns: &Namespace, from: Ino, dir: Ino) -> Option<(Ino, &Name)> {
        let Home::Named { dir, name, kept } = self.homes.get(&key(ns, from, dir))? else { return None };
        let is_valid = kept.is_none_or(|kept| ns.child(*dir, name).is_some_and(|(ino, _)| ino == kept));
        is_valid.then_some((*dir, name))
    }

    /// Returns whether a live inode in `dir` may stand for the source, if their contents are equal. `top` is the live
    /// directory whose whole tree the copy covers.
    pub(super) fn may_keep(
        &self,
        ns: &Namespace,
        (from, source): (Ino, &Inode),
        (ino, live): (Ino, &Inode),
        dir: Ino,
        top: Option<Ino>,
    ) -> bool {
        let is_elsewhere =
            |(dir, name): (Ino, &Name)| ns.child(dir, name).is_none_or(|(first, _)| first != ino);
        if self.first_name(ns, from, dir).is_some_and(is_elsewhere) {
            return false;
        }
        if let Some(claimant) = self.claims.get(&ino) {
            return *claimant == from;
        }
        // Names inside the tree are removed or replaced in their turn. Names outside it would stay linked, which is right
        // only if they can be those of the source.
        live.nlink == 1
            || (source.nlink > 1 && from.live() == ino)
            || top.is_some_and(|top| ns.parents(ino, live).all(|dir| ns.is_below(top, dir)))
    }

    /// Records that a hard-linked live inode stands for the source.
    pub(super) fn claim(&mut self, ino: Ino, from: Ino) {
        self.claims.insert(ino, from);
    }

    /// Records a live name of a hard-linked source, unless it has one.
    pub(super) fn note_name(
        &mut self,
        ns: &Namespace,
        from: Ino,
        (dir, name): (Ino, &[u8]),
        kept: Option<Ino>,
    ) {
        if self.first_name(ns, from, dir).is_none() {
            self.heap_bytes += name.len();
            self.homes.insert(key(ns, from, dir), Home::Named { dir, name: name.into(), kept });
        }
    }

    /// Records, during the check, that a name of a hard-linked source has to be created.
    pub(super) fn want(&mut self, ns: &Namespace, from: Ino, source_dir: Ino, dir: Ino) {
        let home = self.homes.entry(key(ns, from, dir)).or_insert(Home::Wanted(Vec::new()));
        let Home::Wanted(candidates) = home else { return };
        let quota = ns.quotas_above(dir).next();
        if candidates.iter().all(|other| ns.quotas_above(other.dir).next() != quota) {
            self.heap_bytes += size_of::<Candidate>();
            candidates.reserve_exact(1);
            candidates.push(Candidate { source_dir, dir });
        }
    }

    /// Records, during the check, that a hard-linked live inode loses a name in `dir`.
    pub(super) fn leave(&mut self, ino: Ino, dir: Ino) {
        *self.leaving.entry((ino, dir)).or_default() += 1;
    }

    /// Adds one hard-linked inode to the forecast, once the check has seen all names. Returns it, or `None` at the end.
    pub(super) fn settle_next(
        &mut self,
        state: &State,
        rights: Rights<'_>,
        forecast: &mut Forecast,
    ) -> Result<Option<Ino>, Status> {
        let ns = &state.ns;
        if let Some((&(ino, _), _)) = self.leaving.first_key_value() {
            self.settle_removals(ns, ino, forecast);
            return Ok(Some(ino));
        }
        let after = self.settled.map_or(Bound::Unbounded, Bound::Excluded);
        let Some((&key, home)) = self.homes.range_mut((after, Bound::Unbounded)).next() else {
            return Ok(None);
        };
        self.settled = Some(key);
        let (from, Home::Wanted(candidates)) = (key.0, &*home) else { return Ok(Some(key.0)) };
        let inode = ns.inode(from)?;
        let size = ns.size_of(from, &inode);
        // Snapshots do not record which name was charged, so take one with room, and under the fewest quotas.
        let rank = |it: &&Candidate| (!forecast.has_room(ns, it.dir, size), ns.quotas_above(it.dir).count());
        let best = *candidates.iter().min_by_key(rank).ok_or(Status::Stale)?;
        forecast.create(ns, best.dir, rights.charged_owner(&inode), size);
        forecast.share_chunks(state, from, &inode)?;
        if candidates.len() > 1 {
            (*home, self.has_chosen) = (Home::Chosen(best.source_dir), true);
        }
        Ok(Some(from))
    }

    fn settle_removals(&mut self, ns: &Namespace, ino: Ino, forecast: &mut Forecast) {
        let mut leaving = BTreeMap::new();
        while let Some(entry) = self.leaving.first_entry().filter(|entry| entry.key().0 == ino) {
            leaving.insert(entry.key().1, entry.remove());
        }
        let Ok(inode) = ns.inode(ino) else { return };
        // A directory loses its newest name first, and the oldest name that stays is charged.
        let parents: Vec<Ino> = ns.parents(ino, &inode).collect();
        let mut heir = None;
        for dir in parents.iter().rev() {
            match leaving.get_mut(dir) {
                Some(count @ 1..) => *count -= 1,
                _ => heir = Some(*dir),
            }
        }
        if !parents.is_empty() {
            forecast.remove(ns, ino, &inode, heir);
        }
    }

    /// Returns whether the copy of `from` is to be created in another directory than this one.
    pub(super) fn belongs_elsewhere(&self, ns: &Namespace, from: Ino, source_dir: Ino, dir: Ino) -> bool {
        matches!(self.homes.get(&key(ns, from, dir)), Some(Home::Chosen(chosen)) if *chosen != source_dir)
    }

    /// Returns an estimate of its memory in bytes.
    pub(super) fn memory(&self) -> usize {
        (self.homes.len() + self.claims.len() + self.leaving.len()) * ENTRY_BYTES + self.heap_bytes
    }
}
