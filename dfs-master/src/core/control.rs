//! Handlers for the control protocol of chunk servers: registration, heartbeats and inventories.
//!
//! Owns the table of unknown replicas and the observations behind server events. Passes everything else to
//! `balancing`, `replication` and `cluster`, and may use any folder below it.

mod adoption;
pub(crate) mod registration;
mod unknown;
mod server_events;
mod heartbeat;
mod inventory;
mod turns;

use std::collections::BTreeMap;

use dfs_proto::ids::ServerNum;

use self::inventory::HeldReply;
use self::server_events::Observed;
use self::turns::Turns;
use self::unknown::Unknown;

/// Observations from registrations, heartbeats and inventories.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// The last state of each server that the event log reported.
    observed: BTreeMap<ServerNum, Observed>,
    unknown: Unknown,
    turns: Turns,
    /// At most one inventory reply per server, delayed until the events have drained.
    held: BTreeMap<ServerNum, HeldReply>,
}

impl Control {
    pub(crate) fn unknown(&self) -> &Unknown {
        &self.unknown
    }
}
