//! The model of usage: totals recounted from a copy of the live tree.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::protect::{Limit, Subject};

use super::tree::Tree;

/// Inodes, length and allocated bytes.
pub(super) type Totals = BTreeMap<Subject, [u64; 3]>;

/// The directories that name each inode, once per name and oldest first. Names within one directory are interchangeable:
/// whichever is removed or moved counts as the newest.
#[derive(Clone, Debug, Default)]
pub(super) struct Parents(BTreeMap<Ino, Vec<Ino>>);

pub(super) fn size_of(attr: &Attr) -> [u64; 3] {
    if attr.kind == FileKind::File { [1, attr.size, attr.blocks * 512] } else { [1, 0, 0] }
}

impl Parents {
    /// Follows one record, which adds, moves or removes at most one name of each inode.
    pub(super) fn follow(&mut self, tree: &Tree) {
        let mut now: BTreeMap<Ino, Vec<Ino>> = BTreeMap::new();
        for (dir, item) in tree {
            item.entries.iter().for_each(|(_, ino)| now.entry(*ino).or_default().push(*dir));
        }
        self.0.retain(|ino, _| now.contains_key(ino));
        for (ino, new) in now {
            let old = self.0.entry(ino).or_default();
            let count = |list: &[Ino], dir: &Ino| list.iter().filter(|other| *other == dir).count();
            let lost = old.iter().rposition(|dir| count(old, dir) > count(&new, dir));
            let gained = new.iter().find(|dir| count(&new, dir) > count(old, dir));
            match (lost, gained) {
                (Some(at), Some(dir)) => old[at] = *dir,
                (Some(at), None) => drop(old.remove(at)),
                (None, gained) => old.extend(gained),
            }
        }
    }

    /// Returns the directories whose totals include the inode, nearest first.
    pub(super) fn above(&self, ino: Ino) -> impl Iterator<Item = Ino> {
        std::iter::successors(Some(ino), |ino| self.0.get(ino).map(|dirs| dirs[0])).skip(1)
    }

    pub(super) fn recount(&self, tree: &Tree) -> Totals {
        let mut totals = Totals::new();
        for (ino, item) in tree {
            let owners = [Subject::User(item.attr.uid), Subject::Group(item.attr.gid)];
            for subject in self.above(*ino).map(Subject::Directory).chain(owners) {
                let total = totals.entry(subject).or_default();
                total.iter_mut().zip(size_of(&item.attr)).for_each(|(sum, more)| *sum += more);
            }
        }
        totals
    }
}

/// Returns a quota whose usage has grown and is above its limit.
pub(super) fn exceeded(
    quotas: &BTreeMap<Subject, Limit>,
    before: &Totals,
    after: &Totals,
) -> Option<Subject> {
    let is_exceeded = |(subject, limit): &(&Subject, &Limit)| {
        let [old, new] = [before, after].map(|totals| totals.get(subject).copied().unwrap_or_default());
        let exceeds =
            |at: usize, limit: Option<u64>| new[at] > old[at] && limit.is_some_and(|it| new[at] > it);
        exceeds(0, limit.inodes) || exceeds(2, limit.bytes)
    };
    quotas.iter().find(is_exceeded).map(|(subject, _)| *subject)
}
