//! The directories of hard-linked inodes: one per name, oldest first. The first one is charged for the inode.
//!
//! Checkpoints before format 7 do not record the order. Until the namespace uses format 7, the order is therefore by
//! inode number, which every master derives alike.
//!
//! Invariant: an inode has a list if and only if it is no directory and has several names. `Inode::parent` of an inode
//! with names is always a directory that has one.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::status::Status;

use super::{Caller, Inode, Namespace, SEARCH};

/// The most hard links of one inode that [`Namespace::chain`] tries.
const LINKS_TRIED: usize = 1024;

impl Namespace {
    /// Returns the directories that name a live inode, once per name.
    pub(crate) fn parents(&self, ino: Ino, inode: &Inode) -> impl Iterator<Item = Ino> + use<'_> {
        let list = self.links.get(ino.0).filter(|_| inode.nlink > 1);
        let sole = (list.is_none() && inode.nlink > 0 && ino != Ino::ROOT).then_some(inode.parent);
        list.into_iter().flat_map(|list| list.iter().copied()).chain(sole)
    }

    pub(crate) fn charged_dir(&self, ino: Ino, inode: &Inode) -> Ino {
        self.parents(ino, inode).next().unwrap_or(inode.parent)
    }

    /// Returns whether the live inode is `root` or has a name below it.
    #[must_use]
    pub fn is_below(&self, root: Ino, ino: Ino) -> bool {
        let reaches = |dir| root == Ino::ROOT || self.charged_dirs(dir).any(|above| above == root);
        ino == root || self.inodes.get(ino).is_some_and(|inode| self.parents(ino, &inode).any(reaches))
    }

    /// Checks that the user may search every directory on some path from `top` down to the inode.
    ///
    /// # Errors
    /// `Stale` if there is no such path, and `Access` if the user may use none.
    pub(crate) fn check_reachable(&self, user: &Caller, top: Ino, ino: Ino) -> Result<(), Status> {
        let inode = self.inode(ino)?;
        if ino == top {
            return Ok(());
        }
        let from = |dir: Ino| {
            let mut result = Ok(());
            for above in std::iter::once(dir).chain(self.ancestors(dir)) {
                result = result.and_then(|()| self.access(above, SEARCH, user));
                if above == top {
                    return Some(result);
                }
            }
            None
        };
        let results = self.dirs_to_try(ino, &inode).filter_map(from);
        results.max_by_key(Result::is_ok).unwrap_or(Err(Status::Stale))
    }

    /// Returns the inodes on a path from `root` down to `ino`, both included. Of several hard links, the oldest counts.
    pub(crate) fn chain(&self, root: Ino, ino: Ino) -> Option<Vec<Ino>> {
        let inode = self.inode(ino).ok().filter(|inode| inode.nlink > 0)?;
        if ino == root {
            return Some(vec![root]);
        }
        let from = |dir: Ino| {
            let mut chain = vec![ino];
            for above in std::iter::once(dir).chain(self.ancestors(dir)) {
                chain.push(above);
                if above == root {
                    chain.reverse();
                    return Some(chain);
                }
            }
            None
        };
        self.dirs_to_try(ino, &inode).find_map(from)
    }

    /// Returns the directories from which to search for a path to the inode. A snapshot records only one.
    fn dirs_to_try(&self, ino: Ino, inode: &Inode) -> impl Iterator<Item = Ino> + use<'_> {
        let live = (!ino.is_in_snapshot()).then(|| self.parents(ino, inode).take(LINKS_TRIED));
        live.into_iter().flatten().chain(ino.is_in_snapshot().then_some(inode.parent))
    }

    /// Counts a new name of a non-directory in `dir`. The caller stores the inode.
    pub(crate) fn add_link(&mut self, ino: Ino, inode: &mut Inode, dir: Ino) {
        if inode.nlink == 1 {
            self.links.insert(ino.0, Arc::new(vec![inode.parent]));
        }
        self.edit_links(ino, |list| list.push(dir));
        (inode.nlink, inode.parent) = (inode.nlink + 1, dir);
    }

    /// Uncounts the newest name of a non-directory in `dir`. The caller stores the inode.
    pub(crate) fn drop_link(&mut self, ino: Ino, inode: &mut Inode, dir: Ino) {
        inode.nlink = inode.nlink.saturating_sub(1);
        self.edit_links(ino, |list| {
            if let Some(at) = list.iter().rposition(|other| *other == dir) {
                list.remove(at);
            }
            if !list.contains(&inode.parent) {
                inode.parent = list.iter().copied().min().unwrap_or(dir);
            }
        });
        if inode.nlink < 2 {
            self.links.remove(ino.0);
        }
    }

    /// Records that the newest name in `from` has moved to `to`.
    pub(crate) fn move_link(&mut self, ino: Ino, from: Ino, to: Ino) {
        self.edit_links(ino, |list| {
            list.iter_mut().rfind(|dir| **dir == from).into_iter().for_each(|dir| *dir = to)
        });
    }

    fn edit_links(&mut self, ino: Ino, edit: impl FnOnce(&mut Vec<Ino>)) {
        let Some(list) = self.links.get_mut(ino.0).map(Arc::make_mut) else { return };
        edit(list);
        if !self.uses_protection {
            list.sort_unstable();
        }
    }

    /// Builds the lists from the directories. Also corrects parents that an earlier release left obsolete.
    pub(super) fn index_links(&mut self) {
        let mut obsolete = std::collections::BTreeMap::new();
        for (dir, entries) in self.directories.iter() {
            for entry in entries.from(0).filter(|entry| entry.kind != FileKind::Dir) {
                let Some(inode) = self.inodes.get(entry.ino) else { continue };
                if inode.nlink < 2 {
                    obsolete.extend((inode.parent.0 != dir).then_some((entry.ino, Ino(dir))));
                } else if let Some(list) = self.links.get_mut(entry.ino.0) {
                    Arc::make_mut(list).push(Ino(dir));
                } else {
                    self.links.insert(entry.ino.0, Arc::new(vec![Ino(dir)]));
                }
            }
        }
        // In a damaged namespace, an inode with one link can have a further name in its parent, which then stays.
        let parents: std::collections::BTreeSet<Ino> =
            obsolete.keys().filter_map(|ino| Some(self.inodes.get(*ino)?.parent)).collect();
        for parent in parents {
            for entry in self.directories.get(parent.0).into_iter().flat_map(|entries| entries.from(0)) {
                if self.inodes.get(entry.ino).is_some_and(|inode| inode.parent == parent) {
                    obsolete.remove(&entry.ino);
                }
            }
        }
        for (ino, list) in self.links.iter() {
            if self.inodes.get(Ino(ino)).is_some_and(|inode| !list.contains(&inode.parent)) {
                obsolete.extend(list.first().map(|dir| (Ino(ino), *dir)));
            }
        }
        obsolete.into_iter().for_each(|(ino, dir)| self.update(ino, |inode| inode.parent = dir));
    }
}
