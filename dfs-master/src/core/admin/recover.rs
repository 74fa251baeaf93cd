//! Serves `dfs recover`: reports why the master is on hold, or accepts the loss of metadata.

use dfs_proto::admin::Recover;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::Caller;

impl Core {
    pub(crate) fn recover(&mut self, caller: Caller, request: Recover) -> Result<(), Status> {
        match request.accept {
            None => self.reply(caller, &self.recover_report()),
            Some(accepted) => {
                self.accept_metadata_loss(caller, accepted)?;
                self.coherence.restart_leases(self.now.mono);
            }
        }
        Ok(())
    }
}
