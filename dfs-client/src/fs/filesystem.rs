//! [`Filesystem`], the entry point: one method for each function of [`std::fs`].

use std::ffi::OsString;
use std::fs::Permissions;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use dfs_proto::meta::{Name, RenameMode, SetTime};
use dfs_proto::units::IO_MAX;

use super::common::to_timespec;
use super::connect::ConnectOptions;
use super::credentials::Credentials;
use super::dir::{DirBuilder, ReadDir};
use super::error::{Cause, Result};
use super::file::File;
use super::metadata::Metadata;
use super::open::OpenOptions;
use super::session::Owner;
use super::space::Space;
use super::view::{Kind, View, permission_bits};
use super::xattr::check_xattr_name;
use crate::SetAttrs;

/// A connection to a cluster, with the user, root directory and umask that its operations use.
///
/// Clones are cheap and share the session and its caches, so a program needs only one connection.
///
/// The session runs on the runtime that connected. Do not block all of its threads: other clients would wait for this one,
/// and the session would expire.
///
/// # Paths
/// A path is any bytes except NUL, and resolves as on Linux. There is no working directory: a relative path starts at
/// the root, which is the directory of the credential's export. Neither `..` nor a symlink leads above the root.
///
/// # Errors
/// Each method fails as the corresponding system call does. [`Error`](super::Error) lists the additional causes.
///
/// # Cancellation
/// Dropping a future leaks nothing, but an operation that has started still runs to its end. Only [`Filesystem::read`],
/// [`Filesystem::write`] and [`Filesystem::truncate`], which take several steps, can stop partway. Later changes
/// of the same user wait for a cancelled one, so a retry is never overtaken.
#[derive(Clone, Debug)]
pub struct Filesystem {
    pub(super) view: View,
    _owner: Owner,
}

impl Filesystem {
    pub(super) fn new(view: View) -> Filesystem {
        // A trail holds only for the user, root and confinement that it was made with.
        Filesystem { _owner: Owner::of(&view.session), view: View { trail: None, ..view } }
    }

    /// Connects to the master at `HOST[:PORT]` with the default options. See [`ConnectOptions::connect`].
    pub async fn connect(address: &str) -> Result<Filesystem> {
        ConnectOptions::new().connect(address).await
    }

    /// Waits for running operations and dropped files, writes back all buffers, and ends the session.
    ///
    /// Call this before the runtime shuts down. Without it, errors are only logged, and only the last handle's drop outside the
    /// tasks of a multi-threaded runtime waits, for up to 20 s. Afterwards, operations on all clones and files fail with `ENOTCONN`.
    ///
    /// # Errors
    /// The first write error of any file that was dropped without [`File::close`], or else a failure to write back.
    pub async fn close(self) -> Result<()> {
        self.view.session.close().await
    }

