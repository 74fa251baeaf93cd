//! Finds the entries of one *deletion*, such as an `rm -rf`, among all that were ever removed below a path.
//!
//! The search starts at the deletion's last entry and goes back in time. It skips [routine](Intent) removals. It adds a
//! *run*, the removals of one process between two of its writes, if the deletion has nothing that was written later and:
//!
//! - the run is by a process of the deletion;
//! - it ran concurrently with one;
//! - it directly precedes a similar process, as in a shell loop; or
//! - the deletion so far has only removed empty directories.
//!
//! A gateway declares its runs: each is one [request](Remover::of_request), and stays whole however long it takes.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use super::journals::database_of;
use super::{Item, Scope};
use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Cause, Intent, Remover, TrashEntry};
use dfs_proto::units::Timespec;

/// The longest pause of a process within one deletion. It covers a failover and a search through a large tree.
pub(super) const PROCESS_GAP: Duration = Duration::from_mins(1);
/// The longest pause between two processes of one deletion.
pub(super) const COMMAND_GAP: Duration = Duration::from_secs(1);
/// The longest pause between requests of different sources, and between removals whose process is unknown.
pub(super) const UNKNOWN_GAP: Duration = Duration::from_secs(3);

/// The entries to restore, and those that programs removed in the course of their work.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) wanted: HashSet<u64>,
    pub(super) routine: HashSet<u64>,
}

/// Returns whether the entry holds the earlier contents of a file, as opposed to a deleted one.
#[must_use]
pub fn is_version(entry: &TrashEntry) -> bool {
    matches!(entry.cause, Cause::Replaced | Cause::Truncated)
}

/// Selects among `items`, which are oldest first. `top` is the entry of the requested path, if it has to be restored.
pub(super) fn select(
    items: &[&Item],
    top: Option<&Item>,
    scope: Scope,
    is_missing: impl Fn(&Item) -> bool,
) -> Selection {
    let ids = |items: &[&Item]| items.iter().map(|item| item.entry.id).collect();
    if scope == Scope::Everything {
        return Selection { wanted: ids(items), ..Selection::default() };
    }
    let is_candidate = |item: &&Item| match top {
        Some(top) if item.entry.id >= top.entry.id => item.entry.id == top.entry.id,
        Some(top) if top.entry.kind != FileKind::Dir => false,
        _ => !is_version(&item.entry),
    };
    let candidates: Vec<&Item> = items.iter().copied().filter(is_candidate).collect();
    let routine = routine_removals(&candidates, top);
    let deliberate: Vec<&Item> =
        candidates.iter().copied().filter(|item| !routine.contains(&item.entry.id)).collect();
    let wanted = match top {
        None if scope == Scope::AllDeletions => ids(&deliberate),
        _ => latest(&deliberate, |item| top.is_some() || is_missing(item)),
    };
    Selection { wanted, routine }
}

/// Returns the latest deletion that has a missing entry, or else the latest of all. Linkers, `git checkout` and `tar` delete
/// files to write them again, which must not hide the deletions before.
fn latest(items: &[&Item], is_missing: impl Fn(&Item) -> bool) -> HashSet<u64> {
    let mut starts = Starts::default();
    for (remover, id) in items.iter().filter_map(|item| Some((item.entry.remover?, item.entry.id))) {
        starts.runs.entry(run_of(remover)).or_insert(id);
        starts.sources.entry(remover.process).or_insert(id);
    }
    let (mut passed, mut last) = (HashSet::<u64>::new(), None);
    for end in (0..items.len()).rev() {
        if passed.contains(&items[end].entry.id) {
            continue;
        }
        let mut deletion = Deletion { start: u64::MAX, request_start: u64::MAX, ..Deletion::default() };
        let mut taken = Vec::<&Item>::new();
        for item in items[..=end].iter().rev().filter(|item| !passed.contains(&item.entry.id)) {
            let is_long_before =
                |first: &TrashEntry| elapsed(item.entry.deleted, first.deleted) >= PROCESS_GAP;
            if item.entry.id < deletion.request_start && deletion.first.is_some_and(is_long_before) {
                break;
            }
            taken.extend(deletion.take(&item.entry, &starts).then_some(*item));
        }
        let ids: HashSet<u64> = taken.iter().map(|item| item.entry.id).collect();
        if taken.iter().any(|item| is_missing(item)) {
            return ids;
        }
        passed.extend(&ids);
        last.get_or_insert(ids);
    }
    last.unwrap_or_default()
}

/// Returns the routine removals, with the contents of such directories and the earlier entries of such names.
fn routine_removals(items: &[&Item], top: Option<&Item>) -> HashSet<u64> {
    let (mut routine, mut dirs) = (HashSet::new(), HashSet::new());
    let (mut names, mut removers) = (HashSet::<(Ino, &Path)>::new(), HashMap::new());
    let paths = LazyCell::new(|| items.iter().map(|item| item.path.as_path()).collect::<HashSet<_>>());
    // A directory is removed after its contents, so this order finds it first.
    for Item { path, entry } in items.iter().rev() {
        let is_routine = match entry.remover {
            _ if top.is_some_and(|top| top.entry.id == entry.id) => false,
            _ if dirs.contains(&entry.parent) || names.contains(&(entry.parent, path.as_path())) => true,
            Some(Remover { intent: Intent::Deliberate, .. }) => false,
            Some(Remover { intent: Intent::Routine, .. }) => true,
            Some(remover) => removers.get(&entry.parent) != Some(&run_of(remover)),
            // Nothing else tells SQLite's last journal from a file that was deleted just after it.
            None => {
                (entry.cause, entry.kind) == (Cause::Deleted, FileKind::File)
                    && path.as_os_str().as_bytes().ends_with(b"-journal")
                    && database_of(path).is_some_and(|database| paths.contains(database))
            }
        };
        if is_routine {
            routine.insert(entry.id);
            names.insert((entry.parent, path));
            dirs.extend((entry.kind == FileKind::Dir).then_some(entry.ino));
        } else if entry.kind == FileKind::Dir {
            removers.extend(entry.remover.map(|remover| (entry.ino, run_of(remover))));
        }
    }
    routine
}

