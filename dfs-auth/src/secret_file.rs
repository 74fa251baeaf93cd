//! Small files that only their owner can read, replaced atomically.
//!
//! Files that root creates get the owner of the enclosing directory, so that a service can use the files that root has
//! set up for it.

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The largest file that is read. A credential takes 2 KiB.
const SIZE_MAX: u64 = 64 << 10;

/// Returns the directory that contains `path`.
#[must_use]
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Creates a directory and its missing ancestors with mode 0700.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    create_dir(parent(dir))?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => return Ok(()),
        other => other?,
    }
    let created =
        rustix::fs::open(dir, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    inherit_owner(&File::from(created), parent(dir))?;
    File::open(parent(dir))?.sync_all()
}

/// Replaces `path` durably with a file of mode 0600.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = parent(path);
    create_dir(dir)?;
    let private = Permissions::from_mode(0o600);
    let mut file = tempfile::Builder::new().suffix(".tmp").permissions(private).tempfile_in(dir)?;
    // In a shared directory, anybody could have created the old file.
    let keeps_owner = path.exists() && dir.metadata()?.mode() & 0o022 == 0;
    inherit_owner(file.as_file(), if keeps_owner { path } else { dir })?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    File::open(dir)?.sync_all()
}

fn inherit_owner(file: &File, from: &Path) -> io::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let owner = from.metadata()?;
    // Root's own files need no change, which a mount's service could not make.
    if owner.uid() == 0 { Ok(()) } else { fchown(file, Some(owner.uid()), Some(owner.gid())) }
}

/// Replaces `path` with the JSON of `value`.
pub fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    write(path, &[serde_json::to_vec_pretty(value)?, vec![b'\n']].concat())
}

/// Reads a JSON file, or returns `None` if it does not exist. `kind` names its contents in errors, which never quote them.
pub fn read_json<T: DeserializeOwned>(path: &Path, kind: &str) -> io::Result<Option<T>> {
    // A FIFO must not block the caller.
    let file = match rustix::fs::open(path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()) {
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        other => File::from(other?),
    };
    let mut bytes = Vec::new();
    crate::text::decoded(file).take(SIZE_MAX).read_to_end(&mut bytes)?;
    let invalid = |_| {
        io::Error::new(io::ErrorKind::InvalidData, format!("the file is not a dfs {kind}, or is damaged"))
    };
    serde_json::from_slice(&bytes).map(Some).map_err(invalid)
}
