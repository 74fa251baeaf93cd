//! Counts the data that only snapshots hold: by the snapshots that hold it, and by the place of its file.
//!
//! The counts are derived state. They take the logical size of whole chunks, because the master does not know which blocks
//! the versions of a chunk share on their disks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::protect::Freed;
use dfs_proto::units::{BLOCK_SIZE, ChunkIndex};

use super::history::{Past, Span};
use super::node::Node;
use super::{DEPTH_MAX, Namespace, Snapshot};
use crate::core::state::State;
use crate::core::state::chunks::ChunkSlot;

/// The steps of a walk between two ticks.
const SLICE: u64 = 65_536;
/// About the most steps in one visit of a file.
const VISIT_STEPS: usize = 8192;
/// The steps that stand for the lookups of one inode or one held chunk.
const LOOKUP_STEPS: u64 = 4;
/// The most sets of holders that begin with one snapshot, and the most spans in a set. They bound the work for a dry run, which
/// omits the chunks beyond them. Sets of one span are exempt, because a directory's snapshots are limited already.
const SETS_MAX: usize = 1024;
const SPANS_MAX: usize = 16;

/// The position of a walk over the history: an inode and a chunk index.
pub(crate) type Cursor = (u64, u64);

#[derive(Debug, Default)]
pub(crate) struct HeldSpace {
    /// By the first of the holders, and by all of them in the form of [`Namespace::normalized`].
    by_holders: BTreeMap<u64, BTreeMap<Vec<Span>, Freed>>,
    /// The totals of live files and directories.
    by_place: BTreeMap<Ino, u64>,
}

impl HeldSpace {
    pub(crate) fn at_or_below(&self, ino: Ino) -> u64 {
        self.by_place.get(&ino).copied().unwrap_or(0)
    }

    pub(crate) fn only_in(&self, snapshot: &Snapshot) -> u64 {
        let sets = self.by_holders.get(&snapshot.id);
        sets.and_then(|sets| sets.get(&[span_of(snapshot)][..])).map_or(0, |freed| freed.bytes)
    }

    /// Returns the data that no other snapshots than these hold.
    pub(crate) fn freed_by(&self, ns: &Namespace, ids: &BTreeSet<u64>) -> Freed {
        let removed = ns.normalized(ids.iter().filter_map(|id| ns.snapshots.get(*id)).map(span_of).collect());
        let is_removed = |span: &Span| {
            let after = removed.partition_point(|it| (it.root, it.first) <= (span.root, span.first));
            removed[..after].last().is_some_and(|it| it.root == span.root && it.last >= span.last)
        };
        let sets = ids.iter().filter_map(|id| self.by_holders.get(id)).flatten();
        sets.filter(|(holders, _)| holders.iter().all(is_removed))
            .fold(Freed::default(), |sum, (_, freed)| sum.plus(*freed))
    }

    fn add(&mut self, holders: Vec<Span>, freed: Freed) {
        let Some(first) = holders.first() else { return };
        let sets = self.by_holders.entry(first.first).or_default();
        if let Some(sum) = sets.get_mut(&holders) {
            *sum = sum.plus(freed);
        } else if holders.len() == 1 || (holders.len() <= SPANS_MAX && sets.len() < SETS_MAX) {
            sets.insert(holders, freed);
        }
    }
}

fn span_of(snapshot: &Snapshot) -> Span {
    Span { root: snapshot.root, first: snapshot.id, last: snapshot.id }
}

impl Namespace {
    /// Visits the histories from a position on, until `spent` reaches one slice. Returns where to continue.
    ///
    /// `visit` gets a range of chunk indices, which it may shorten, and returns its steps. A large file takes several visits.
    pub(super) fn walk_history(
        &self,
        from: Cursor,
        spent: &mut u64,
        mut visit: impl FnMut(Ino, &Past, &mut Range<u64>) -> u64,
    ) -> Option<Cursor> {
        for (ino, past) in self.history.pasts.iter_from(from.0) {
            let each = (VISIT_STEPS / past.versions.len().max(1)).max(1);
            let mut first = if ino == from.0 { from.1 } else { 0 };
            while first < u64::MAX {
                if *spent >= SLICE {
                    return Some((ino, first));
                }
                let lists = past.versions.iter().filter_map(|version| version.node.list.as_ref());
                let ends = lists.filter_map(|list| list.iter_from(first).inspect(|_| *spent += 1).nth(each));
                let mut indices = first..ends.map(|(index, _)| index).min().unwrap_or(u64::MAX);
                *spent += 1 + visit(Ino(ino), past, &mut indices);
                first = indices.end;
            }
        }
        None
    }

    /// Returns a version's chunks at these indices, each with its allocated bytes.
    pub(super) fn sized_chunks(
        &self,
        node: &Node,
        indices: &Range<u64>,
    ) -> impl Iterator<Item = (ChunkIndex, ChunkId, u64)> {
        let chunks = node.chunks(self.chunk_size, ChunkIndex(indices.start));
        chunks.take_while(move |(index, _)| index.0 < indices.end).map(move |(index, chunk)| {
            let blocks = node.block_count_at(index).unwrap_or(self.blocks_below(node.inode.size, index));
            (index, chunk, u64::from(blocks) * u64::from(BLOCK_SIZE))
        })
    }

