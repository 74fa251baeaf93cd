//! The file's chunks and metadata changes that may not be on disk yet.
//!
//! Invariant: a chunk stays unsynced until a sync that began after its last acknowledged write has ended, or it leaves the file.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use dfs_proto::ids::{ChunkId, ChunkVersion, GrantId, LogIndex};
use dfs_proto::meta::ChunkPlace;
use dfs_proto::units::ChunkIndex;

/// After this many syncs without a stat, fdatasync stops committing the mtime beside its write. A SQLite journal is synced
/// twice and then closed.
const UNWATCHED_SYNCS: u32 = 2;

/// Numbers acknowledged writes, so that a sync can detect those that came after it began, even if their inode was evicted and
/// opened again. The writes of a predecessor have the number 1.
static NEXT_WRITE: AtomicU64 = AtomicU64::new(2);

/// A chunk with acknowledged writes that may not be on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Unsynced {
    pub(crate) chunk: ChunkId,
    pub(crate) index: ChunkIndex,
    /// The lowest chunk version under which one of them was acknowledged.
    pub(crate) since: ChunkVersion,
    /// The number of the last of them.
    pub(crate) last: u64,
}

/// A chunk that is on the disks of all its members, as of a version.
pub(crate) type SyncedChunk = (ChunkIndex, (ChunkId, ChunkVersion));

#[derive(Debug, Default)]
pub(crate) struct SyncState {
    unsynced: BTreeMap<ChunkId, Unsynced>,
    /// The chunks that the master has recorded as synced.
    synced: BTreeMap<ChunkIndex, (ChunkId, ChunkVersion)>,
    /// The chunks that a durable write or a publication has synced, until the master has recorded that.
    unrecorded: BTreeMap<ChunkIndex, (ChunkId, ChunkVersion)>,
    /// The write grant under which other clients' writes were synced. While it is held, there are no more of them.
    alone: Option<GrantId>,
    /// The log index of the last acknowledged change to this inode.
    last_change: LogIndex,
    /// The calls of fsync and fdatasync since the last stat.
    syncs_since_stat: u32,
}

impl SyncState {
    pub(crate) fn last_change(&self) -> LogIndex {
        self.last_change
    }

    /// Records that the log record at `index` changed the inode.
    pub(crate) fn note_change(&mut self, index: LogIndex) {
        self.last_change = self.last_change.max(index);
    }

    pub(crate) fn unsynced(&self) -> Vec<Unsynced> {
        self.unsynced.values().copied().collect()
    }

    /// Returns whether the master has recorded an earlier sync of this chunk version.
    pub(crate) fn is_recorded(&self, chunk: &Unsynced) -> bool {
        self.synced.get(&chunk.index) == Some(&(chunk.chunk, chunk.since))
    }

    /// Returns whether writes from the version of an earlier state of the chunk are still unsynced.
    pub(crate) fn has_write_since(&self, earlier: &Unsynced) -> bool {
        self.unsynced.get(&earlier.chunk).is_some_and(|now| now.since <= earlier.since)
    }

    /// Records that the file grows in this slot. The master must learn of its next sync, or it would report a loss after a power cut.
    pub(super) fn note_growth(&mut self, index: ChunkIndex) {
        self.synced.remove(&index);
    }

    /// Returns whether the master has recorded a sync, and knows of all that have completed.
    pub(crate) fn is_up_to_date(&self) -> bool {
        !self.synced.is_empty() && self.unrecorded.is_empty()
    }

    /// Records that an application has read the attributes.
    pub(crate) fn note_stat(&mut self) {
        self.syncs_since_stat = 0;
    }

    /// Counts an fsync or fdatasync. Returns whether a stat or close is likely to need the mtime before the next one.
    pub(crate) fn count_sync(&mut self) -> bool {
        self.syncs_since_stat = self.syncs_since_stat.saturating_add(1);
        self.syncs_since_stat <= UNWATCHED_SYNCS
    }

    pub(super) fn is_alone_under(&self, grant: GrantId) -> bool {
        self.alone == Some(grant)
    }

    /// Records that other clients have no unsynced writes while `grant` is held.
    pub(crate) fn note_alone(&mut self, grant: GrantId) {
        self.alone = Some(grant);
    }

    /// Records an acknowledged write at `place`.
    pub(crate) fn note_write(&mut self, place: &ChunkPlace) {
        self.mark_unsynced(place.chunk(), place.index, place.capability.version);
    }

