//! Builds back-references: the path, size and goal that replicas store in their headers. They are sent with a
//! new chunk's location and at finalization, and are used only to rebuild a lost master.
//!
//! Directories are indexed by name, so recently seen names are cached by inode. Each cached name is checked
//! against its directory before use, so a rename cannot make one wrong.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::note::{FileNote, NOTE_PATH_MAX, NotedGoals};
use dfs_proto::protect::SNAPSHOTS_DIR;

use super::Replication;
use crate::core::state::State;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::namespace::{Label, Namespace, Trashed, snapshots_dir};
use crate::core::state::ops::NsCommand;

/// Slots for directory names, and as many for file names. They cover the files written in the half minute before
/// finalization needs their names, and take about 6 MiB.
const NAMES_MAX: u64 = 1 << 16;
/// Most directory entries searched for an uncached name. This takes 10 us, as long as applying a create.
const SCAN_MAX: usize = 256;

/// A direct-mapped cache of names by inode. A new name overwrites its slot, so no eviction is needed.
#[derive(Clone, Debug, Default)]
struct NameCache(BTreeMap<u64, (Ino, Box<[u8]>)>);

impl NameCache {
    fn cache_name(&mut self, ino: Ino, name: &[u8]) {
        self.0.insert(ino.0 % NAMES_MAX, (ino, name.into()));
    }

    fn get(&self, ino: Ino) -> Option<&[u8]> {
        let (found, name) = self.0.get(&(ino.0 % NAMES_MAX))?;
        (*found == ino).then_some(name)
    }
}

/// The name caches from which paths are built.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backrefs {
    dirs: NameCache,
    files: NameCache,
}

impl Backrefs {
    pub(super) fn cache_name(&mut self, kind: FileKind, ino: Ino, name: &[u8]) {
        match kind {
            FileKind::Dir => self.dirs.cache_name(ino, name),
            FileKind::File => self.files.cache_name(ino, name),
            _ => {}
        }
    }

    /// Returns an inode's name in `dir`, if it is cached or among the first `scan` entries.
    fn name_of(
        &mut self,
        ns: &Namespace,
        (ino, kind): (Ino, FileKind),
        dir: Ino,
        scan: usize,
    ) -> Option<Box<[u8]>> {
        let known = if kind == FileKind::Dir { self.dirs.get(ino) } else { self.files.get(ino) };
        if let Some(name) = known.filter(|name| ns.child(dir, name).is_some_and(|(found, _)| found == ino)) {
            return Some(name.into());
        }
        let found = ns.entries(dir, 0).take(scan).find(|entry| entry.ino == ino)?;
        self.cache_name(kind, ino, found.name);
        Some(found.name.into())
    }

    /// Returns the path from the root. If an ancestor's name is not found quickly or the path is too long, returns only
    /// its tail, without a leading `/`.
    fn path_of(&mut self, ns: &Namespace, ino: Ino) -> Vec<u8> {
        let mut parts: Vec<Box<[u8]>> = Vec::new();
        let (mut at, mut len) = (ino, 0);
        while at != Ino::ROOT && len <= NOTE_PATH_MAX {
            // No search can find a staged or deleted inode.
            let Some(inode) = ns.inode(at).ok().filter(|inode| inode.nlink > 0) else { break };
            let Some(name) = self.name_of(ns, (at, inode.kind), inode.parent, SCAN_MAX) else { break };
            len += name.len() + 1;
            parts.push(name);
            at = inode.parent;
        }
        let mut path = Vec::with_capacity(len);
        for part in parts.iter().rev() {
            if at == Ino::ROOT || !path.is_empty() {
                path.push(b'/');
            }
            path.extend_from_slice(part);
        }
        path
    }
}

impl Replication {
    /// Returns the path for display. `/...` replaces ancestors that are not found quickly. A file without a name is marked
    /// as such, and has its former path while it is in the trash.
    pub(crate) fn display_path(&mut self, state: &State, ino: Ino) -> Vec<u8> {
        let ns = &state.ns;
        let path = match ns.trash().entry_of(ino) {
            _ if ns.inode(ino).is_ok_and(|inode| inode.nlink > 0) => self.backrefs.path_of(ns, ino),
            Some(Trashed { parent, label: Label::Name(name), .. }) => {
                let dir = self.backrefs.path_of(ns, *parent);
                let slash: &[u8] = if dir.is_empty() && *parent != Ino::ROOT { b"" } else { b"/" };
                [&dir[..], slash, &name[..], b" (deleted)"].concat()
            }
            _ => format!("inode {ino} (deleted or unnamed)").into_bytes(),
        };
        if path.starts_with(b"/") { path } else { [b"/.../", &path[..]].concat() }
    }

    /// Returns the name of an inode in a directory. Searches the whole directory unless the name is cached.
    pub(crate) fn name_in(&mut self, state: &State, dir: Ino, ino: Ino) -> Option<Name> {
        if ino == snapshots_dir(dir) {
            return Some(Name::from(SNAPSHOTS_DIR));
        }
        let kind = state.ns.inode(ino).ok()?.kind;
        let name = self.backrefs.name_of(&state.ns, (ino, kind), dir, usize::MAX)?;
        Some(Name::from(&name[..]))
    }

