//! Decides which trash entries a restore uses, and where they go. It does no I/O.
//!
//! - By default, only the entries of one deletion are used. Each name gets its newest entry among them.
//! - A deleted directory brings the entries that were in it, and not those of an older directory with its name.
//! - An existing directory is merged into. Any other existing name is skipped.
//! - A database brings the journals that were deleted with it, and gets no others.
//! - Missing directories above the requested path are restored without their other contents.

mod deletion;
mod journals;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use self::deletion::{Selection, select};
pub use self::deletion::{elapsed, is_version};
pub use self::journals::journals_of;
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::TrashEntry;

/// A trash entry with its absolute path, as the caller sees it.
#[derive(Clone, Debug)]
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
    pub scope: Scope,
}

/// Which entries below the requested path are restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    LatestDeletion,
    /// In an existing directory, all deletions. A deleted directory still returns as it was.
    AllDeletions,
    /// Also routine removals and replaced files. A journal that could damage a database gets another name.
    Everything,
}

/// Why a name that has an entry is not restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeftOut {
    /// A program removed it in the course of its work, or it is the journal of a database that exists.
    Routine,
    OtherDeletion,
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
    /// Restores an entry with an abbreviated path into the directory that it was in.
    RestoreInPlace {
        item: &'a Item,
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
    pub left_out: Vec<(&'a Item, LeftOut)>,
    /// The destinations of old journals that get another name.
    pub renamed: Vec<PathBuf>,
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
    selection: Selection,
    deleted_dirs: HashMap<Ino, &'a Item>,
    /// The deleted directories whose contents have a destination.
    used_dirs: HashSet<Ino>,
    destinations: HashMap<PathBuf, Option<Directory>>,
    plan: Plan<'a>,
}

/// Plans a restore. `items` are oldest first, and must include the entries of the missing directories above the requested path,
/// and those of its [journals](journals_of).
pub fn plan<'a>(items: &'a [Item], request: &Request, probe: impl Fn(&Path) -> Found) -> Plan<'a> {
    let dirs = items.iter().filter(|item| item.entry.kind == FileKind::Dir);
    let deleted_dirs = dirs.map(|item| (item.entry.ino, item)).collect();
    let below: Vec<&Item> = items.iter().filter(|item| item.path.starts_with(request.path)).collect();
    let is_named = request.id.is_some() || probe(request.path) != Found::Directory;
    let is_top = |item: &&Item| item.path == request.path && request.id.is_none_or(|id| id == item.entry.id);
    let top = below.iter().copied().rfind(is_top).filter(|_| is_named);
    let selection = select(&below, top, request.scope, |item| {
        request.to.is_some() || probe(&item.path) == Found::Nothing
    });
    let mut planner = Planner {
        request,
        probe,
        selection,
        deleted_dirs,
        used_dirs: HashSet::new(),
        destinations: HashMap::new(),
        plan: Plan::default(),
    };
    // Paths sort by component, so a directory precedes its contents.
    let mut by_path = BTreeMap::<&Path, Vec<&Item>>::new();
    for item in below.iter().filter(|item| !item.entry.is_abbreviated) {
        by_path.entry(&item.path).or_default().push(item);
    }
    let has_contents = top.is_none_or(|top| top.entry.kind == FileKind::Dir);
    for (path, versions) in by_path {
        match top {
            Some(top) if path == request.path => planner.restore(top),
            _ if has_contents => planner.restore_newest(&versions),
            _ => {}
        }
    }
    let is_file_planned = !has_contents && !planner.plan.steps.is_empty() && planner.plan.skipped.is_empty();
    if let Some(top) = top.filter(|_| is_file_planned) {
        planner.restore_journals(items, top);
    }
    // A directory is removed after its contents, so this order finds it first.
    for item in below.iter().rev().filter(|item| item.entry.is_abbreviated && has_contents) {
        planner.restore_in_place(item);
    }
    planner.plan
}

