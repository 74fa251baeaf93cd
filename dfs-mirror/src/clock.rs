//! The only place where this crate reads the time of day.

use std::time::SystemTime;

use dfs_proto::units::Timespec;

/// Returns the date and time.
#[expect(clippy::disallowed_methods, reason = "this is the crate's clock")]
pub(crate) fn now() -> Timespec {
    dfs_client::fs::common::to_timespec(SystemTime::now())
}
