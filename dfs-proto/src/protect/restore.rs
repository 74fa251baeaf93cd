//! Decides which trash entries a restore uses, and where they go. It does no I/O.
//!
//! - Each name gets its newest entry.
//! - A deleted directory brings the entries that were in it, and not those of an older directory with its name.
//! - An existing directory is merged into. Any other existing name is skipped.
//! - Missing directories above the requested path are restored without their other contents.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use super::TrashEntry;
use crate::ids::Ino;
use crate::meta::FileKind;

/// A trash entry with its absolute path, as the caller sees it.
#[derive(Debug)]
pub struct Item {
    pub path: PathBuf,
    pub entry: TrashEntry,
}

#[derive(Debug)]
pub struct Request<'a> {
    pub path: &'a Path,
    /// The entry to use for `path`, instead of the newest.
    pub id: Option<u64>,
    /// A new name for `path`.
    pub to: Option<&'a Path>,
    /// An existing directory at or above the destination.
    pub existing: &'a Path,
}

/// The present state of a path.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    Nothing,
    Directory,
    Other,
}

#[derive(Debug)]
pub enum Step<'a> {
    Restore {
        item: &'a Item,
        to: PathBuf,
    },
    /// Stands in for a directory that is not in the caller's trash. Used only with [`Request::to`].
    MakeDir {
        model: PathBuf,
        at: PathBuf,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    Exists,
    /// Its directory is neither in place nor in the caller's trash.
    NoDirectory,
}

#[derive(Debug, Default)]
pub struct Plan<'a> {
    /// A directory precedes its contents.
    pub steps: Vec<Step<'a>>,
    /// By destination.
    pub skipped: Vec<(PathBuf, Obstacle)>,
}

/// How a destination directory is provided.
#[derive(Clone, Copy)]
enum Directory {
    Existing,
    Planned,
}

struct Planner<'a, 'r, P> {
    request: &'r Request<'r>,
    probe: P,
    deleted_dirs: HashMap<Ino, &'a Item>,
    destinations: HashMap<PathBuf, Option<Directory>>,
    plan: Plan<'a>,
}

/// Plans a restore. `items` must include the entries of the missing directories above the requested path.
pub fn plan<'a>(items: &'a [Item], request: &Request, probe: impl Fn(&Path) -> Found) -> Plan<'a> {
    let dirs = items.iter().filter(|item| item.entry.kind == FileKind::Dir);
    let deleted_dirs = dirs.map(|item| (item.entry.ino, item)).collect();
    let mut planner =
        Planner { request, probe, deleted_dirs, destinations: HashMap::new(), plan: Plan::default() };
    // Paths sort by component, so a directory precedes its contents.
    let mut by_path = BTreeMap::<&Path, Vec<&Item>>::new();
    for item in items.iter().filter(|item| item.path.starts_with(request.path)) {
        by_path.entry(&item.path).or_default().push(item);
    }
    let mut used_dirs = HashSet::new();
    for (path, versions) in by_path {
        let is_wanted = |item: &&Item| {
            if path == request.path {
                return request.id.is_none_or(|id| id == item.entry.id);
            }
            let parent = item.entry.parent;
            used_dirs.contains(&parent)
                || (request.id.is_none() && !planner.deleted_dirs.contains_key(&parent))
        };
        let Some(newest) = versions.into_iter().filter(is_wanted).max_by_key(|item| item.entry.id) else {
            continue;
        };
        if planner.place(newest) && newest.entry.kind == FileKind::Dir {
            used_dirs.insert(newest.entry.ino);
        }
    }
    planner.plan
}

impl<'a, P: Fn(&Path) -> Found> Planner<'a, '_, P> {
    /// Plans one entry. Returns false if it is skipped.
    fn place(&mut self, item: &'a Item) -> bool {
        let to = self.destination(&item.path);
        let is_dir = item.entry.kind == FileKind::Dir;
        match self.find(&item.path, &to, Some(item.entry.parent)) {
            Some(Found::Nothing) => {
                if is_dir {
                    self.destinations.insert(to.clone(), Some(Directory::Planned));
                }
                self.plan.steps.push(Step::Restore { item, to });
                true
            }
            Some(Found::Directory) if is_dir => true,
            found => {
                self.plan.skipped.push((to, found.map_or(Obstacle::NoDirectory, |_| Obstacle::Exists)));
                false
            }
        }
    }

    fn destination(&self, source: &Path) -> PathBuf {
        let Some((to, below)) = self.request.to.zip(source.strip_prefix(self.request.path).ok()) else {
            return source.to_owned();
        };
        to.iter().chain(below).collect()
    }

    /// Provides the directory of `to`, and returns the state of `to`. Returns `None` if there can be no such directory.
    fn find(&mut self, source: &Path, to: &Path, parent: Option<Ino>) -> Option<Found> {
        match self.provide(source.parent()?, to.parent()?, parent)? {
            Directory::Existing => Some((self.probe)(to)),
            Directory::Planned => Some(Found::Nothing),
        }
    }

    /// Provides the directory `to` for the contents of `source`, whose inode may be known.
    fn provide(&mut self, source: &Path, to: &Path, ino: Option<Ino>) -> Option<Directory> {
        if let Some(known) = self.destinations.get(to) {
            return *known;
        }
        if self.request.existing.starts_with(to) {
            return Some(Directory::Existing);
        }
        let deleted = ino.and_then(|ino| self.deleted_dirs.get(&ino)).copied();
        let found = self.find(source, to, deleted.map(|item| item.entry.parent));
        let step = match (found, deleted) {
            (Some(Found::Nothing), Some(item)) => Some(Step::Restore { item, to: to.to_owned() }),
            (Some(Found::Nothing), None) if self.request.to.is_some() => {
                Some(Step::MakeDir { model: source.to_owned(), at: to.to_owned() })
            }
            _ => None,
        };
        let existing = (found == Some(Found::Directory)).then_some(Directory::Existing);
        let directory = step.as_ref().map(|_| Directory::Planned).or(existing);
        self.plan.steps.extend(step);
        self.destinations.insert(to.to_owned(), directory);
        directory
    }
}
