//! Compares a chunk server's inventory with the chunk map.
//!
//! Each replica causes an event for its server, and after a restart for the other members too. A heartbeat renews a lease
//! only if its reply can carry all waiting events (L5). The reply to a part, which lets the server send the next one,
//! therefore waits until the queues are short.

use dfs_proto::control::{Inventory, ReplicaInfo};
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::Done;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::request::Caller;

/// Longest delay of a reply, well below the server's deadline for it.
const HOLD_MAX_MS: u64 = 1_000;

/// A delayed reply to an inventory part.
#[derive(Debug)]
pub(super) struct HeldReply {
    caller: Caller,
    since: Micros,
}

impl Core {
    pub(crate) fn inventory(
        &mut self,
        caller: Caller,
        server: ServerNum,
        request: &Inventory,
    ) -> Result<(), Status> {
        let live = self.cluster.servers().get(server).filter(|live| live.boot == Some(request.boot));
        live.ok_or(Status::NotServing)?;
        if request.turn {
            self.await_inventory_turn(caller, server);
            return Ok(());
        }
        self.note_inventory_part(server, request.last);
        for replica in &request.replicas {
            match self.state.chunks.get(replica.chunk) {
                Some(meta) => self.inventoried(server, replica, &meta),
                None if self.fragment_inventoried(server, replica) => {}
                None => self.inventoried_unknown(server, replica),
            }
        }
        if request.last {
            self.report_unknown(server);
            self.replication.clear_reports(server);
            self.cluster.inventory_completed(server);
        }
        if let Some(earlier) = self.control.held.insert(server, HeldReply { caller, since: self.now.mono }) {
            self.reply(earlier.caller, &Done {});
        }
        Ok(())
    }

    /// Replies to the inventory parts whose successors may be sent.
    pub(crate) fn release_inventories(&mut self) {
        if self.control.held.is_empty() {
            return;
        }
        let now = self.now.mono;
        let is_backlogged = self.cluster.is_backlogged(now, |server| self.control.held.contains_key(&server));
        let is_due =
            |_: &ServerNum, held: &mut HeldReply| !is_backlogged || now.ms_since(held.since) >= HOLD_MAX_MS;
        for (_, held) in self.control.held.extract_if(.., is_due).collect::<Vec<_>>() {
            self.reply(held.caller, &Done {});
        }
    }

    /// Handles an inventoried replica of a chunk that is not in the chunk map.
    fn inventoried_unknown(&mut self, server: ServerNum, replica: &ReplicaInfo) {
        let chunk = replica.chunk;
        if self.state.tombstones.get(chunk).is_some() || planted!(DeleteFromInventory) {
            self.replication.gc_mut().stale(server, chunk, self.state.applied, self.now.mono);
        } else {
            // D4: the replica stays until an operator decides.
            self.control.unknown.add(server, replica);
            // A new generation makes every server send its inventory again.
            if self.is_retired_id(chunk) || self.is_accepting_loss() {
                return;
            }
            self.enter_hold(format!("{server} has chunk {chunk}, which is missing from the master's log"));
        }
    }
}
