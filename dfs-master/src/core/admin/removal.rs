//! Validates and logs an order to remove a server.

use dfs_proto::admin::RemoveServer;
use dfs_proto::status::Status;

use super::maintenance::STILL_COUNTING;
use crate::core::Core;
use crate::core::engine::labels::chunks;
use crate::core::engine::request::Caller;
use crate::core::state::command::Command;

impl Core {
    pub(crate) fn remove_server(&mut self, caller: Caller, request: RemoveServer) -> Result<(), Status> {
        let server = request.server;
        let live = self.cluster.servers().get(server).ok_or(Status::NotFound)?;
        if self.engine.hold().is_active() {
            return Err(Status::Hold);
        }
        let may_be_connecting = !live.has_heartbeat && !live.lease.is_over(self.now.mono);
        let sole = self.current_stake(server).filter(|_| !may_be_connecting).map(|impact| impact.sole);
        let is_up = self.cluster.servers().is_up(server, self.now.mono);
        let versions = self.state.unresolved_versions_on(server);
        let checked = match sole {
            _ if is_up && self.replicas().is_removable(server) => {
                Err("it is running; stop it, then remove it".to_owned())
            }
            _ if is_up => {
                Err(format!("it is running; run `dfs server drain {server} --wait`, stop it, then remove it"))
            }
            _ if request.force => Ok(Vec::new()),
            None => Err(STILL_COUNTING.to_owned()),
            Some(sole @ 1..) if self.state.chunks.replicas_on(server) > 0 => Err(format!(
                "no other server has an available replica of {}; start it again, or see `dfs damaged` and use --force",
                chunks(sole)
            )),
            _ if versions > 0 => Err(format!(
                "it keeps its version of {} with an unresolved conflict; start it again and see `dfs conflict list`, or use --force",
                chunks(versions)
            )),
            _ => Ok(Vec::new()),
        };
        self.log_order(caller, Command::RemoveServer { server, removed: true }, checked)
    }
}
