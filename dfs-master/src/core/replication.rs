//! Replica sets: recovers them, adds and removes members, finalizes idle chunks, and deletes replicas.
//!
//! Owns the leader's knowledge of each replica and all membership changes in progress. May use `coherence`,
//! `cluster` and `engine`. The balancing folder above requests removals through [`intents`], and learns of
//! results through [`ReplicaEvent`]. Decisions read their inputs through [`view`].

mod confirmations;
pub(crate) mod recovery;
pub(crate) mod backfills;
mod repair_events;
mod repair_progress;
mod remove_member;
pub(crate) mod finalize;
mod failure_detector;
mod read_only;
mod damage;
mod failures;
pub(crate) mod gc;
mod backrefs;
mod maintenance;
mod drain;
mod configs;
mod reports;
pub(crate) mod promotion;
mod view;
pub(crate) mod ranked_queue;
mod intents;
pub(crate) mod fragments;
mod layouts;
pub(crate) mod comparison;
mod conflicts;
mod crash_losses;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use dfs_proto::ids::{ChunkId, ConfigNum, Ino, LogIndex, ServerNum};
use dfs_proto::meta::FileKind;
use dfs_proto::units::Micros;

use self::backfills::Backfills;
use self::backrefs::Backrefs;
use self::comparison::{Comparisons, Passes};
use self::confirmations::Confirmed;
use self::damage::Damage;
use self::failure_detector::Suspicions;
use self::failures::Failures;
use self::finalize::Finalizer;
use self::fragments::Pieces;
use self::gc::Gc;
use self::intents::Intents;
use self::read_only::ReadOnly;
use self::recovery::Recovery;
use self::remove_member::Removals;
use self::repair_events::RepairRun;
use self::reports::Reports;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::table::CowTable;

pub(crate) use self::view::{Context, ReplicaView, context};

/// Returns the keys of a chunk's entries in a table that is keyed by member.
fn keys_of_chunk(chunk: ChunkId) -> RangeInclusive<(ChunkId, ServerNum)> {
    (chunk, ServerNum(0))..=(chunk, ServerNum(u16::MAX))
}

/// Removes all entries of a chunk from such a table.
fn remove_members<T>(table: &mut BTreeMap<(ChunkId, ServerNum), T>, chunk: ChunkId) {
    table.extract_if(keys_of_chunk(chunk), |_, _| true).for_each(drop);
}

/// The chunks for which each server gets a request.
type ByServer = BTreeMap<ServerNum, Vec<ChunkId>>;

