//! Failures as Hadoop's `RemoteException`, from which its clients rebuild the named Java exception.

use std::fmt::Display;

use axum::http::header::{RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use dfs_client::fs;
use serde_json::json;

use super::reply;
use crate::gateway::Busy;
use crate::transfer::ReceiveError;
use crate::{accounts, state, tools};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

/// Builds an [`Error`] from the name of its [`Kind`] and a format string.
macro_rules! error {
    ($kind:ident, $($message:tt)+) => {
        $crate::webhdfs::error::Kind::$kind.because(format_args!($($message)+))
    };
}

/// Returns from the function with such an [`Error`].
macro_rules! bail {
    ($($error:tt)+) => {
        return Err($crate::webhdfs::error::error!($($error)+))
    };
}

pub(super) use {bail, error};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Invalid,
    Unsupported,
    Unauthenticated,
    Denied,
    NotFound,
    Exists,
    ParentNotDirectory,
    NotEmpty,
    Quota,
    Snapshot,
    Acl,
    EndOfFile,
    /// Any other refusal.
    Refused,
    /// A fault of the cluster. A change may still take effect.
    Failed,
    /// Nothing was changed, so the client may repeat the request.
    Busy,
    /// This gateway has lost the cluster. Hadoop repeats the request on the next one.
    Standby,
}

impl Kind {
    /// Returns the status and the Java class.
    fn wire(self) -> (u16, &'static str) {
        match self {
            Kind::Invalid => (400, "java.lang.IllegalArgumentException"),
            Kind::Unsupported => (400, "java.lang.UnsupportedOperationException"),
            Kind::Unauthenticated => (401, "java.lang.SecurityException"),
            Kind::Denied => (403, "org.apache.hadoop.security.AccessControlException"),
            Kind::NotFound => (404, "java.io.FileNotFoundException"),
            Kind::Exists => (403, "org.apache.hadoop.fs.FileAlreadyExistsException"),
            Kind::ParentNotDirectory => (403, "org.apache.hadoop.fs.ParentNotDirectoryException"),
            Kind::NotEmpty => (403, "org.apache.hadoop.fs.PathIsNotEmptyDirectoryException"),
            Kind::Quota => (403, "org.apache.hadoop.hdfs.protocol.QuotaExceededException"),
            Kind::Snapshot => (403, "org.apache.hadoop.hdfs.protocol.SnapshotException"),
            Kind::Acl => (403, "org.apache.hadoop.hdfs.protocol.AclException"),
            Kind::EndOfFile => (403, "java.io.EOFException"),
            Kind::Refused => (403, "java.io.IOException"),
            Kind::Failed => (500, "java.io.IOException"),
            Kind::Busy => (503, "org.apache.hadoop.ipc.RetriableException"),
            Kind::Standby => (503, "org.apache.hadoop.ipc.StandbyException"),
        }
    }

    fn of(errno: i32) -> Kind {
        match errno {
            // HDFS reports a path below a file, and a directory in place of a file, as missing.
            libc::ENOENT | libc::ENOTDIR | libc::EISDIR => Kind::NotFound,
            libc::EACCES | libc::EPERM => Kind::Denied,
            libc::EEXIST => Kind::Exists,
            libc::ENOTEMPTY => Kind::NotEmpty,
            libc::EDQUOT => Kind::Quota,
            libc::EINVAL | libc::ENAMETOOLONG => Kind::Invalid,
            libc::EOPNOTSUPP => Kind::Unsupported,
            libc::EIO | libc::ESTALE | libc::ETIMEDOUT | libc::ENOTCONN => Kind::Failed,
            _ => Kind::Refused,
        }
    }

    pub(super) fn because(self, message: impl Display) -> Error {
        Error { kind: self, message: message.to_string() }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Error {
    pub(super) kind: Kind,
    message: String,
}

impl Error {
    pub(super) fn into_response(self) -> Response {
        let (status, class) = self.kind.wire();
        if matches!(self.kind, Kind::Failed | Kind::Standby) {
            log::warn!("webhdfs: {self}");
        }
        let name = class.rsplit('.').next();
        let body = json!({ "exception": name, "javaClassName": class, "message": self.message });
        let mut response = reply(&json!({ "RemoteException": body }));
        *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let header = match self.kind {
            Kind::Unauthenticated => Some((WWW_AUTHENTICATE, "Basic realm=\"dfs\"")),
            Kind::Busy | Kind::Standby => Some((RETRY_AFTER, "1")),
            _ => None,
        };
        response.headers_mut().extend(header.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        match (error.errno(), error.path()) {
            // Clients recognise HDFS's wording.
            (libc::ENOENT | libc::ENOTDIR, Some(path)) => {
                error!(NotFound, "File does not exist: {}", path.display())
            }
            (errno, _) => Kind::of(errno).because(error),
        }
    }
}

impl From<tools::Error> for Error {
    fn from(error: tools::Error) -> Error {
        Kind::of(error.errno()).because(error)
    }
}

impl From<state::Error> for Error {
    fn from(error: state::Error) -> Error {
        Kind::Failed.because(error)
    }
}

impl From<accounts::Error> for Error {
    fn from(error: accounts::Error) -> Error {
        match error {
            accounts::Error::State(error) => error.into(),
            accounts::Error::Root { .. } => Kind::Denied.because(error),
        }
    }
}

impl From<Busy> for Error {
    fn from(error: Busy) -> Error {
        Kind::Busy.because(error)
    }
}

impl From<ReceiveError<axum::Error>> for Error {
    fn from(error: ReceiveError<axum::Error>) -> Error {
        match error {
            ReceiveError::File(error) => error.into(),
            ReceiveError::Body(_) | ReceiveError::TooLarge(_) => Kind::Refused.because(error),
        }
    }
}

/// Returns `None` if the path, or a directory on it, does not exist.
pub(super) fn found<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR) => Ok(None),
        other => other.map(Some),
    }
}
