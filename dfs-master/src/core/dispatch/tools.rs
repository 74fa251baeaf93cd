//! Routes operator requests, and records them in the event log.

use dfs_proto::admin::{ScrubNow, SetGoal};
use dfs_proto::request::Op;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::engine::request::{Caller, Deferred, decode};
use crate::core::engine::waiting::Wait;
use crate::core::state::security::Limits;

impl Core {
    pub(super) fn tool_request(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        let checked = self.check_tool(caller, limits, body).and_then(|()| match caller.op {
            Op::SetRateLimit => decode(body).map_or(Ok(()), |request| self.check_rate_limit(request)),
            _ => Ok(()),
        });
        if let Err((status, why)) = checked {
            self.record_command(caller, body, Err(status));
            self.fail_with(caller, status, why);
            return Ok(());
        }
        if self.recall_for_tool(caller, limits, body) {
            self.park(Deferred::new(caller, caller.rid, body), Wait::DirRecall);
            return Ok(());
        }
        let result = self.serve_tool(caller, limits, body);
        self.record_command(caller, body, result);
        result
    }

    fn serve_tool(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        match caller.op {
            Op::ClusterStatus => self.respond(caller, &self.cluster_report()),
            Op::ServerList => {
                // A report that a server is removable must still hold after a power cut.
                self.reply_when_durable(caller, &self.server_reports());
                Ok(())
            }
            Op::FileInfo => self.respond(caller, &self.file_report(decode(body)?)?),
            Op::ScrubStatus => self.respond(caller, &self.scrub_reports()),
            Op::ScrubNow => self.scrub_now(caller, decode::<ScrubNow>(body)?.server),
            Op::Recover => self.recover(caller, decode(body)?),
            Op::Fsck => self.fsck(caller, decode(body)?),
            Op::FsckServer => self.fsck_server(caller, decode(body)?),
            Op::Damaged => self.respond(caller, &self.damaged(decode(body)?)?),
            Op::ExamineChunk => self.examine_chunk(caller, decode(body)?),
            Op::RepairChunk => self.repair_chunk(caller, decode(body)?),
            Op::ListConflicts => self.respond(caller, &self.list_conflicts(decode(body)?)),
            Op::ReadConflict => self.read_conflict(caller, decode(body)?),
            Op::ResolveConflict => self.resolve_conflict(caller, decode(body)?),
            Op::Policy => self.policy(caller, &decode(body)?),
            Op::Heat => self.heat(&decode(body)?).map(|report| self.reply(caller, &report)),
            Op::ExplainChunk => self.explain_chunk(&decode(body)?).map(|report| self.reply(caller, &report)),
            Op::SessionList => self.respond(caller, &self.session_reports()),
            Op::EvictSession => self.evict_session(caller, decode(body)?),
            Op::ChunkChanges => {
                let report = self.chunk_changes(&decode(body)?);
                self.respond(caller, &report)
            }
            Op::MaintainServer => self.maintain_server(caller, decode(body)?),
            Op::SetGoal => self.set_goal(caller, decode::<SetGoal>(body)?.into()),
            Op::SetStorage => self.set_goal(caller, decode(body)?),
            Op::ShowGoal => self.respond(caller, &self.show_goal(decode(body)?)?),
            Op::DrainServer => self.drain_server(caller, decode(body)?),
            Op::RemoveServer => self.remove_server(caller, decode(body)?),
            Op::Events => self.respond(caller, &self.list_events(decode(body)?)),
            Op::ListUnknown => self.respond(caller, &self.control.unknown().list(decode(body)?)),
            Op::DeleteUnknown => self.delete_unknown(caller, &decode(body)?),
            Op::AdoptStripe => self.adopt_stripe(caller, &decode(body)?),
            Op::AdoptChunk => self.adopt_chunk(caller, &decode(body)?),
            Op::JoinMaster => self.join_master(caller, decode(body)?),
            Op::RemoveMaster => self.remove_master(caller, decode(body)?),
            Op::HandOver => self.hand_over(caller, decode(body)?),

            Op::ShowActivity => self.respond(caller, &self.show_activity(decode(body)?)),
            Op::ListRateLimits => self.respond(caller, &self.list_rate_limits()),
            Op::SetRateLimit => self.set_rate_limit(caller, decode(body)?),

            Op::WatchTrust => self.watch_trust(caller, limits, body),
            Op::Join => self.redeem(caller, body),
            Op::Renew => self.reissue(caller, decode(body)?),
            Op::CreateToken => self.create_token(caller, body),
            Op::Revoke => self.revoke(caller, decode(body)?),
            Op::SetSecurity => self.set_security(caller, decode(body)?),
            Op::ListCredentials => self.respond(caller, &self.list_credentials(decode(body)?)),
            _ => {
                self.protect_request(caller, limits, body);
                Ok(())
            }
        }
    }
}
