//! Lists the files that `dfs warm` works on.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use dfs_auth::text::decoded;
use dfs_manage::progress::Progress;
use dfs_proto::words::shell_word;
use parking_lot::Mutex;
use walkdir::WalkDir;

use crate::output::{counted, shown, warn};
use crate::{cache, mounts};

/// Further paths of one kind are only counted.
const PATHS_SHOWN: usize = 20;
/// The files between two updates of the progress line.
const PROGRESS_STEP: usize = 1000;

#[derive(Debug)]
pub(super) struct Listed {
    pub(super) path: PathBuf,
    pub(super) device: u64,
    pub(super) size: u64,
}

impl Listed {
    /// Returns the bytes outside holes. The file's block count is exact only once its chunks can be cached.
    pub(super) fn allocated(&self) -> u64 {
        self.path.metadata().map_or(self.size, |now| self.size.min(now.blocks().saturating_mul(512)))
    }
}

/// Paths that have failed, or were skipped, each with its first reason.
#[derive(Debug, Default)]
pub(super) struct Reported(Mutex<BTreeMap<PathBuf, String>>);

impl Reported {
    pub(super) fn add(&self, path: &Path, reason: &dyn Display) {
        self.0.lock().entry(path.to_owned()).or_insert_with(|| reason.to_string());
    }

    /// Prints the first paths, and returns the number of all.
    pub(super) fn print(self) -> u64 {
        let paths = self.0.into_inner();
        for (path, reason) in paths.iter().take(PATHS_SHOWN) {
            // The quotes reveal a space at the end of a list's line.
            warn(&format!("{}: {reason}", shell_word(shown(path).as_ref())));
        }
        paths.len() as u64
    }
}

/// Returns the paths of the command line, followed by those of the list.
pub(super) fn roots(paths: &[PathBuf], list: Option<&Path>) -> anyhow::Result<Vec<PathBuf>> {
    let mut text = Vec::new();
    match list {
        Some(list) if list == Path::new("-") => _ = decoded(std::io::stdin()).read_to_end(&mut text)?,
        Some(list) => {
            let read = File::open(list).and_then(|file| decoded(file).read_to_end(&mut text));
            read.with_context(|| format!("cannot read {}", shown(list)))?;
        }
        None => {}
    }
    let separator = if text.contains(&0) { 0 } else { b'\n' };
    let lines = text
        .split(|byte| *byte == separator)
        .map(|line| line.strip_suffix(b"\r").filter(|_| separator != 0).unwrap_or(line));
    let listed = lines.filter(|line| !line.is_empty()).map(|line| OsStr::from_bytes(line).into());
    Ok(paths.iter().cloned().chain(listed).collect())
}

/// Returns a path on the mount of `roots`.
pub(super) fn mount(roots: &[PathBuf]) -> anyhow::Result<&Path> {
    let mount = roots.iter().find(|root| root.exists()).or(roots.first()).context("the list has no paths")?;
    cache::status(mount)?;
    Ok(mount)
}

/// Returns the regular files that `roots` lead to, each once. A path is `skipped` only if it leads to no data on dfs.
pub(super) fn list(
    mount: &Path,
    roots: &[PathBuf],
    failures: &Reported,
    skipped: &Reported,
) -> anyhow::Result<Vec<Listed>> {
    let (device, dfs_mounts) = (mount.metadata().with_context(|| shown(mount))?.dev(), mounts::of_dfs()?);
    let (progress, mut seen, mut listed) = (Progress::show("listing"), BTreeSet::new(), Vec::new());
    // If the walker followed links, it would list a directory once for each way to it, and those can be exponentially many.
    let mut tops = VecDeque::from(roots.to_vec());
    while let Some(top) = tops.pop_front() {
        for entry in WalkDir::new(&top).same_file_system(true) {
            let (path, is_named, is_link) = match entry {
                Ok(entry) => (entry.path().to_owned(), entry.depth() == 0, entry.file_type().is_symlink()),
                Err(error) => {
                    let path = error.path().unwrap_or(&top).to_owned();
                    // The cause lacks the path that the walker adds.
                    let cause =
                        error.into_io_error().unwrap_or_else(|| std::io::Error::other("it is a loop"));
                    failures.add(&path, &cause);
                    continue;
                }
            };
            match path.metadata() {
                Err(error) if is_link => {
                    failures.add(&path, &format_args!("cannot follow the link: {error}"))
                }
                Err(error) => failures.add(&path, &error),
                Ok(stat) if stat.dev() != device => {
                    ensure!(!is_named, "{} and {} are on different mounts", shown(mount), shown(&path));
                    if dfs_mounts.iter().any(|other| other.device == stat.dev()) {
                        failures.add(&path, &"it is on another dfs mount; warm it there");
                    } else {
                        skipped.add(&path, &"skipped, because it is not on dfs");
                    }
                }
                Ok(stat) if !seen.insert(stat.ino()) => {}
                Ok(stat) if stat.is_dir() => tops.extend((is_link && !is_named).then_some(path)),
                Ok(stat) if stat.is_file() => {
                    listed.push(Listed { path, device, size: stat.len() });
                    if listed.len().is_multiple_of(PROGRESS_STEP) {
                        progress.say(format!("listing: {}", counted(listed.len() as u64, "file", "files")));
                    }
                }
                Ok(_) => skipped.add(&path, &"skipped, because it is not a regular file"),
            }
        }
    }
    Ok(listed)
}