    /// Returns the file's current back-reference.
    pub(crate) fn backref_of(&mut self, state: &State, ino: Ino) -> Option<FileNote> {
        let attr = state.ns.getattr(ino).ok()?;
        let path = self.backrefs.path_of(&state.ns, ino);
        let note = FileNote::new(&path, attr.size, attr.size_epoch, state.ns.chunk_size());
        let goal = |ino: Ino| state.ns.goals.get(ino);
        let dir = state.ns.inode(ino).ok()?.parent;
        Some(FileNote { goals: NotedGoals { file: goal(ino), dir: goal(dir) }, ..note })
    }

    /// Caches the name that an applied record gave to an inode, if any.
    pub(crate) fn learn_name(&mut self, state: &State, command: &Command, result: &CommandResult) {
        let (ino, name): (Ino, &Name) = match (command, result) {
            (Command::Create { create, .. }, CommandResult::Created(attr)) => (attr.ino, &create.name),
            (Command::Ns(NsCommand::Mkdir(op)), CommandResult::Attr(attr)) => (attr.ino, &op.name),
            (Command::Ns(NsCommand::Mknod(op)), CommandResult::Attr(attr)) => (attr.ino, &op.name),
            (Command::Publish { publish, .. }, CommandResult::Renamed(_)) => (publish.ino, &publish.name),
            (Command::Ns(NsCommand::LinkUnnamed(link)), CommandResult::Attr(attr)) => (attr.ino, &link.name),
            (
                Command::Ns(NsCommand::Rename(op) | NsCommand::RenameWhiteout(op)),
                CommandResult::Renamed(renamed),
            ) => (renamed.ino, &op.new_name),
            _ => return,
        };
        if let Ok(inode) = state.ns.inode(ino) {
            self.backrefs.cache_name(inode.kind, ino, name);
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::units::{ChunkSize, Timespec};

    use super::*;
    use crate::core::state::namespace::{Caller, RootSpec};
    use crate::core::state::ops::{self, NsOutcome};

    const NOW: Timespec = Timespec { sec: 1, nsec: 0 };

    fn root() -> Caller {
        Caller { uid: 0, gid: 0, groups: None }
    }

    fn make(ns: &mut Namespace, parent: Ino, name: &str, dir: bool) -> Ino {
        let (name, by) = (Name::from(name.as_bytes().to_vec()), root());
        let command = if dir {
            NsCommand::Mkdir(ops::Mkdir { parent, name, mode: 0o755.into(), now: NOW, by })
        } else {
            NsCommand::Create(ops::Create { parent, name, mode: 0o644.into(), now: NOW, by })
        };
        match ns.apply(&command) {
            Ok(NsOutcome::Attr(attr)) => attr.ino,
            other => panic!("{other:?}"),
        }
    }

    fn tree() -> Namespace {
        Namespace::new(ChunkSize::DEFAULT, RootSpec { uid: 0, gid: 0, mode: 0o755, now: NOW })
    }

    #[test]
    fn path_is_found_without_cache_and_after_rename() {
        let mut ns = tree();
        let dir = make(&mut ns, Ino::ROOT, "dir", true);
        let file = make(&mut ns, dir, "file", false);
        let mut backrefs = Backrefs::default();
        assert_eq!(backrefs.path_of(&ns, file), b"/dir/file");
        let rename = ops::Rename {
            parent: Ino::ROOT,
            name: Name::from(b"dir".to_vec()),
            new_parent: Ino::ROOT,
            new_name: Name::from(b"moved".to_vec()),
            mode: dfs_proto::meta::RenameMode::Replace,
            now: NOW,
            by: root(),
        };
        ns.apply(&NsCommand::Rename(rename)).unwrap();
        assert_eq!(backrefs.path_of(&ns, file), b"/moved/file", "the stale cached name is ignored");
    }

    #[test]
    fn unresolved_ancestor_yields_path_tail() {
        let mut ns = tree();
        let mut dirs = Vec::new();
        for n in 0..2000 {
            dirs.push(make(&mut ns, Ino::ROOT, &format!("d{n}"), true));
        }
        let files: Vec<Ino> = dirs.iter().map(|dir| make(&mut ns, *dir, "f", false)).collect();
        let mut backrefs = Backrefs::default();
        let ends = files.iter().filter(|file| backrefs.path_of(&ns, **file) == b"f").count();
        assert!(ends > 1000, "{ends}");
        for (n, dir) in dirs.iter().enumerate() {
            backrefs.cache_name(FileKind::Dir, *dir, format!("d{n}").as_bytes());
        }
        assert_eq!(backrefs.path_of(&ns, files[1999]), b"/d1999/f");
    }

    #[test]
    fn unlinked_file_has_no_path() {
        let mut ns = tree();
        let file = make(&mut ns, Ino::ROOT, "file", false);
        let mut backrefs = Backrefs::default();
        backrefs.cache_name(FileKind::File, file, b"file");
        let name = Name::from(b"file".to_vec());
        ns.apply(&NsCommand::Unlink(ops::Unlink { parent: Ino::ROOT, name, now: NOW, by: root() })).unwrap();
        assert_eq!(backrefs.path_of(&ns, file), b"");
    }
}
