//! Finalizes a file's chunks on demand, so that no abandoned write can arrive after a grant is issued.
//!
//! An open that would receive a grant waits briefly for this. If the chunks are not finalized in time, it
//! succeeds without a grant.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino, ServerNum};

use super::FinalizeReason;
use crate::core::Core;
use crate::core::coherence::abandoned_writes::WriteDoubt;

/// Most finalizations that one open starts. A file with more chunks is opened without a grant, and the next open
/// continues.
const PER_OPEN_MAX: usize = 512;

/// How an open that qualifies for a grant proceeds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GrantReadiness {
    /// No write is in doubt, so the grant is issued.
    Ready,
    /// The open waits while chunks are finalized.
    Wait,
    /// The file is opened without a grant.
    InDoubt,
}

impl Core {
    /// Returns whether `ino` may be cached. If not yet, starts to finalize its chunks.
    pub(crate) fn prepare_grant(&mut self, ino: Ino, write: bool) -> GrantReadiness {
        let may_wait = match self.writes_in_doubt(ino, write) {
            WriteDoubt::None => return GrantReadiness::Ready,
            WriteDoubt::Presumed => {
                let (finalizer, now) = (&mut self.replication.finalizer, self.now.mono);
                self.coherence
                    .abandoned()
                    .chunks_of(ino)
                    .for_each(|chunk| finalizer.schedule_now(chunk, now));
                return GrantReadiness::InDoubt;
            }
            WriteDoubt::Blocking { may_wait } => may_wait,
        };
        let finalizer = &self.replication.finalizer;
        let others =
            self.coherence.abandoned().chunks_of(ino).filter(|chunk| !finalizer.is_finalizing(*chunk));
        let chunks: Vec<ChunkId> = others.take(PER_OPEN_MAX).collect();
        let mut by_server: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        let mut all_started = chunks.len() < PER_OPEN_MAX;
        for chunk in chunks {
            match self.begin_finalize_abandoned(chunk) {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => all_started = false,
            }
        }
        self.send_finalize(by_server);
        if all_started && may_wait { GrantReadiness::Wait } else { GrantReadiness::InDoubt }
    }

    fn begin_finalize_abandoned(&mut self, chunk: ChunkId) -> Option<ServerNum> {
        let meta = self.state.chunks.get(chunk)?;
        let may = self.can_finalize(chunk, &meta) && !self.engine.hold().is_active();
        if may { self.begin_finalize(chunk, &meta, FinalizeReason::AbandonedWrite) } else { None }
    }
}
