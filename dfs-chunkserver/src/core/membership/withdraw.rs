//! WITHDRAW: removes a secondary from a replica set while the other members keep serving.
//!
//! After the reply, this server neither serves nor applies anything of the chunk. The file stays until a logged
//! decision deletes it. The withdrawal is not persisted: a new process serves only confirmed replicas, and the master
//! does not confirm a member that is leaving.

use dfs_proto::control::{COMMAND_BATCH, Withdraw, WithdrawChunk, Withdrawn};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, Reply};
use crate::core::replica::MemberState;

impl Core {
    pub(crate) fn withdraw(&mut self, now: Micros, call: CallToken, body: &Withdraw) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        if body.chunks.len() > COMMAND_BATCH {
            return Err(Status::TooLarge);
        }
        let withdraw = |request| self.withdraw_chunk(request).err().unwrap_or(Status::Ok);
        let results = body.chunks.iter().map(withdraw).collect();
        self.work.reply(call, Reply::Withdrawn(Withdrawn { results }));
        Ok(())
    }

    fn withdraw_chunk(&mut self, request: &WithdrawChunk) -> Result<(), Status> {
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get_mut(&request.chunk).ok_or(Status::NoChunk)?;
        if !replica.has_file {
            // A first write in flight would create a file that no configuration includes.
            return Err(Status::NoChunk);
        }
        if replica.version != request.version || replica.config > request.config {
            return Err(Status::WrongChunkVersion);
        }
        match replica.state {
            // Only the primary knows all assigned sequence numbers, so only a recovery can replace it.
            _ if replica.is_primary(me.server) => Err(Status::Recovering),
            MemberState::Active
            | MemberState::Reconfirming
            | MemberState::Unconfirmed
            | MemberState::Removed => {
                replica.state = MemberState::Removed;
                // A confirmation of the previous configuration may still arrive.
                replica.withdrawn = request.config;
                Ok(())
            }
            MemberState::Failed => Err(Status::DiskFailed),
            // The configuration that promotes the learner or ends the fence is on its way.
            MemberState::Fenced | MemberState::Learner => Err(Status::NotServing),
        }
    }
}
