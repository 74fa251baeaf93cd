//! The logged part of the comparison of replicas by content: which chunks were never compared, where the scrubs continue, and the
//! conflicts that were found. Variants and fields are append-only.

mod id_ranges;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use dfs_proto::admin::ConflictId;
use dfs_proto::contents::BlockSet;
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;
use serde::{Deserialize, Serialize};

use self::id_ranges::IdRanges;
use super::State;
use super::chunks::{ChunkMeta, ChunkSlot, ChunkState};
use super::command::Activation;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ComparisonCommand {
    /// Marks the existing chunks as never compared. Later ones are written under masters that keep replicas equal.
    Begin,
    /// Each of these ranges begins with a chunk that needs no first comparison any more, or has no chunk.
    Compared(Vec<Range<ChunkId>>),
    Advance(Cursors),
    /// A recovery has found a conflict.
    Found(ConflictId, Box<Conflict>),
    /// See [`dfs_proto::admin::Resolution::Override`].
    Choose(ConflictId, ServerNum),
    /// Completes a recovery whose members have all received the winning versions of these disputes.
    Repair(Activation, Vec<(ConflictId, Dispute)>),
    Release(ConflictId),
    /// The members of this configuration have different hashes, although the chunk is not being written.
    Differ(ChunkId, ConfigNum),
}

/// Where the passes over all chunks continue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Cursors {
    pub periodic: ChunkId,
    /// When the periodic pass was due to reach its cursor, in milliseconds since 1970.
    pub periodic_ms: u64,
    /// The cursor of a forced pass, and the server to whose chunks it is limited.
    pub forced: Option<(ChunkId, Option<ServerNum>)>,
}

/// Blocks in which replicas differed that had applied the same writes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Conflict {
    /// A slot that referenced the chunk at the time, and its file's path.
    pub slot: ChunkSlot,
    pub path: String,
    pub blocks: BlockSet,
    /// The servers that have saved their version of the blocks.
    pub saved: Vec<ServerNum>,
    /// The servers that could not. Their whole replicas are kept instead, and are neither deleted nor backfilled.
    pub unsaved: Vec<ServerNum>,
    /// The servers whose version has lost for some block.
    pub losers: Vec<ServerNum>,
    /// The blocks that are not repaired yet. No server serves them.
    pub disputes: Vec<Dispute>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Dispute {
    pub blocks: BlockSet,
    /// The servers that have the winning version. Empty without a majority, until an operator has chosen.
    pub winners: Vec<ServerNum>,
}

impl Conflict {
    /// Returns the servers that keep a version.
    pub fn keepers(&self) -> impl Iterator<Item = ServerNum> + '_ {
        self.saved.iter().chain(&self.unsaved).copied()
    }

    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.disputes.iter().any(|dispute| dispute.winners.is_empty())
    }

    fn choose(&mut self, server: ServerNum) {
        let is_undecided = self.is_undecided();
        if !self.disputes.is_empty() {
            let loses = |other: &ServerNum| *other != server || (is_undecided && self.losers.contains(other));
            self.losers = self.keepers().filter(loses).collect();
        }
        for dispute in self.disputes.iter_mut().filter(|dispute| dispute.winners.is_empty() || !is_undecided)
        {
            dispute.winners = vec![server];
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Comparison {
    pub(super) has_begun: bool,
    uncompared: Arc<IdRanges>,
    /// See [`dfs_proto::admin::ComparisonReport::unverifiable`].
    pub unverifiable: u64,
    pub cursors: Cursors,
    pub conflicts: Arc<BTreeMap<ConflictId, Conflict>>,
    /// See [`ComparisonCommand::Differ`]. An entry ends with its configuration, and the next such record removes it.
    differing: Arc<BTreeMap<ChunkId, ConfigNum>>,
}

/// An entry of the checkpoint's section.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Entry {
    Head { unverifiable: u64, cursors: Cursors },
    Uncompared(Range<ChunkId>),
    Conflict(ConflictId, Conflict),
    Differing(ChunkId, ConfigNum),
}

/// Returns a wall-clock time as in [`Cursors::periodic_ms`].
#[must_use]
pub fn wall_ms(wall: Timespec) -> u64 {
    u64::try_from(wall.sec).unwrap_or(0).saturating_mul(1000).saturating_add((wall.nsec / 1_000_000).into())
}

impl Comparison {
    /// Returns whether no chunk awaits its first comparison.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.has_begun && self.uncompared_from(ChunkId(0)).next().is_none()
    }

    /// Returns whether an earlier release may have left the chunk with different replicas.
    #[must_use]
    pub fn is_uncompared(&self, chunk: ChunkId) -> bool {
        !self.has_begun || self.uncompared.contains(chunk)
    }

    /// Returns the ranges of uncompared IDs from `first` on.
    pub fn uncompared_from(&self, first: ChunkId) -> impl Iterator<Item = Range<ChunkId>> + '_ {
        self.uncompared.starting_at(first)
    }

    pub fn conflicts_of(&self, chunk: ChunkId) -> impl Iterator<Item = (&ConflictId, &Conflict)> {
        self.conflicts
            .range(ConflictId { chunk, version: ChunkVersion(0) }..)
            .take_while(move |(id, _)| id.chunk == chunk)
    }

    pub fn disputes(&self, chunk: ChunkId) -> impl Iterator<Item = &Dispute> {
        self.conflicts_of(chunk).flat_map(|(_, conflict)| &conflict.disputes)
    }

    #[must_use]
    pub fn is_disputed(&self, chunk: ChunkId) -> bool {
        self.disputes(chunk).next().is_some()
    }

    #[must_use]
    pub fn disputed_blocks(&self, chunk: ChunkId) -> BlockSet {
        self.disputes(chunk).flat_map(|dispute| dispute.blocks.iter()).collect()
    }

    /// Returns the servers whose replicas of the chunk are kept for an operator; see [`Conflict::unsaved`].
    pub fn unsaved(&self, chunk: ChunkId) -> impl Iterator<Item = ServerNum> {
        self.conflicts_of(chunk).flat_map(|(_, conflict)| &conflict.unsaved).copied()
    }

    /// Marks a clone as uncompared if its source is, because each member has copied its own replica.
    pub(super) fn inherit(&mut self, source: ChunkId, clone: ChunkId) {
        if self.uncompared.contains(source) {
            Arc::make_mut(&mut self.uncompared).insert(clone..ChunkId(clone.0 + 1));
        }
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = Entry> + '_ {
        let head =
            self.has_begun.then_some(Entry::Head { unverifiable: self.unverifiable, cursors: self.cursors });
        let conflicts = self.conflicts.iter().map(|(id, conflict)| Entry::Conflict(*id, conflict.clone()));
        let differing = self.differing.iter().map(|(chunk, config)| Entry::Differing(*chunk, *config));
        let uncompared = self.uncompared_from(ChunkId(0)).map(Entry::Uncompared);
        head.into_iter().chain(uncompared).chain(conflicts).chain(differing)
    }

    pub(super) fn restore(&mut self, entry: Entry) {
        self.has_begun = true;
        match entry {
            Entry::Head { unverifiable, cursors } => {
                (self.unverifiable, self.cursors) = (unverifiable, cursors)
            }
            Entry::Uncompared(range) => Arc::make_mut(&mut self.uncompared).insert(range),
            Entry::Conflict(id, conflict) => _ = Arc::make_mut(&mut self.conflicts).insert(id, conflict),
            Entry::Differing(chunk, config) => _ = Arc::make_mut(&mut self.differing).insert(chunk, config),
        }
    }
}

