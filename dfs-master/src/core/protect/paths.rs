//! Finds the names of many inodes, in the trash too, while searching each directory only once.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::Ino;
use dfs_proto::protect::REPORTED_PATH_MAX;

use crate::core::state::namespace::{Label, Namespace, Trashed};

pub(super) struct Paths<'a> {
    ns: &'a Namespace,
    /// The inodes whose names a search keeps, so that memory does not depend on the size of the directories.
    wanted: BTreeSet<Ino>,
    /// The directories that have a wanted inode, and whether they were searched.
    dirs: BTreeMap<Ino, bool>,
    names: BTreeMap<(Ino, Ino), &'a [u8]>,
    /// The entries of all `dirs`.
    entries: u64,
}

impl<'a> Paths<'a> {
    /// Prepares to find the paths of these directories.
    pub(super) fn new(ns: &'a Namespace, dirs: impl IntoIterator<Item = Ino>) -> Paths<'a> {
        let mut paths =
            Paths { ns, wanted: BTreeSet::new(), dirs: BTreeMap::new(), names: BTreeMap::new(), entries: 0 };
        dirs.into_iter().for_each(|dir| paths.want_path(dir, REPORTED_PATH_MAX / 2));
        paths
    }

    /// Prepares to find the names of a directory and of those above it, for at most `levels`.
    pub(super) fn want_path(&mut self, dir: Ino, levels: usize) {
        let ns = self.ns;
        for at in ns.charged_dirs(dir).take(levels).take_while(|at| *at != Ino::ROOT) {
            if self.wanted.contains(&at) {
                break;
            }
            ns.inode(at).into_iter().for_each(|inode| self.want_name(inode.parent, at));
        }
    }

    pub(super) fn want_name(&mut self, dir: Ino, ino: Ino) {
        self.wanted.insert(ino);
        if !self.ns.is_trashed(ino) && self.dirs.insert(dir, false).is_none() {
            self.entries += self.ns.entry_count(dir).unwrap_or(0);
        }
    }

    /// Returns how many names are wanted, and how many entries the search for them may examine.
    pub(super) fn cost(&self) -> (usize, u64) {
        (self.wanted.len(), self.entries)
    }

    /// Returns the name that a wanted inode has in `dir`, or had when it was removed from there.
    pub(super) fn name_in(&mut self, dir: Ino, ino: Ino) -> Option<&'a [u8]> {
        let ns = self.ns;
        if ns.is_trashed(ino) {
            return match ns.trash().entry_of(ino)? {
                Trashed { parent, label: Label::Name(name), .. } if *parent == dir => Some(name),
                _ => None,
            };
        }
        if self.dirs.insert(dir, true) != Some(true) {
            let wanted = ns.entries(dir, 0).filter(|entry| self.wanted.contains(&entry.ino));
            self.names.extend(wanted.map(|entry| ((dir, entry.ino), entry.name)));
        }
        self.names.get(&(dir, ino)).copied()
    }

    /// Returns a directory's path as reports show it, or an empty one if it is gone. A very long path lacks its start.
    pub(super) fn shown(&mut self, dir: Ino) -> Vec<u8> {
        let (ns, mut names, mut length) = (self.ns, Vec::<&[u8]>::new(), 0);
        for at in ns.charged_dirs(dir) {
            let parent = ns.inode(at).ok().map(|inode| inode.parent);
            let name = parent.and_then(|parent| self.name_in(parent, at)).filter(|_| at != Ino::ROOT);
            length += 1 + name.map_or(0, <[u8]>::len);
            match name {
                _ if at == Ino::ROOT => {}
                _ if length > REPORTED_PATH_MAX => names.push(b"..."),
                Some(name) => {
                    names.push(name);
                    continue;
                }
                None => break,
            }
            names.reverse();
            return [&b"/"[..], &names.join(&b'/')].concat();
        }
        Vec::new()
    }
}
