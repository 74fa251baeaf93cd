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

use std::collections::BTreeMap;

use dfs_proto::admin::OrderReport;
use dfs_proto::ids::ServerNum;
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::{PendingCall, Then};
use crate::core::engine::request::Caller;
use crate::core::io::ConnId;
use crate::core::state::check::Checker;
use crate::core::state::command::Command;

/// Operator requests that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Admin {
    checks: BTreeMap<ConnId, Checker>,
    /// Scrub orders that their servers have not acknowledged yet. They are not logged.
    scrubs: BTreeMap<ServerNum, scrub::Order>,
}

impl Admin {
    /// Ends the check that a closed connection has started.
    pub(crate) fn end_checks(&mut self, conn: ConnId) {
        self.checks.remove(&conn);
    }
}

impl Core {
    /// Logs an order whose check has returned notes on its consequences, or replies why it is refused.
    fn log_order(
        &mut self,
        to: Caller,
        order: Command,
        checked: Result<Vec<String>, String>,
    ) -> Result<(), Status> {
        match checked {
            Ok(notes) => self.propose(None, order, Then::Ordered(to, notes)).map(drop),
            Err(why) => self.respond(to, &OrderReport { refused: Some(why), notes: Vec::new() }),
        }
    }

    /// Calls a server on behalf of an operator. Fails with `Disconnected` if the server is unreachable.
    fn call_for_operator<R: Request>(
        &mut self,
        to: ServerNum,
        request: &R,
        then: PendingCall,
    ) -> Result<(), Status> {
        let is_sent = self.call(to, request, then, COMMAND_DEADLINE_MS, self.state.applied);
        if is_sent { Ok(()) } else { Err(Status::Disconnected) }
    }
}
