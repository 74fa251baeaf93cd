//! Promotes a learner to a member once its primary reports that the backfill is complete.

use dfs_proto::control::LearnerReady;
use dfs_proto::ids::{LogIndex, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::command::{Command, CommandResult};

/// A promotion whose record is proposed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promotion {
    pub(crate) caller: Caller,
    request: LearnerReady,
}

impl Core {
    pub(crate) fn learner_ready(
        &mut self,
        caller: Caller,
        server: ServerNum,
        request: LearnerReady,
    ) -> Result<(), Status> {
        let LearnerReady { chunk, version, config, learner, ready } = request;
        if self.is_promoted(&request) {
            // A retry. The first reply may still be in flight.
            self.acknowledge_promotion(caller, self.state.applied);
            return Ok(());
        }
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        let current = meta.is_active() && meta.version == version && meta.config == config;
        let live = self.cluster.servers().get(learner.server).map(|live| (live.boot, live.incarnation));
        if !current
            || meta.layout.replicas().primary() != Some(server)
            || !meta.learners.contains(&learner.server)
        {
            return Err(Status::NoChunk);
        }
        let process =
            live.filter(|(boot, _)| *boot == Some(learner.boot)).map(|(_, incarnation)| incarnation);
        let process = process.filter(|_| self.cluster.servers().is_up(learner.server, self.now.mono));
        let Some(process) = process.filter(|_| ready) else {
            self.drop_learner(chunk, learner.server);
            if ready {
                return Err(Status::NoChunk);
            }
            self.reply(caller, &Done {});
            return Ok(());
        };
        self.replication.backfills.completed(chunk, learner.server, process);
        let command = Command::CommitLearner { chunk, version, config, server: learner.server };
        self.propose(None, command, Then::Promote(Promotion { caller, request }))?;
        Ok(())
    }

    /// Returns whether the learner is already a member. Its primary must then not continue without it.
    fn is_promoted(&self, request: &LearnerReady) -> bool {
        let meta = self.state.chunks.get(request.chunk);
        meta.is_some_and(|meta| {
            meta.version == request.version
                && meta.config > request.config
                && meta.layout.replicas().contains(request.learner.server)
        })
    }

    pub(crate) fn promoted(&mut self, promotion: &Promotion, result: &CommandResult, index: LogIndex) {
        match result {
            CommandResult::Failed(status) if !self.is_promoted(&promotion.request) => {
                self.fail(promotion.caller, *status)
            }
            _ => self.acknowledge_promotion(promotion.caller, index),
        }
    }

    fn acknowledge_promotion(&mut self, caller: Caller, index: LogIndex) {
        let after = self.after_durable(index);
        self.reply_at(caller, &Done {}, index, after);
    }
}
