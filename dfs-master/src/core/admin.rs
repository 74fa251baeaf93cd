//! Handlers for operator requests, and read-only reports.
//!
//! Owns the consistency checks and scrub orders in progress. May use every other folder.

pub(crate) mod goals;
pub(crate) mod reports;
pub(crate) mod audit;
pub(crate) mod drain;
pub(crate) mod fsck;
pub(crate) mod scrub;
pub(crate) mod recover;
pub(crate) mod maintenance;
pub(crate) mod removal;
pub(crate) mod damage;

use self::fsck::Checks;
use self::scrub::Orders;
use crate::core::io::ConnId;

/// Operator requests that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Admin {
    checks: Checks,
    scrubs: Orders,
}

impl Admin {
    /// Ends the check that a closed connection has started.
    pub(crate) fn end_checks(&mut self, conn: ConnId) {
        self.checks.end_conn(conn);
    }
}
