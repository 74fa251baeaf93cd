//! The changes between the snapshot that the target equals and the one to copy.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;

use dfs_manage::diff::{Diff, Tree};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{DiffEntry, Naming, SNAPSHOTS_DIR};

use crate::transfer::allocated;

/// The most entries of a plan, which then takes about 1 GiB. With more, a run compares the whole trees.
pub(crate) const PLAN_MAX: usize = 3_000_000;

pub(crate) struct Plan {
    diff: Diff,
    /// The live numbers of the inodes that have a new name, and existed before.
    moved: HashSet<Ino>,
    chunk_size: u64,
}

impl Plan {
    /// Takes a diff by inode. Returns `None` if that does not suffice to update the target.
    pub(crate) fn new(diff: Diff, chunk_size: u64) -> Option<Plan> {
        let inos = |tree: &Tree, naming| -> HashSet<Ino> {
            let named = tree.changes().filter(|(_, it)| it.naming == naming && it.differences.is_some());
            named.map(|(_, entry)| entry.attr.ino.live()).collect()
        };
        let moved = inos(&diff.new, Naming::Added);
        let (removed, kept) = (inos(&diff.old, Naming::Removed), inos(&diff.new, Naming::Kept));
        // A directory that enters the tree can bring a hard link to an unchanged file, whose other names the diff omits.
        let is_located = |ino| removed.contains(ino) || kept.contains(ino);
        // The target lacks that entry.
        let has_hiding_name = |tree| children(tree, 0).any(|(_, entry)| &entry.name[..] == SNAPSHOTS_DIR);
        let is_usable = !has_hiding_name(&diff.old)
            && !has_hiding_name(&diff.new)
            && !diff.is_truncated
            && !diff.is_partial
            && moved.iter().all(is_located);
        is_usable.then_some(Plan { diff, moved, chunk_size })
    }

    pub(super) fn entry(&self, node: usize) -> &DiffEntry {
        &self.diff.new.nodes[node].entry
    }

    /// Returns a directory's entries in the new tree, with their indexes.
    pub(super) fn children(&self, node: usize) -> impl Iterator<Item = (usize, &DiffEntry)> {
        children(&self.diff.new, node)
    }

    pub(super) fn old_tree(&self) -> &Tree {
        &self.diff.old
    }

    pub(super) fn is_moved(&self, entry: &DiffEntry) -> bool {
        self.moved.contains(&entry.attr.ino.live())
    }

    pub(super) fn has_moves(&self) -> bool {
        !self.moved.is_empty()
    }

    /// Returns the byte ranges of a file that may differ from its earlier version.
    pub(super) fn ranges(&self, entry: &DiffEntry) -> Vec<Range<u64>> {
        let offset = |index: u64| index.saturating_mul(self.chunk_size).min(entry.attr.size);
        entry.chunks.iter().map(|(first, end)| offset(*first)..offset(*end)).collect()
    }

    /// Estimates the file data to read.
    pub(crate) fn bytes(&self) -> u64 {
        let mut seen = HashSet::new();
        let files =
            self.diff.new.changes().map(|(_, entry)| entry).filter(|it| it.attr.kind == FileKind::File);
        let each = files.filter(|it| it.attr.nlink < 2 || seen.insert(it.attr.ino)).map(|entry| {
            let lengths = self.ranges(entry).into_iter().map(|it| it.end.saturating_sub(it.start));
            let changed = lengths.fold(0, u64::saturating_add);
            allocated(&entry.attr).min(if entry.differences.is_some() { changed } else { u64::MAX })
        });
        each.fold(0, u64::saturating_add)
    }

    /// Returns the paths in a diff of the target, from before this plan to after it, that the plan does not explain.
    pub(crate) fn unexplained<'a>(&'a self, target: &'a Diff) -> impl Iterator<Item = PathBuf> {
        let pairs = [(&self.diff.old, &target.old), (&self.diff.new, &target.new)];
        pairs.into_iter().flat_map(|(planned, seen)| unplanned(planned, seen))
    }
}

/// Returns the paths of the changes in `seen` that `planned` does not have.
fn unplanned(planned: &Tree, seen: &Tree) -> impl Iterator<Item = PathBuf> {
    // `twins[i]` is the node of the planned tree that has the same path as node `i` of the target's tree.
    let mut twins = vec![None; seen.nodes.len()];
    twins.iter_mut().take(1).for_each(|root| *root = Some(0));
    for dir in 0..twins.len() {
        let candidates = twins[dir].into_iter().flat_map(|twin| children(planned, twin));
        let by_name: HashMap<_, _> = candidates.map(|(at, it)| (&it.name, at)).collect();
        children(seen, dir).for_each(|(at, entry)| twins[at] = by_name.get(&entry.name).copied());
    }
    let planned_naming = move |at: usize| twins[at].map(|twin| planned.nodes[twin].entry.naming);
    let others = seen.visible_changes().filter(move |(at, it)| planned_naming(*at) != Some(it.naming));
    others.map(|(at, _)| seen.path(at))
}

pub(super) fn children(tree: &Tree, node: usize) -> impl Iterator<Item = (usize, &DiffEntry)> {
    tree.nodes.get(node).into_iter().flat_map(|dir| &dir.children).map(|at| (*at, &tree.nodes[*at].entry))
}
