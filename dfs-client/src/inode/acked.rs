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
    /// The newest chunk that acknowledged a write before the master could have abandoned it.
    newest: ChunkId,
    /// The chunk in the master's latest reply.
    named: ChunkId,
    /// The client has reported that no chunk after `newest` acknowledged a write, and the master has not named one
    /// since.
    disowned: bool,
}

impl Acked {
    /// Records a chunk's acknowledgement. Returns false if the master may have abandoned the chunk, in which case the
    /// write must be repeated.
    pub(crate) fn acknowledged(&mut self, index: ChunkIndex, chunk: ChunkId) -> bool {
        let at = self.0.entry(index).or_default();
        let counts = chunk == at.newest || !at.is_behind(chunk);
        if counts {
            at.newest = at.newest.max(chunk);
        }
        counts
    }

    /// Returns the newest chunk that acknowledged a write. Acknowledgements from later chunks do not count until the
    /// master names one.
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

    /// Returns whether the master may have abandoned the chunk. A reply that names it can predate the latest request.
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
    fn acks_from_a_disowned_chunk_do_not_count() {
        let mut acked = Acked::default();
        assert!(acked.acknowledged(AT, ChunkId(5)));
        assert_eq!(acked.disown(AT), ChunkId(5));
        assert!(acked.acknowledged(AT, ChunkId(5)));
        assert!(!acked.acknowledged(AT, ChunkId(7)) && acked.may_be_gone(AT, ChunkId(7)));
        // The master has dropped chunk 7.
        acked.named(AT, ChunkId(9));
        assert!(!acked.acknowledged(AT, ChunkId(7)) && acked.may_be_gone(AT, ChunkId(7)));
        assert!(acked.acknowledged(AT, ChunkId(9)) && !acked.may_be_gone(AT, ChunkId(9)));
        assert!(!acked.acknowledged(AT, ChunkId(7)), "also after its successor acknowledged a write");
        // The master has kept chunk 11.
        assert_eq!(acked.disown(AT), ChunkId(9));
        acked.named(AT, ChunkId(11));
        assert!(acked.acknowledged(AT, ChunkId(11)));
        assert_eq!(acked.disown(AT), ChunkId(11));
    }
}
