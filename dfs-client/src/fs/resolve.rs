//! Resolves paths as path_resolution(7) describes, within the root of a [`View`].
//!
//! `..` returns to the directory that the walk came from. It never asks the master for a parent, so a concurrent rename
//! cannot lead it above the root.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind};
use dfs_proto::units::NAME_MAX;

use super::filesystem::Filesystem;
use super::view::View;
use crate::{Error, Result};

/// Linux's limit on the length of a path, including its terminating NUL.
const PATH_MAX: usize = 4096;
/// Linux's limit on the symlinks that one resolution follows.
const SYMLINKS_MAX: u32 = 40;

/// A path that is resolved up to its last component.
#[derive(Debug)]
pub(super) struct Entry {
    /// The directory that holds a [`Last::Name`]. Otherwise, the directory that the path names.
    pub(super) dir: Ino,
    pub(super) last: Last,
    pub(super) trailing_slash: bool,
}

/// The last component of a path.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Last {
    Name(Vec<u8>),
    Dot,
    DotDot,
    /// The path consists of slashes.
    Root,
}

impl Filesystem {
    /// Returns a handle on which each of the first `components` directories of a path confines the rest of that path, as
    /// `RESOLVE_BENEATH` of openat2(2) does. A `..` that would leave one, and an absolute symlink in one, fail with `EACCES`.
    ///
    /// With 1, `/a/link` can reach only what is below `/a`. `/a` itself may be a symlink.
    #[must_use]
    pub fn beneath(&self, components: usize) -> Filesystem {
        Filesystem::new(View { confining: components.max(self.view.confining), ..self.view.clone() })
    }

    /// Returns a handle for one walk along a tree, in which a call's cost does not grow with its depth.
    ///
    /// The handle keeps the directories of its latest path open, as a caller of openat(2) does. A path that begins in the same
    /// way uses them again, even if they were renamed or their permissions changed meanwhile. Drop it after the walk.
    #[must_use]
    pub fn walking(&self) -> Filesystem {
        let mut fs = self.clone();
        fs.view.trail.get_or_insert_with(Arc::default);
        fs
    }
}

/// The latest resolution of a [walking](Filesystem::walking) handle.
#[derive(Debug, Default)]
pub(super) struct Trail {
    path: Vec<u8>,
    dirs: Vec<Ino>,
    marks: Vec<Mark>,
}

/// The state of a [`Walk`] before one component of its path.
#[derive(Clone, Copy, Debug, Default)]
struct Mark {
    /// Where the component starts in the path.
    offset: usize,
    /// The number of components before it.
    passed: usize,
    depth: usize,
    floor: usize,
    symlinks: u32,
}

/// The state of one resolution.
pub(super) struct Walk<'a> {
    view: &'a View,
    /// The directories from below the root down to the current one.
    dirs: Vec<Ino>,
    /// How many of those the walk must not leave.
    floor: usize,
    symlinks: u32,
    /// The states whose directories are still in `dirs`. Empty unless the view has a trail.
    marks: Vec<Mark>,
}

impl<'a> Walk<'a> {
    /// Resolves all but the last component of `path`. The walk can continue with [`Walk::follow`].
    pub(super) async fn start(view: &'a View, path: &Path) -> Result<(Walk<'a>, Entry)> {
        let mut walk = Walk::new(view);
        let entry = walk.enter(path).await?;
        Ok((walk, entry))
    }

