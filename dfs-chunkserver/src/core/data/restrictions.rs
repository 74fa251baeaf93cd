//! The master's restrictions on chunks whose replicas differ, or may differ. Both tables are nearly always empty.

use std::collections::BTreeMap;

use dfs_proto::chunk::Range;
use dfs_proto::contents::BlockSet;
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::replica::blocks::Blocks;

/// A pause ends with the recovery that follows it, or after this long if the master has failed meanwhile.
const PAUSE_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(crate) struct Restrictions {
    /// See [`dfs_proto::control::ActiveConfig::disputed`].
    disputed: BTreeMap<ChunkId, BlockSet>,
    /// When each pause of writes ends.
    pauses: BTreeMap<(ChunkId, ChunkVersion), Micros>,
}

impl Restrictions {
    pub(crate) fn set_disputed(&mut self, chunk: ChunkId, blocks: &BlockSet) {
        if blocks.is_empty() {
            self.disputed.remove(&chunk);
        } else {
            self.disputed.insert(chunk, blocks.clone());
        }
    }

    pub(crate) fn pause(&mut self, now: Micros, chunk: ChunkId, version: ChunkVersion) {
        self.pauses.retain(|_, until| now < *until);
        self.pauses.insert((chunk, version), now.plus_ms(PAUSE_MS));
    }

    pub(super) fn check_read(&self, chunk: ChunkId, ranges: &[Range]) -> Result<(), Status> {
        match self.disputed.get(&chunk) {
            Some(disputed) if Blocks::of(ranges).each().any(|block| disputed.contains(block)) => {
                Err(Status::Corrupt)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks a write or a truncation. Neither may change a disputed block, because its repair would undo that.
    pub(super) fn check_write(
        &self,
        now: Micros,
        chunk: ChunkId,
        version: ChunkVersion,
        ranges: &[Range],
    ) -> Result<(), Status> {
        if self.pauses.get(&(chunk, version)).is_some_and(|until| now < *until) {
            return Err(Status::Recovering);
        }
        self.check_read(chunk, ranges)
    }
}
