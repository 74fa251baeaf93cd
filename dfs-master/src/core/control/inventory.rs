//! Compares a chunk server's inventory with the chunk map.

use dfs_proto::control::{Inventory, ReplicaInfo};
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::Done;
use dfs_proto::planted;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::Caller;

impl Core {
    pub(crate) fn inventory(
        &mut self,
        caller: Caller,
        server: ServerNum,
        request: &Inventory,
    ) -> Result<(), Status> {
        let live = self.cluster.servers().get(server).filter(|live| live.boot == Some(request.boot));
        live.ok_or(Status::NotServing)?;
        for replica in &request.replicas {
            match self.state.chunks.get(replica.chunk) {
                Some(meta) => self.inventoried(server, replica, &meta),
                None => self.inventoried_unknown(server, replica),
            }
        }
        if request.last {
            self.report_unknown(server);
            self.replication.forget_reports(server);
            self.cluster.inventory_completed(server);
        }
        self.reply(caller, &Done {});
        Ok(())
    }

    /// A replica of a chunk that is not in the map.
    fn inventoried_unknown(&mut self, server: ServerNum, replica: &ReplicaInfo) {
        let chunk = replica.chunk;
        if self.state.tombstones.get(chunk).is_some() || planted!(DeleteFromInventory) {
            self.replication.mark_stale(server, chunk, self.state.applied, self.now.mono);
        } else {
            // D4: kept where it is until an operator decides.
            self.control.unknown.add(server, replica);
            if self.is_retired_id(chunk) {
                return;
            }
            self.enter_hold(format!("{server} has chunk {chunk}, which is missing from the master's log"));
        }
    }
}
