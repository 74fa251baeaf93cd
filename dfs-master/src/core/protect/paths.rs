//! Finds the paths of many inodes, in the trash too, while searching each directory only once.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::words::path_in_words;

use crate::core::Core;
use crate::core::state::namespace::{Label, Namespace, Trashed};

/// Paths have no trailing slash, so that of the root is empty.
pub(super) struct Paths<'a> {
    ns: &'a Namespace,
    /// Files whose names are needed. Those of directories are always kept.
    files: BTreeSet<Ino>,
    searched: BTreeSet<Ino>,
    names: BTreeMap<(Ino, Ino), &'a [u8]>,
    dirs: BTreeMap<Ino, Option<Vec<u8>>>,
}

impl<'a> Paths<'a> {
    pub(super) fn new(ns: &'a Namespace, files: BTreeSet<Ino>) -> Paths<'a> {
        let dirs = BTreeMap::from([(Ino::ROOT, Some(Vec::new()))]);
        Paths { ns, files, searched: BTreeSet::new(), names: BTreeMap::new(), dirs }
    }

    /// Returns the name that an inode has in `dir`, or had when it was removed from there.
    fn name_in(&mut self, dir: Ino, ino: Ino) -> Option<&'a [u8]> {
        let ns = self.ns;
        if ns.is_trashed(ino) {
            return match ns.trash().entry_of(ino)? {
                Trashed { parent, label: Label::Name(name), .. } if *parent == dir => Some(name),
                _ => None,
            };
        }
        if self.searched.insert(dir) {
            let wanted =
                ns.entries(dir, 0).filter(|it| it.kind == FileKind::Dir || self.files.contains(&it.ino));
            self.names.extend(wanted.map(|entry| ((dir, entry.ino), entry.name)));
        }
        self.names.get(&(dir, ino)).copied()
    }

    /// Returns a directory's path, or `None` if it or one above is gone.
    pub(super) fn of_dir(&mut self, dir: Ino) -> Option<&[u8]> {
        if !self.dirs.contains_key(&dir) {
            let path = self.find(dir);
            self.dirs.insert(dir, path);
        }
        self.dirs.get(&dir)?.as_deref()
    }

    fn find(&mut self, dir: Ino) -> Option<Vec<u8>> {
        let (ns, mut names) = (self.ns, Vec::new());
        for at in ns.charged_dirs(dir) {
            if let Some(known) = self.dirs.get(&at) {
                let below = names.iter().rev().flat_map(|name: &&[u8]| b"/".iter().chain(*name));
                return Some(known.as_ref()?.iter().chain(below).copied().collect());
            }
            names.push(self.name_in(ns.inode(at).ok()?.parent, at)?);
        }
        None
    }

    pub(super) fn of_entry(&mut self, entry: &Trashed) -> Option<Vec<u8>> {
        let name = match &entry.label {
            Label::Name(name) => name.to_vec(),
            // The file may have moved to another directory since.
            Label::VersionOf(file) => self
                .name_in(entry.parent, *file)
                .map_or_else(|| format!("inode-{file}").into_bytes(), <[u8]>::to_vec),
        };
        Some([self.of_dir(entry.parent)?, b"/", &name].concat())
    }

    /// Returns a directory's path as reports show it, or an empty one if it is gone.
    pub(super) fn shown(&mut self, dir: Ino) -> Vec<u8> {
        if dir == Ino::ROOT { b"/".to_vec() } else { self.of_dir(dir).unwrap_or_default().to_vec() }
    }
}

impl Core {
    /// Returns an inode's path for an event.
    pub(crate) fn path_label(&self, ino: Ino) -> String {
        self.state.ns.path_of(ino).map_or(format!("inode {ino}"), |path| path_in_words(&path))
    }
}