impl State {
    /// Returns whether a conflict keeps some blocks of an existing chunk from being served.
    #[must_use]
    pub fn is_unresolved(&self, id: ConflictId, conflict: &Conflict) -> bool {
        !conflict.disputes.is_empty() && self.chunks.contains(id.chunk)
    }

    pub fn unresolved_conflicts(&self) -> impl Iterator<Item = (&ConflictId, &Conflict)> {
        self.comparison.conflicts.iter().filter(|(id, conflict)| self.is_unresolved(**id, conflict))
    }

    /// Returns whether the chunk's members were found to differ, and have not voted yet.
    pub(crate) fn is_differing(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        self.comparison.differing.get(&chunk) == Some(&meta.config)
    }

    pub(crate) fn differing(&self) -> impl Iterator<Item = ChunkId> {
        let chunks = self.comparison.differing.keys().copied();
        chunks.filter(|chunk| self.chunks.get(*chunk).is_some_and(|meta| self.is_differing(*chunk, &meta)))
    }

    pub(super) fn apply_comparison(
        &mut self,
        command: &ComparisonCommand,
        wall: Timespec,
    ) -> Result<(), Status> {
        let is_recovering = |chunk, version| {
            self.chunks.get(chunk).is_some_and(|meta| meta.state == ChunkState::Recovering(version))
        };
        let comparison = &mut self.comparison;
        match command {
            ComparisonCommand::Begin if comparison.has_begun => {}
            ComparisonCommand::Begin => {
                (comparison.has_begun, comparison.cursors.periodic_ms) = (true, wall_ms(wall));
                Arc::make_mut(&mut comparison.uncompared).insert(ChunkId(0)..self.chunks.end());
            }
            _ if !comparison.has_begun => return Err(Status::Invalid),
            ComparisonCommand::Compared(ranges) => {
                for range in ranges {
                    let is_coded = self.chunks.get(range.start).is_some_and(|meta| meta.is_coded());
                    comparison.unverifiable += u64::from(is_coded && comparison.is_uncompared(range.start));
                    Arc::make_mut(&mut comparison.uncompared).remove(range);
                }
            }
            ComparisonCommand::Advance(cursors) => comparison.cursors = *cursors,
            ComparisonCommand::Found(id, conflict) if is_recovering(id.chunk, id.version) => {
                Arc::make_mut(&mut comparison.conflicts).insert(*id, Conflict::clone(conflict));
            }
            ComparisonCommand::Repair(activation, repaired)
                if is_recovering(activation.chunk, activation.version) =>
            {
                for (id, dispute) in repaired {
                    // A dispute stays if an operator has chosen another winner meanwhile.
                    let conflicts = Arc::make_mut(&mut comparison.conflicts);
                    conflicts.entry(*id).and_modify(|it| it.disputes.retain(|other| other != dispute));
                }
                self.end_content_epoch(activation.chunk);
                self.activate(std::slice::from_ref(activation));
            }
            ComparisonCommand::Found(..) | ComparisonCommand::Repair(..) => {
                return Err(Status::WrongChunkVersion);
            }
            ComparisonCommand::Choose(id, server) => {
                Arc::make_mut(&mut comparison.conflicts).entry(*id).and_modify(|it| it.choose(*server));
            }
            ComparisonCommand::Release(id) => _ = Arc::make_mut(&mut comparison.conflicts).remove(id),
            ComparisonCommand::Differ(chunk, config) => {
                let differing = Arc::make_mut(&mut comparison.differing);
                differing.retain(|chunk, config| {
                    self.chunks.get(*chunk).is_some_and(|meta| meta.config == *config)
                });
                differing.insert(*chunk, *config);
            }
        }
        Ok(())
    }
}
