//! What a crash may lose or has lost: the unsynced growth of open chunks, the ranges that are reported as lost, and the servers
//! whose disks were restored.
//!
//! A file's size is logged before its data is synced. If all members then lose power, the file has zeros in place of that data.
//!
//! Invariant (F5): when a lossy recovery is logged, each range that a commit has added since the chunk's last sync is reported.

use std::collections::BTreeSet;
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, Ino, ServerNum, SessionId};
use dfs_proto::meta::{LostKind, LostRange};
use dfs_proto::status::Status;
use serde::{Deserialize, Serialize};

use super::State;
use super::adoption::Adoption;
use super::apply::At;
use super::chunks::ChunkMeta;
use super::table::CowTable;

/// A half-open range of a chunk that may not hold the data that was written there. Checkpoints store this type.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Loss {
    pub from: u32,
    pub to: u32,
    /// See [`CrashLoss::is_torn`](dfs_proto::admin::CrashLoss::is_torn).
    pub is_torn: bool,
}

/// SQLite's WAL indexes, each with a session that has it open.
pub type Connections = BTreeSet<(Ino, SessionId)>;

#[derive(Clone, Debug, Default)]
pub struct Durability {
    /// Nothing is tracked before [`DurabilityCommand::Begin`], so that the logs of earlier releases replay unchanged.
    pub(super) has_begun: bool,
    /// For each open chunk whose file has grown over unsynced data, the offset at which that data begins.
    unsynced: CowTable<u32>,
    losses: CowTable<Loss>,
    /// The parts of `losses` that are known to have been written. The others may only have been sized.
    lost_writes: CowTable<(u32, u32)>,
    /// The chunks of `losses` that were recovered from a copy which may lack their last writes.
    older: Arc<BTreeSet<ChunkId>>,
    /// The servers whose disks were restored from an older image, until all their chunks have been recovered or confirmed.
    restored: Arc<BTreeSet<ServerNum>>,
    /// The connections whose database another session has written since they were opened.
    outdated: Arc<Connections>,
}

/// Variants and fields are append-only.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum DurabilityCommand {
    Begin,
    /// Follows a commit of chunks whose sync covered the file only up to `size`.
    SyncedUpTo {
        chunks: Vec<ChunkId>,
        size: u64,
    },
    /// Reports the chunk's unsynced growth, which was committed only after the recovery that lost it.
    ReportUnsynced(ChunkId),
    /// Reports a chunk whose bad blocks are about to be accepted as torn.
    ReportTorn(ChunkId),
    /// Drops the report of a chunk.
    Acknowledge(ChunkId),
    /// Precedes the registration of a server whose start counter has decreased.
    ServerRestored(ServerNum),
    Adopt(Box<Adoption>),
    SetOutdated(Connections),
    /// Reports a chunk that is about to be replaced by a copy which may lack its last writes.
    ReportOlder(ChunkId),
}

/// An entry of the checkpoint's section.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    Begun,
    Unsynced(ChunkId, u32),
    Loss(ChunkId, Loss),
    Restored(ServerNum),
    Outdated(Ino, SessionId),
    LostWrites(ChunkId, (u32, u32)),
    Older(ChunkId),
    /// A server that is not reconciled, but has kept its files. The registry stores this.
    SameKernel(ServerNum),
}

impl Durability {
    /// Returns whether the chunk's file has grown over data that is not known to be synced.
    #[must_use]
    pub fn is_unsynced(&self, chunk: ChunkId) -> bool {
        self.unsynced.contains(chunk.0)
    }

    #[must_use]
    pub fn loss(&self, chunk: ChunkId) -> Option<Loss> {
        self.losses.get(chunk.0).copied()
    }

    #[must_use]
    pub fn is_older(&self, chunk: ChunkId) -> bool {
        self.older.contains(&chunk)
    }

    /// Returns the chunk's range that may have lost writes. Clients must fail reads there that would return zeros or older data instead.
    #[must_use]
    pub fn lost_range(&self, chunk: ChunkId) -> Option<LostRange> {
        let loss = self.loss(chunk)?;
        if self.is_older(chunk) {
            return Some(LostRange { from: loss.from, to: loss.to, kind: LostKind::Older });
        }
        let (from, to) = *self.lost_writes.get(chunk.0)?;
        Some(LostRange { from, to, kind: if loss.is_torn { LostKind::Sectors } else { LostKind::Holes } })
    }

