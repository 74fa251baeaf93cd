//! Usage totals per directory, user and group. They are derived data: checkpoints omit them, and loading recounts.
//!
//! Invariant (P1): a directory's total is the sum of the charges of the inodes charged to it. A directory's charge
//! includes its own total, so a rename moves one number whatever the size of the tree. The parts of an
//! [upload](super::uploads) are charged to it, and it is charged like an inode in its target's directory.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Subject, Usage};
use dfs_proto::status::Status;

use super::footprint::{self, Footprint, Footprints};
use super::{Inode, Namespace};
use crate::core::state::table::CowTable;

/// No table has an entry of zeros.
#[derive(Clone, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) dirs: CowTable<Usage>,
    pub(crate) users: CowTable<Usage>,
    pub(crate) groups: CowTable<Usage>,
    /// The sum of each upload's parts.
    pub(crate) parts: CowTable<Usage>,
    /// The usage of all inodes in the trash, including those whose directory is gone.
    pub(crate) trash: Usage,
    /// The usage of each owner's inodes in the trash.
    pub(crate) trash_of_users: CowTable<Usage>,
    /// See [`Namespace::promised_bytes`].
    pub(crate) promised: u64,
    pub(crate) footprints: Footprints,
    /// See [`Namespace::height`].
    pub(crate) heights: CowTable<usize>,
}

/// One inode's contribution to the totals.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Charge {
    /// `None` for the root.
    pub(crate) dir: Option<Ino>,
    /// `dir` is an upload, and only its sum of parts gets the charge.
    pub(crate) is_part: bool,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) own: Usage,
    /// `own` plus a directory's total.
    pub(crate) tree: Usage,
    pub(crate) own_footprint: Footprint,
    pub(crate) tree_footprint: Footprint,
    pub(crate) promised: u64,
}

impl Charge {
    /// Returns the difference from `old`, for this charge's directory and owners.
    fn minus(self, old: Charge) -> Charge {
        Charge {
            own: difference(self.own, old.own),
            tree: difference(self.tree, old.tree),
            own_footprint: self.own_footprint.plus(old.own_footprint.negated()),
            tree_footprint: self.tree_footprint.plus(old.tree_footprint.negated()),
            promised: self.promised.wrapping_sub(old.promised),
            ..self
        }
    }

    fn negated(self) -> Charge {
        let nothing = self.minus(self);
        nothing.minus(self)
    }
}

/// Combines field by field. Sums wrap, so that huge sparse lengths stay reversible.
pub(super) fn combine(a: Usage, b: Usage, op: fn(u64, u64) -> u64) -> Usage {
    Usage {
        inodes: op(a.inodes, b.inodes),
        length: op(a.length, b.length),
        bytes: op(a.bytes, b.bytes),
        trash_inodes: op(a.trash_inodes, b.trash_inodes),
        trash_bytes: op(a.trash_bytes, b.trash_bytes),
    }
}

fn difference(a: Usage, b: Usage) -> Usage {
    combine(a, b, u64::wrapping_sub)
}

/// Returns how much `a` exceeds `b`.
pub(super) fn excess(a: Usage, b: Usage) -> Usage {
    combine(a, b, u64::saturating_sub)
}

fn add(table: &mut CowTable<Usage>, key: u64, delta: Usage) {
    let sum = combine(table.get(key).copied().unwrap_or_default(), delta, u64::wrapping_add);
    table.set(key, (sum != Usage::default()).then_some(sum));
}

impl Totals {
    fn add_owned(&mut self, uid: u32, gid: u32, delta: Usage) {
        let live = Usage { trash_inodes: 0, trash_bytes: 0, ..delta };
        if live != Usage::default() {
            add(&mut self.users, u64::from(uid), live);
            add(&mut self.groups, u64::from(gid), live);
        }
        if live != delta {
            self.trash = combine(self.trash, difference(delta, live), u64::wrapping_add);
            add(&mut self.trash_of_users, u64::from(uid), difference(delta, live));
        }
    }

    fn add_owned_footprint(&mut self, uid: u32, gid: u32, delta: Footprint) {
        footprint::add(&mut self.footprints.users, u64::from(uid), delta);
        footprint::add(&mut self.footprints.groups, u64::from(gid), delta);
    }