    /// Records a durable write that all members of `place` have synced. `earlier` is the slot's unsynced state from before
    /// the write was sent.
    pub(super) fn note_durable_write(&mut self, place: &ChunkPlace, earlier: Option<Unsynced>) {
        let (chunk, version) = (place.chunk(), place.capability.version);
        if let Some(earlier) = earlier.filter(|earlier| earlier.chunk == chunk) {
            self.sync_ended(&earlier, version);
        }
        if self.synced.get(&place.index) != Some(&(chunk, version)) {
            self.unrecorded.insert(place.index, (chunk, version));
        }
    }

    fn mark_unsynced(&mut self, chunk: ChunkId, index: ChunkIndex, version: ChunkVersion) {
        let number = NEXT_WRITE.fetch_add(1, Ordering::Relaxed);
        let entry = self.unsynced.entry(chunk).or_insert(Unsynced { chunk, index, since: version, last: 0 });
        assert!(entry.last < number, "a sync in flight could miss a write to chunk {chunk}");
        (entry.since, entry.last) = (entry.since.min(version), number);
    }

    /// Takes over the unsynced chunks of an evicted inode.
    pub(crate) fn adopt(&mut self, chunks: &[Unsynced]) {
        for old in chunks {
            let entry = self.unsynced.entry(old.chunk).or_insert(*old);
            entry.since = entry.since.min(old.since);
        }
    }

    pub(crate) fn take_unsynced(&mut self) -> impl ExactSizeIterator<Item = Unsynced> + use<> {
        std::mem::take(&mut self.unsynced).into_values()
    }

    /// Records the end of a sync under `version`: the writes in `requested` are on disk, or known to be lost. Writes that were
    /// acknowledged meanwhile stay unsynced.
    pub(crate) fn sync_ended(&mut self, requested: &Unsynced, version: ChunkVersion) {
        let Some(entry) = self.unsynced.get_mut(&requested.chunk) else { return };
        if entry.last == requested.last {
            self.unsynced.remove(&requested.chunk);
        } else if requested.since <= entry.since {
            entry.since = entry.since.max(version);
        }
        // Otherwise the sync was for another client's writes, and did not check whether ours were lost.
    }

    /// Drops a chunk that has left the file.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.unsynced.remove(&chunk);
    }

    pub(super) fn remove_slots(&mut self, replaced: impl Fn(ChunkIndex) -> bool) {
        self.unsynced.retain(|_, entry| !replaced(entry.index));
        self.synced.retain(|index, _| !replaced(*index));
        self.unrecorded.retain(|index, _| !replaced(*index));
    }

    pub(super) fn clear_unsynced(&mut self) {
        self.unsynced.clear();
    }

    pub(crate) fn note_unrecorded(&mut self, chunks: Vec<SyncedChunk>) {
        self.unrecorded.extend(chunks);
    }

    pub(crate) fn unrecorded(&self) -> Vec<SyncedChunk> {
        self.unrecorded.iter().map(|(index, chunk)| (*index, *chunk)).collect()
    }

    pub(super) fn note_recorded(&mut self, chunks: &[SyncedChunk]) {
        for &(index, chunk) in chunks {
            // A durable write may have synced the slot's next chunk during the commit.
            if self.unrecorded.get(&index).is_some_and(|synced| *synced <= chunk) {
                self.unrecorded.remove(&index);
            }
            self.synced.insert(index, chunk);
        }
    }

    pub(super) fn clear_recorded(&mut self) {
        self.synced.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_for_another_client_keeps_local_writes_unsynced() {
        let (chunk, index) = (ChunkId(1), ChunkIndex(0));
        let mut state = SyncState::default();
        let of_others = Unsynced { chunk, index, since: ChunkVersion(u32::MAX), last: 0 };
        // A local write is acknowledged during that sync, and lost before the chunk's second version.
        state.mark_unsynced(chunk, index, ChunkVersion(1));
        state.sync_ended(&of_others, ChunkVersion(2));
        let unsynced = state.unsynced[&chunk];
        assert_eq!(unsynced.since, ChunkVersion(1));
        // A sync of local writes reports any loss, so the next one starts from its version.
        state.mark_unsynced(chunk, index, ChunkVersion(2));
        state.sync_ended(&unsynced, ChunkVersion(2));
        assert_eq!(state.unsynced[&chunk].since, ChunkVersion(2));
        let unsynced = state.unsynced[&chunk];
        state.sync_ended(&unsynced, ChunkVersion(2));
        assert!(state.unsynced.is_empty());
    }
}
