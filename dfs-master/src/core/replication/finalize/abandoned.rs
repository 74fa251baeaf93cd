//! Finalizes a file's chunks on demand, so that no abandoned write can arrive after a grant is issued.
//!
//! An open that would receive a grant waits briefly for this. If the chunks are not finalized in time, it
//! succeeds without a grant.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, Ino, ServerNum};

use super::Why;
use crate::core::Core;
use crate::core::coherence::abandoned_writes::Doubt;

/// Chunks whose close one open begins. A huge file has very many: it is opened without a grant, and the next open goes
/// on with them.
const AT_ONCE: usize = 512;

/// What an open that would be given a grant does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Settling {
    /// It is given.
    Settled,
    /// Chunks are being closed.
    Wait,
    /// The file is opened without one.
    InDoubt,
}

impl Core {
    /// Returns whether `ino` may be cached. If not yet, starts to finalize its chunks.
    pub(crate) fn settle(&mut self, ino: Ino, write: bool) -> Settling {
        let may_wait = match self.writes_in_doubt(ino, write) {
            Doubt::None => return Settling::Settled,
            Doubt::Presumed => {
                let (closing, now) = (&mut self.replication.finalizer, self.now.mono);
                self.coherence.abandoned().chunks_of(ino).for_each(|chunk| closing.hurry(chunk, now));
                return Settling::InDoubt;
            }
            Doubt::Blocking { may_wait } => may_wait,
        };
        let closing = &self.replication.finalizer;
        let others = self.coherence.abandoned().chunks_of(ino).filter(|chunk| !closing.is_closing(*chunk));
        let chunks: Vec<ChunkId> = others.take(AT_ONCE).collect();
        let mut asks: BTreeMap<ServerNum, Vec<ChunkId>> = BTreeMap::new();
        let mut all_close = chunks.len() < AT_ONCE;
        for chunk in chunks {
            match self.begin_to_settle(chunk) {
                Some(primary) => asks.entry(primary).or_default().push(chunk),
                None => all_close = false,
            }
        }
        self.ask_to_close(asks);
        if all_close && may_wait { Settling::Wait } else { Settling::InDoubt }
    }

    fn begin_to_settle(&mut self, chunk: ChunkId) -> Option<ServerNum> {
        let meta = self.state.chunks.get(chunk)?;
        let may = self.can_close(chunk, &meta) && !self.engine.hold().stands();
        if may { self.begin_close(chunk, &meta, Why::Unsettled) } else { None }
    }
}
