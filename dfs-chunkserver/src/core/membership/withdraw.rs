//! WITHDRAW: removes a secondary from a replica set while the other members keep serving.
//!
//! After the reply, this server neither serves nor applies anything of the chunk. The file stays until a logged
//! decision deletes it. The withdrawal is not persisted: a new process serves only confirmed replicas, and the master
//! does not confirm a member that is leaving.

use dfs_proto::control::{COMMAND_BATCH, Withdraw, WithdrawChunk, Withdrawn};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, Effect, Reply, answer, refuse};
use crate::core::replica::Standing;

impl Core {
    pub(crate) fn withdraw(&mut self, now: Micros, call: CallToken, body: &Withdraw, out: &mut Vec<Effect>) {
        if let Err(status) = self.node.obey_while_serving(now, body.term) {
            return refuse(call, status, out);
        }
        if body.chunks.len() > COMMAND_BATCH {
            return refuse(call, Status::TooLarge, out);
        }
        let results = body.chunks.iter().map(|asked| match self.leave(asked) {
            Ok(()) => Status::Ok,
            Err(status) => status,
        });
        let results = results.collect();
        answer(call, Reply::Withdrawn(Withdrawn { results }), out);
    }

    fn leave(&mut self, asked: &WithdrawChunk) -> Result<(), Status> {
        let me = self.node.me().ok_or(Status::NotServing)?;
        let replica = self.replicas.get_mut(&asked.chunk).ok_or(Status::NoChunk)?;
        if !replica.made {
            // A first write in flight would create a file that no configuration includes.
            return Err(Status::NoChunk);
        }
        if replica.version != asked.version || replica.config > asked.config {
            return Err(Status::WrongChunkVersion);
        }
        match replica.standing {
            // Only the primary knows all assigned sequence numbers, so only a recovery can replace it.
            _ if replica.is_primary(me.server) => Err(Status::Recovering),
            Standing::Active | Standing::Unsure | Standing::Unconfirmed | Standing::Removed => {
                replica.standing = Standing::Removed;
                // A confirmation of the previous configuration may still arrive.
                replica.withdrawn = asked.config;
                Ok(())
            }
            Standing::Failed => Err(Status::DiskFailed),
            // The configuration that promotes the learner or ends the fence is on its way.
            Standing::Fenced | Standing::Learner => Err(Status::NotServing),
        }
    }
}
