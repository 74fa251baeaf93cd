//! Rules for SQLite's journals. SQLite applies any journal that it finds beside a database, so a restore must keep a
//! database and its journals together, and must keep every other journal away from it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::Item;
use super::deletion::{PROCESS_GAP, UNKNOWN_GAP, elapsed, run_of};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Cause, Intent};

const SUFFIXES: [&str; 3] = ["-journal", "-wal", "-shm"];

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}

/// Returns the paths that the journals of a database at `path` would have.
#[must_use]
pub fn journals_of(path: &Path) -> [PathBuf; 3] {
    SUFFIXES.map(|suffix| with_suffix(path, suffix))
}

/// Returns the path of the database that a journal at `path` would change.
pub(super) fn database_of(path: &Path) -> Option<&Path> {
    let stem = SUFFIXES.iter().find_map(|suffix| path.as_os_str().as_bytes().strip_suffix(suffix.as_bytes()));
    stem.map(|stem| Path::new(OsStr::from_bytes(stem)))
}

/// Returns a name for an old journal that SQLite ignores.
pub(super) fn harmless_name(journal: &Path) -> PathBuf {
    with_suffix(journal, ".old")
}

/// Returns whether the journal was deleted together with the database, so that it may hold its last commits.
pub(super) fn belongs_to(journal: &Item, database: &Item) -> bool {
    let (is_rollback, journal, database) =
        (journal.path.as_os_str().as_bytes().ends_with(b"-journal"), &journal.entry, &database.entry);
    let gap = elapsed(journal.deleted, database.deleted).max(elapsed(database.deleted, journal.deleted));
    let is_deliberate = match journal.remover {
        Some(remover) if remover.intent == Intent::Unsure => {
            database.remover.map(run_of) == Some(run_of(remover))
        }
        Some(remover) => remover.intent == Intent::Deliberate,
        None => !is_rollback && gap < UNKNOWN_GAP,
    };
    is_deliberate
        && gap < PROCESS_GAP
        && [journal, database]
            .iter()
            .all(|entry| entry.kind == FileKind::File && entry.cause == Cause::Deleted)
        && (journal.parent, journal.deleted_by) == (database.parent, database.deleted_by)
        // Programs can set an mtime to any time.
        && (database.mtime <= journal.deleted || database.mtime > database.deleted)
        && journal.created.is_none_or(|created| created <= database.deleted)
}
