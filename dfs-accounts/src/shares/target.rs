//! Finds the item that a link shares now.
//!
//! A link to a folder stays with its inode. A link to a file also has a [`Place`], and passes to a file that replaces the
//! shared one there. It must not pass to an unrelated file that takes the name later. The evidence of a vacancy is:
//! - a vacancy that an earlier call has recorded;
//! - the trash, which tells a replacement from a deletion, and has the time of both;
//! - the ctime of the shared file, if it has another name now;
//! - the ctime of the directory, while the name is vacant.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use dfs_client::fs::common::to_system_time;
use dfs_client::fs::{self, Filesystem, Metadata};
use dfs_manage::restore::plan::is_version;
use dfs_proto::ids::Ino;
use dfs_proto::meta::Name;
use dfs_proto::protect::{Cause, ListTrash, TrashEntry};
use serde::{Deserialize, Serialize};

use super::Error;
use crate::clock;
use crate::tools::Tools;

/// How long a name may be vacant during a replacement. Editors, git and tar remove a file before they write the new one.
const VACANCY_MAX: Duration = Duration::from_secs(3);
/// The most pages of the owner's trash that are searched for a file that is gone. A visitor can start that search.
const TRASH_PAGES_MAX: usize = 16;

/// The current item of a link.
#[derive(Clone, Debug)]
pub struct Target {
    /// In the owner's root.
    pub path: PathBuf,
    pub ino: u64,
    /// The shared directory, or the one that holds the shared file.
    pub dir: u64,
}

/// Where a shared file was last seen. The directory is an inode, so it may be moved.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Place {
    ino: u64,
    dir: u64,
    name: Vec<u8>,
    /// The file's ctime when it was first seen here. Older trash entries concern earlier files.
    since: SystemTime,
    /// The time at which the file had left this name, at the latest.
    vacated: Option<SystemTime>,
    /// The file has no name, and a search of the trash has found no replacement under another one.
    is_lost: bool,
}

/// Maps the errors of an item that the owner cannot reach to `None`.
fn if_reachable<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::EACCES | libc::ESTALE) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

pub(super) async fn find_folder(fs: &Filesystem, ino: u64) -> fs::Result<Option<Target>> {
    Ok(if_reachable(fs.path_of(ino).await)?.map(|path| Target { path, ino, dir: ino }))
}

/// Returns the place of a file, wherever it is.
pub(super) async fn find_file(fs: &Filesystem, ino: u64) -> fs::Result<Option<(Place, PathBuf)>> {
    let Some(path) = if_reachable(fs.path_of(ino).await)? else { return Ok(None) };
    Ok(Place::at(fs, &path).await?.filter(|place| place.ino == ino).map(|place| (place, path)))
}

/// Returns whether a file took a name in time to replace the one that left it at `vacated`. The time of its arrival is not
/// recorded, but lies between its birth and `latest`.
fn is_successor(vacated: SystemTime, born: Option<SystemTime>, latest: SystemTime) -> bool {
    let is_soon = |time: SystemTime, after| time.duration_since(after).unwrap_or_default() <= VACANCY_MAX;
    is_soon(latest, vacated) || born.is_some_and(|born| is_soon(born, vacated) && is_soon(vacated, born))
}

impl Place {
    /// Returns the place of the regular file at `path`. Does not follow a final symlink.
    pub(super) async fn at(fs: &Filesystem, path: &Path) -> fs::Result<Option<Place>> {
        let Some((dir, name)) = path.parent().zip(path.file_name()) else { return Ok(None) };
        let Some(dir) = if_reachable(fs.metadata(dir).await)? else { return Ok(None) };
        let file = if_reachable(fs.symlink_metadata(path).await)?.filter(Metadata::is_file);
        Ok(file.map(|file| Place::of(&file, dir.ino(), name.as_bytes())))
    }

    fn of(file: &Metadata, dir: u64, name: &[u8]) -> Place {
        Place {
            ino: file.ino(),
            dir,
            name: name.to_vec(),
            since: file.changed(),
            vacated: None,
            is_lost: false,
        }
    }

    pub(super) fn target(&self, path: PathBuf) -> Target {
        Target { path, ino: self.ino, dir: self.dir }
    }

    pub(super) fn is_of(&self, target: &Target) -> bool {
        (self.ino, self.dir) == (target.ino, target.dir)
            && target.path.file_name().is_some_and(|name| name.as_bytes() == self.name)
    }

    /// Returns whether both have the same file or the same name.
    pub(super) fn overlaps(&self, other: &Place) -> bool {
        self.ino == other.ino || (self.dir, &self.name) == (other.dir, &other.name)
    }

    /// Returns the state after the file was moved or deleted on purpose. No other file is its successor then.
    pub(super) fn abandoned(&self) -> Place {
        Place { vacated: Some(SystemTime::UNIX_EPOCH), is_lost: true, ..self.clone() }
    }

    /// Returns the place to record, and the file to serve.
    pub(super) async fn follow(
        &self,
        fs: &Filesystem,
        tools: &Tools,
    ) -> Result<(Place, Option<Target>), Error> {
        let (place, target) = self.step(fs, tools).await?;
        if target.is_some() || place.is_lost {
            return Ok((place, target));
        }
        match self.replacement_elsewhere(fs, tools).await? {
            Some(elsewhere) => elsewhere.step(fs, tools).await,
            None => Ok((Place { is_lost: true, ..place }, None)),
        }
    }