    /// Adds a charge to its owners and to its own directory, but not to the directories above.
    pub(crate) fn add_directly(&mut self, charge: &Charge) {
        self.promised = self.promised.wrapping_add(charge.promised);
        if let Some(upload) = charge.dir.filter(|_| charge.is_part) {
            return add(&mut self.parts, upload.0, charge.own);
        }
        self.add_owned(charge.uid, charge.gid, charge.own);
        self.add_owned_footprint(charge.uid, charge.gid, charge.own_footprint);
        if let Some(dir) = charge.dir {
            add(&mut self.dirs, dir.0, charge.tree);
            footprint::add(&mut self.footprints.dirs, dir.0, charge.tree_footprint);
        }
    }
}

impl Namespace {
    /// Returns the usage of a file, or of a directory including itself.
    ///
    /// # Errors
    /// `Stale`; `NotSupported` for a directory below the root of a snapshot.
    pub fn usage(&self, ino: Ino) -> Result<Usage, Status> {
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Dir && ino.is_in_snapshot() {
            let snapshot = self.snapshots.of_inode(ino).filter(|snapshot| snapshot.ino() == ino);
            return snapshot.map(|snapshot| snapshot.usage).ok_or(Status::NotSupported);
        }
        Ok(combine(self.size_of(ino, &inode), self.used_by(Subject::Directory(ino)), u64::wrapping_add))
    }

    /// Returns the usage that counts against the subject's quota.
    #[must_use]
    pub fn used_by(&self, subject: Subject) -> Usage {
        let total = match subject {
            Subject::Directory(dir) => self.totals.dirs.get(dir.0),
            Subject::User(uid) => self.totals.users.get(u64::from(uid)),
            Subject::Group(gid) => self.totals.groups.get(u64::from(gid)),
        };
        total.copied().unwrap_or_default()
    }

    /// Returns the usage of the inode alone, as if it had a name.
    pub(crate) fn size_of(&self, ino: Ino, inode: &Inode) -> Usage {
        let is_file = inode.kind == FileKind::File;
        let (length, bytes) = if is_file { (inode.size, self.allocated_bytes(ino, inode)) } else { (0, 0) };
        Usage { inodes: 1, length, bytes, ..Usage::default() }
    }

    /// Returns an inode's contribution to the usage totals. An orphan counts against no quota, and has one only for large attributes.
    pub(crate) fn charge(&self, ino: Ino, inode: &Inode) -> Option<Charge> {
        let (size, own_footprint) = (self.size_of(ino, inode), self.footprint_of(ino, inode));
        let own = match inode.nlink {
            0 if self.trash.holds(ino) => {
                Usage { trash_inodes: 1, trash_bytes: size.bytes, ..Usage::default() }
            }
            0 if own_footprint == Footprint::default() || inode.kind == FileKind::Dir => return None,
            0 => Usage::default(),
            _ => size,
        };
        let (below, footprint_below) = if inode.kind == FileKind::Dir {
            (self.used_by(Subject::Directory(ino)), self.footprint(Subject::Directory(ino)))
        } else {
            Default::default()
        };
        let dir = (ino != Ino::ROOT).then(|| self.charged_dir(ino, inode));
        Some(Charge {
            dir,
            is_part: inode.nlink > 0 && self.upload_of(ino, inode).is_some(),
            uid: inode.uid,
            gid: inode.gid,
            own,
            tree: combine(own, below, u64::wrapping_add),
            own_footprint,
            tree_footprint: own_footprint.plus(footprint_below),
            promised: if inode.nlink > 0 { self.unwritten_bytes(ino, inode) } else { 0 },
        })
    }