    pub(super) fn new(view: &'a View) -> Walk<'a> {
        Walk { view, dirs: Vec::new(), floor: 0, symlinks: 0, marks: Vec::new() }
    }

    /// Like [`Walk::start`]. After a failure, [`Walk::dir`] is the last directory that was reached.
    pub(super) async fn enter(&mut self, path: &Path) -> Result<Entry> {
        let path = path.as_os_str().as_bytes();
        if path.contains(&0) {
            return Err(Error::Invalid);
        }
        if path.len() >= PATH_MAX {
            return Err(Error::NameTooLong);
        }
        if path.is_empty() {
            return Err(Error::NotFound);
        }
        let Some(trail) = &self.view.trail else {
            return self.descend(path, Mark::default(), self.view.confining).await;
        };
        let latest = std::mem::take(&mut *trail.lock());
        let from = if self.view.is_retry { Mark::default() } else { self.resume(latest, path) };
        let entry = self.descend(path, from, self.view.confining).await;
        *trail.lock() =
            Trail { path: path.to_vec(), dirs: self.dirs.clone(), marks: std::mem::take(&mut self.marks) };
        entry
    }

    /// Takes over the part of a trail that `path` shares, and returns where to continue.
    fn resume(&mut self, Trail { path: latest, mut dirs, mut marks }: Trail, path: &[u8]) -> Mark {
        marks.truncate(marks.partition_point(|mark| {
            path.strip_prefix(&latest[..mark.offset]).is_some_and(|rest| !matches!(rest, [] | [b'/', ..]))
        }));
        let from = marks.pop().unwrap_or_default();
        dirs.truncate(from.depth);
        (self.dirs, self.marks, self.floor, self.symlinks) = (dirs, marks, from.floor, from.symlinks);
        from
    }

    /// Continues through the symlink that the previous entry names.
    pub(super) async fn follow(&mut self, symlink: Ino) -> Result<Entry> {
        let target = self.read_link(symlink).await?;
        self.descend(&target, Mark::default(), 0).await
    }

    /// Walks along the rest of `path`, whose first `confining` components raise the floor.
    async fn descend(&mut self, path: &[u8], from: Mark, confining: usize) -> Result<Entry> {
        let Mark { mut offset, mut passed, .. } = from;
        // The next component is at the end.
        let mut pending = Vec::new();
        self.push_components(&path[offset..], &mut pending)?;
        // The components of symlinks lie on top of those that remain of `path`.
        let mut remaining = pending.len();
        let mut last = Last::Root;
        while let Some(name) = pending.pop() {
            if pending.len() < remaining {
                let depth = self.dirs.len();
                if (1..=confining).contains(&passed) {
                    self.floor = depth;
                }
                offset += path[offset..].iter().take_while(|byte| **byte == b'/').count();
                if self.view.trail.is_some() {
                    let Walk { floor, symlinks, .. } = *self;
                    self.marks.push(Mark { offset, passed, depth, floor, symlinks });
                }
                (offset, passed, remaining) = (offset + name.len(), passed + 1, pending.len());
            }
            last = self.classify(name).await?;
            if let Last::Name(name) = &last
                && !pending.is_empty()
            {
                match self.view.step(self.dir(), name).await? {
                    (ino, FileKind::Dir) => self.dirs.push(ino),
                    (ino, FileKind::Symlink) => {
                        let target = self.read_link(ino).await?;
                        self.push_components(&target, &mut pending)?;
                    }
                    _ => return Err(Error::NotDir),
                }
            }
        }
        Ok(Entry { dir: self.dir(), last, trailing_slash: path.ends_with(b"/") })
    }

    /// Classifies a component, and performs the step if it is `.` or `..`.
    async fn classify(&mut self, name: Vec<u8>) -> Result<Last> {
        if !matches!(&name[..], b"." | b"..") && name.len() <= NAME_MAX {
            return Ok(Last::Name(name));
        }
        self.view.check_search(self.dir()).await?;
        match &name[..] {
            b"." => Ok(Last::Dot),
            b".." => {
                self.ascend_to(self.dirs.len().saturating_sub(1))?;
                Ok(Last::DotDot)
            }
            _ => Err(Error::NameTooLong),
        }
    }

    fn ascend_to(&mut self, depth: usize) -> Result<()> {
        if depth < self.floor {
            return Err(Error::Access);
        }
        self.dirs.truncate(depth);
        self.marks.truncate(self.marks.partition_point(|mark| mark.depth <= depth));
        Ok(())
    }

    fn push_components(&mut self, path: &[u8], pending: &mut Vec<Vec<u8>>) -> Result<()> {
        if path.starts_with(b"/") {
            self.ascend_to(0)?;
        }
        pending.extend(path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec));
        Ok(())
    }

    async fn read_link(&mut self, symlink: Ino) -> Result<Vec<u8>> {
        self.symlinks += 1;
        if self.symlinks > SYMLINKS_MAX {
            return Err(Error::Loop);
        }
        self.view.client().readlink(symlink).await
    }

    pub(super) fn dir(&self) -> Ino {
        self.dirs.last().copied().unwrap_or(self.view.root)
    }
}

impl View {
    /// Resolves all but the last component of a path.
    pub(super) async fn entry(&self, path: &Path) -> Result<Entry> {
        Ok(Walk::start(self, path).await?.1)
    }

    /// Resolves a path, as stat(2) does.
    pub(super) async fn stat(&self, path: &Path) -> Result<Attr> {
        self.resolve(path, true).await
    }

    /// Resolves a path, as lstat(2) does: it follows a final symlink only before a trailing slash.
    pub(super) async fn lstat(&self, path: &Path) -> Result<Attr> {
        self.resolve(path, false).await
    }

    /// Resolves a path that must name a directory.
    pub(super) async fn stat_dir(&self, path: &Path) -> Result<Attr> {
        let attr = self.stat(path).await?;
        if attr.kind == FileKind::Dir { Ok(attr) } else { Err(Error::NotDir) }
    }

    async fn resolve(&self, path: &Path, follow: bool) -> Result<Attr> {
        let (mut walk, mut entry) = Walk::start(self, path).await?;
        let mut needs_dir = false;
        loop {
            let Last::Name(name) = &entry.last else {
                return Ok(self.attr(entry.dir).await?.attr);
            };
            needs_dir |= entry.trailing_slash;
            let attr = self.lookup(entry.dir, name).await?;
            match attr.kind {
                FileKind::Symlink if follow || needs_dir => entry = walk.follow(attr.ino).await?,
                kind if needs_dir && kind != FileKind::Dir => return Err(Error::NotDir),
                _ => return Ok(attr),
            }
        }
    }

    /// Looks up one name, which requires search permission on `dir`.
    pub(super) async fn lookup(&self, dir: Ino, name: &[u8]) -> Result<Attr> {
        match self.cached_name(dir, name).and_then(|(ino, _)| self.cached_attr(ino)) {
            Some(attr) => self.check_cached(dir, attr.ino).await.map(|()| attr.attr),
            None => self.fetch_name(dir, name).await,
        }
    }

    /// Like [`View::lookup`], but returns no attributes. A directory's cached name stays valid when new entries outdate its attributes.
    pub(super) async fn step(&self, dir: Ino, name: &[u8]) -> Result<(Ino, FileKind)> {
        match self.cached_name(dir, name) {
            Some((ino, kind)) => self.check_cached(dir, ino).await.map(|()| (ino, kind)),
            None => self.fetch_name(dir, name).await.map(|attr| (attr.ino, attr.kind)),
        }
    }

    async fn check_cached(&self, dir: Ino, found: Ino) -> Result<()> {
        self.check_search(dir).await?;
        self.check_visible(found)
    }

    async fn fetch_name(&self, dir: Ino, name: &[u8]) -> Result<Attr> {
        let found = self.client().lookup(dir, name, self.caller()).await?;
        self.cache_name(dir, name, &found);
        self.check_visible(found.ino).map(|()| found.attr)
    }
}
