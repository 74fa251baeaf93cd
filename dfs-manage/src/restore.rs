//! Executes the plan of a trash restore in batches. The caller does the I/O.

pub mod plan;

use std::collections::HashMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::restore::plan::Step;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, Name};
use dfs_proto::protect::{TRASH_BATCH, Undelete};
use dfs_proto::status::Status;

/// Returns a path's last component.
pub fn name_of(path: &Path) -> Name {
    Name::from(path.file_name().unwrap_or_default().as_bytes())
}

/// The caller's next task.
#[derive(Debug)]
pub enum Action<'a> {
    MakeDir {
        model: &'a Path,
        at: &'a Path,
    },
    /// Send these entries, and pass their results to [`Restore::record`].
    Send(Vec<Undelete>),
}

#[derive(Debug, Default)]
pub struct Restore<'a> {
    /// The steps that have not begun.
    pub steps: &'a [Step<'a>],
    pub restored: u64,
    /// The failures by destination. The contents of a directory that failed are not listed.
    pub skipped: Vec<(PathBuf, Status)>,
    /// The inodes of the destination directories; `None` if one is unavailable.
    dirs: HashMap<&'a Path, Option<Ino>>,
    /// The destinations of the current batch.
    sent: Vec<&'a Path>,
}

impl<'a> Restore<'a> {
    pub fn new(steps: &'a [Step<'a>]) -> Restore<'a> {
        Restore { steps, ..Restore::default() }
    }

    /// Returns `None` at the end. `lookup` returns the inode of a directory that does not come from the trash.
    pub fn next_action(&mut self, lookup: impl Fn(&Path) -> Option<Ino>) -> Option<Action<'a>> {
        let mut batch = Vec::new();
        while let Some((step, rest)) = self.steps.split_first() {
            // A new directory's parent may be in the batch.
            if batch.len() == TRASH_BATCH || (matches!(step, Step::MakeDir { .. }) && !batch.is_empty()) {
                break;
            }
            self.steps = rest;
            let (entry, to, parent) = match step {
                Step::MakeDir { model, at } => return Some(Action::MakeDir { model, at }),
                Step::RestoreInPlace { item } => (&item.entry, &item.path, Some(item.entry.parent)),
                Step::Restore { item, to } => {
                    let parent = to.parent().and_then(|dir| self.inode_of(dir, &lookup));
                    if item.entry.kind == FileKind::Dir {
                        self.dirs.insert(to, parent.map(|_| item.entry.ino));
                    }
                    (&item.entry, to, parent)
                }
            };
            if let Some(parent) = parent {
                batch.push(Undelete { id: entry.id, ino: entry.ino, parent, name: name_of(to) });
                self.sent.push(to);
            }
        }
        (!batch.is_empty()).then_some(Action::Send(batch))
    }

    fn inode_of(&mut self, dir: &'a Path, lookup: impl Fn(&Path) -> Option<Ino>) -> Option<Ino> {
        *self.dirs.entry(dir).or_insert_with(|| {
            let ino = lookup(dir);
            self.skipped.extend(ino.is_none().then(|| (dir.to_owned(), Status::Access)));
            ino
        })
    }

    /// Records the master's result for each entry of the last batch.
    pub fn record(&mut self, results: Vec<Status>) {
        for (path, status) in self.sent.drain(..).zip(results) {
            if status == Status::Ok {
                self.restored += 1;
                continue;
            }
            self.dirs.entry(path).and_modify(|dir| *dir = None);
            if path.parent().and_then(|dir| self.dirs.get(dir)) != Some(&None) {
                self.skipped.push((path.to_owned(), status));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::restore::plan::Item;
    use dfs_proto::protect::{Cause, TrashEntry};
    use dfs_proto::units::Timespec;

    use super::*;

    fn item(id: u64, path: &str, kind: FileKind) -> Item {
        let entry = TrashEntry {
            id,
            path: path.as_bytes().to_vec().into(),
            ino: Ino(100 + id),
            parent: Ino::ROOT,
            kind,
            mode: 0o755,
            uid: 0,
            gid: 0,
            size: 0,
            mtime: Timespec::default(),
            deleted: Timespec::default(),
            deleted_by: 0,
            cause: Cause::Deleted,
            expires_in_s: 1,
            created: None,
            remover: None,
            is_abbreviated: false,
            client: None,
        };
        Item { path: path.into(), entry }
    }

    /// Restores a directory with `files` files, and returns the batch sizes, the restored count and the failures.
    fn restore(files: usize, dir_status: Status) -> (Vec<usize>, u64, Vec<(PathBuf, Status)>) {
        let mut items = vec![item(0, "/d", FileKind::Dir)];
        items.extend((1..=files as u64).map(|id| item(id, &format!("/d/{id}"), FileKind::File)));
        let steps: Vec<_> = items.iter().map(|item| Step::Restore { item, to: item.path.clone() }).collect();
        let (mut restore, mut batches) = (Restore::new(&steps), Vec::new());
        while let Some(Action::Send(batch)) = restore.next_action(|_| Some(Ino::ROOT)) {
            batches.push(batch.len());
            assert!(
                batch.iter().all(|entry| entry.parent == if entry.id == 0 { Ino::ROOT } else { Ino(100) })
            );
            restore.record(vec![dir_status; batch.len()]);
        }
        (batches, restore.restored, restore.skipped)
    }

    #[test]
    fn batches_are_split_at_the_limit() {
        let limit = TRASH_BATCH as u64;
        assert_eq!(restore(TRASH_BATCH - 1, Status::Ok), (vec![TRASH_BATCH], limit, Vec::new()));
        assert_eq!(restore(TRASH_BATCH, Status::Ok), (vec![TRASH_BATCH, 1], limit + 1, Vec::new()));
    }

    #[test]
    fn failed_directory_is_reported_once_and_its_remaining_files_are_not_sent() {
        let failures = vec![(PathBuf::from("/d"), Status::Exists)];
        assert_eq!(restore(TRASH_BATCH, Status::Exists), (vec![TRASH_BATCH], 0, failures));
    }
}