    /// Returns the fewest spans that contain the same snapshots, in order. Each begins and ends with an existing one.
    fn normalized(&self, mut spans: Vec<Span>) -> Vec<Span> {
        spans.sort_unstable();
        let mut joined: Vec<Span> = Vec::new();
        for span in spans {
            let Some(first) = self.snapshots_in(span).next().map(|it| it.id) else { continue };
            let (root, last) =
                (span.root, self.snapshots.newest_until(span.root, span.last).unwrap_or(first));
            match joined.last_mut() {
                Some(kept)
                    if kept.root == root
                        && self.snapshots.newest_until(root, first - 1) <= Some(kept.last) =>
                {
                    kept.last = kept.last.max(last);
                }
                _ => joined.push(Span { root, first, last }),
            }
        }
        joined
    }

    /// Adds to the totals of a file and the directories above it, and returns the steps. A deleted inode stays where its newest
    /// version was.
    fn add_to_places(&self, ino: Ino, bytes: u64, space: &mut HeldSpace) -> u64 {
        let (mut next, mut steps) = (Some(ino), 0);
        // Saved versions of different times can form a cycle.
        while let Some(at) = next.filter(|_| steps <= DEPTH_MAX) {
            let live = self.inodes.get(at).filter(|inode| inode.nlink > 0);
            if live.is_some() {
                *space.by_place.entry(at).or_default() += bytes;
            }
            let inode = live.or_else(|| Some(self.versions(at).last()?.node.inode));
            (next, steps) = (inode.filter(|_| at != Ino::ROOT).map(|inode| inode.parent), steps + 1);
        }
        steps as u64
    }
}

impl State {
    /// Adds a part of the history to `space`, as in [`Namespace::walk_history`].
    pub(crate) fn count_space(&self, from: Cursor, spent: &mut u64, space: &mut HeldSpace) -> Option<Cursor> {
        self.ns.walk_history(from, spent, |ino, past, indices| self.count_file(ino, past, indices, space))
    }

    fn count_file(&self, ino: Ino, past: &Past, indices: &mut Range<u64>, space: &mut HeldSpace) -> u64 {
        let mut saved = BTreeMap::<_, (Vec<Span>, u64)>::new();
        let mut read = LOOKUP_STEPS + past.versions.len() as u64;
        for version in past.versions.iter().filter(|version| self.ns.is_shown(version)) {
            for (index, chunk, bytes) in self.ns.sized_chunks(&version.node, indices) {
                let (spans, size) = saved.entry((index, chunk)).or_default();
                spans.extend(&version.spans);
                (*size, read) = (bytes.max(*size), read + version.spans.len() as u64);
            }
        }
        let (mut total, mut steps, mut previous) = (0, 0, None);
        for ((index, chunk), (mut spans, bytes)) in saved {
            // Chunks with many clones take many steps.
            if previous.replace(index) != Some(index) && steps > VISIT_STEPS as u64 {
                indices.end = index.0;
                break;
            }
            if let Some(in_trash) = self.find_holders(chunk, ChunkSlot { ino, index }, &mut spans, &mut steps)
            {
                let (bytes, trash_bytes) = if in_trash { (0, bytes) } else { (bytes, 0) };
                (total, steps) = (total + bytes, steps + LOOKUP_STEPS * spans.len() as u64);
                space.add(self.ns.normalized(spans), Freed { bytes, trash_bytes });
            }
        }
        read + steps + if total > 0 { self.ns.add_to_places(ino, total, space) } else { 0 }
    }

    /// Adds the snapshots that hold the chunk in other slots than `own`, and returns whether a deleted file uses it too. Returns
    /// `None` if a live file uses it, if it is counted in another slot, or if finding out would take more than a slice.
    fn find_holders(
        &self,
        chunk: ChunkId,
        own: ChunkSlot,
        spans: &mut Vec<Span>,
        steps: &mut u64,
    ) -> Option<bool> {
        let (ns, meta) = (&self.ns, self.chunks.get(chunk)?);
        let (mut in_trash, mut is_after_own) = (false, false);
        *steps += meta.refs() as u64;
        for slot in meta.slots() {
            if ns.chunk_at(slot.ino, slot.index) == Ok(Some(chunk)) {
                if ns.inodes.get(slot.ino)?.nlink > 0 {
                    return None;
                }
                in_trash = true;
            }
            if *steps > SLICE {
                return None;
            }
            is_after_own |= slot == own;
            for version in if slot == own { &[] } else { ns.versions(slot.ino) } {
                *steps += 1;
                if version.node.has_chunk(ns.chunk_size, slot.index, chunk) && ns.is_shown(version) {
                    if !is_after_own {
                        return None;
                    }
                    spans.extend(&version.spans);
                }
            }
        }
        Some(in_trash)
    }
}
