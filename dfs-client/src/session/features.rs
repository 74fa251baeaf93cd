//! The optional features of the session's master.

use dfs_proto::meta::{SessionOpened, SessionResumed};
use dfs_proto::request::Op;

/// What the master announced when the session was last opened or resumed. Masters before 0.4.0 announce nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Features {
    /// Directory leases and directory grants.
    pub(crate) directory_leases: bool,
    /// Listings in key order, conditional unlinks and uploads in parts.
    object_requests: bool,
    /// The master finalizes written chunks on request.
    pub(crate) finalizes_written: bool,
    /// The holder of a write grant may decide the file's locks.
    pub(crate) local_locks: bool,
    /// The master takes reports of activity, and has rate limits.
    pub(crate) takes_reports: bool,
}

impl Features {
    /// Returns whether the master announces its features. It then also has the older ones, for which the client would otherwise probe.
    pub(crate) fn are_announced(self) -> bool {
        self.directory_leases
    }

    /// Returns false for an operation that needs a missing feature. An older master can close the connection on such an operation.
    pub(crate) fn allow(self, op: Op) -> bool {
        match op {
            Op::LeaseDir | Op::RenewDirs | Op::GrantDir | Op::ApplyChanges => self.directory_leases,
            Op::ListKeys | Op::UnlinkIf | Op::ChargeUpload | Op::JoinUpload => self.object_requests,
            Op::FinalizeWritten => self.finalizes_written,
            Op::ReportActivity => self.takes_reports,
            _ => true,
        }
    }
}

impl From<&SessionOpened> for Features {
    fn from(opened: &SessionOpened) -> Features {
        let SessionOpened {
            directory_leases,
            object_requests,
            finalizes_written,
            local_locks,
            takes_reports,
            ..
        } = *opened;
        Features { directory_leases, object_requests, finalizes_written, local_locks, takes_reports }
    }
}

impl From<&SessionResumed> for Features {
    fn from(resumed: &SessionResumed) -> Features {
        let SessionResumed {
            directory_leases,
            object_requests,
            finalizes_written,
            local_locks,
            takes_reports,
            ..
        } = *resumed;
        Features { directory_leases, object_requests, finalizes_written, local_locks, takes_reports }
    }
}