    /// Returns the directory itself and those whose totals include it, nearest first.
    pub(crate) fn charged_dirs(&self, dir: Ino) -> impl Iterator<Item = Ino> + '_ {
        let mut next = Some(dir);
        let up = std::iter::from_fn(move || {
            let at = next.take()?;
            next = self.dir_above(at, &self.inodes.get(at)?);
            Some(at)
        });
        up.take(usize::try_from(self.directory_count).unwrap_or(usize::MAX))
    }

    fn dir_above(&self, dir: Ino, inode: &Inode) -> Option<Ino> {
        (dir != Ino::ROOT && (inode.nlink > 0 || self.trash.holds(dir))).then_some(inode.parent)
    }

    /// Updates the totals after an inode's charge has changed.
    pub(crate) fn recharge(&mut self, before: Option<Charge>, after: Option<Charge>) {
        match (before, after) {
            _ if before == after => {}
            (Some(old), Some(new))
                if (old.dir, old.is_part, old.uid, old.gid) == (new.dir, new.is_part, new.uid, new.gid) =>
            {
                self.book(&new.minus(old));
            }
            _ => {
                before.into_iter().for_each(|old| self.book(&old.negated()));
                after.iter().for_each(|new| self.book(new));
            }
        }
    }

    /// Moves usage between the totals of two directories and those above them.
    pub(super) fn move_usage(&mut self, usage: Usage, from: Ino, to: Ino) {
        if usage != Usage::default() {
            let mut dirs = std::mem::take(&mut self.totals.dirs);
            self.charged_dirs(from)
                .for_each(|dir| add(&mut dirs, dir.0, difference(Usage::default(), usage)));
            self.charged_dirs(to).for_each(|dir| add(&mut dirs, dir.0, usage));
            self.totals.dirs = dirs;
        }
    }

    fn book(&mut self, delta: &Charge) {
        if let Some(upload) = delta.dir.filter(|_| delta.is_part) {
            let before = self.upload_charge(upload);
            self.totals.add_directly(delta);
            return self.recharge(before, self.upload_charge(upload));
        }
        self.totals.promised = self.totals.promised.wrapping_add(delta.promised);
        self.totals.add_owned(delta.uid, delta.gid, delta.own);
        self.totals.add_owned_footprint(delta.uid, delta.gid, delta.own_footprint);
        let mut dirs = std::mem::take(&mut self.totals.dirs);
        let mut footprints = std::mem::take(&mut self.totals.footprints.dirs);
        for dir in delta.dir.into_iter().flat_map(|dir| self.charged_dirs(dir)) {
            add(&mut dirs, dir.0, delta.tree);
            footprint::add(&mut footprints, dir.0, delta.tree_footprint);
        }
        (self.totals.dirs, self.totals.footprints.dirs) = (dirs, footprints);
    }

    /// Computes all totals from the inodes. The link table, the trash and the uploads must be complete.
    pub(crate) fn recount(&mut self) {
        let mut totals = Totals::default();
        // For each directory: its parent, and the number of its subdirectories that are not summed yet.
        let mut pending: BTreeMap<Ino, (Option<Ino>, u64)> = BTreeMap::new();
        self.totals = Totals::default();
        for (ino, record) in self.inodes.records() {
            let Some(inode) = Inode::decode(record) else { continue };
            let Some(mut charge) = self.charge(ino, &inode) else { continue };
            charge.dir = charge.dir.filter(|dir| self.inodes.contains(*dir));
            totals.add_directly(&charge);
            if let Some(dir) = charge.dir.filter(|_| inode.kind == FileKind::Dir) {
                pending.entry(ino).or_default().0 = Some(dir);
                pending.entry(dir).or_default().1 += 1;
            }
        }
        self.upload_charges(&totals.parts).iter().for_each(|charge| totals.add_directly(charge));
        let mut ready: Vec<Ino> = pending.iter().filter(|(_, it)| it.1 == 0).map(|(dir, _)| *dir).collect();
        while let Some(dir) = ready.pop() {
            let Some((Some(parent), _)) = pending.get(&dir).copied() else { continue };
            let below = totals.dirs.get(dir.0).copied().unwrap_or_default();
            add(&mut totals.dirs, parent.0, below);
            let below = totals.footprints.dirs.get(dir.0).copied().unwrap_or_default();
            footprint::add(&mut totals.footprints.dirs, parent.0, below);
            let height = |dir: Ino| totals.heights.get(dir.0).copied().unwrap_or(0);
            let height = height(parent).max(height(dir) + 1);
            totals.heights.insert(parent.0, height);
            let waits = &mut pending.entry(parent).or_default().1;
            *waits -= 1;
            if *waits == 0 {
                ready.push(parent);
            }
        }
        self.totals = totals;
    }
}
