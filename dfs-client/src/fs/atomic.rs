//! Replaces and removes files atomically by path. A replacement resolves its target when the file is created, and again when it is
//! published.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name, NewMode, Precondition};
use dfs_proto::units::XATTR_VALUE_MAX;

use super::common::to_timespec;
use super::error::{Cause, Result};
use super::file::File;
use super::filesystem::Filesystem;
use super::listing::unless_gone;
use super::metadata::Metadata;
use super::resolve::{Entry, Last, Walk};
use super::view::{Kind, View};
use super::xattr::check_xattr_name;
use crate::{Error, FileHandle, Publication};

/// The failure of [`Condition::Unchanged`].
pub(super) const CHANGED: Cause = Cause::Other(libc::ESTALE, "the file was changed or removed meanwhile");

/// The condition on the path at the moment of [`File::publish`]. The master checks it atomically, across all clients.
#[derive(Clone, Debug, Default)]
pub enum Condition {
    /// Nothing, or any regular file.
    #[default]
    Any,
    /// Nothing. Otherwise the call fails with `EEXIST`.
    Absent,
    /// The file with this inode number, size, modification time and [data version](Metadata::data_version). Otherwise the call
    /// fails with `ESTALE`. Writes that a client still buffers count as a change.
    Unchanged(Metadata),
}

/// Options of [`File::publish`].
#[derive(Clone, Debug, Default)]
pub struct PublishOptions {
    pub condition: Condition,
    /// The modification time. The default is that of the last write.
    pub modified: Option<SystemTime>,
    /// The name and the value of an extended attribute that appears together with the file. It cannot be an ACL.
    pub xattr: Option<(String, Vec<u8>)>,
}

impl PublishOptions {
    /// Returns the data version that the condition requires.
    pub(super) fn data_version(&self) -> Option<u32> {
        if let Condition::Unchanged(old) = &self.condition { Some(old.data_version()) } else { None }
    }

    pub(super) fn to_publication(&self) -> crate::Result<Publication> {
        let condition = match &self.condition {
            Condition::Any => Precondition::Any,
            Condition::Absent => Precondition::Absent,
            Condition::Unchanged(Metadata(old)) => {
                Precondition::Unchanged { ino: old.ino, size: old.size, mtime: old.mtime }
            }
        };
        if let Some((name, value)) = &self.xattr {
            check_xattr_name(name.as_bytes())?;
            if value.len() > XATTR_VALUE_MAX {
                return Err(Error::ValueTooBig);
            }
        }
        let xattr = self.xattr.as_ref().map(|(name, value)| (Name::from(&name[..]), Name::from(&value[..])));
        Ok(Publication { condition, mtime: self.modified.map(to_timespec), xattr })
    }
}

impl Filesystem {
    /// Creates a file without a name, open for reading and writing, that [`File::publish`] names `path`. If the file is
    /// dropped or the process dies before that, nothing remains of it.
    ///
    /// This call and `publish` both follow a final symlink, and check the same as `open(O_CREAT | O_TRUNC)`: write permission
    /// on an existing file, or else on the directory. If parents are missing, the nearest existing one takes the directory's
    /// place here, and they must be created before `publish`. The umask or a default ACL applies to `mode`.
    ///
    /// ```no_run
    /// # use dfs_client::fs::{Condition, Filesystem, PublishOptions};
    /// # async fn example(fs: Filesystem) -> std::io::Result<()> {
    /// let file = fs.create_atomic("/jobs/result.json", 0o666).await?;
    /// file.write_all_at(b"{}", 0).await?;
    /// file.publish(&PublishOptions { condition: Condition::Absent, ..Default::default() }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn create_atomic(&self, path: impl AsRef<Path>, mode: u32) -> Result<File> {
        let create = move |view: View, path: PathBuf| async move {
            let handle = view.stage(&path, mode).await?;
            Ok(File::staged(view, handle, path))
        };
        // No other call can see the file, so it needs no order among changes.
        self.run(Kind::Query, "create", path.as_ref(), create).await
    }

    /// Removes a name like [`Filesystem::remove_file`], but only if it still leads to `file` and that meets
    /// [`Condition::Unchanged`]. The master checks that atomically, across all clients.
    ///
    /// If the path ends in a symlink, `file` can describe the link or its target. Only the link is removed.
    ///
    /// # Errors
    /// Those of `remove_file`, and the following.
    /// - `ESTALE`: the file was changed, replaced or removed.
    pub async fn remove_file_if_unchanged(&self, path: impl AsRef<Path>, file: &Metadata) -> Result<()> {
        let (path, file) = (path.as_ref(), file.0);
        let remove =
            move |view: View, path: PathBuf| async move { view.remove_unchanged(&path, &file).await };
        self.view.run(Kind::Change, path, remove).await.map_err(|cause| {
            let cause = if matches!(cause, Cause::Client(Error::Busy)) { CHANGED } else { cause };
            cause.at("remove", path)
        })
    }
}

