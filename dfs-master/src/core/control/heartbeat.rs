//! Serves heartbeats, and passes their reports to the folders that use them.

use dfs_proto::control::Heartbeat;
use dfs_proto::ids::ServerNum;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::cluster::heartbeat::Renewal;
use crate::core::engine::request::Caller;

impl Core {
    pub(crate) fn heartbeat(
        &mut self,
        caller: Caller,
        server: ServerNum,
        mut request: Heartbeat,
    ) -> Result<(), Status> {
        let must_register = self.replicas().relies_on_expired_lease(server);
        let Renewal { mut reply, index, came_up } =
            self.renew_server_lease(caller, server, &mut request, must_register)?;
        if reply.granted {
            self.engine.end_registration_attempts(server);
            self.observe_heartbeat(server);
            reply.disks.budget_bytes = self.grant_disk_budget(server);
        }
        if came_up {
            self.cluster.request_scan();
            // Do not wait for the tick: the server's name must be unambiguous once it reports that it is ready.
            self.update_removals(Some(server));
        }
        self.reply_at(caller, &reply, index, self.after_durable(index));
        if reply.granted {
            // A fragment's load counts toward its chunk.
            if self.state.chunks.has_stripes() {
                request.hot.iter_mut().for_each(|heat| heat.chunk = self.state.chunks.chunk_of(heat.chunk));
            }
            self.balancing.load_mut().store_report(server, &request, self.now.mono);
            request.lost.iter().for_each(|chunk| self.replica_lost(*chunk, server));
        }
        Ok(())
    }
}
