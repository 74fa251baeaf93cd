//! Fetches the differences between two snapshots, and assembles the pages into one tree for each snapshot.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use dfs_proto::ids::Ino;
use dfs_proto::protect::{DiffCursor, DiffEntry, DiffSnapshots, Differences, Naming, Pairing};
use dfs_proto::request::Request;

use crate::output::counted;
use crate::progress::Progress;

#[derive(Debug, Default)]
pub struct Diff {
    /// The removed names.
    pub old: Tree,
    /// The added names and the changed inodes.
    pub new: Tree,
    /// The caller may not list some directories.
    pub is_partial: bool,
    /// The fetch stopped at its limit.
    pub is_truncated: bool,
}

/// Changed entries and the directories above them, depth-first. The root has index 0, unless a snapshot was compared with itself.
#[derive(Debug, Default)]
pub struct Tree {
    pub nodes: Vec<Node>,
    /// The indexes from the root down to the last node.
    open: Vec<usize>,
}

#[derive(Debug)]
pub struct Node {
    pub entry: DiffEntry,
    parent: usize,
    pub children: Vec<usize>,
}

impl Diff {
    /// Compares two snapshots of `dir`, with `call` for each page. Stops soon after `limit` entries.
    pub fn fetch(
        call: impl Fn(&DiffSnapshots) -> anyhow::Result<<DiffSnapshots as Request>::Reply>,
        dir: Ino,
        [old, new]: [u64; 2],
        pairing: Pairing,
        limit: usize,
    ) -> anyhow::Result<Diff> {
        let progress = Progress::show("comparing snapshots");
        let mut request = DiffSnapshots { dir, old, new, pairing, cursor: DiffCursor::default() };
        let (mut diff, mut roots) = (Diff::default(), 0);
        loop {
            let page = call(&request)?;
            diff.is_partial |= page.is_partial;
            for entry in page.entries {
                roots += usize::from(entry.depth == 0);
                let tree = if roots > 1 { &mut diff.new } else { &mut diff.old };
                tree.push(entry).context("the master's reply is invalid")?;
            }
            let count = diff.old.nodes.len() + diff.new.nodes.len();
            match page.next {
                Some(cursor) if count <= limit => request.cursor = cursor,
                next => {
                    diff.is_truncated = next.is_some();
                    diff.old.close_from(1);
                    diff.new.close_from(1);
                    return Ok(diff);
                }
            }
            progress.say(format!("comparing snapshots: {}", counted(count as u64, "entry", "entries")));
        }
    }
}

impl Tree {
    fn push(&mut self, entry: DiffEntry) -> anyhow::Result<()> {
        if entry.is_continuation {
            let last = &mut self.nodes.last_mut().context("it continues no entry")?.entry;
            last.chunks.extend(entry.chunks);
            if let Some((all, more)) = last.differences.as_mut().zip(entry.differences) {
                all.data |= more.data;
            }
            return Ok(());
        }
        let depth = usize::try_from(entry.depth)?;
        ensure!(
            depth <= self.open.len() && (depth == 0) == self.nodes.is_empty(),
            "an entry has no directory"
        );
        let name = &entry.name[..];
        let is_name =
            !matches!(name, b"" | b"." | b"..") && !name.iter().any(|byte| matches!(byte, 0 | b'/'));
        ensure!(depth == 0 || is_name, "an entry's name is not a file name");
        self.close_from(depth);
        let (index, parent) = (self.nodes.len(), self.open.last().copied());
        if let Some(parent) = parent {
            self.nodes[parent].children.push(index);
        }
        self.nodes.push(Node { entry, parent: parent.unwrap_or(0), children: Vec::new() });
        self.open.push(index);
        Ok(())
    }

    /// Leaves the nodes from `depth` down, and drops those that have led to no change.
    fn close_from(&mut self, depth: usize) {
        while self.open.len() > depth {
            let is_last = self.open.pop().is_some_and(|index| index + 1 == self.nodes.len());
            if let Some(node) = self.nodes.pop_if(|node| is_last && !node.is_change()) {
                self.nodes[node.parent].children.pop();
            }
        }
    }

    /// Returns a node's path below the root. That of the root is `.`.
    pub fn path(&self, index: usize) -> PathBuf {
        let upwards = std::iter::successors(Some(index), |at| Some(self.nodes[*at].parent));
        let names = upwards.take_while(|at| *at != 0).map(|at| OsStr::from_bytes(&self.nodes[at].entry.name));
        if index == 0 { ".".into() } else { Vec::from_iter(names).into_iter().rev().collect() }
    }

    /// Returns the entries that are changes themselves, with their indexes.
    pub fn changes(&self) -> impl Iterator<Item = (usize, &DiffEntry)> {
        self.nodes.iter().enumerate().filter(|(_, node)| node.is_change()).map(|(at, node)| (at, &node.entry))
    }

    /// Like [`Tree::changes`], but without the root, and without the changes that a copy of the tree would not show.
    pub fn visible_changes(&self) -> impl Iterator<Item = (usize, &DiffEntry)> {
        let is_visible = |it: &DiffEntry| {
            it.naming != Naming::Kept || it.differences.is_some_and(Differences::is_modified)
        };
        self.changes().filter(move |(at, entry)| *at != 0 && is_visible(entry))
    }
}

impl Node {
    fn is_change(&self) -> bool {
        self.entry.naming != Naming::Kept || self.entry.differences != Some(Differences::default())
    }
}