type Run = (u32, u32);

pub(super) fn run_of(remover: Remover) -> Run {
    (remover.process, remover.writes)
}

/// The id of the first entry of every run, and of every source of requests.
#[derive(Default)]
struct Starts {
    runs: HashMap<Run, u64>,
    sources: HashMap<u32, u64>,
}

/// A deletion that grows back in time.
#[derive(Default)]
struct Deletion<'a> {
    /// The earliest entry so far.
    first: Option<&'a TrashEntry>,
    /// The latest time at which one of its inodes was created or written.
    written: Option<Timespec>,
    has_files: bool,
    dirs: HashSet<Ino>,
    /// The directories that a recursive request has removed.
    trees: HashSet<Ino>,
    /// The id of the first entry of any of its processes' runs or its requests' sources.
    start: u64,
    /// The id of the first entry of any of its requests.
    request_start: u64,
    /// Whether each run belongs to it.
    runs: HashMap<Run, bool>,
    /// The time of each process's earliest entry.
    processes: HashMap<u32, Timespec>,
    families: HashSet<u32>,
}

impl<'a> Deletion<'a> {
    /// Adds the next older entry if it belongs to the deletion.
    fn take(&mut self, entry: &'a TrashEntry, starts: &Starts) -> bool {
        let belongs = self.first.is_none_or(|first| self.continues(entry, first));
        if let Some(remover) = entry.remover {
            self.runs.insert(run_of(remover), belongs);
        }
        if !belongs {
            return false;
        }
        // Removals change a directory's mtime, and programs can set a file's to any time.
        let is_written = entry.kind == FileKind::File && entry.mtime <= entry.deleted;
        self.written = self.written.max(entry.created).max(is_written.then_some(entry.mtime));
        self.has_files |= entry.kind == FileKind::File;
        self.dirs.extend((entry.kind == FileKind::Dir).then_some(entry.ino));
        if let Some(remover) = entry.remover {
            self.processes.insert(remover.process, entry.deleted);
            self.families.insert(remover.family);
            self.start = self.start.min(starts.runs[&run_of(remover)]);
            if remover.is_request() {
                self.start = self.start.min(starts.sources[&remover.process]);
                self.request_start = self.request_start.min(starts.runs[&run_of(remover)]);
                let is_tree = entry.kind == FileKind::Dir && remover.is_recursive_request();
                self.trees.extend(is_tree.then_some(entry.ino));
            }
        }
        self.first = Some(entry);
        true
    }

    fn continues(&self, entry: &TrashEntry, first: &TrashEntry) -> bool {
        if (entry.deleted_by, entry.cause) != (first.deleted_by, first.cause) {
            return false;
        }
        let is_within = |gap, later: Timespec| elapsed(entry.deleted, later) < gap;
        let is_after_writes = self.written.is_none_or(|written| written <= entry.deleted);
        let (is_emptied, is_in_removed_dir) = (!self.has_files, self.dirs.contains(&entry.parent));
        let is_same_process = (entry.remover.and_then(|remover| self.processes.get(&remover.process)))
            .is_some_and(|at| is_within(PROCESS_GAP, *at));
        let is_concurrent = entry.remover.is_some() && entry.id > self.start;
        let process_of = |entry: &TrashEntry| entry.remover.filter(|remover| !remover.is_request());
        if let Some(belongs) = entry.remover.and_then(|remover| self.runs.get(&run_of(remover))) {
            return *belongs && (is_same_process || process_of(entry).is_none());
        }
        match process_of(entry) {
            _ if !is_after_writes => false,
            _ if is_same_process => true,
            _ if self.trees.contains(&entry.parent) && entry.id < self.request_start => false,
            None => {
                let may_pause = is_concurrent || (is_emptied && is_in_removed_dir);
                (is_emptied || process_of(first).is_none())
                    && is_within(if may_pause { PROCESS_GAP } else { UNKNOWN_GAP }, first.deleted)
            }
            Some(_) if is_concurrent && is_within(COMMAND_GAP, first.deleted) => true,
            Some(_) if is_emptied => {
                is_within(if is_in_removed_dir { PROCESS_GAP } else { COMMAND_GAP }, first.deleted)
            }
            // A command that removes a directory with its files is complete in itself.
            Some(remover) => {
                self.families.contains(&remover.family)
                    && !is_in_removed_dir
                    && is_within(COMMAND_GAP, first.deleted)
            }
        }
    }
}

/// Returns the time from `earlier` to `later`, or zero if the clock went back.
#[must_use]
pub fn elapsed(earlier: Timespec, later: Timespec) -> Duration {
    let since_1970 =
        |time: Timespec| Duration::new(time.sec.max(0).unsigned_abs(), time.nsec.min(999_999_999));
    since_1970(later).saturating_sub(since_1970(earlier))
}
