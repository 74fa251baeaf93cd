//! Observes a process's activity before it removes a name, so that the trash can tell a deletion from routine work.
//!
//! `rm -r` and its relatives list a directory and then remove its entries. A program that removes its journal, lock or
//! temporary file has written in the directory since it last listed it, or still has a file open there.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Weak};

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Creds, Name};
use dfs_proto::protect::{Intent, OPEN_FILES_MAX, RemoveName, Remover};

use crate::config::{Caller, Process};
use crate::inode::{Descriptor, FileHandle, Phase};
use crate::namespace::Namespace;
use crate::net::Net;

/// The processes, and the pairs of a process and a directory, that are remembered at least.
const PROCESSES_KEPT: usize = 2048;
const DIRS_KEPT: usize = 16_384;

/// A map that keeps the `KEPT` most recently used keys, and at most twice as many.
#[derive(Debug, Default)]
struct Recent<K, V, const KEPT: usize> {
    new: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
}

impl<K: Ord, V: Default, const KEPT: usize> Recent<K, V, KEPT> {
    fn get(&self, key: &K) -> Option<&V> {
        self.new.get(key).or_else(|| self.old.get(key))
    }

    fn touch(&mut self, key: K) -> &mut V {
        let value = self.new.remove(&key).or_else(|| self.old.remove(&key)).unwrap_or_default();
        if self.new.len() >= KEPT {
            self.old = std::mem::take(&mut self.new);
        }
        self.new.entry(key).or_insert(value)
    }
}

/// A process that has written.
#[derive(Debug, Default)]
struct Writer {
    writes: u32,
    /// The files that it last opened for writing, oldest first.
    open: Vec<Weak<Descriptor>>,
}

/// A process's last action in a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Visit {
    #[default]
    None,
    Wrote,
    /// The kernel can serve a listing from its cache, so an open counts as one unless a sync follows.
    Opened {
        after_write: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Removers {
    writers: Recent<u64, Writer, PROCESSES_KEPT>,
    visits: Recent<(u64, Ino), Visit, DIRS_KEPT>,
}

fn still_open(descriptor: &Weak<Descriptor>) -> Option<FileHandle> {
    descriptor.upgrade().map(FileHandle).filter(|file| file.binding().phase != Phase::Released)
}

impl<N: Net> Namespace<N> {
    /// Records that the caller has added a name to `dir`, has opened `file`, or both.
    pub(crate) fn note_writer(&self, caller: Caller, dir: Option<Ino>, file: Option<&FileHandle>) {
        let file = file.filter(|file| file.access().write);
        let is_write = dir.is_some() || file.is_some();
        let Some(Process { id, .. }) = is_write.then(|| self.env.upcalls.process(caller.pid)).flatten()
        else {
            return;
        };
        let mut removers = self.removers.lock();
        if let Some(dir) = dir {
            *removers.visits.touch((id, dir)) = Visit::Wrote;
        }
        let writer = removers.writers.touch(id);
        writer.writes = writer.writes.wrapping_add(1);
        if let Some(file) = file {
            writer.open.retain(|open| open.strong_count() > 0);
            writer.open.drain(..(writer.open.len() + 1).saturating_sub(OPEN_FILES_MAX));
            writer.open.push(Arc::downgrade(&file.0));
        }
    }

    fn note_visit(&self, pid: u32, dir: Ino, change: impl FnOnce(Visit) -> Visit) {
        // A mount that is only read needs no process information.
        if self.removers.lock().writers.new.is_empty() {
            return;
        }
        let Some(Process { id, .. }) = self.env.upcalls.process(pid) else { return };
        let mut removers = self.removers.lock();
        if removers.writers.get(&id).is_some() {
            let visit = removers.visits.touch((id, dir));
            *visit = change(*visit);
        }
    }

    /// Returns the request that removes a name, without the caller's credentials.
    pub(crate) fn removal<const IS_DIR: bool>(
        &self,
        parent: Ino,
        name: &[u8],
        pid: u32,
    ) -> RemoveName<IS_DIR> {
        let (name, creds, remover) = (Name::from(name), Creds::default(), self.env.upcalls.deletion(pid));
        let plain = RemoveName { parent, name, creds, remover, has_listed: false, open: Vec::new() };
        let Some(Process { id, family }) = self.env.upcalls.process(pid) else { return plain };
        let (visit, writes, open) = {
            let removers = self.removers.lock();
            let writer = removers.writers.get(&id);
            let open = writer.filter(|_| !IS_DIR).map(|writer| writer.open.clone()).unwrap_or_default();
            (removers.visits.get(&(id, parent)).copied(), writer.map_or(0, |writer| writer.writes), open)
        };
        // The seed keeps the numbers of different machines apart.
        #[expect(clippy::cast_possible_truncation, reason = "any 32 bits of the hash will do")]
        let number = |value: u64| {
            let mut hasher = DefaultHasher::new();
            (self.env.config.seed, value).hash(&mut hasher);
            hasher.finish() as u32
        };
        let intent = if visit == Some(Visit::Wrote) { Intent::Routine } else { Intent::Deliberate };
        RemoveName {
            remover: Some(Remover { process: number(id), family: number(family), writes, intent }),
            has_listed: matches!(visit, Some(Visit::Opened { .. })),
            open: open.iter().filter_map(still_open).map(|file| file.ino()).collect(),
            ..plain
        }
    }

    pub(crate) fn note_dir_opened(&self, dir: Ino, pid: u32) {
        self.note_visit(pid, dir, |visit| Visit::Opened { after_write: visit == Visit::Wrote });
    }

    pub(crate) fn note_dir_synced(&self, dir: Ino, pid: u32) {
        let undo = |visit| if visit == (Visit::Opened { after_write: true }) { Visit::Wrote } else { visit };
        self.note_visit(pid, dir, undo);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_used_keys_survive_and_the_map_stays_bounded() {
        let mut recent = Recent::<u32, u32, 4>::default();
        *recent.touch(0) = 7;
        for key in 1..100 {
            recent.touch(key);
            assert_eq!(*recent.touch(0), 7);
            assert!(recent.new.len() + recent.old.len() <= 8);
        }
        assert!((97..100).all(|key| recent.get(&key).is_some()) && recent.get(&91).is_none());
    }
}
