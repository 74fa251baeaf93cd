//! Content IDs: the keys under which clients cache the bytes of finalized chunks.
//!
//! Invariant (C1): a chunk's bytes change only while it has no content epoch, and its next one is higher than all earlier ones.
//! The adoption of a stripe changes all IDs instead.

use dfs_proto::ids::{ChunkId, ContentId};
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::State;
use super::chunks::ChunkMeta;

/// An entry of the checkpoint's section.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    Salt(u64),
    /// See [`ChunkMeta::unwritten_epochs`].
    Unwritten(ChunkId, u16),
}

impl State {
    /// Returns the ID of the chunk's bytes, unless they may be changing or its replicas differ.
    #[must_use]
    pub fn content_id(&self, chunk: ChunkId, meta: &ChunkMeta) -> Option<ContentId> {
        let cluster = self.cluster.filter(|_| self.keeps_content_epochs)?;
        let epoch = meta.content_epoch().filter(|_| !self.comparison.is_disputed(chunk))?;
        // A restored log reuses write epochs, but only in a new generation. Another hash would empty all caches.
        let of_chunk =
            u128::from(cluster.generation.0) << 96 | u128::from(epoch.0) << 64 | u128::from(chunk.0);
        let parts = [cluster.id.0, of_chunk, self.content_salt.into()];
        Some(ContentId(xxh3_128(parts.map(u128::to_le_bytes).as_flattened())))
    }

    /// Changes all content IDs, because an adopted stripe can have other bytes in the same write epoch. That epoch cannot be raised:
    /// the fragments' headers have it. `wall` is the time of the record, which a lost log tail does not repeat.
    pub(super) fn renew_content_ids(&mut self, wall: Timespec) {
        if self.keeps_content_epochs {
            let parts = [wall.sec.cast_unsigned(), wall.nsec.into(), self.content_salt];
            self.content_salt = xxh3_64(parts.map(u64::to_le_bytes).as_flattened());
        }
    }

    /// Restores an entry of the checkpoint's section.
    pub(super) fn restore_contents(&mut self, entry: Entry) {
        match entry {
            Entry::Salt(salt) => self.content_salt = salt,
            Entry::Unwritten(chunk, epochs) => self.chunks.restore_unwritten_epochs(chunk, epochs),
        }
    }

    /// Ends the content epoch of a chunk whose recovery changes its bytes.
    pub(super) fn end_content_epoch(&mut self, chunk: ChunkId) {
        if self.chunks.get(chunk).is_some_and(|meta| meta.open && meta.unwritten_epochs > 0) {
            self.chunks.update(chunk, |meta| meta.unwritten_epochs = 0);
        }
    }
}
