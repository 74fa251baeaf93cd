//! Resolves inode numbers inside snapshots. Every read of the namespace gets an inode's parts here, so it works alike on
//! live inodes and on snapshots.

use std::ops::RangeInclusive;
use std::sync::Arc;

use dfs_proto::admin::Goal;
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::SnapshotKind;
use dfs_proto::units::ChunkIndex;

use super::block_counts::FileBlocks;
use super::directory::cookies_of;
use super::history::OldEntry;
use super::node::Node;
use super::snapshots::{Snapshot, Snapshots, is_snapshots_dir, snapshots_dir};
use super::{Inode, NameEntry, Namespace, Xattrs};
use crate::core::state::table::CowTable;

/// Added to a snapshot's id to give its cookie in `.snapshots`. Lower cookies are reserved.
const FIRST_COOKIE: u64 = 128;

/// Where an inode's parts are stored.
enum Source<'a> {
    Live(Ino),
    Saved(&'a Node),
}

impl Namespace {
    #[must_use]
    pub fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    fn source(&self, ino: Ino) -> Option<Source<'_>> {
        if !ino.is_in_snapshot() {
            return Some(Source::Live(ino));
        }
        let (snapshot, live) = (self.snapshots.of_inode(ino)?, ino.live());
        let mut versions = self.versions(live).iter();
        match versions.find(|version| version.spans.iter().any(|span| span.contains(snapshot))) {
            Some(version) => Some(Source::Saved(&version.node)),
            None => {
                self.covering(live).iter().any(|span| span.contains(snapshot)).then_some(Source::Live(live))
            }
        }
    }

    /// Returns an inode whose number is in a snapshot.
    pub(super) fn snapshot_inode(&self, ino: Ino) -> Option<Inode> {
        let live = ino.live();
        if is_snapshots_dir(ino) {
            let (dir, newest) = (self.inodes.get(live)?, self.snapshots.listed(live).last()?);
            let nlink = u32::try_from(self.snapshots.listed(live).count()).ok()? + 2;
            let inode = Inode::new(FileKind::Dir).born(newest.created);
            return Some(Inode { mode: 0o555, nlink, uid: dir.uid, gid: dir.gid, parent: live, ..inode });
        }
        let inode = match self.source(ino)? {
            Source::Live(live) => self.inodes.get(live)?,
            Source::Saved(node) => node.inode,
        };
        let snapshot = self.snapshots.of_inode(ino)?;
        let parent = match snapshot.kind {
            _ if live != snapshot.root => snapshot.number_of(inode.parent),
            // No `.snapshots` lists it, so its live root decides which users can reach it.
            SnapshotKind::Temporary if inode.kind == FileKind::Dir => live,
            SnapshotKind::Temporary => inode.parent,
            _ => snapshots_dir(live),
        };
        // A read changes the live atime without saving a version.
        Some(Inode { parent, atime: inode.mtime, ..inode })
    }

    pub(super) fn list_of(&self, ino: Ino) -> Option<&CowTable<ChunkId>> {
        match self.source(ino)? {
            Source::Live(ino) => self.chunk_lists.get(ino.0),
            Source::Saved(node) => node.list.as_ref(),
        }
    }

    pub(super) fn blocks_of(&self, ino: Ino) -> Option<&FileBlocks> {
        match self.source(ino)? {
            Source::Live(ino) => self.block_counts.of(ino),
            Source::Saved(node) => node.block_counts.as_ref(),
        }
    }

    /// Returns the allocated blocks of a chunk that is known to have holes.
    pub(crate) fn block_count_at(&self, ino: Ino, index: ChunkIndex) -> Option<u32> {
        self.blocks_of(ino)?.get(index)
    }

    pub(super) fn target_of(&self, ino: Ino) -> Option<&Arc<[u8]>> {
        match self.source(ino)? {
            Source::Live(ino) => self.symlinks.get(ino.0),
            Source::Saved(node) => node.target.as_ref(),
        }
    }

    pub(crate) fn xattrs_of(&self, ino: Ino) -> Option<&Xattrs> {
        match self.source(ino)? {
            Source::Live(ino) => self.xattrs.get(ino.0),
            Source::Saved(node) => node.xattrs.as_ref(),
        }
    }

    /// Returns an inode's own goal. A freed file keeps its last one for as long as snapshots have it.
    pub(crate) fn goal_of(&self, ino: Ino) -> Goal {
        let live = ino.live();
        match self.versions(live).last().filter(|_| !self.inodes.contains(live)) {
            Some(version) => version.node.goal,
            None => self.goals.get(live),
        }
    }

    /// Returns a directory's entries from a cookie on.
    pub(crate) fn entries(&self, dir: Ino, from: u64) -> Box<dyn Iterator<Item = NameEntry<'_>> + '_> {
        if is_snapshots_dir(dir) {
            let all = self.snapshots.listed(dir.live()).map(|snapshot| NameEntry {
                cookie: snapshot.id + FIRST_COOKIE,
                ino: snapshot.ino(),
                kind: FileKind::Dir,
                name: &snapshot.name,
            });
            return Box::new(all.filter(move |entry| entry.cookie >= from));
        }
        match self.snapshots.of_inode(dir) {
            Some(snapshot) => Box::new(self.old_entries(snapshot, dir.live(), from..=u64::MAX)),
            None => {
                Box::new(self.directories.get(dir.0).into_iter().flat_map(move |entries| entries.from(from)))
            }
        }
    }

    /// Returns the next cookie that a directory in a snapshot has to examine, with its entry if the snapshot shows one.
    /// Unlike a step of [`Namespace::entries`], it does not pass over any number of newer entries.
    pub(crate) fn next_slot(&self, dir: Ino, from: u64) -> Option<(u64, Option<NameEntry<'_>>)> {
        self.old_slots(self.snapshots.of_inode(dir)?, dir.live(), from..=u64::MAX).next()
    }

    /// Looks a name up in a directory whose number is in a snapshot.
    pub(super) fn snapshot_child(&self, dir: Ino, name: &[u8]) -> Option<NameEntry<'_>> {
        if is_snapshots_dir(dir) {
            return self.entries(dir, 0).find(|entry| entry.name == name);
        }
        let snapshot = self.snapshots.of_inode(dir).filter(|_| self.source(dir).is_some())?;
        self.old_entries(snapshot, dir.live(), cookies_of(name)).find(|entry| entry.name == name)
    }

    pub(super) fn old_entries<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        dir: Ino,
        cookies: RangeInclusive<u64>,
    ) -> impl Iterator<Item = NameEntry<'a>> {
        self.old_slots(snapshot, dir, cookies).filter_map(|(_, entry)| entry)
    }

    /// Merges the live entries with the saved ones that take their place in the snapshot.
    pub(super) fn old_slots<'a>(
        &'a self,
        snapshot: &'a Snapshot,
        dir: Ino,
        cookies: RangeInclusive<u64>,
    ) -> impl Iterator<Item = (u64, Option<NameEntry<'a>>)> {
        let (from, to) = cookies.into_inner();
        let live = self.directories.get(dir.0).into_iter().flat_map(move |entries| entries.from(from));
        let mut live = live.take_while(move |entry| entry.cookie <= to).peekable();
        let past = self.history.pasts.get(dir.0).into_iter();
        let saved = past.flat_map(move |past| past.entries.range((from, 0)..=(to, u64::MAX)));
        let mut saved = saved.filter(|((_, last), _)| *last >= snapshot.id).peekable();
        let merged = std::iter::from_fn(move || {
            let next_live = live.peek().map_or(u64::MAX, |entry| entry.cookie);
            let Some((&(cookie, _), old)) = saved.next_if(|((cookie, _), _)| *cookie <= next_live) else {
                return live.next().map(|entry| (entry.cookie, Some(entry)));
            };
            while saved.next_if(|((later, _), _)| *later == cookie).is_some() {}
            live.next_if(|entry| entry.cookie == cookie);
            let entry =
                |old: &'a OldEntry| NameEntry { cookie, ino: old.ino, kind: old.kind, name: &old.name };
            Some((cookie, old.as_ref().map(entry)))
        });
        merged.map(|(cookie, entry)| {
            let existed = entry.filter(|entry| entry.ino.0 < snapshot.next_ino);
            (cookie, existed.map(|entry| NameEntry { ino: snapshot.number_of(entry.ino), ..entry }))
        })
    }
}
