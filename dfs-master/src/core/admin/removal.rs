//! Validates and logs an order to remove a server.

use dfs_proto::admin::{OrderReport, RemoveServer};
use dfs_proto::status::Status;

use super::maintenance::STILL_COUNTING;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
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
        let why = match sole {
            _ if is_up && self.replicas().is_removable(server) => {
                "it is running; stop it, then remove it".to_owned()
            }
            _ if is_up => {
                format!("it is running; run `dfs server drain {server} --wait`, stop it, then remove it")
            }
            None if !request.force => STILL_COUNTING.to_owned(),
            Some(sole @ 1..) if !request.force && self.state.chunks.replicas_on(server) > 0 => format!(
                "no other server has an available replica of {}; start it again, or see `dfs damaged` and use --force",
                chunks(sole)
            ),
            _ if versions > 0 && !request.force => format!(
                "it keeps its version of {} with an unresolved conflict; start it again and see `dfs conflict list`, or use --force",
                chunks(versions)
            ),
            _ => {
                let command = Command::RemoveServer { server, removed: true };
                return self.propose(None, command, Then::Ordered(caller, Vec::new())).map(drop);
            }
        };
        self.reply(caller, &OrderReport { refused: Some(why), notes: Vec::new() });
        Ok(())
    }
}
