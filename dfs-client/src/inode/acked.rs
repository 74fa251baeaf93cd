//! Tracks, per chunk slot, which chunk has acknowledged a write of this client. The master may replace a new chunk
//! without writes when its servers are gone. Later acknowledgements from the replaced chunk must not count. Newer
//! chunks have higher ids.

use std::collections::BTreeMap;

use dfs_proto::ids::ChunkId;
use dfs_proto::units::ChunkIndex;

#[derive(Clone, Debug, Default)]
pub(crate) struct Acked(BTreeMap<ChunkIndex, At>);

#[derive(Clone, Debug, Default)]
struct At {
    /// The last one that acknowledged a write; none was given up before.
    newest: ChunkId,
    /// What the master named last.
    named: ChunkId,
    /// It was told that nothing behind `newest` was acknowledged, and has not named a chunk since.
    disowned: bool,
}

impl Acked {
    /// A chunk acknowledges a write. False if it may have been given up: then the write is to be made anew.
    pub(crate) fn acknowledged(&mut self, index: ChunkIndex, chunk: ChunkId) -> bool {
        let at = self.0.entry(index).or_default();
        let counts = chunk == at.newest || !at.is_behind(chunk);
        if counts {
            at.newest = at.newest.max(chunk);
        }
        counts
    }

    /// The last chunk that acknowledged a write. Until the master names one, no later chunk does.
    pub(crate) fn disown(&mut self, index: ChunkIndex) -> ChunkId {
        let at = self.0.entry(index).or_default();
        at.disowned = true;
        at.newest
    }

    /// Records the chunk in the master's latest reply. An earlier chunk may live on in a snapshot, with old data.
    pub(crate) fn named(&mut self, index: ChunkIndex, chunk: ChunkId) {
        let at = self.0.entry(index).or_default();
        (at.named, at.disowned) = (chunk, false);
    }

    /// Whether the chunk may have been given up: an answer that names it can be older than the last question.
    pub(crate) fn may_be_gone(&self, index: ChunkIndex, chunk: ChunkId) -> bool {
        self.0.get(&index).is_some_and(|at| at.is_behind(chunk))
    }
}

impl At {
    fn is_behind(&self, chunk: ChunkId) -> bool {
        self.disowned || chunk < self.named
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: ChunkIndex = ChunkIndex(3);

    #[test]
    fn what_the_master_was_told_is_made_true() {
        let mut acked = Acked::default();
        assert!(acked.acknowledged(AT, ChunkId(5)));
        assert_eq!(acked.disown(AT), ChunkId(5));
        assert!(acked.acknowledged(AT, ChunkId(5)));
        assert!(!acked.acknowledged(AT, ChunkId(7)) && acked.may_be_gone(AT, ChunkId(7)));
        // It has dropped 7.
        acked.named(AT, ChunkId(9));
        assert!(!acked.acknowledged(AT, ChunkId(7)) && acked.may_be_gone(AT, ChunkId(7)));
        assert!(acked.acknowledged(AT, ChunkId(9)) && !acked.may_be_gone(AT, ChunkId(9)));
        assert!(!acked.acknowledged(AT, ChunkId(7)), "nor once another has its writes");
        // It has kept 11.
        assert_eq!(acked.disown(AT), ChunkId(9));
        acked.named(AT, ChunkId(11));
        assert!(acked.acknowledged(AT, ChunkId(11)));
        assert_eq!(acked.disown(AT), ChunkId(11));
    }
}
