//! Routes operator requests, and records them in the event log.

use dfs_proto::admin::{FileInfo, ScrubNow, SetGoal};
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
            Op::ClusterStatus => self.reply(caller, &self.cluster_report()),
            Op::ServerList => {
                let report = self.server_reports();
                // A report that a server is removable must still hold after a power cut.
                let index = self.state.applied;
                let after = self.after_durable(index);
                self.reply_at(caller, &report, index, after);
            }
            Op::FileInfo => {
                let FileInfo { ino, from } = decode(body)?;
                let report = self.file_report(ino, from)?;
                self.reply(caller, &report);
            }
            Op::ScrubStatus => self.reply(caller, &self.scrub_reports()),
            Op::ScrubNow => {
                let ScrubNow { server } = decode(body)?;
                let started = self.scrub_now(server)?;
                self.reply(caller, &started);
            }
            Op::Recover => return self.recover(caller, decode(body)?),
            Op::Fsck => return self.fsck(caller, decode(body)?),
            Op::FsckServer => return self.fsck_server(caller, decode(body)?),
            Op::Damaged => {
                let part = self.damaged(decode(body)?)?;
                self.reply(caller, &part);
            }
            Op::ExamineChunk => return self.examine_chunk(caller, decode(body)?),
            Op::RepairChunk => return self.repair_chunk(caller, decode(body)?),
            Op::ListConflicts => self.reply(caller, &self.list_conflicts(decode(body)?)),
            Op::ReadConflict => return self.read_conflict(caller, decode(body)?),
            Op::ResolveConflict => return self.resolve_conflict(caller, decode(body)?),
            Op::Policy => return self.policy(caller, &decode(body)?),
            Op::Heat => {
                let report = self.heat(&decode(body)?)?;
                self.reply(caller, &report);
            }
            Op::ExplainChunk => {
                let report = self.explain_chunk(&decode(body)?)?;
                self.reply(caller, &report);
            }
            Op::SessionList => self.reply(caller, &self.session_reports()),
            Op::EvictSession => return self.evict_session(caller, decode(body)?),
            Op::ChunkChanges => {
                let report = self.chunk_changes(&decode(body)?);
                self.reply(caller, &report);
            }
            Op::MaintainServer => return self.maintain_server(caller, decode(body)?),
            Op::SetGoal => return self.set_goal(caller, decode::<SetGoal>(body)?.into()),
            Op::SetStorage => return self.set_goal(caller, decode(body)?),
            Op::ShowGoal => {
                let report = self.show_goal(decode(body)?)?;
                self.reply(caller, &report);
            }
            Op::DrainServer => return self.drain_server(caller, decode(body)?),
            Op::RemoveServer => return self.remove_server(caller, decode(body)?),
            Op::Events => self.reply(caller, &self.list_events(decode(body)?)),
            Op::ListUnknown => self.reply(caller, &self.control.unknown().list(decode(body)?)),
            Op::DeleteUnknown => return self.delete_unknown(caller, &decode(body)?),
            Op::AdoptStripe => return self.adopt_stripe(caller, &decode(body)?),
            Op::AdoptChunk => return self.adopt_chunk(caller, &decode(body)?),
            Op::JoinMaster => return self.join_master(caller, decode(body)?),
            Op::RemoveMaster => return self.remove_master(caller, decode(body)?),
            Op::HandOver => return self.hand_over(caller, decode(body)?),
            _ => return self.serve_users(caller, limits, body),
        }
        Ok(())
    }

    fn serve_users(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        match caller.op {
            Op::ShowActivity => self.reply(caller, &self.show_activity(decode(body)?)),
            Op::ListRateLimits => self.reply(caller, &self.list_rate_limits()),
            Op::SetRateLimit => return self.set_rate_limit(caller, decode(body)?),
            _ => return self.serve_security(caller, limits, body),
        }
        Ok(())
    }

    fn serve_security(&mut self, caller: Caller, limits: Limits, body: &[u8]) -> Result<(), Status> {
        match caller.op {
            Op::WatchTrust => self.watch_trust(caller, limits, body),
            Op::Join => self.redeem(caller, body),
            Op::Renew => self.reissue(caller, decode(body)?),
            Op::CreateToken => self.create_token(caller, body),
            Op::Revoke => self.revoke(caller, decode(body)?),
            Op::SetSecurity => self.set_security(caller, decode(body)?),
            Op::ListCredentials => {
                self.reply(caller, &self.list_credentials(decode(body)?));
                Ok(())
            }
            _ => {
                self.protect_request(caller, limits, body);
                Ok(())
            }
        }
    }
}