    /// Prefers a successor at this name to the file itself under another name.
    async fn step(&self, fs: &Filesystem, tools: &Tools) -> Result<(Place, Option<Target>), Error> {
        let Some(dir) = if_reachable(fs.path_of(self.dir).await)? else {
            let moved = find_file(fs, self.ino).await?;
            return Ok(
                moved.map_or((self.clone(), None), |(place, path)| (place.clone(), Some(place.target(path))))
            );
        };
        let path = dir.join(OsStr::from_bytes(&self.name));
        let occupant = if_reachable(fs.symlink_metadata(&path).await)?.filter(Metadata::is_file);
        if occupant.as_ref().is_some_and(|file| file.ino() == self.ino) {
            return Ok((Place { vacated: None, is_lost: false, ..self.clone() }, Some(self.target(path))));
        }
        let moved = find_file(fs, self.ino).await?;
        let mut evidence = vec![self.vacated, moved.as_ref().map(|(place, _)| place.since)];
        if self.vacated.is_none() {
            evidence.push(self.vacancy_in_trash(tools).await?);
            if occupant.is_none() {
                evidence.push(if_reachable(fs.metadata(&dir).await)?.map(|dir| dir.changed()));
            }
        }
        let vacated = evidence.into_iter().flatten().min();
        // A later change of the moved file also advances its ctime, so a file that was here long before it proves nothing.
        let is_ctime =
            self.vacated.is_none() && moved.as_ref().is_some_and(|(place, _)| vacated == Some(place.since));
        let succeeds = |file: &Metadata| {
            vacated.is_none_or(|at| {
                let is_earlier =
                    is_ctime && at.duration_since(file.changed()).is_ok_and(|gap| gap > VACANCY_MAX);
                !is_earlier && is_successor(at, Some(file.created()), file.changed())
            })
        };
        if let Some(file) = occupant.filter(succeeds) {
            let place = Place::of(&file, self.dir, &self.name);
            return Ok((place.clone(), Some(place.target(path))));
        }
        let Some((place, path)) = moved else { return Ok((Place { vacated, ..self.clone() }, None)) };
        // Until then, the new name may be an editor's backup.
        let is_final =
            vacated.is_some_and(|at| clock::now().duration_since(at).is_ok_and(|age| age > VACANCY_MAX));
        let target = Some(place.target(path));
        Ok((if is_final { place } else { Place { vacated, is_lost: false, ..self.clone() } }, target))
    }

    /// Returns the place at which the file was replaced after a rename that no call has recorded.
    async fn replacement_elsewhere(&self, fs: &Filesystem, tools: &Tools) -> Result<Option<Place>, Error> {
        let (root, mut next) = (Ino(fs.metadata("/").await?.ino()), Some(0));
        for _ in 0..TRASH_PAGES_MAX {
            let Some(from) = next else { break };
            let page = tools.call(None, &ListTrash { dir: root, rest: Vec::new(), from }).await?;
            for entry in page.entries.iter().filter(|it| (it.ino.0, it.cause) == (self.ino, Cause::Replaced))
            {
                let name = entry.path.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec();
                let (dir, since) = (entry.parent.0, to_system_time(entry.deleted));
                if (dir, &name) != (self.dir, &self.name) {
                    return Ok(Some(Place { ino: self.ino, dir, name, since, vacated: None, is_lost: true }));
                }
            }
            next = page.next;
        }
        Ok(None)
    }

    /// Returns the time of the first deletion at this name that no later trash entry succeeds in time.
    async fn vacancy_in_trash(&self, tools: &Tools) -> Result<Option<SystemTime>, Error> {
        let (mut next, mut vacated) = (Some(0), None);
        let is_relevant = |entry: &&TrashEntry| {
            entry.path.is_empty()
                && entry.cause != Cause::Truncated
                && to_system_time(entry.deleted) > self.since
        };
        while let Some(from) = next {
            // As root, because the files may belong to other users.
            let request = ListTrash { dir: Ino(self.dir), rest: vec![Name::from(&self.name[..])], from };
            let page = tools.call(None, &request).await?;
            for entry in page.entries.iter().filter(is_relevant) {
                let (born, left) = (entry.created.map(to_system_time), to_system_time(entry.deleted));
                if vacated.is_some_and(|vacated| !is_successor(vacated, born, left)) {
                    return Ok(vacated);
                }
                vacated = (!is_version(entry)).then_some(left);
            }
            next = page.next;
        }
        Ok(vacated)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successor_arrives_within_the_vacancy() {
        let vacated = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        let (beyond, much_later) = (VACANCY_MAX + Duration::from_nanos(1), vacated + 100 * VACANCY_MAX);
        assert!(is_successor(vacated, None, vacated + VACANCY_MAX));
        assert!(!is_successor(vacated, None, vacated + beyond));
        assert!(is_successor(vacated, Some(vacated + VACANCY_MAX), much_later));
        assert!(!is_successor(vacated, Some(vacated + beyond), much_later));
        assert!(is_successor(vacated, Some(vacated - VACANCY_MAX), much_later));
        assert!(!is_successor(vacated, Some(vacated - beyond), much_later));
    }
}