/// Returns the directory and the name that a file would get.
pub(super) fn file_name(entry: Entry) -> crate::Result<(Ino, Vec<u8>)> {
    match entry.last {
        Last::Name(name) if !entry.trailing_slash => Ok((entry.dir, name)),
        _ => Err(Error::IsDir),
    }
}

// The last component is looked up only after the master has reported a symlink, which saves a round trip in each step.
impl View {
    async fn stage(&self, path: &Path, mode: u32) -> crate::Result<FileHandle> {
        let (mode, mut walk) = (self.new_mode(mode), Walk::new(self));
        let mut entry = walk.enter(path).await;
        loop {
            let (dir, name) = match entry {
                Err(Error::NotFound) if !path.as_os_str().is_empty() => {
                    return self.stage_in(walk.dir(), None, mode).await;
                }
                entry => file_name(entry?)?,
            };
            match self.stage_in(dir, Some(&name), mode).await {
                Err(Error::Loop) => entry = walk.follow(self.symlink_at(dir, &name).await?).await,
                result => return self.conceal(dir, &name, result).await,
            }
        }
    }

    async fn stage_in(&self, dir: Ino, name: Option<&[u8]>, mode: NewMode) -> crate::Result<FileHandle> {
        match self.upload {
            Some(upload) => {
                Box::pin(self.client().join_upload(upload, (dir, name), mode, self.caller())).await
            }
            None => self.client().create_staged(dir, name, mode, self.caller()).await,
        }
    }

    pub(super) async fn publish(
        &self,
        file: &FileHandle,
        path: &Path,
        how: &Publication,
        data_version: Option<u32>,
    ) -> crate::Result<Attr> {
        let (mut walk, mut entry) = Walk::start(self, path).await?;
        loop {
            let (dir, name) = file_name(entry)?;
            match self.client().publish_over(file, (dir, &name), how, data_version, self.caller()).await {
                Err(Error::Loop) => entry = walk.follow(self.symlink_at(dir, &name).await?).await?,
                result @ Err(Error::IsDir) => return self.conceal(dir, &name, result).await,
                result => return result,
            }
        }
    }

    async fn remove_unchanged(&self, path: &Path, file: &Attr) -> crate::Result<()> {
        let (dir, name) = file_name(self.entry(path).await?)?;
        if file.kind == FileKind::Dir {
            return Err(Error::IsDir);
        }
        let named = unless_gone(self.lookup(dir, &name).await)?.ok_or(Error::Busy)?;
        let link = (named.ino != file.ino).then_some(named.ino);
        if link.is_some() && unless_gone(self.stat(path).await)?.is_none_or(|target| target.ino != file.ino) {
            return Err(Error::Busy);
        }
        if link.is_some() && named.kind != FileKind::Symlink {
            // The name was replaced between the two lookups.
            return Err(Error::Stale);
        }
        self.client().unlink_if_unchanged((dir, &name), link, file, self.caller()).await.map(drop)
    }

    /// Returns the symlink that the master has just reported. `Stale` starts the operation over if it is gone.
    pub(super) async fn symlink_at(&self, dir: Ino, name: &[u8]) -> crate::Result<Ino> {
        match self.client().lookup(dir, name, self.caller()).await {
            Ok(attr) if attr.kind == FileKind::Symlink => Ok(attr.ino),
            Ok(_) | Err(Error::NotFound) => Err(Error::Stale),
            Err(error) => Err(error),
        }
    }
}