impl<'a, P: Fn(&Path) -> Found> Planner<'a, '_, P> {
    fn is_wanted(&self, Item { path, entry }: &Item) -> bool {
        let has_directory = path == self.request.path
            || self.used_dirs.contains(&entry.parent)
            || (self.request.id.is_none() && !self.deleted_dirs.contains_key(&entry.parent));
        has_directory && self.selection.wanted.contains(&entry.id)
    }

    /// Restores the newest wanted entry of one name, or records why there is none.
    fn restore_newest(&mut self, versions: &[&'a Item]) {
        match versions.iter().rfind(|item| self.is_wanted(item)) {
            Some(item) if !self.is_foreign_journal(item) => self.restore(item),
            Some(item) if self.request.scope == Scope::Everything => {
                let to = journals::harmless_name(&self.destination(&item.path));
                if self.place(item, to.clone()) {
                    self.plan.renamed.push(to);
                }
            }
            Some(item) => self.plan.left_out.push((item, LeftOut::Routine)),
            None if let Some(item) = versions.iter().rfind(|it| !is_version(&it.entry)) => {
                self.leave_out(item)
            }
            None => {}
        }
    }

    fn leave_out(&mut self, item: &'a Item) {
        let Selection { wanted, routine } = &self.selection;
        // A wanted entry is here because its directory was skipped, which is reported already.
        if !wanted.contains(&item.entry.id) && item.path != self.request.path {
            let why =
                if routine.contains(&item.entry.id) { LeftOut::Routine } else { LeftOut::OtherDeletion };
            self.plan.left_out.push((item, why));
        }
    }

    /// Returns whether the entry would become the journal of a database that it was not deleted with.
    fn is_foreign_journal(&self, item: &Item) -> bool {
        let to = self.destination(&item.path);
        let Some(database) = journals::database_of(&to).filter(|_| item.entry.kind == FileKind::File) else {
            return false;
        };
        // The entries of one deletion belong together.
        let planned = self.planned_at(database).filter(|_| self.request.scope != Scope::LatestDeletion);
        (self.probe)(database) == Found::Other
            || planned.is_some_and(|it| it.entry.kind == FileKind::File && !journals::belongs_to(item, it))
    }

    /// Returns the entry that is planned for `path`, which must be a prefix of the name that is being planned.
    fn planned_at(&self, path: &Path) -> Option<&'a Item> {
        let planned = self.plan.steps.iter().rev().filter_map(|step| match step {
            Step::Restore { item, to } => Some((*item, to)),
            Step::RestoreInPlace { .. } | Step::MakeDir { .. } => None,
        });
        planned
            .take_while(|(_, to)| to.as_os_str().as_bytes().starts_with(path.as_os_str().as_bytes()))
            .find_map(|(item, to)| (to == path).then_some(item))
    }

    fn restore_journals(&mut self, items: &'a [Item], database: &Item) {
        let destinations = journals_of(&self.destination(&database.path));
        for (path, to) in journals_of(&database.path).into_iter().zip(destinations) {
            let is_own_journal = |item: &&Item| item.path == path && journals::belongs_to(item, database);
            if let Some(item) = items.iter().rfind(is_own_journal) {
                self.place(item, to);
            }
        }
    }

    fn restore(&mut self, item: &'a Item) {
        if self.place(item, self.destination(&item.path)) && item.entry.kind == FileKind::Dir {
            self.used_dirs.insert(item.entry.ino);
        }
    }

    fn restore_in_place(&mut self, item: &'a Item) {
        let may_stay = self.used_dirs.contains(&item.entry.parent) || self.request.to.is_none();
        if self.is_wanted(item) && may_stay {
            self.used_dirs.extend((item.entry.kind == FileKind::Dir).then_some(item.entry.ino));
            self.plan.steps.push(Step::RestoreInPlace { item });
        } else if self.is_wanted(item) {
            self.plan.skipped.push((item.path.clone(), Obstacle::NoDirectory));
        } else if !is_version(&item.entry) {
            self.leave_out(item);
        }
    }

    /// Plans one entry. Returns false if it is skipped.
    fn place(&mut self, item: &'a Item, to: PathBuf) -> bool {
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
