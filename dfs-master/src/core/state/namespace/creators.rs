//! The users that snapshots and schedules are charged to, and the resources that those snapshots hold. Root's are not
//! listed, and neither are those from before format 8.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::units::ChunkIndex;

use super::footprint::{INODE_BYTES, ROW_BYTES, xattr_bytes};
use super::history::Past;
use super::node::Node;
use super::{Authority, Cursor, Guarded, Namespace};
use crate::core::state::table::set_entry;

/// The snapshots that a user may have until an administrator sets another limit.
pub const USER_SNAPSHOTS_DEFAULT: u32 = 256;

#[derive(Clone, Debug, Default)]
pub(crate) struct Creators {
    /// By root and id.
    pub(crate) snapshots: Arc<BTreeMap<(Ino, u64), u32>>,
    pub(crate) schedules: Arc<BTreeMap<Ino, u32>>,
    pub(crate) limit: Option<u32>,
    /// Of the snapshots, only those of administrators are listed.
    pub(crate) authorities: Arc<BTreeMap<Guarded, Authority>>,
}

/// Sets or, for root, removes an entry. Copies the map only if it changes.
pub(crate) fn assign<K: Ord + Clone>(map: &mut Arc<BTreeMap<K, u32>>, key: K, uid: u32) {
    set_entry(map, key, (uid != 0).then_some(uid));
}

/// The resources that only snapshots hold, and live files do not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Held {
    /// File data.
    pub(crate) bytes: u64,
    /// The last chunks of files that have grown since, which are not in `bytes`.
    pub(crate) appended: u64,
    /// The master's memory, estimated.
    pub(crate) metadata: u64,
}

impl Held {
    pub(crate) fn plus(self, other: Held) -> Held {
        Held {
            bytes: self.bytes + other.bytes,
            appended: self.appended + other.appended,
            metadata: self.metadata + other.metadata,
        }
    }
}

/// By user and the snapshots' root.
pub(crate) type Holdings = BTreeMap<(u32, Ino), Held>;

impl Namespace {
    #[must_use]
    pub fn user_snapshot_limit(&self) -> u32 {
        self.creators.limit.unwrap_or(USER_SNAPSHOTS_DEFAULT)
    }

    /// Returns the data that counts against a user's limit. The chunks of grown files may also have been overwritten, so they are
    /// free only up to one full chunk for each snapshot that the user may have.
    pub(crate) fn charged_bytes(&self, held: Held) -> u64 {
        let free = u64::from(self.user_snapshot_limit()) * u64::from(self.chunk_size.bytes());
        held.bytes + held.appended.saturating_sub(free)
    }

    /// Adds the holdings of users' snapshots for a part of the history, as in [`Namespace::walk_history`].
    pub(crate) fn count_holdings(
        &self,
        from: Cursor,
        spent: &mut u64,
        holdings: &mut Holdings,
    ) -> Option<Cursor> {
        if self.creators.snapshots.is_empty() {
            return None;
        }
        self.walk_history(from, spent, |ino, past, indices| self.count_past(ino, past, indices, holdings))
    }

    /// Returns the steps that it took.
    fn count_past(&self, ino: Ino, past: &Past, indices: &Range<u64>, holdings: &mut Holdings) -> u64 {
        // The trash gives way to new data, so a file in it counts as gone.
        let live = self.node(ino).ok().filter(|node| node.inode.nlink > 0);
        let (mut newer, mut steps, mut all_users) = (live.as_ref(), 0, BTreeMap::new());
        for version in past.versions.iter().rev().filter(|version| self.is_shown(version)) {
            let spans = version.spans.iter();
            let creators =
                spans.flat_map(|it| self.creators.snapshots.range((it.root, it.first)..=(it.root, it.last)));
            // A version that several of a user's snapshots show counts once.
            let users: BTreeMap<u32, Ino> =
                creators.inspect(|_| steps += 1).map(|((root, _), uid)| (*uid, *root)).collect();
            if !users.is_empty() {
                let held = self.held_beyond(&version.node, newer, indices);
                users.iter().for_each(|(uid, root)| add(holdings, (*uid, *root), held));
                all_users.extend(users);
            }
            (newer, steps) = (Some(&version.node), steps + 1);
        }
        if indices.start == 0 {
            let entries = Held { metadata: past.entries.len() as u64 * 2 * ROW_BYTES, ..Held::default() };
            all_users.into_iter().for_each(|key| add(holdings, key, entries));
        }
        steps
    }

    /// Returns the resources of a version that the next newer one does not share.
    fn held_beyond(&self, node: &Node, newer: Option<&Node>, indices: &Range<u64>) -> Held {
        let mut held = Held::default();
        if indices.start == 0 {
            // Equal attributes count too: a checkpoint stores them for each version.
            held.metadata = INODE_BYTES + xattr_bytes(node.xattrs.as_ref());
            held.metadata += if node.inode.kind == FileKind::Symlink { node.inode.size } else { 0 };
        }
        for (index, chunk, bytes) in self.sized_chunks(node, indices) {
            if !newer.is_some_and(|newer| newer.has_chunk(self.chunk_size, index, chunk)) {
                let is_appended = newer.is_some_and(|newer| self.extends(newer, node, index));
                let (bytes, appended) = if is_appended { (0, bytes) } else { (bytes, 0) };
                held = held.plus(Held { bytes, appended, metadata: ROW_BYTES });
            }
        }
        held
    }

    /// Returns whether the file has grown from an end inside this chunk, without a truncation.
    ///
    /// The master does not see writes, so it cannot tell whether the chunk was also overwritten.
    fn extends(&self, newer: &Node, older: &Node, index: ChunkIndex) -> bool {
        newer.inode.size > older.inode.size
            && newer.inode.size_epoch == older.inode.size_epoch
            && self.chunk_size.locate(older.inode.size).0 == index
            && newer.chunks(self.chunk_size, index).next().is_some_and(|(at, _)| at == index)
    }
}

fn add(holdings: &mut Holdings, key: (u32, Ino), held: Held) {
    let total = holdings.entry(key).or_default();
    *total = total.plus(held);
}