    #[must_use]
    pub fn is_restored(&self, server: ServerNum) -> bool {
        self.restored.contains(&server)
    }

    #[must_use]
    pub fn outdated(&self) -> &Connections {
        &self.outdated
    }

    pub(super) fn note_reconciled(&mut self, server: ServerNum) {
        if self.is_restored(server) {
            Arc::make_mut(&mut self.restored).remove(&server);
        }
    }

    pub(super) fn note_synced(&mut self, chunk: ChunkId) {
        self.unsynced.remove(chunk.0);
    }

    /// Drops the entries of a chunk that was deleted, or whose data an operator has discarded.
    pub(super) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.unsynced.remove(chunk.0);
        self.remove_loss(chunk);
    }

    fn remove_loss(&mut self, chunk: ChunkId) {
        self.losses.remove(chunk.0);
        self.lost_writes.remove(chunk.0);
        if self.is_older(chunk) {
            Arc::make_mut(&mut self.older).remove(&chunk);
        }
    }

    /// Gives a copy-on-write clone the report of its source.
    pub(super) fn inherit(&mut self, source: ChunkId, clone: ChunkId) {
        self.unsynced.remove(clone.0);
        if let Some(loss) = self.loss(source) {
            self.losses.insert(clone.0, loss);
        }
        if let Some(range) = self.lost_writes.get(source.0).copied() {
            self.lost_writes.insert(clone.0, range);
        }
        if self.is_older(source) {
            Arc::make_mut(&mut self.older).insert(clone);
        }
    }

    fn note_unsynced(&mut self, chunk: ChunkId, from: u32) {
        if self.has_begun && self.unsynced.get(chunk.0).is_none_or(|earlier| from < *earlier) {
            self.unsynced.insert(chunk.0, from);
        }
    }

    fn report(&mut self, chunk: ChunkId, new: Loss) {
        if new.from < new.to {
            let old = self.loss(chunk).unwrap_or(new);
            let (from, to) = (old.from.min(new.from), old.to.max(new.to));
            self.losses.insert(chunk.0, Loss { from, to, is_torn: old.is_torn || new.is_torn });
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> + '_ {
        let unsynced = self.unsynced.iter().map(|(chunk, from)| Entry::Unsynced(ChunkId(chunk), *from));
        let losses = self.losses.iter().map(|(chunk, loss)| Entry::Loss(ChunkId(chunk), *loss));
        let restored = self.restored.iter().copied().map(Entry::Restored);
        let outdated = self.outdated.iter().map(|(ino, session)| Entry::Outdated(*ino, *session));
        self.has_begun
            .then_some(Entry::Begun)
            .into_iter()
            .chain(unsynced)
            .chain(losses)
            .chain(restored)
            .chain(outdated)
            .chain(self.lost_writes.iter().map(|(chunk, range)| Entry::LostWrites(ChunkId(chunk), *range)))
            .chain(self.older.iter().copied().map(Entry::Older))
    }

    pub(super) fn restore(&mut self, entry: Entry) {
        self.has_begun = true;
        match entry {
            Entry::Begun | Entry::SameKernel(_) => {}
            Entry::Unsynced(chunk, from) => _ = self.unsynced.insert(chunk.0, from),
            Entry::Loss(chunk, loss) => _ = self.losses.insert(chunk.0, loss),
            Entry::LostWrites(chunk, range) => _ = self.lost_writes.insert(chunk.0, range),
            Entry::Older(chunk) => _ = Arc::make_mut(&mut self.older).insert(chunk),
            Entry::Restored(server) => _ = Arc::make_mut(&mut self.restored).insert(server),
            Entry::Outdated(ino, session) => _ = Arc::make_mut(&mut self.outdated).insert((ino, session)),
        }
    }
}

