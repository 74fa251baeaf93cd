//! Lists directories, and creates and removes directory trees.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{self, Attr, FileKind, Name};

use super::error::Result;
use super::filesystem::Filesystem;
use super::listing::{Listing, unless_gone};
use super::metadata::{FileType, Metadata};
use super::resolve::{Entry, Last};
use super::view::{Kind, View};
use crate::Error;

/// The entries of a directory, in no particular order and without `.` and `..`.
///
/// An entry that is added or removed during the listing may be missing. Every other entry appears once.
#[derive(Debug)]
pub struct ReadDir {
    view: View,
    path: Arc<Path>,
    listing: Listing,
}

impl ReadDir {
    pub(super) async fn open(view: View, path: PathBuf, xattr: Option<Name>) -> crate::Result<ReadDir> {
        let listing = Listing::open(&view, &view.stat_dir(&path).await?, xattr).await?;
        Ok(ReadDir { view, path: path.into(), listing })
    }

    /// Returns the next entry, or `None` at the end. Cancelling the call loses no entry.
    pub async fn next_entry(&mut self) -> Result<Option<DirEntry>> {
        while let Some(request) = self.listing.refill(&self.view) {
            let page = self.view.run_task(request).await.map_err(|cause| cause.at("list", &self.path))?;
            self.listing.accept(&self.view, page);
        }
        Ok(self.listing.pop().map(|(entry, xattr)| DirEntry {
            view: self.view.clone(),
            dir: self.listing.dir(),
            dir_path: Arc::clone(&self.path),
            entry,
            xattr,
        }))
    }
}

/// An entry of a [`ReadDir`].
#[derive(Debug)]
pub struct DirEntry {
    pub(super) view: View,
    pub(super) dir: Ino,
    pub(super) dir_path: Arc<Path>,
    pub(super) entry: meta::DirEntry,
    pub(super) xattr: Option<Name>,
}

impl DirEntry {
    /// Returns the path that was given to [`Filesystem::read_dir`], joined with the entry's name.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.dir_path.join(self.file_name())
    }

    /// Returns the entry's name.
    #[must_use]
    pub fn file_name(&self) -> OsString {
        OsStr::from_bytes(&self.entry.name).to_owned()
    }

    /// Returns the entry's type. Does not follow a symlink.
    #[must_use]
    pub fn file_type(&self) -> FileType {
        FileType(self.entry.kind)
    }

    /// Returns the inode number.
    #[must_use]
    pub fn ino(&self) -> u64 {
        self.entry.ino.0
    }

    /// Returns the value of the extended attribute that was given to [`Filesystem::read_dir_with_xattr`], if the entry has it.
    #[must_use]
    pub fn xattr(&self) -> Option<&[u8]> {
        self.xattr.as_deref()
    }

    /// Returns the entry's attributes. Does not follow a symlink.
    ///
    /// They usually arrive with the listing, so they cost no request and do not show later changes. Use
    /// [`Filesystem::symlink_metadata`] for current ones.
    pub async fn metadata(&self) -> Result<Metadata> {
        if let Some(attr) = self.entry.attr {
            return Ok(Metadata(attr));
        }
        let (view, dir, name) = (self.view.clone(), self.dir, self.entry.name.clone());
        let lookup = async move { unless_gone(view.lookup(dir, &name).await)?.ok_or(Error::NotFound) };
        self.view.run_task(lookup).await.map(Metadata).map_err(|cause| cause.at("stat", &self.path()))
    }
}

/// Options for creating directories, with the meanings of [`std::fs::DirBuilder`].
#[derive(Clone, Debug, Default)]
pub struct DirBuilder {
    recursive: bool,
    mode: Option<u32>,
}

impl DirBuilder {
    /// Returns the options of [`Filesystem::create_dir`].
    #[must_use]
    pub fn new() -> DirBuilder {
        DirBuilder::default()
    }

    /// Creates missing parents too, and accepts an existing directory.
    pub fn recursive(&mut self, recursive: bool) -> &mut DirBuilder {
        self.recursive = recursive;
        self
    }

    /// Sets the mode of new directories, before the umask or a default ACL applies. The default is `0o777`.
    pub fn mode(&mut self, mode: u32) -> &mut DirBuilder {
        self.mode = Some(mode);
        self
    }

