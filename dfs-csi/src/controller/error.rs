//! Maps the cluster's failures to gRPC status codes.

use dfs_client::fs;
use dfs_manage::leader;
use dfs_proto::security::KeyError;
use tonic::{Code, Status};

pub(super) type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug)]
pub(super) struct Error {
    pub(super) status: Status,
    /// `None` if the driver itself refused the call.
    pub(super) errno: Option<i32>,
}

impl Error {
    pub(super) fn of_errno(errno: i32, mut message: String) -> Error {
        let code = match errno {
            // The driver reports a missing volume or snapshot itself, so these come from a concurrent change.
            libc::ENOENT | libc::EEXIST | libc::EBUSY => Code::Aborted,
            libc::EDQUOT | libc::ENOSPC | libc::EFBIG | libc::EMLINK => Code::ResourceExhausted,
            libc::EACCES | libc::EPERM => {
                message += "; the driver needs a valid client credential from a token with `--squash none`";
                Code::PermissionDenied
            }
            // `EROFS` includes a master on hold.
            libc::ETIMEDOUT
            | libc::EHOSTUNREACH
            | libc::ECONNREFUSED
            | libc::ENOTCONN
            | libc::EIO
            | libc::ESTALE
            | libc::EROFS => Code::Unavailable,
            _ => Code::Internal,
        };
        Error { status: Status::new(code, message), errno: Some(errno) }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.status.message())
    }
}

impl From<fs::Error> for Error {
    fn from(error: fs::Error) -> Error {
        Error::of_errno(error.errno(), error.to_string())
    }
}

impl From<leader::Error> for Error {
    fn from(error: leader::Error) -> Error {
        let errno = match &error {
            leader::Error::Refused(error) => fs::common::errno(error.status()),
            leader::Error::Unavailable(_) => libc::ETIMEDOUT,
            leader::Error::AdminCredential => libc::EPERM,
        };
        Error::of_errno(errno, error.to_string())
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        Status::internal(error.to_string()).into()
    }
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error { status, errno: None }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        error.status
    }
}

/// Maps `ENOENT` to `None`.
pub(super) fn if_exists<T>(result: fs::Result<T>) -> fs::Result<Option<T>> {
    match result {
        Err(error) if error.errno() == libc::ENOENT => Ok(None),
        result => result.map(Some),
    }
}

/// Ignores a refusal because of protection that an administrator has set. The volume keeps that protection.
pub(super) fn unless_protected<T>(result: std::result::Result<T, leader::Error>) -> Result<()> {
    match result {
        Err(leader::Error::Refused(error)) if error.status() == dfs_proto::status::Status::NotPermitted => {
            log::info!("an administrator's setting stays: {error}");
        }
        result => _ = result?,
    }
    Ok(())
}
