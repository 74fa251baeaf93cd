//! The earlier versions of inodes and directory entries that snapshots need.
//!
//! An inode is saved before its first change after a snapshot that contains it. Memory therefore grows with the changes
//! inside snapshots, and not with the size of their trees or with changes elsewhere.
//!
//! Invariant (P3): a snapshot contains an inode if a saved version's spans name it, or else if
//! [`Namespace::covering`] does. No later change alters that result or the version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::units::ChunkIndex;
use serde::{Deserialize, Serialize};

use super::node::Node;
use super::snapshots::Snapshot;
use super::{Directory, Inode, Namespace};
use crate::core::state::table::CowTable;

/// The snapshots of `root` with ids from `first` to `last`. Checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Span {
    pub(super) root: Ino,
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Span {
    pub(super) fn contains(&self, snapshot: &Snapshot) -> bool {
        self.root == snapshot.root && (self.first..=self.last).contains(&snapshot.id)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Version {
    /// The snapshots that show it.
    pub(super) spans: Box<[Span]>,
    pub(crate) node: Node,
}

/// A directory entry. Checkpoints store this type.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct OldEntry {
    pub(super) ino: Ino,
    pub(super) kind: FileKind,
    pub(super) name: Name,
}

/// The history of one inode.
#[derive(Clone, Debug, Default)]
pub(crate) struct Past {
    /// Snapshots up to this id do not show the live inode.
    pub(super) since: u64,
    /// Oldest first.
    pub(crate) versions: Vec<Version>,
    /// By cookie and snapshot id: the entry that snapshots up to that id show, unless an earlier key applies.
    pub(super) entries: BTreeMap<(u64, u64), Option<OldEntry>>,
    /// The names in `entries`, and possibly dropped ones, for listings in key order. It is derived state.
    pub(super) names: Option<Box<Directory>>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) pasts: CowTable<Arc<Past>>,
    /// The number of saved versions.
    pub(crate) versions: u64,
    pub(super) sweep: Option<super::sweep::Sweep>,
}

impl Namespace {
    pub(crate) fn versions(&self, ino: Ino) -> &[Version] {
        self.history.pasts.get(ino.0).map_or(&[], |past| &past.versions)
    }

    /// Returns the number of inode versions that are saved for snapshots.
    #[must_use]
    pub fn saved_versions(&self) -> u64 {
        self.history.versions
    }

