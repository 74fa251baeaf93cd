//! Protects a backfill between two servers of release 0.4.0 or earlier, which would keep each stale block that has the right CRC.
//! The target first moves its stale replica to its trash, so the whole chunk is copied.

use dfs_proto::control::{Delete, DeleteChunk, Deleted};
use dfs_proto::ids::{ChunkId, ConfigNum, LogIndex, ServerNum};
use dfs_proto::status::Status;

use super::Backfills;
use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::Context;
use crate::core::state::chunks::ChunkMeta;

impl Backfills {
    pub(super) fn must_empty_learner(
        &self,
        cx: &Context<'_>,
        chunk: ChunkId,
        source: ServerNum,
        target: ServerNum,
    ) -> bool {
        let is_emptied = self.running.get(&(chunk, target)).is_some_and(|backfill| backfill.is_emptied);
        !is_emptied && !cx.cluster.compares_contents(source) && !cx.cluster.compares_contents(target)
    }
}

impl Core {
    /// Orders the deletion. It waits for no checkpoint, because the logged backfill would overwrite the replica anyway. The target
    /// refuses if an earlier leader's backfill is running, and that learner is then dropped.
    pub(super) fn empty_learner(
        &mut self,
        index: LogIndex,
        chunk: ChunkId,
        meta: &ChunkMeta,
        target: ServerNum,
    ) {
        let up_to = Some((meta.version, ConfigNum(meta.config.0.saturating_sub(1))));
        let chunks = vec![DeleteChunk { chunk, up_to, tombstone: index, surplus: false }];
        let request = Delete { term: self.term(), checkpoint: index, chunks };
        if !self.call(target, &request, PendingCall::EmptyLearner { chunk, target }, CALL_DEADLINE_MS, index)
        {
            self.drop_learner(chunk, target);
        }
    }

    pub(crate) fn learner_emptied(
        &mut self,
        chunk: ChunkId,
        target: ServerNum,
        result: Result<Deleted, Status>,
    ) {
        let Some(meta) = self.state.chunks.get(chunk).filter(|meta| meta.learners.contains(&target)) else {
            return;
        };
        match self.replication.backfills.running.get_mut(&(chunk, target)) {
            Some(backfill) if result.is_ok_and(|deleted| deleted.results == [Status::Ok]) => {
                backfill.is_emptied = true;
                self.send_add_learner(self.state.applied, chunk, &meta, target);
            }
            Some(_) | None => self.drop_learner(chunk, target),
        }
    }
}