impl State {
    /// Returns the chunks and fragments that have received tombstones.
    pub(super) fn apply_durability(
        &mut self,
        at: At,
        command: &DurabilityCommand,
    ) -> Result<Vec<ChunkId>, Status> {
        match command {
            DurabilityCommand::Begin => self.durability.has_begun = true,
            _ if !self.durability.has_begun => return Err(Status::Invalid),
            DurabilityCommand::SyncedUpTo { chunks, size } => {
                for chunk in chunks {
                    let Some(meta) = self.chunks.get(*chunk).filter(|meta| meta.open) else { continue };
                    let from = self.offset_in(&meta, *size);
                    if from < self.extent_of(&meta) {
                        self.durability.note_unsynced(*chunk, from);
                    }
                }
            }
            DurabilityCommand::ReportUnsynced(chunk) => self.report_unsynced(*chunk),
            DurabilityCommand::ReportTorn(chunk) => {
                let to = self.chunks.get(*chunk).map_or(0, |meta| self.extent_of(&meta));
                self.durability.report(*chunk, Loss { from: 0, to, is_torn: true });
                self.end_content_epoch(*chunk);
            }
            DurabilityCommand::ReportOlder(chunk) => self.report_older(*chunk),
            DurabilityCommand::Acknowledge(chunk) => self.durability.remove_loss(*chunk),
            DurabilityCommand::ServerRestored(server) => {
                Arc::make_mut(&mut self.durability.restored).insert(*server);
            }
            DurabilityCommand::SetOutdated(connections) => {
                self.durability.outdated = Arc::new(connections.clone())
            }
            DurabilityCommand::Adopt(adoption) => return self.adopt_copy(at, adoption),
        }
        Ok(Vec::new())
    }

    /// Returns the position of a file offset in the chunk, limited to its ends.
    fn offset_in(&self, meta: &ChunkMeta, offset: u64) -> u32 {
        let size = self.ns.chunk_size().bytes();
        let within = offset.saturating_sub(meta.index.0.saturating_mul(size.into()));
        u32::try_from(within).map_or(size, |within| within.min(size))
    }

    /// Returns the number of the chunk's bytes that its file or a snapshot shows.
    fn extent_of(&self, meta: &ChunkMeta) -> u32 {
        self.offset_in(meta, self.ns.largest_size(meta.ino))
    }

    /// Records that a commit of writes has grown a file between these sizes.
    pub(super) fn note_growth(&mut self, ino: Ino, before: u64, after: u64) {
        let chunk_size = self.ns.chunk_size();
        let first = chunk_size.locate(before).0;
        let count = if after > before { chunk_size.chunks_for(after) - first.0 } else { return };
        for (_, chunk) in self.ns.chunks(ino, first, count).unwrap_or_default() {
            if let Some(meta) = self.chunks.get(chunk).filter(|meta| meta.open) {
                self.durability.note_unsynced(chunk, self.offset_in(&meta, before));
            }
        }
    }

    /// Records that a new chunk fills a hole below the end of its file, so that no commit will announce its data.
    pub(super) fn note_allocation(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if self.ns.inode(meta.ino).is_ok_and(|inode| self.offset_in(meta, inode.size) > 0) {
            self.durability.note_unsynced(chunk, 0);
        }
    }

    /// Reports all of a chunk whose data may lack its last writes.
    pub(crate) fn report_older(&mut self, chunk: ChunkId) {
        let to = self.chunks.get(chunk).map_or(0, |meta| self.extent_of(&meta));
        if to > 0 {
            // A rebuilt state has no log in which the tracking could have begun.
            self.durability.has_begun = true;
            self.durability.report(chunk, Loss { from: 0, to, is_torn: false });
            Arc::make_mut(&mut self.durability.older).insert(chunk);
        }
    }

    /// Reports the unsynced growth of a chunk that was recovered from a base that may lack it.
    pub(super) fn report_unsynced(&mut self, chunk: ChunkId) {
        let from = self.durability.unsynced.remove(chunk.0);
        let Some(meta) = self.chunks.get(chunk).filter(|_| self.durability.has_begun) else { return };
        let to = self.extent_of(&meta);
        // A file that was sized before it was written has no growth. An earlier loss has been reported or accepted.
        if let Some(from) = from.or((!meta.synced && meta.lossy.0 == 0).then_some(0)) {
            self.durability.report(chunk, Loss { from, to, is_torn: false });
        }
        // A member of an earlier release must still be able to load the leader's checkpoints.
        let may_store = self.group.accepts(18);
        if let Some(from) = from.filter(|from| may_store && *from < to) {
            let (old_from, old_to) = self.durability.lost_writes.get(chunk.0).copied().unwrap_or((from, to));
            self.durability.lost_writes.insert(chunk.0, (from.min(old_from), to.max(old_to)));
        }
    }
}
