//! Checks the diffs of snapshots against the differences of their deep copies.

use std::collections::{BTreeMap, BTreeSet};

use dfs_master::core::state::namespace::DiffMarks;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::{DiffCursor, DiffEntry, DiffSnapshots, Differences, Naming, Pairing, SnapshotKind};

use super::machine::Machine;
use super::tree::{Item, Tree};
use crate::support::{CHUNK, root};

type Path = Vec<Name>;
/// The changes of both walks, by path: the naming, the differences and the changed chunks.
type Changes = [BTreeMap<Path, (Naming, Option<Differences>, BTreeSet<u64>)>; 2];

impl Machine {
    /// Takes a snapshot of one directory before and after random steps, and checks the diffs of all its snapshots with the last.
    pub(super) fn step_and_diff(&mut self, steps: usize) {
        let dir = if self.rng.coin() { Ino::ROOT } else { self.any_of(FileKind::Dir).unwrap() };
        let take = |machine: &mut Machine| {
            let name = format!("diff{}", machine.state.applied.0).into_bytes().into();
            machine.live.contains_key(&dir).then(|| machine.snapshot_of(dir, name, SnapshotKind::Manual))
        };
        take(self);
        (0..steps / 2).for_each(|_| self.step());
        let Some(last) = take(self) else { return };
        (0..steps / 4).for_each(|_| self.step());
        for other in Vec::from_iter(self.state.ns.snapshots().listed(dir).map(|snapshot| snapshot.id)) {
            for (old, new) in [(other, last), (last, other)].into_iter().filter(|_| other != last) {
                for pairing in [Pairing::Inode, Pairing::Path] {
                    let request = DiffSnapshots { dir, old, new, pairing, cursor: DiffCursor::default() };
                    self.check_diff(&request, DiffMarks::default());
                    self.check_diff(&request, DiffMarks::everything());
                }
            }
        }
    }

    /// Fetches a diff in pages of a random size, while the live tree changes.
    fn check_diff(&mut self, request: &DiffSnapshots, mut marks: DiffMarks) {
        let (mut request, mut entries, budget) = (request.clone(), Vec::new(), 1 << self.rng.below(10));
        let mut steps = self.rng.below(8).saturating_sub(6);
        loop {
            if ![request.old, request.new].iter().all(|id| self.snapshots.contains_key(id)) {
                return;
            }
            let page = self.state.ns.diff(&request, &root(), &mut marks, budget).unwrap();
            entries.extend(page.entries);
            let Some(cursor) = page.next else { break };
            request.cursor = cursor;
            if steps > 0 && self.rng.below(4) == 0 {
                steps -= 1;
                self.step();
            }
        }
        let trees = [&self.snapshots[&request.old], &self.snapshots[&request.new]];
        assert_eq!(
            assemble(entries),
            expected(trees, request.dir, request.pairing),
            "{request:?}, budget {budget}"
        );
    }
}

fn is_change(naming: Naming, differences: Option<Differences>) -> bool {
    naming != Naming::Kept || differences != Some(Differences::default())
}

fn assemble(entries: Vec<DiffEntry>) -> Changes {
    let (mut changes, mut path, mut roots) = (Changes::default(), Path::new(), 0);
    for entry in entries {
        roots += usize::from(entry.depth == 0);
        path.truncate((entry.depth as usize).saturating_sub(1));
        path.extend((entry.depth > 0).then_some(entry.name));
        assert_eq!(changes[roots - 1].contains_key(&path), entry.is_continuation, "{path:?}");
        let (_, differences, chunks) = changes[roots - 1].entry(path.clone()).or_insert((
            entry.naming,
            entry.differences,
            BTreeSet::new(),
        ));
        chunks.extend(entry.chunks.iter().flat_map(|(first, end)| *first..*end));
        differences.iter_mut().zip(entry.differences).for_each(|(all, more)| all.data |= more.data);
    }
    changes
        .iter_mut()
        .for_each(|tree| tree.retain(|_, (naming, differences, _)| is_change(*naming, *differences)));
    changes
}

/// Visits every path of both deep copies.
fn expected(trees: [&Tree; 2], top: Ino, pairing: Pairing) -> Changes {
    let mut changes = Changes::default();
    for (side, new_naming) in [Naming::Removed, Naming::Added].into_iter().enumerate() {
        let (this, other) = (trees[side], trees[1 - side]);
        let mut pending = vec![(Path::new(), top, Naming::Kept, Some(top))];
        while let Some((path, ino, naming, counterpart)) = pending.pop() {
            let item = &this[&ino];
            let compared =
                counterpart.map(|it| if side == 0 { Default::default() } else { compare(&other[&it], item) });
            let (differences, chunks) =
                compared.map_or((None, BTreeSet::new()), |(found, chunks)| (Some(found), chunks));
            if is_change(naming, differences) {
                changes[side].insert(path.clone(), (naming, differences, chunks));
            }
            for (name, child) in
                item.entries.iter().filter(|_| (pairing, naming) != (Pairing::Path, Naming::Removed))
            {
                let twin = counterpart
                    .and_then(|dir| other[&dir].entries.iter().find(|entry| entry.0 == *name))
                    .map(|it| it.1);
                let (naming, counterpart) = match pairing {
                    Pairing::Inode if twin == Some(*child) => (Naming::Kept, twin),
                    Pairing::Inode => (new_naming, other.contains_key(child).then_some(*child)),
                    Pairing::Path if twin.is_some_and(|it| other[&it].attr.kind == this[child].attr.kind) => {
                        (Naming::Kept, twin)
                    }
                    Pairing::Path => (new_naming, None),
                };
                pending.push(([&path[..], std::slice::from_ref(name)].concat(), *child, naming, counterpart));
            }
        }
    }
    changes
}

fn compare(old: &Item, new: &Item) -> (Differences, BTreeSet<u64>) {
    let (a, b) = (&old.attr, &new.attr);
    let at = |item: &Item, index| item.chunks.iter().find(|(at, _)| at.0 == index).map(|(_, chunk)| *chunk);
    let is_grown = |index| a.size < b.size && index == a.size / CHUNK;
    let indexes =
        old.chunks.iter().chain(&new.chunks).map(|(index, _)| index.0).filter(|index| index * CHUNK < b.size);
    let chunks =
        BTreeSet::from_iter(indexes.filter(|index| at(old, *index) != at(new, *index) || is_grown(*index)));
    let differences = Differences {
        data: a.size != b.size || old.target != new.target || !chunks.is_empty(),
        attributes: (a.mode, a.uid, a.gid, &old.xattrs) != (b.mode, b.uid, b.gid, &new.xattrs),
        mtime: a.mtime != b.mtime,
        ctime: (a.ctime, a.nlink) != (b.ctime, b.nlink),
        inode: a.ino != b.ino,
    };
    (differences, chunks)
}
