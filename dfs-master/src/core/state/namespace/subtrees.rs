//! The subtrees to which exports limit clients.
//!
//! A walk upwards would cost every request the depth of the tree, once per hard link.
//! Instead, each inode in a subtree carries a mark, which it inherits from its directory. A new subtree marks its
//! existing inodes in batches. A dissolved subtree keeps its marks, which then stand for the enclosing one.
//!
//! Invariant (S4): all names of an inode are in one subtree, because renames and links cannot cross a boundary.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::security::{CROSS_EXPORT, Fingerprint};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::Namespace;
use crate::core::state::ops::NsCommand;
use crate::core::state::table::CowTable;

/// Directory entries that one log record marks. The log's meaning depends on it.
const BATCH: usize = 2048;

/// A subtree's number, from 1. The default stands for the whole namespace.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct SubtreeId(pub u32);

impl SubtreeId {
    pub const ALL: SubtreeId = SubtreeId(0);
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subtree {
    pub root: Ino,
    pub parent: SubtreeId,
    pub phase: Phase,
    /// The token for which it was created.
    pub token: Fingerprint,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    Marking,
    /// Marking ended at this time, in seconds since 1970.
    Active(i64),
    /// Marking found that this file also has a name outside.
    Refused(Ino),
    Dissolved,
}

impl Subtree {
    /// Returns whether it has a boundary.
    #[must_use]
    pub fn is_live(&self) -> bool {
        matches!(self.phase, Phase::Marking | Phase::Active(_))
    }
}

/// The progress of the one subtree that is being marked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Marking {
    pub id: SubtreeId,
    pub marked: u64,
    /// Directories that have entries left, each with the cookie of the next one.
    pub directories: Vec<(Ino, u64)>,
    /// Files with several links, and the number of their names that were found, until all are.
    pub links: BTreeMap<Ino, u32>,
}

#[derive(Clone, Debug, Default)]
pub struct Subtrees {
    pub(crate) table: Arc<BTreeMap<SubtreeId, Subtree>>,
    pub(crate) marks: CowTable<SubtreeId>,
    pub(crate) marking: Option<Arc<Marking>>,
}

