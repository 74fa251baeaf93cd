//! Promotes a learner to a member once its primary reports that the backfill is complete.

use dfs_proto::control::LearnerReady;
use dfs_proto::ids::{LogIndex, ServerNum};
use dfs_proto::meta::Done;
use dfs_proto::status::Status;

use super::Context;
use crate::core::Core;
use crate::core::cluster::liveness::Incarnation;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::command::{Command, CommandResult};

/// A promotion whose record is proposed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Promotion {
    pub(crate) caller: Caller,
    request: LearnerReady,
}

impl Context<'_> {
    /// Returns whether the learner is already a member. Its primary must then not continue without it.
    fn is_promoted(&self, request: &LearnerReady) -> bool {
        self.state.chunks.get(request.chunk).is_some_and(|meta| {
            meta.version == request.version
                && meta.config > request.config
                && meta.layout.replicas().contains(request.learner.server)
        })
    }

    /// Returns the learner's incarnation, if the process that was backfilled is still up.
    ///
    /// # Errors
    /// `NoChunk` unless the request comes from the primary of the current configuration, and names one of its learners.
    fn learner_process(
        &self,
        primary: ServerNum,
        request: &LearnerReady,
    ) -> Result<Option<Incarnation>, Status> {
        let &LearnerReady { chunk, version, config, learner, .. } = request;
        let meta = self.state.chunks.get(chunk).ok_or(Status::NoChunk)?;
        let current = meta.is_active() && meta.version == version && meta.config == config;
        if !current
            || meta.layout.replicas().primary() != Some(primary)
            || !meta.learners.contains(&learner.server)
        {
            return Err(Status::NoChunk);
        }
        let live = self.cluster.servers().get_up(learner.server, self.now.mono);
        Ok(live.filter(|live| live.boot == Some(learner.boot)).map(|live| live.incarnation))
    }
}

impl Core {
    pub(crate) fn learner_ready(
        &mut self,
        caller: Caller,
        server: ServerNum,
        request: LearnerReady,
    ) -> Result<(), Status> {
        let LearnerReady { chunk, version, config, learner, ready } = request;
        if self.replicas().is_promoted(&request) {
            // A retry. The first reply may still be in flight.
            self.acknowledge_promotion(caller, self.state.applied);
            return Ok(());
        }
        let Some(process) = self.replicas().learner_process(server, &request)?.filter(|_| ready) else {
            self.drop_learner(chunk, learner.server);
            if ready {
                return Err(Status::NoChunk);
            }
            self.reply(caller, &Done {});
            return Ok(());
        };
        self.replication.backfills.completed(chunk, learner.server, process);
        let command = Command::CommitLearner { chunk, version, config, server: learner.server };
        self.propose(None, command, Then::Promote(Promotion { caller, request })).map(drop)
    }

    pub(crate) fn promoted(&mut self, promotion: &Promotion, result: &CommandResult, index: LogIndex) {
        match result {
            CommandResult::Failed(status) if !self.replicas().is_promoted(&promotion.request) => {
                self.fail(promotion.caller, *status)
            }
            _ => self.acknowledge_promotion(promotion.caller, index),
        }
    }

    fn acknowledge_promotion(&mut self, caller: Caller, index: LogIndex) {
        self.reply_at(caller, &Done {}, index, self.after_durable(index));
    }
}
