//! Opens and creates files by path.

use std::path::{Path, PathBuf};

use dfs_proto::meta::{Access, Attr, FileKind};

use super::common::{check_write, flags_of};
use super::error::{Cause, Result};
use super::file::File;
use super::filesystem::Filesystem;
use super::resolve::{Last, Walk};
use super::view::{Kind, View};
use crate::{Error, FileHandle};

/// Options for opening a file, with the meanings of [`std::fs::OpenOptions`].
///
/// ```no_run
/// # async fn example(fs: dfs_client::fs::Filesystem) -> std::io::Result<()> {
/// let log = dfs_client::fs::OpenOptions::new().append(true).create(true).open(&fs, "/events.log").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: Option<u32>,
}

impl OpenOptions {
    /// Returns options with every flag off.
    #[must_use]
    pub fn new() -> OpenOptions {
        OpenOptions::default()
    }

    /// Allows reading.
    pub fn read(&mut self, read: bool) -> &mut OpenOptions {
        self.read = read;
        self
    }

    /// Allows writing.
    pub fn write(&mut self, write: bool) -> &mut OpenOptions {
        self.write = write;
        self
    }

    /// Allows writing, and sends every write to the end of the file. A write of up to 1 MiB is not interleaved with the
    /// appends of any other client.
    pub fn append(&mut self, append: bool) -> &mut OpenOptions {
        self.append = append;
        self
    }

    /// Empties an existing file. Requires `write`.
    pub fn truncate(&mut self, truncate: bool) -> &mut OpenOptions {
        self.truncate = truncate;
        self
    }

    /// Creates the file if it does not exist. Requires `write` or `append`.
    pub fn create(&mut self, create: bool) -> &mut OpenOptions {
        self.create = create;
        self
    }

    /// Creates the file, and fails with `EEXIST` if the name exists, even as a dangling symlink. This is atomic across
    /// clients. Requires `write` or `append`, and overrides `create` and `truncate`.
    pub fn create_new(&mut self, create_new: bool) -> &mut OpenOptions {
        self.create_new = create_new;
        self
    }

    /// Sets the mode of a new file, before the umask or a default ACL applies. The default is `0o666`.
    pub fn mode(&mut self, mode: u32) -> &mut OpenOptions {
        self.mode = Some(mode);
        self
    }

    /// Opens a regular file.
    ///
    /// # Errors
    /// Those of open(2). In addition, a directory gives `EISDIR` even for reading, and a device, FIFO or socket gives
    /// `EINVAL`. So does a contradictory set of options.
    pub async fn open(&self, fs: &Filesystem, path: impl AsRef<Path>) -> Result<File> {
        let (path, options) = (path.as_ref(), self.clone());
        self.validate().map_err(|reason| Cause::Other(libc::EINVAL, reason).at("open", path))?;
        let kind = if self.access().write { Kind::Change } else { Kind::Query };
        let opened = fs.view.run(kind, path, move |view, path| options.clone().open_in(view, path));
        opened.await.map_err(|cause| cause.at("open", path))
    }

    fn access(&self) -> Access {
        Access { read: self.read, write: self.write || self.append }
    }

    fn validate(&self) -> Result<(), &'static str> {
        let writes = self.access().write;
        if !writes && (self.truncate || self.create || self.create_new) {
            Err("creating or truncating requires write or append access")
        } else if !writes && !self.read {
            Err("one of read, write and append access is required")
        } else if self.append && self.truncate && !self.create_new {
            Err("append and truncate exclude each other")
        } else {
            Ok(())
        }
    }

    async fn open_in(self, view: View, path: PathBuf) -> crate::Result<File> {
        let handle = if self.create || self.create_new {
            self.open_or_create(&view, &path).await?
        } else {
            self.open_existing(&view, &view.stat(&path).await?).await?
        };
        Ok(File::new(view, handle, path, self.append))
    }

    async fn open_or_create(&self, view: &View, path: &Path) -> crate::Result<FileHandle> {
        let (mut walk, mut entry) = Walk::start(view, path).await?;
        let name = loop {
            let name = match entry.last {
                Last::Name(name) if !entry.trailing_slash => name,
                Last::Dot | Last::DotDot | Last::Root if self.create_new => return Err(Error::Exists),
                _ => return Err(Error::IsDir),
            };
            if self.create_new {
                break name;
            }
            match view.lookup(entry.dir, &name).await {
                Ok(attr) if attr.kind == FileKind::Symlink => entry = walk.follow(attr.ino).await?,
                Ok(attr) => return self.open_existing(view, &attr).await,
                Err(Error::NotFound) => break name,
                Err(error) => return Err(error),
            }
        };
        // Always exclusive: an inode that appeared since the lookup may be a symlink, or have flags to check.
        let mode = view.new_mode(self.mode.unwrap_or(0o666));
        match view.client().create(entry.dir, &name, mode, self.access(), true, false, view.caller()).await {
            Ok((_, handle)) => Ok(handle),
            // `View::run` starts over.
            Err(Error::Exists) if !self.create_new => Err(Error::Stale),
            Err(error) => view.conceal(entry.dir, &name, Err(error)).await,
        }
    }

    async fn open_existing(&self, view: &View, attr: &Attr) -> crate::Result<FileHandle> {
        if attr.kind == FileKind::Dir {
            return Err(Error::IsDir);
        }
        let client = view.client();
        let open = client.open(attr.ino, self.access(), self.truncate, view.caller());
        if !self.access().write {
            return tokio::join!(biased; open, view.prefetch_xattr(attr)).0;
        }
        let handle = open.await?;
        let checked = flags_of(client, attr.ino).await.and_then(|flags| check_write(flags, self.append));
        checked.inspect_err(|_| client.release(handle.clone()))?;
        Ok(handle)
    }
}
