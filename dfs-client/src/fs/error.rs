//! The error type of the path API: an errno, with the operation and the path that caused it.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_proto::words::printable_bytes;

use super::common::{errno, link_errno};

/// The result of an operation of the path API.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed operation. It prints as `cannot open "/a/b": no such file or directory`.
///
/// The errno is the one that Linux returns for the same call on a local filesystem. These have additional causes:
///
/// | errno | Cause |
/// |---|---|
/// | `ETIMEDOUT` | The cluster did not respond in time. A change may still take effect. |
/// | `EIO` | Data or buffered writes were lost, or the session expired while a change was in flight. |
/// | `ESTALE` | The session expired, and this open file lost buffered writes or was deleted. |
/// | `EROFS` | The master is on hold, or the export is read-only. |
/// | `EACCES` | The connection's credential was revoked. |
/// | `EXDEV` | A rename or link would cross the boundary of an export. |
/// | `ENOTCONN` | The [`Filesystem`](super::Filesystem) was closed, or its runtime has shut down. |
///
/// [`ConnectOptions::connect`](super::ConnectOptions::connect) lists the errors of connecting.
///
/// The conversion to [`io::Error`] keeps the kind and the message. An `io::Error` cannot hold both a message and an
/// errno, so its `raw_os_error` is `None`. Use [`io::Error::downcast`] to get this error back:
///
/// ```
/// fn errno(error: std::io::Error) -> Option<i32> {
///     error.downcast::<dfs_client::fs::Error>().ok().map(|error| error.errno())
/// }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    errno: i32,
    path: Option<PathBuf>,
    message: String,
}

impl Error {
    /// Returns the kind that the standard library assigns to the errno. As in [`std::fs`], text that is not UTF-8 is
    /// `InvalidData` (`EILSEQ`), and a file that ends too early is `UnexpectedEof` (`ENODATA`).
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        match self.errno {
            libc::EILSEQ => io::ErrorKind::InvalidData,
            libc::ENODATA => io::ErrorKind::UnexpectedEof,
            errno => io::Error::from_raw_os_error(errno).kind(),
        }
    }

    /// Returns the Linux error number.
    #[must_use]
    pub fn errno(&self) -> i32 {
        self.errno
    }

    /// Returns the path as the caller gave it: the source of a rename, or the name of a new link. A failure to
    /// connect has none.
    #[must_use]
    pub fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    pub(super) fn without_path(errno: i32, message: String) -> Error {
        Error { errno, path: None, message }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        io::Error::new(error.kind(), error)
    }
}

/// The reason of a failure, before the operation and the path are added.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(super) enum Cause {
    #[error(transparent)]
    Client(#[from] crate::Error),
    #[error("the filesystem is closed")]
    Closed,
    #[error("{1}")]
    Other(i32, &'static str),
}

impl Cause {
    pub(super) fn errno(self) -> i32 {
        match self {
            Cause::Client(error) => errno(error.status()),
            Cause::Closed => libc::ENOTCONN,
            Cause::Other(errno, _) => errno,
        }
    }

    /// Names the operation, as a verb, and its path.
    pub(super) fn at(self, operation: &str, path: &Path) -> Error {
        let message = format!("cannot {operation} {}: {self}", quoted(path));
        Error { errno: self.errno(), path: Some(path.to_owned()), message }
    }

    /// Names a rename, link or symlink and its two paths.
    pub(super) fn between(self, operation: &str, first: &Path, second: &Path) -> Error {
        let cause = match link_errno(self.errno()) {
            libc::EXDEV => {
                Cause::Other(libc::EXDEV, "the paths are in different exports; copy the file instead")
            }
            _ => self,
        };
        let message = format!("cannot {operation} {} to {}: {cause}", quoted(first), quoted(second));
        Error { errno: cause.errno(), path: Some(first.to_owned()), message }
    }
}

fn quoted(path: &Path) -> String {
    format!("\"{}\"", printable_bytes(path.as_os_str().as_bytes()))
}