    pub(super) fn snapshots_in(&self, span: Span) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.between(span.root, span.first, span.last)
    }

    /// Returns the snapshots that show the live version of an inode.
    pub(super) fn covering(&self, ino: Ino) -> Vec<Span> {
        self.covering_after(ino, self.history.pasts.get(ino.0).map_or(0, |past| past.since))
    }

    /// Like [`Namespace::covering`], with `since` in place of the inode's own.
    pub(super) fn covering_after(&self, ino: Ino, since: u64) -> Vec<Span> {
        let (mut spans, last) = (Vec::new(), self.snapshots.last_id);
        if since >= last || self.snapshots.all_precede(ino) {
            return spans;
        }
        let Some(inode) = self.inodes.get(ino) else { return spans };
        let floor = since.max(self.snapshots.last_before(ino));
        self.add_span(&mut spans, Span { root: ino, first: floor + 1, last });
        let mut parents: Vec<Ino> = self.parents(ino, &inode).collect();
        parents.sort_unstable();
        parents.dedup();
        // Hard links share most of their ancestors, and a walk that joins an earlier one would add nothing.
        let (mut walked, has_links) = (BTreeSet::new(), parents.len() > 1);
        for parent in parents {
            self.add_spans_through(&mut spans, parent, floor, |step| !has_links || walked.insert(step));
        }
        spans.sort_unstable();
        spans.dedup_by(|next, kept| {
            let touches = next.root == kept.root && next.first <= kept.last + 1;
            kept.last = if touches { kept.last.max(next.last) } else { kept.last };
            touches
        });
        spans
    }

    /// Adds the snapshots after `floor` that contain any version of the directory. Stops at a directory and floor that are
    /// not new.
    fn add_spans_through(
        &self,
        spans: &mut Vec<Span>,
        dir: Ino,
        mut floor: u64,
        mut is_new: impl FnMut((Ino, u64)) -> bool,
    ) {
        let last = self.snapshots.last_id;
        for at in self.charged_dirs(dir) {
            if !is_new((at, floor)) {
                return;
            }
            if let Some(past) = self.history.pasts.get(at.0) {
                let saved = past.versions.iter().rev().flat_map(|version| version.spans.iter());
                let newer = saved.filter(|span| span.last > floor);
                newer.for_each(|span| {
                    self.add_span(spans, Span { first: span.first.max(floor + 1), ..*span })
                });
                floor = floor.max(past.since);
            }
            floor = floor.max(self.snapshots.last_before(at));
            if floor >= last {
                return;
            }
            self.add_span(spans, Span { root: at, first: floor + 1, last });
        }
    }

    fn add_span(&self, spans: &mut Vec<Span>, span: Span) {
        spans.extend(self.snapshots_in(span).next().map(|_| span));
    }

    pub(super) fn past_mut(&mut self, ino: Ino) -> &mut Past {
        Arc::make_mut(self.history.pasts.get_or_default(ino.0))
    }

    /// Saves the inode if a snapshot shows its live version. Call it before any change.
    pub(crate) fn preserve(&mut self, ino: Ino) {
        let spans = self.covering(ino);
        let Some(node) = (!spans.is_empty()).then(|| self.node(ino).ok()).flatten() else { return };
        let since = self.snapshots.last_id;
        self.history.versions += 1;
        let past = self.past_mut(ino);
        past.since = since;
        past.versions.reserve_exact(1);
        past.versions.push(Version { spans: spans.into(), node });
    }

    /// Keeps an inode that has just got a new name out of the existing snapshots of its new ancestors.
    pub(super) fn exclude_from_snapshots(&mut self, ino: Ino) {
        if !self.covering(ino).is_empty() {
            self.past_mut(ino).since = self.snapshots.last_id;
        }
    }

    /// Changes the entry `name` of a directory that was preserved, and saves the old entry if snapshots need it.
    pub(crate) fn edit_entry(&mut self, dir: Ino, name: &[u8], change: impl FnOnce(&mut Directory)) {
        self.edit_preserved(dir, name, change);
        self.index_name(dir, name);
    }

    fn edit_preserved(&mut self, dir: Ino, name: &[u8], change: impl FnOnce(&mut Directory)) {
        let newest =
            self.versions(dir).last().and_then(|version| version.spans.iter().map(|span| span.last).max());
        let Some(newest) = newest else { return self.entries_mut(dir, change) };
        let find =
            |ns: &Namespace| ns.directories.get(dir.0)?.find(name).map(|it| (it.cookie, it.ino, it.kind));
        let before = find(self);
        self.entries_mut(dir, change);
        // Snapshots ignore entries of inodes newer than themselves, so those need no record.
        let mut changed = before.into_iter().chain(find(self));
        let Some((cookie, ..)) = changed.find(|(_, ino, _)| !self.snapshots.all_precede(*ino)) else {
            return;
        };
        let past = self.past_mut(dir);
        if past.entries.range((cookie, newest)..=(cookie, u64::MAX)).next().is_none() {
            let old = before.map(|(_, ino, kind)| OldEntry { ino, kind, name: Name::from(name) });
            past.save_entry((cookie, newest), old);
        }
    }

    /// Returns whether a saved version of the file has the chunk at this index.
    pub(crate) fn is_saved_chunk(&self, ino: Ino, index: ChunkIndex, chunk: ChunkId) -> bool {
        self.versions(ino).iter().rev().any(|version| version.node.has_chunk(self.chunk_size, index, chunk))
    }

    /// Returns whether a snapshot needs the chunk that is or was at this index of the file.
    #[must_use]
    pub fn is_held(&self, ino: Ino, index: ChunkIndex, chunk: ChunkId) -> bool {
        let is_committed = |inode: Inode| index.0 < self.chunk_size.chunks_for(inode.size);
        self.is_saved_chunk(ino, index, chunk)
            || (!self.covering(ino).is_empty()
                && self.inodes.get(ino).is_some_and(is_committed)
                && self.chunk_at(ino, index) == Ok(Some(chunk)))
    }

    /// Returns the largest size among the live file and its saved versions.
    pub(crate) fn largest_size(&self, ino: Ino) -> u64 {
        let saved = self.versions(ino).iter().map(|version| version.node.inode.size);
        saved.fold(self.getattr(ino).map_or(0, |attr| attr.size), u64::max)
    }

    /// Returns the file's numbers in the snapshots that show this chunk at the index.
    pub(crate) fn numbers_holding(&self, ino: Ino, index: ChunkIndex, chunk: ChunkId) -> Vec<Ino> {
        let saved =
            self.versions(ino).iter().filter(|version| version.node.has_chunk(self.chunk_size, index, chunk));
        let live = self.covering(ino).into_iter().filter(|_| self.chunk_at(ino, index) == Ok(Some(chunk)));
        let spans = saved.flat_map(|version| version.spans.iter().copied()).chain(live);
        spans.flat_map(|span| self.snapshots_in(span)).map(|snapshot| snapshot.number_of(ino)).collect()
    }
}
