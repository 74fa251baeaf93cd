//! Validates and logs an order to begin or end a server's maintenance.

use dfs_proto::admin::{MaintainServer, ServerStake};
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::labels::{chunks, others_accept};
use crate::core::engine::request::Caller;
use crate::core::state::command::Command;
use crate::core::state::min_write_for;

/// The longest maintenance. For a longer outage, the server should be drained.
const LONGEST_MS: u64 = 7 * 24 * 3_600_000;
pub(super) const STILL_COUNTING: &str =
    "the master is still scanning chunks after its start or a change of servers; retry in a few seconds";

impl Core {
    /// Begins or ends a server's maintenance.
    pub(crate) fn maintain_server(&mut self, caller: Caller, order: MaintainServer) -> Result<(), Status> {
        self.state.servers.get(order.server).ok_or(Status::NotFound)?;
        let command = Command::MaintainServer { server: order.server, for_ms: order.for_ms };
        self.log_order(caller, command, self.check_maintenance(order))
    }

    /// Returns notes on the order's consequences for chunks, or why it is refused.
    fn check_maintenance(&self, order: MaintainServer) -> Result<Vec<String>, String> {
        let MaintainServer { server, for_ms, force } = order;
        let Some(for_ms) = for_ms else {
            // Replacing all disks ends the maintenance before the operator does.
            return if self.state.is_in_maintenance(server) || self.is_replacement(server) {
                Ok(Vec::new())
            } else {
                Err("it is not in maintenance".to_owned())
            };
        };
        if for_ms == 0 || for_ms > LONGEST_MS {
            return Err("maintenance must last between a second and a week; for a longer outage, use `dfs server drain`"
                .to_owned());
        }
        if self.state.servers.is_draining(server) {
            return Err("it is being drained; run `dfs server undrain` first".to_owned());
        }
        if force {
            return Ok(self.notes_on(
                self.current_stake(server).or(self.cluster.census().impact(server)).unwrap_or_default(),
            ));
        }
        let (others, need) = (self.other_targets(server), min_write_for(self.state.highest_goal()));
        if others < need {
            return Err(format!(
                "{} new chunks, and writes need {need}; start or add a server, or use --force",
                others_accept(others)
            ));
        }
        let impact = self.current_stake(server).ok_or(STILL_COUNTING)?;
        if impact.sole > 0 {
            return Err(format!(
                "it holds the only available replica of {}; wait for repair, run `dfs server drain` \
                 first, or use --force",
                chunks(impact.sole)
            ));
        }
        Ok(self.notes_on(impact))
    }

    fn notes_on(&self, impact: ServerStake) -> Vec<String> {
        let mut notes = Vec::new();
        if impact.sole > 0 {
            notes.push(format!("{} will be unreadable while the server is down", chunks(impact.sole)));
        }
        if impact.thin > 0 {
            let need = min_write_for(self.state.highest_goal());
            notes.push(format!(
                "{} would have fewer than the {need} replicas that a write needs, and will be re-replicated",
                chunks(impact.thin)
            ));
        }
        notes
    }
}
