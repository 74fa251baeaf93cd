//! The errors that callers see: one variant per errno, and none of the statuses that only dfs processes exchange.
//!
//! [`Error::from_status`] is total. An internal status reaches it only after the library has stopped retrying, and
//! becomes [`Error::Io`] or [`Error::TimedOut`].

use dfs_proto::ids::Ino;
use dfs_proto::status::Status;

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident;)*) => {
        /// The failure of an operation. The variants are named after the wire statuses that applications can see.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Hash)]
        pub enum Error {
            $($(#[$doc])* $name,)*
        }

        impl Error {
            /// All errors, for exhaustive tests.
            pub const ALL: &'static [Error] = &[$(Error::$name),*];

            /// Returns the status of the same name.
            #[must_use]
            pub fn status(self) -> Status {
                match self {
                    $(Error::$name => Status::$name,)*
                }
            }
        }
    };
}

errors! {
    /// ENOENT
    NotFound;
    /// EEXIST
    Exists;
    /// ENOTDIR
    NotDir;
    /// EISDIR
    IsDir;
    /// ENOTEMPTY
    NotEmpty;
    /// EACCES
    Access;
    /// EPERM
    NotPermitted;
    /// ENAMETOOLONG
    NameTooLong;
    /// EINVAL
    Invalid;
    /// EFBIG
    TooBig;
    /// ENOSPC
    NoSpace;
    /// EMLINK
    TooManyLinks;
    /// ENODATA
    NoData;
    /// ERANGE
    Range;
    /// EOPNOTSUPP
    NotSupported;
    /// EIO
    Io;
    /// ESTALE
    Stale;
    /// EBUSY
    Busy;
    /// EROFS
    ReadOnly;
    /// ELOOP
    Loop;
    /// E2BIG
    ValueTooBig;
    /// EBADF
    BadHandle;
    /// ETIMEDOUT
    TimedOut;
    /// EDQUOT
    Quota;
    /// EAGAIN
    Locked;
    /// EDEADLK
    Deadlock;
    /// ENOLCK
    NoLocks;
    /// EINTR
    Interrupted;
}

impl Error {
    /// The error of a rename or link across the boundary of an export: EXDEV. It shares the variant [`Error::Range`], which
    /// these operations do not return otherwise.
    pub const CROSS_EXPORT: Error = Error::Range;

    /// Converts a status to the error that an application sees. `Ok` has none and counts as a protocol error.
    #[must_use]
    pub fn from_status(status: Status) -> Error {
        let same_name = Error::ALL.iter().find(|error| error.status() == status);
        match (same_name, status) {
            (Some(error), _) => *error,
            (None, Status::Deadline | Status::Overloaded) => Error::TimedOut,
            // An internal status on which the library has stopped retrying.
            (None, _) => Error::Io,
        }
    }
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.status().text())
    }
}

impl std::error::Error for Error {}

/// Fails with [`Error::ReadOnly`] if the inode is in a snapshot.
pub(crate) fn check_live(ino: Ino) -> Result<()> {
    if ino.is_in_snapshot() { Err(Error::ReadOnly) } else { Ok(()) }
}

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_status_has_an_error_and_every_error_its_status() {
        for status in Status::ALL {
            let error = Error::from_status(*status);
            let code = u16::from(*status);
            if (1..100).contains(&code) {
                assert_eq!(error.status(), *status);
            }
        }
        for error in Error::ALL {
            assert_eq!(Error::from_status(error.status()), *error);
        }
    }
}
