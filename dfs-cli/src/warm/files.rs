//! Lists the files that `dfs warm` works on.

use std::collections::BTreeSet;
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
use walkdir::os::unix::MetadataExt as _;

use crate::cache;
use crate::output::{counted, shown, warn};

/// Further failures are only counted.
const FAILURES_SHOWN: usize = 20;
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

/// The paths that have failed. Each is reported once.
#[derive(Debug, Default)]
pub(super) struct Failures(Mutex<BTreeSet<PathBuf>>);

impl Failures {
    pub(super) fn add(&self, path: &Path, error: &dyn Display) {
        let mut paths = self.0.lock();
        if paths.insert(path.to_owned()) && paths.len() <= FAILURES_SHOWN {
            // The quotes reveal a space at the end of a list's line.
            warn(&format!("{}: {error}", shell_word(shown(path).as_ref())));
        }
    }

    pub(super) fn count(&self) -> u64 {
        self.0.lock().len() as u64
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
    Ok(paths
        .iter()
        .cloned()
        .chain(lines.filter(|line| !line.is_empty()).map(|line| OsStr::from_bytes(line).into()))
        .collect())
}

/// Returns a path on the mount, and the regular files under `roots`. A file with several names is listed once.
pub(super) fn list(roots: &[PathBuf], failures: &Failures) -> anyhow::Result<(PathBuf, Vec<Listed>)> {
    ensure!(!roots.is_empty(), "the list has no paths");
    let mount = roots.iter().find(|root| root.exists()).unwrap_or(&roots[0]);
    cache::status(mount)?;
    let device = mount.metadata().with_context(|| shown(mount))?.dev();
    let (progress, mut seen, mut listed) = (Progress::show("listing"), BTreeSet::new(), Vec::new());
    for root in roots {
        for entry in WalkDir::new(root).same_file_system(true) {
            // A symbolic link that was named is followed.
            let stat = |entry: walkdir::DirEntry| {
                Ok((if entry.depth() == 0 { walkdir::metadata(root)? } else { entry.metadata()? }, entry))
            };
            let path = entry
                .as_ref()
                .map_or_else(|error| error.path().unwrap_or(root), |entry| entry.path())
                .to_owned();
            match entry.map_err(cause).and_then(stat) {
                Err(error) => failures.add(&path, &error),
                Ok((metadata, entry)) if metadata.dev() != device => {
                    ensure!(
                        entry.depth() > 0,
                        "{} and {} are on different mounts",
                        shown(mount),
                        shown(root)
                    );
                }
                Ok((metadata, _)) if metadata.is_file() && seen.insert(metadata.ino()) => {
                    listed.push(Listed { path, device, size: metadata.len() });
                    if listed.len().is_multiple_of(PROGRESS_STEP) {
                        progress.say(format!("listing: {}", counted(listed.len() as u64, "file", "files")));
                    }
                }
                Ok(_) => {}
            }
        }
    }
    Ok((mount.clone(), listed))
}

/// Returns the error without the path that the walker adds.
fn cause(error: walkdir::Error) -> std::io::Error {
    error.into_io_error().unwrap_or_else(|| std::io::Error::other("it is a loop"))
}
