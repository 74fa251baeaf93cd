//! Counts the clients that stream each chunk. Read replies carry the count, and clients size their prefetch by it.

use std::collections::BTreeMap;

use dfs_proto::control::HeatDetail;
use dfs_proto::ids::{ChunkId, SessionId};
use dfs_proto::units::Micros;

/// Smaller reads are not prefetch requests and are not tracked.
const STREAM_BYTES: u32 = 256 << 10;
/// A client counts for this long after its last request. On a saturated link, requests can be seconds apart.
const RECENT_MS: u64 = 3_000;
const CHUNKS_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Streams {
    readers: BTreeMap<ChunkId, Vec<(SessionId, Micros)>>,
}

impl Streams {
    /// Records a read and returns how many clients stream the chunk. Returns 0 for an untracked read.
    pub(crate) fn record(&mut self, now: Micros, chunk: ChunkId, session: SessionId, bytes: u32) -> u16 {
        if bytes < STREAM_BYTES || (self.readers.len() >= CHUNKS_MAX && !self.readers.contains_key(&chunk)) {
            return 0;
        }
        let readers = self.readers.entry(chunk).or_default();
        readers.retain(|(reader, at)| *reader != session && now.ms_since(*at) < RECENT_MS);
        if readers.len() < HeatDetail::READERS_MAX.into() {
            readers.push((session, now));
        }
        self.count(chunk)
    }

    pub(crate) fn count(&self, chunk: ChunkId) -> u16 {
        u16::try_from(self.readers.get(&chunk).map_or(0, Vec::len)).unwrap_or(u16::MAX)
    }

    /// Evicts chunks without recent readers.
    pub(crate) fn expire(&mut self, now: Micros) {
        self.readers.retain(|_, readers| readers.last().is_some_and(|(_, at)| now.ms_since(*at) < RECENT_MS));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_distinct_recent_streams() {
        let mut streams = Streams::default();
        let mut record =
            |ms, session, bytes| streams.record(Micros(0).plus_ms(ms), ChunkId(1), SessionId(session), bytes);
        assert_eq!([1, 2, 1, 3].map(|session| record(0, session, 1 << 20)), [1, 2, 2, 3]);
        assert_eq!(record(0, 4, 4096), 0);
        assert_eq!(record(RECENT_MS, 2, 1 << 20), 1);
        streams.expire(Micros(0).plus_ms(2 * RECENT_MS));
        assert!(streams.readers.is_empty());
    }
}