    /// Creates the directory.
    pub async fn create(&self, fs: &Filesystem, path: impl AsRef<Path>) -> Result<()> {
        let (recursive, mode) = (self.recursive, self.mode.unwrap_or(0o777));
        let create = move |view: View, path: PathBuf| async move {
            if recursive {
                View { trail: Some(Arc::default()), ..view }.create_dir_all(&path, mode).await
            } else {
                view.create_dir(&path, mode).await
            }
        };
        fs.run(Kind::Change, "create directory", path.as_ref(), create).await
    }
}

impl View {
    async fn create_dir(&self, path: &Path, mode: u32) -> crate::Result<()> {
        let Entry { dir, last: Last::Name(name), .. } = self.entry(path).await? else {
            return Err(Error::Exists);
        };
        // mkdir(2) ignores the setuid and setgid bits.
        let created = self.client().mkdir(dir, &name, self.new_mode(mode & 0o1777), self.caller()).await;
        self.conceal(dir, &name, created).await.map(drop)
    }

    async fn create_dir_all(&self, path: &Path, mode: u32) -> crate::Result<()> {
        let mut missing = Vec::new();
        for dir in path.ancestors().filter(|dir| dir.parent().is_some()) {
            match self.ensure_dir(dir, mode).await {
                Ok(()) => break,
                Err(Error::NotFound) => missing.push(dir),
                Err(error) => return Err(error),
            }
        }
        for dir in missing.into_iter().rev() {
            self.ensure_dir(dir, mode).await?;
        }
        Ok(())
    }

    async fn ensure_dir(&self, path: &Path, mode: u32) -> crate::Result<()> {
        let created = self.create_dir(path, mode).await;
        let may_exist = matches!(created, Err(Error::Exists | Error::NotPermitted | Error::ReadOnly));
        if may_exist && self.stat_dir(path).await.is_ok() { Ok(()) } else { created }
    }

    pub(super) async fn remove_dir(&self, path: &Path) -> crate::Result<()> {
        let entry = self.entry(path).await?;
        match entry.last {
            Last::Name(name) => {
                self.check_not_hidden(entry.dir, &name).await?;
                self.client().rmdir(entry.dir, &name, self.caller()).await.map(drop)
            }
            Last::Dot => Err(Error::Invalid),
            Last::DotDot => Err(Error::NotEmpty),
            Last::Root => Err(Error::Busy),
        }
    }

    /// Removes a tree, or only the symlink if `path` names one.
    pub(super) async fn remove_dir_all(&self, path: &Path) -> crate::Result<()> {
        let attr = self.lstat(path).await?;
        match attr.kind {
            FileKind::Symlink => self.remove_file(path).await,
            FileKind::Dir => {
                // A retry, also by another process, continues the deletion.
                let view = self.deleting(attr.ino.0, true);
                view.empty_dir(&attr).await?;
                unless_gone(view.remove_dir(path).await).map(drop)
            }
            _ => Err(Error::NotDir),
        }
    }

    /// Removes everything below a directory. It descends by inode, so a directory that is replaced by a symlink meanwhile
    /// cannot redirect it.
    async fn empty_dir(&self, top: &Attr) -> crate::Result<()> {
        let (client, caller) = (self.client(), self.caller());
        // The directories being emptied, each with its parent and name unless it is `top`.
        let mut stack = vec![(Listing::open(self, top, None).await?, None)];
        while let Some((listing, _)) = stack.last_mut() {
            while let Some(request) = listing.refill(self) {
                listing.accept(self, request.await?);
            }
            let dir = listing.dir();
            let Some((entry, _)) = listing.pop() else {
                if let Some((_, Some((parent, meta::DirEntry { name, .. })))) = stack.pop() {
                    unless_gone(client.rmdir(parent, &name, caller).await)?;
                }
                continue;
            };
            let child = if entry.kind == FileKind::Dir {
                unless_gone(self.lookup(dir, &entry.name).await)?
            } else {
                None
            };
            match child.filter(|child| child.kind == FileKind::Dir) {
                Some(child) => {
                    let listing = unless_gone(Listing::open(self, &child, None).await)?;
                    stack.extend(listing.map(|listing| (listing, Some((dir, entry)))));
                }
                None => _ = unless_gone(client.unlink(dir, &entry.name, caller).await)?,
            }
        }
        Ok(())
    }
}
