//! Maps the cluster's statuses to errno values. No other module does.

use dfs_proto::status::Status;
use libc::c_int;

use crate::Error;

/// Corrects the errno of a failed rename or link, for which [`Error::CROSS_EXPORT`] means EXDEV.
#[must_use]
pub fn link_errno(code: c_int) -> c_int {
    if code == errno(Error::CROSS_EXPORT.status()) { libc::EXDEV } else { code }
}

/// Returns the errno for `status`, or 0 for [`Status::Ok`].
#[must_use]
pub fn errno(status: Status) -> c_int {
    match status {
        Status::Ok => 0,
        Status::NotFound => libc::ENOENT,
        Status::Exists => libc::EEXIST,
        Status::NotDir => libc::ENOTDIR,
        Status::IsDir => libc::EISDIR,
        Status::NotEmpty => libc::ENOTEMPTY,
        Status::Access => libc::EACCES,
        Status::NotPermitted => libc::EPERM,
        Status::NameTooLong => libc::ENAMETOOLONG,
        Status::Invalid => libc::EINVAL,
        Status::TooBig => libc::EFBIG,
        Status::NoSpace => libc::ENOSPC,
        Status::TooManyLinks => libc::EMLINK,
        Status::NoData => libc::ENODATA,
        Status::Range => libc::ERANGE,
        // Never ENOSYS: the kernel would disable the operation for the whole mount.
        Status::NotSupported | Status::UnknownOp => libc::EOPNOTSUPP,
        Status::Io => libc::EIO,
        Status::Stale => libc::ESTALE,
        Status::Busy => libc::EBUSY,
        Status::ReadOnly => libc::EROFS,
        Status::Loop => libc::ELOOP,
        Status::ValueTooBig => libc::E2BIG,
        Status::BadHandle => libc::EBADF,
        Status::TimedOut | Status::Deadline => libc::ETIMEDOUT,
        Status::Quota => libc::EDQUOT,
        Status::Locked => libc::EAGAIN,
        Status::Deadlock => libc::EDEADLK,
        Status::NoLocks => libc::ENOLCK,
        Status::Interrupted => libc::EINTR,
        // A master on hold serves only reads, which an application sees as a read-only filesystem.
        Status::Hold => libc::EROFS,
        // The client retries with the caller's groups. If it could not supply them, access is denied.
        Status::NeedGroups => libc::EACCES,
        // The client's open files ended with the session.
        Status::NoSession => libc::ESTALE,
        // The other statuses are internal to the cluster, and the client retries after them. One that still arrives
        // here means that the request could not be served, for which EIO is the closest errno.
        Status::Malformed
        | Status::TooLarge
        | Status::WrongVersion
        | Status::WrongCluster
        | Status::NoHello
        | Status::WrongRole
        | Status::Overloaded
        | Status::NotLeader
        | Status::WrongChunkVersion
        | Status::NotServing
        | Status::Redirect
        | Status::Recovering
        | Status::BadChecksum
        | Status::Corrupt
        | Status::BadCapability
        | Status::OldEpoch
        | Status::TailLost
        | Status::Lost
        | Status::Disconnected
        | Status::NoServers
        | Status::AlreadyRegistered
        | Status::DiskFailed
        | Status::Behind
        | Status::Recalling
        | Status::NoChunk
        | Status::NoSource => libc::EIO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ok_is_no_error_and_none_disables_an_operation() {
        for &status in Status::ALL {
            let code = errno(status);
            assert_eq!(code == 0, status == Status::Ok, "{status:?}");
            // The kernel reads ENOSYS as "never ask again" and refuses codes beyond its range.
            assert!(code != libc::ENOSYS && (0..512).contains(&code), "{status:?}");
        }
    }

    #[test]
    fn each_posix_status_has_its_own_errno() {
        let posix = Status::ALL.iter().filter(|status| u16::from(**status) < 100);
        let mut codes: Vec<c_int> = posix.map(|status| errno(*status)).collect();
        let count = codes.len();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), count);
    }
}