/// A change of a chunk's replicas that the dispatcher passes on to the balancing folder. `meta` is the chunk afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplicaEvent<'a> {
    /// A learner became a member.
    Added { meta: &'a ChunkMeta, server: ServerNum },
    /// A backfill ended without a new member.
    BackfillFailed { server: ServerNum },
    /// A member left gracefully.
    Removed { meta: &'a ChunkMeta, server: ServerNum },
    /// A recovery activated a new configuration.
    Recovered { meta: &'a ChunkMeta, excluded: &'a [ServerNum] },
    /// The pieces of a chunk that is or was coded have changed.
    Converted { meta: &'a ChunkMeta },
}

/// The leader's knowledge of replicas, and the changes to them that are in progress.
#[derive(Debug, Default)]
pub(crate) struct Replication {
    confirmed: Confirmed,
    reports: Reports,
    /// Chunks of which some server is known to have a file.
    seen: CowTable<()>,
    suspicions: Suspicions,
    damage: Damage,
    failures: Failures,
    read_only: ReadOnly,
    recovery: Recovery,
    backfills: Backfills,
    repair_run: RepairRun,
    backlogs: repair_progress::Backlogs,
    removals: Removals,
    intents: Intents,
    /// Members that were excluded during their maintenance. Their replicas still count towards the goal, so they are
    /// not re-replicated. A new leader does not know of them, and re-replicates.
    awaited_returns: BTreeMap<ChunkId, BTreeSet<ServerNum>>,
    finalizer: Finalizer,
    backrefs: Backrefs,
    gc: Gc,
    pieces: Pieces,
    /// When each coded chunk last lost a replica, for as long as that one may serve.
    departures: BTreeMap<ChunkId, Micros>,
    /// The configurations that coded chunks had reached in records which a restored log lacks.
    lost_configs: BTreeMap<ChunkId, ConfigNum>,
    comparisons: Comparisons,
    crash_losses: crash_losses::CrashLosses,
    passes: Passes,
    /// Inodes whose cached data must be recalled when their grace period ends.
    stale_caches: BTreeSet<Ino>,
}

impl Replication {
    pub(super) fn new(state: &State) -> Replication {
        Replication { gc: Gc::new(&state.tombstones), ..Replication::default() }
    }

    /// Starts over for a new term. The ages of records stay, or frequent elections would postpone deletions forever.
    pub(super) fn reset(&mut self, state: &State, now: Micros) {
        let before = std::mem::replace(self, Replication::new(state));
        self.gc.inherit_ages(before.gc);
        self.repair_run = RepairRun::inherited(state, now);
    }

    /// Tracks the ages of records while this master does not serve.
    pub(super) fn age_records(&mut self, now: Micros, applied: LogIndex, delay_ms: u64) {
        self.gc.age(now, applied, delay_ms);
    }

    /// Drops all state of a chunk, except its pending deletions.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.confirmed.remove_chunk(chunk);
        self.seen.remove(chunk.0);
        self.suspicions.remove_chunk(chunk);
        self.damage.remove_chunk(chunk);
        self.read_only.remove_chunk(chunk);
        self.recovery.remove_chunk(chunk);
        self.backfills.remove_chunk(chunk);
        self.removals.remove_chunk(chunk);
        self.intents.remove_chunk(chunk);
        self.awaited_returns.remove(&chunk);
        self.finalizer.remove_chunk(chunk);
        self.pieces.remove_chunk(chunk);
        self.lost_configs.remove(&chunk);
    }

    /// Returns whether some server is known to have a file of the chunk.
    pub(crate) fn has_file(&self, chunk: ChunkId) -> bool {
        self.seen.contains(chunk.0)
    }

    pub(crate) fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    pub(crate) fn failures(&self) -> &Failures {
        &self.failures
    }

    pub(crate) fn backfills(&self) -> &Backfills {
        &self.backfills
    }

    pub(crate) fn backfills_mut(&mut self) -> &mut Backfills {
        &mut self.backfills
    }

    pub(crate) fn removals(&self) -> &Removals {
        &self.removals
    }

    pub(crate) fn removals_mut(&mut self) -> &mut Removals {
        &mut self.removals
    }

    pub(crate) fn intents(&self) -> &Intents {
        &self.intents
    }

    pub(crate) fn finalizer(&self) -> &Finalizer {
        &self.finalizer
    }

    pub(crate) fn finalizer_mut(&mut self) -> &mut Finalizer {
        &mut self.finalizer
    }

    pub(crate) fn gc(&self) -> &Gc {
        &self.gc
    }

    pub(crate) fn gc_mut(&mut self) -> &mut Gc {
        &mut self.gc
    }

    /// Queues a chunk that is below its goal for re-replication.
    pub(crate) fn request_repair(&mut self, chunk: ChunkId, members: usize, urgent: bool) {
        self.backfills.want(chunk, members, urgent);
    }

    /// Counts a backfill whose learner is about to be proposed.
    pub(crate) fn track_backfill(&mut self, chunk: ChunkId, from: ServerNum, to: ServerNum, now: Micros) {
        self.backfills.begin(chunk, from, to, now);
    }

    /// Caches an inode's name for back-references.
    pub(crate) fn remember_name(&mut self, kind: FileKind, ino: Ino, name: &[u8]) {
        self.backrefs.cache_name(kind, ino, name);
    }

    /// Returns whether the chunk has a recovery or a backfill in progress.
    pub(crate) fn is_reconfiguring(&self, chunk: ChunkId) -> bool {
        self.recovery.is_running(chunk) || self.backfills.is_running(chunk)
    }
}
