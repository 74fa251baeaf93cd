//! Finalizes a file's chunks on demand, so that no abandoned write can arrive after a grant is issued.
//!
//! An open that would receive a grant waits briefly for this. If the chunks are not finalized in time, it
//! succeeds without a grant.

use dfs_proto::ids::{ChunkId, Ino, ServerNum};

use super::FinalizeReason;
use crate::core::Core;
use crate::core::coherence::abandoned_writes::WriteDoubt;
use crate::core::replication::{ByServer, Context, Replication, context};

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

impl Replication {
    fn begin_finalize_abandoned(&mut self, cx: &Context<'_>, chunk: ChunkId) -> Option<ServerNum> {
        let meta = cx.state.chunks.get(chunk)?;
        let may = self.view(cx).can_finalize(chunk, &meta) && !cx.engine.hold().is_active();
        if may { self.begin_finalize(cx, chunk, &meta, FinalizeReason::AbandonedWrite) } else { None }
    }

    /// Creates jobs for the file's chunks with abandoned writes. Returns each primary's chunks, and whether all have a job.
    fn begin_finalize_file(&mut self, cx: &Context<'_>, ino: Ino) -> (ByServer, bool) {
        let finalizer = &self.finalizer;
        let others = cx.coherence.abandoned().chunks_of(ino).filter(|chunk| !finalizer.is_finalizing(*chunk));
        let chunks: Vec<ChunkId> = others.take(PER_OPEN_MAX).collect();
        let mut by_server = ByServer::new();
        let mut all_started = chunks.len() < PER_OPEN_MAX;
        for chunk in chunks {
            match self.begin_finalize_abandoned(cx, chunk) {
                Some(primary) => by_server.entry(primary).or_default().push(chunk),
                None => all_started = false,
            }
        }
        (by_server, all_started)
    }
}

impl Core {
    /// Returns whether `ino` may be cached. If not yet, starts to finalize its chunks.
    pub(crate) fn prepare_grant(&mut self, ino: Ino, write: bool) -> GrantReadiness {
        let may_wait = match self.writes_in_doubt(ino, write) {
            WriteDoubt::None => return GrantReadiness::Ready,
            WriteDoubt::Presumed => {
                for chunk in self.coherence.abandoned().chunks_of(ino) {
                    self.replication.finalizer.schedule_now(chunk, self.now.mono);
                }
                return GrantReadiness::InDoubt;
            }
            WriteDoubt::Blocking { may_wait } => may_wait,
        };
        let (by_server, all_started) = self.replication.begin_finalize_file(context!(self), ino);
        self.send_finalize(by_server);
        if all_started && may_wait { GrantReadiness::Wait } else { GrantReadiness::InDoubt }
    }
}