impl Subtrees {
    #[must_use]
    pub fn get(&self, id: SubtreeId) -> Option<&Subtree> {
        self.table.get(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (SubtreeId, &Subtree)> {
        self.table.iter().map(|(id, subtree)| (*id, subtree))
    }

    #[must_use]
    pub fn marking(&self) -> Option<&Marking> {
        self.marking.as_deref()
    }

    /// Returns the live subtrees that contain the inode, innermost first.
    fn around(&self, ino: Ino) -> impl Iterator<Item = (SubtreeId, &Subtree)> {
        let entry = |id: SubtreeId| Some((id, self.get(id)?));
        let first = self.marks.get(ino.0).and_then(|id| entry(*id));
        let all = std::iter::successors(first, move |(_, subtree)| entry(subtree.parent));
        all.take(self.table.len()).filter(|(_, subtree)| subtree.is_live())
    }

    /// Returns the innermost subtree that contains the inode.
    #[must_use]
    pub fn of(&self, ino: Ino) -> SubtreeId {
        self.around(ino).next().map_or(SubtreeId::ALL, |(id, _)| id)
    }

    #[must_use]
    pub fn contains(&self, id: SubtreeId, ino: Ino) -> bool {
        id == SubtreeId::ALL || self.around(ino).any(|(around, _)| around == id)
    }

    /// Returns the live subtree whose root is `dir`.
    #[must_use]
    pub fn at(&self, dir: Ino) -> Option<(SubtreeId, &Subtree)> {
        self.around(dir).next().filter(|(_, subtree)| subtree.root == dir)
    }

    /// Returns whether the marks of a directory and one of its entries agree. They may differ during a marking.
    pub(crate) fn fits(&self, dir: Ino, entry: Ino) -> bool {
        let enclosing = self.around(entry).find(|(_, subtree)| subtree.root != entry);
        self.marking.is_some() || enclosing.map_or(SubtreeId::ALL, |(id, _)| id) == self.of(dir)
    }

    /// Puts a new inode into the subtree of its directory.
    pub(crate) fn inherit(&mut self, ino: Ino, parent: Ino) {
        let id = self.of(parent);
        if id != SubtreeId::ALL {
            self.marks.insert(ino.0, id);
        }
    }

    pub(crate) fn update(&mut self, id: SubtreeId, change: impl FnOnce(&mut Subtree)) {
        Arc::make_mut(&mut self.table).get_mut(&id).map(change);
    }
}

impl Namespace {
    #[must_use]
    pub fn subtrees(&self) -> &Subtrees {
        &self.subtrees
    }

    /// Returns whether the subtree contains an inode. A snapshot belongs to the subtree of its root.
    #[must_use]
    pub fn is_in_subtree(&self, id: SubtreeId, ino: Ino) -> bool {
        self.subtrees.contains(id, self.snapshots.anchor(ino))
    }

    /// Starts a subtree at `root`, unless there is one or another is being marked.
    pub(crate) fn begin_subtree(&mut self, root: Ino, token: Fingerprint) {
        let is_linked = self.dir(root).is_ok_and(|dir| dir.nlink > 0);
        let subtrees = &mut self.subtrees;
        if !is_linked || root == Ino::ROOT || subtrees.marking.is_some() || subtrees.at(root).is_some() {
            return;
        }
        let id = SubtreeId(subtrees.table.last_key_value().map_or(1, |(last, _)| last.0 + 1));
        let subtree = Subtree { root, parent: subtrees.of(root), phase: Phase::Marking, token };
        Arc::make_mut(&mut subtrees.table).insert(id, subtree);
        subtrees.marks.insert(root.0, id);
        subtrees.marking = Some(Arc::new(Marking { id, directories: vec![(root, 0)], ..Marking::default() }));
    }

    /// Marks the next batch of entries. After the last one, the subtree becomes active or is refused.
    pub(crate) fn mark_subtree(&mut self, now_s: i64) {
        let Some(mut marking) = self.subtrees.marking.take().map(Arc::unwrap_or_clone) else { return };
        let mut budget = BATCH;
        while budget > 0
            && let Some((dir, from)) = marking.directories.pop()
        {
            let entries = self.directories.get(dir.0).into_iter().flat_map(|entries| entries.from(from));
            let mut entries: Vec<_> =
                entries.take(budget + 1).map(|entry| (entry.ino, entry.cookie)).collect();
            if entries.len() > budget {
                marking.directories.extend(entries.pop().map(|(_, next)| (dir, next)));
            }
            budget -= entries.len().max(1);
            entries.into_iter().for_each(|(ino, _)| self.mark_entry(&mut marking, ino));
        }
        if !marking.directories.is_empty() {
            self.subtrees.marking = Some(Arc::new(marking));
            return;
        }
        let has_more = |ino: Ino, found: u32| self.inode(ino).is_ok_and(|inode| inode.nlink > found);
        let outside = marking.links.iter().find(|(ino, found)| has_more(**ino, **found));
        let phase = outside.map_or(Phase::Active(now_s), |(ino, _)| Phase::Refused(*ino));
        self.subtrees.update(marking.id, |subtree| subtree.phase = phase);
    }

    fn mark_entry(&mut self, marking: &mut Marking, ino: Ino) {
        let Ok(inode) = self.inode(ino) else { return };
        marking.marked += 1;
        if let Some((nested, _)) = self.subtrees.at(ino) {
            return self.subtrees.update(nested, |nested| nested.parent = marking.id);
        }
        self.subtrees.marks.insert(ino.0, marking.id);
        if inode.kind == FileKind::Dir {
            marking.directories.push((ino, 0));
        } else if inode.nlink > 1 {
            let found = marking.links.remove(&ino).unwrap_or(0) + 1;
            if found < inode.nlink {
                marking.links.insert(ino, found);
            }
        }
    }

    /// Refuses renames and links across a boundary. Delays those within a subtree that is being marked, and unlinks of
    /// hard links there, because the walk would miss a moved entry or miscount the names.
    pub(crate) fn check_subtrees(&self, command: &NsCommand) -> Result<(), Status> {
        if self.subtrees.table.is_empty() {
            return Ok(());
        }
        let (from, to) = match command {
            NsCommand::Rename(op) | NsCommand::RenameWhiteout(op) => (op.parent, op.new_parent),
            NsCommand::Link(op) | NsCommand::LinkUnnamed(op) => (op.ino, op.parent),
            NsCommand::Publish(op) => (op.ino, op.parent),
            NsCommand::Bind(op) => (op.ino, op.parent),
            NsCommand::Unlink(op) | NsCommand::UnlinkIf(op, _)
                if self.subtrees.marking.is_some() && self.has_links(op.parent, &op.name) =>
            {
                (op.parent, op.parent)
            }
            // No wildcard: a new command that gives an existing inode a name must be checked above.
            NsCommand::Unlink(_)
            | NsCommand::UnlinkIf(..)
            | NsCommand::Rmdir(_)
            | NsCommand::Create(_)
            | NsCommand::CreateUnnamed(_)
            | NsCommand::Stage(_)
            | NsCommand::Mkdir(_)
            | NsCommand::Mknod(_)
            | NsCommand::Symlink(_)
            | NsCommand::Setattr(_)
            | NsCommand::Setxattr(_)
            | NsCommand::Removexattr(_)
            | NsCommand::Truncate(_)
            | NsCommand::TruncateIntent(_)
            | NsCommand::TruncateFinal(_)
            | NsCommand::Trim(_)
            | NsCommand::Commit(_)
            | NsCommand::SetChunk(_)
            | NsCommand::ClearChunk(_)
            | NsCommand::Share(_)
            | NsCommand::FreeInodes(_) => return Ok(()),
        };
        if self.is_being_marked(from) || self.is_being_marked(to) {
            return Err(Status::Recovering);
        }
        let exist = self.inodes.contains(from) && self.inodes.contains(to);
        if exist && self.subtrees.of(from) != self.subtrees.of(to) { Err(CROSS_EXPORT) } else { Ok(()) }
    }

    fn has_links(&self, parent: Ino, name: &[u8]) -> bool {
        self.child(parent, name).is_some_and(|(ino, _)| self.inode(ino).is_ok_and(|inode| inode.nlink > 1))
    }

    fn is_being_marked(&self, ino: Ino) -> bool {
        let root =
            self.subtrees.marking().and_then(|marking| self.subtrees.get(marking.id)).map(|it| it.root);
        root.is_some_and(|root| ino == root || self.ancestors(ino).any(|dir| dir == root))
    }

    /// Returns the directories above an inode, up to the root. For a hard-linked file, they are those of one name.
    pub(crate) fn ancestors(&self, ino: Ino) -> impl Iterator<Item = Ino> + '_ {
        let up = |at: &Ino| self.inode(*at).ok().filter(|_| *at != Ino::ROOT).map(|inode| inode.parent);
        let most = self.directory_count * 2 + self.saved_versions() + 1;
        std::iter::successors(up(&ino), up).take(usize::try_from(most).unwrap_or(usize::MAX))
    }
}
