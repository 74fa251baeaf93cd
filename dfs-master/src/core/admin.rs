//! Handlers for operator requests, and read-only reports.
//!
//! Owns the consistency checks and scrub orders in progress. May use every other folder.

mod goals;
mod reports;
mod audit;
mod disks;
mod drain;
pub(crate) mod fsck;
mod scrub;
mod storage;
mod recover;
mod maintenance;
mod removal;
mod damage;
mod conflicts;

use self::fsck::Checks;
use self::scrub::ScrubOrders;
use crate::core::io::ConnId;

/// Operator requests that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Admin {
    checks: Checks,
    scrubs: ScrubOrders,
}

impl Admin {
    /// Ends the check that a closed connection has started.
    pub(crate) fn end_checks(&mut self, conn: ConnId) {
        self.checks.end_conn(conn);
    }
}