    /// Returns a handle on the same session that acts as another user.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Filesystem {
        let user = Arc::new(self.view.session.groups.register(credentials, None));
        Filesystem::new(View { user, ..self.view.clone() })
    }

    /// Returns a handle on the same session with another umask.
    #[must_use]
    pub fn with_umask(&self, umask: u32) -> Filesystem {
        Filesystem::new(View { umask: permission_bits(umask & 0o777), ..self.view.clone() })
    }

    /// Returns a handle on the same session whose root is the directory `path`, as after chroot(2). Absolute symlinks
    /// resolve from the new root. The handle follows the directory if it is renamed.
    pub async fn with_root(&self, path: impl AsRef<Path>) -> Result<Filesystem> {
        let stat = |view: View, path: PathBuf| async move { view.stat_dir(&path).await };
        let root = self.run(Kind::Query, "open directory", path.as_ref(), stat).await?.ino;
        Ok(Filesystem::new(View { root, ..self.view.clone() }))
    }

    /// Opens a file for reading. [`OpenOptions`] offers the other modes.
    pub async fn open(&self, path: impl AsRef<Path>) -> Result<File> {
        OpenOptions::new().read(true).open(self, path).await
    }

    /// Opens a file for writing. Creates it if it does not exist, and empties it if it does.
    pub async fn create(&self, path: impl AsRef<Path>) -> Result<File> {
        OpenOptions::new().write(true).create(true).truncate(true).open(self, path).await
    }

    /// Creates a file and opens it for reading and writing. Fails with `EEXIST` if the name exists.
    pub async fn create_new(&self, path: impl AsRef<Path>) -> Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).open(self, path).await
    }

    /// Reads a whole file. Fails with `ENOMEM` if it cannot allocate the memory.
    pub async fn read(&self, path: impl AsRef<Path>) -> Result<Vec<u8>> {
        let path = path.as_ref();
        let file = self.open(path).await?;
        let no_memory = |_| Cause::Other(libc::ENOMEM, "out of memory").at("read", path);
        let mut contents = Vec::new();
        let expected = usize::try_from(file.size_hint()).unwrap_or(usize::MAX);
        contents.try_reserve_exact(expected).map_err(no_memory)?;
        loop {
            let piece = file.read_bytes_at(IO_MAX as usize, contents.len() as u64).await?;
            contents.try_reserve(piece.len()).map_err(no_memory)?;
            contents.extend_from_slice(&piece);
            if piece.len() < IO_MAX as usize {
                return Ok(contents);
            }
        }
    }

    /// Reads a whole file as text. Fails with `EILSEQ`, of kind `InvalidData`, if it is not UTF-8.
    pub async fn read_to_string(&self, path: impl AsRef<Path>) -> Result<String> {
        let path = path.as_ref();
        let not_text = |_| Cause::Other(libc::EILSEQ, "the file is not valid UTF-8").at("read", path);
        String::from_utf8(self.read(path).await?).map_err(not_text)
    }

    /// Creates or empties a file, writes `contents`, and closes it. This is neither atomic nor synced to disk.
    pub async fn write(&self, path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> Result<()> {
        let file = self.create(path).await?;
        let written = file.write_all_at(contents.as_ref(), 0).await;
        written.and(file.close().await)
    }

    /// Shortens a file, or extends it with zeros.
    pub async fn truncate(&self, path: impl AsRef<Path>, len: u64) -> Result<()> {
        let file = OpenOptions::new().write(true).open(self, path).await?;
        let truncated = file.set_len(len).await;
        truncated.and(file.close().await)
    }

    /// Returns the attributes of a file or directory. Follows symlinks.
    pub async fn metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        let stat = |view: View, path: PathBuf| async move { view.stat(&path).await.map(Metadata) };
        self.run(Kind::Query, "stat", path.as_ref(), stat).await
    }

    /// Returns the attributes without following a final symlink.
    pub async fn symlink_metadata(&self, path: impl AsRef<Path>) -> Result<Metadata> {
        let lstat = |view: View, path: PathBuf| async move { view.lstat(&path).await.map(Metadata) };
        self.run(Kind::Query, "stat", path.as_ref(), lstat).await
    }

    /// Returns whether the path exists. Follows symlinks. Errors other than `ENOENT` are returned.
    pub async fn try_exists(&self, path: impl AsRef<Path>) -> Result<bool> {
        match self.metadata(path).await {
            Err(error) if error.errno() == libc::ENOENT => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// Returns the capacity and free space at a path, as statvfs(3) does. Follows symlinks.
    pub async fn space(&self, path: impl AsRef<Path>) -> Result<Space> {
        self.run(Kind::Query, "get the free space of", path.as_ref(), |view, path| async move {
            view.client().space_at(view.stat(&path).await?.ino).await.map(Space)
        })
        .await
    }

    /// Lists a directory.
    pub async fn read_dir(&self, path: impl AsRef<Path>) -> Result<ReadDir> {
        self.run(Kind::Query, "list", path.as_ref(), |view, path| ReadDir::open(view, path, None)).await
    }

    /// Lists a directory with one extended attribute of each entry, which [`DirEntry::xattr`](super::DirEntry::xattr) returns.
    /// The values need search permission on the directory, and no permission on the entries.
    pub async fn read_dir_with_xattr(&self, path: impl AsRef<Path>, name: &str) -> Result<ReadDir> {
        let (path, name) = (path.as_ref(), Name::from(name));
        check_xattr_name(&name).map_err(|error| Cause::from(error).at("list", path))?;
        let list = move |view, path| ReadDir::open(view, path, Some(name.clone()));
        self.view.run(Kind::Query, path, list).await.map_err(|cause| cause.at("list", path))
    }

    /// Creates a directory. [`DirBuilder`] can set its mode.
    pub async fn create_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        DirBuilder::new().create(self, path).await
    }

    /// Creates a directory and its missing parents. Succeeds if the directory exists.
    pub async fn create_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        DirBuilder::new().recursive(true).create(self, path).await
    }

    /// Makes this session's changes to a directory's entries durable, as fsync(2) on the directory does.
    pub async fn sync_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let sync = |view: View, path: PathBuf| async move {
            let dir = view.client().opendir(view.stat_dir(&path).await?.ino);
            view.client().fsyncdir(&dir).await
        };
        self.run(Kind::Query, "sync", path.as_ref(), sync).await
    }

    /// Removes a name of anything but a directory. Open files stay usable.
    pub async fn remove_file(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |view: View, path: PathBuf| async move { view.remove_file(&path).await };
        self.run(Kind::Change, "remove", path.as_ref(), remove).await
    }

    /// Removes an empty directory.
    pub async fn remove_dir(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |view: View, path: PathBuf| async move { view.remove_dir(&path).await };
        self.run(Kind::Change, "remove directory", path.as_ref(), remove).await
    }

    /// Removes a directory with its contents. Removes symlinks without following them. The trash treats it as one deletion.
    pub async fn remove_dir_all(&self, path: impl AsRef<Path>) -> Result<()> {
        let remove = |view: View, path: PathBuf| async move { view.remove_dir_all(&path).await };
        self.run(Kind::Change, "remove directory", path.as_ref(), remove).await
    }

    /// Renames a file or directory atomically. Replaces `to` if it exists.
    pub async fn rename(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.rename_as(from.as_ref(), to.as_ref(), RenameMode::Replace).await
    }

    /// Renames a file or directory atomically. Fails with `EEXIST` if `to` exists.
    pub async fn rename_noreplace(&self, from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
        self.rename_as(from.as_ref(), to.as_ref(), RenameMode::NoReplace).await
    }

    async fn rename_as(&self, from: &Path, to: &Path, mode: RenameMode) -> Result<()> {
        let rename =
            move |view: View, from: PathBuf, to: PathBuf| async move { view.rename(&from, &to, mode).await };
        self.run_on_two("rename", from, to, rename).await
    }

    /// Gives `original` the additional name `link`. Does not follow a final symlink.
    ///
    /// As with Linux's `fs.protected_hardlinks`, another user's file must be a regular file that the caller may read and
    /// write, and must not be setuid or executable setgid. Otherwise the call fails with `EPERM`.
    pub async fn hard_link(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> Result<()> {
        let create = |view: View, link: PathBuf, original: PathBuf| async move {
            view.hard_link(&original, &link).await
        };
        self.run_on_two("link", link.as_ref(), original.as_ref(), create).await
    }

    /// Creates the symlink `link`, which points to `original`.
    pub async fn symlink(&self, original: impl AsRef<Path>, link: impl AsRef<Path>) -> Result<()> {
        let create = |view: View, link: PathBuf, original: PathBuf| async move {
            view.symlink(&original, &link).await
        };
        self.run_on_two("symlink", link.as_ref(), original.as_ref(), create).await
    }

    /// Returns the target of a symlink.
    pub async fn read_link(&self, path: impl AsRef<Path>) -> Result<PathBuf> {
        let read = |view: View, path: PathBuf| async move {
            view.client().readlink(view.lstat(&path).await?.ino).await
        };
        Ok(OsString::from_vec(self.run(Kind::Query, "read symlink", path.as_ref(), read).await?).into())
    }

    /// Sets the permission bits. Follows symlinks.
    pub async fn set_permissions(&self, path: impl AsRef<Path>, permissions: Permissions) -> Result<()> {
        let set = SetAttrs { mode: Some(permission_bits(permissions.mode())), ..SetAttrs::default() };
        self.set_attrs("change the mode of", path.as_ref(), set).await
    }

    /// Sets the owner, the group or both. Follows symlinks.
    pub async fn chown(&self, path: impl AsRef<Path>, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        self.set_attrs("change the owner of", path.as_ref(), SetAttrs { uid, gid, ..SetAttrs::default() })
            .await
    }

    /// Sets the access time, the modification time or both. Only the owner and root may. Follows symlinks.
    pub async fn set_times(
        &self,
        path: impl AsRef<Path>,
        accessed: Option<SystemTime>,
        modified: Option<SystemTime>,
    ) -> Result<()> {
        let [atime, mtime] = [accessed, modified].map(|time| time.map(to_timespec).map(SetTime::At));
        self.set_attrs("set the times of", path.as_ref(), SetAttrs { atime, mtime, ..SetAttrs::default() })
            .await
    }

    async fn set_attrs(&self, verb: &str, path: &Path, set: SetAttrs) -> Result<()> {
        let change = move |view: View, path: PathBuf| async move {
            view.client().setattr(view.stat(&path).await?.ino, None, set, view.caller()).await.map(drop)
        };
        self.run(Kind::Change, verb, path, change).await
    }

    pub(super) async fn run<T, F>(
        &self,
        kind: Kind,
        verb: &str,
        path: &Path,
        operation: impl Fn(View, PathBuf) -> F + Send + 'static,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = crate::Result<T>> + Send + 'static,
    {
        self.view.run(kind, path, operation).await.map_err(|cause| cause.at(verb, path))
    }

    async fn run_on_two<F: Future<Output = crate::Result<()>> + Send + 'static>(
        &self,
        verb: &str,
        first: &Path,
        second: &Path,
        operation: impl Fn(View, PathBuf, PathBuf) -> F + Send + 'static,
    ) -> Result<()> {
        let owned = second.to_owned();
        let operation = move |view, first| operation(view, first, owned.clone());
        let result = self.view.run(Kind::Change, first, operation).await;
        result.map_err(|cause| cause.between(verb, first, second))
    }
}
