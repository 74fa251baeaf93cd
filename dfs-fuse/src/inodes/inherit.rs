//! The part of the inode table that passes to a successor. Other inodes are entered when the kernel next asks for them.

use std::collections::HashSet;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Attr, FileKind};

use super::{Inodes, KernelInode};
use crate::saved::{Entry, Record, flag};

impl Inodes {
    /// Updates the inode's record.
    pub(super) fn save(&self, ino: Ino, known: &mut KernelInode) {
        let entry = Entry::Inode { ino, generation: known.generation.into() };
        let saved = self.saved.as_ref().filter(|_| known.unnamed || known.generation != 0);
        let flags = flag::those(&[(flag::UNNAMED, known.unnamed)]);
        known.record = saved.and_then(|saved| saved.add(entry, flags)).map(Box::new);
    }

    /// Restores an inode from its record.
    pub(crate) fn inherit(&self, ino: Ino, generation: u64, record: Record) {
        let mut state = self.state.lock();
        let known = state.held(ino);
        known.generation = known.generation.max(u16::try_from(generation).unwrap_or(0));
        known.unnamed = record.flags().any(flag::UNNAMED);
        known.record = Some(Box::new(record));
    }

    /// Restores a descriptor. See [`Inodes::opened`].
    pub(crate) fn inherit_open(&self, ino: Ino, access: Access, has_crashed: bool) {
        self.state.lock().held(ino).file.inherited(has_crashed);
        self.opened(ino, access);
    }

    /// Returns the attributes that [`Inodes::unlinked_attr`] is likely to need: those of `open_dirs`, of removed directories,
    /// and of FIFOs, sockets and devices.
    pub(crate) fn held_attrs(&self, open_dirs: &HashSet<Ino>) -> Vec<Attr> {
        let state = self.state.lock();
        let all =
            state.known.values().filter_map(|known| Some((known.generation, *known.last_attr.as_deref()?)));
        let is_held = |(generation, attr): &(u16, Attr)| {
            attr.kind != FileKind::Dir || *generation != 0 || open_dirs.contains(&attr.ino)
        };
        all.filter(is_held).map(|(_, attr)| attr).collect()
    }

    /// Restores one of [`Inodes::held_attrs`].
    pub(crate) fn inherit_attr(&self, attr: &Attr) {
        self.state.lock().held(attr.ino).last_attr = Some(Box::new(*attr));
    }
}
