//! Garbage collection of inodes without names and handles, replicas of chunks with a tombstone, and stale
//! replicas.
//!
//! Invariant (the master's part of I17): a replica is deleted only for a logged decision that the durable
//! checkpoints of a majority of the masters contain. The deletion also waits for its delay, unless a writer needs the space ([`reclaim`]).
//! A missing or extra replica in an inventory never causes a deletion by itself.

mod aged;
mod backlog;
mod clones;
mod rate_limit;
mod reclaim;
mod rounds;
mod trash;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, Ino, LogIndex, ServerNum};
use dfs_proto::units::Micros;

use self::aged::Aged;
use self::rate_limit::DeletionLimit;
use self::reclaim::Reclaim;
use self::trash::TrashDemand;
use super::keys_of_chunk;
use crate::core::state::State;
use crate::core::state::chunks::ChunkMeta;
use crate::core::state::sizes::ChunkSizes;
use crate::core::state::tombstones::Tombstones;

pub(crate) use self::reclaim::Need;
pub(crate) use self::trash::Purge;

/// Most tombstones examined per round.
const TOMBSTONES_PER_ROUND: usize = 8192;
/// A server with less than 1/`SHORT_PARTS` of its space free deletes after at most `SHORT_DELAY_MS` (D2).
const SHORT_PARTS: u64 = 10;
const SHORT_DELAY_MS: u64 = 60_000;
/// Most stale replicas tracked. Later inventories report the others again.
const STALE_MAX: usize = 1 << 20;

/// A replica that is in no configuration.
#[derive(Clone, Copy, Debug)]
struct Stale {
    /// The last applied record when the replica was found to be stale.
    index: LogIndex,
    since: Micros,
    why: StaleReason,
    /// Its size, if it is a former replica of a coded chunk.
    former_bytes: u32,
}

/// Why a replica is stale.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StaleReason {
    /// A recovery excluded it, or a server's inventory reported it.
    LeftBehind,
    /// A logged graceful removal dropped it while the other members stayed.
    Left,
    /// It left a chunk that is at its goal without it, so its deletion needs no delay (D3).
    Surplus,
}

/// The progress of garbage collection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gc {
    freeing: bool,
    finishing: bool,
    orphan_cursor: Ino,
    last_round: Micros,
    /// Tombstones whose replicas are not all known to be deleted, ordered by the record that created them.
    unfinished: BTreeSet<(LogIndex, ChunkId)>,
    cursor: (LogIndex, ChunkId),
    /// Where this leader's first pass over the tombstones continues.
    unadopted: Option<ChunkId>,
    /// The subset of `unfinished` that belongs to discarded clones.
    discarded: BTreeSet<(LogIndex, ChunkId)>,
    /// Where the search for expired tombstones continues.
    horizon_cursor: ChunkId,
    /// The records older than the deletion delay, and (`soon`) older than the delay of servers that are short of space.
    old: Aged,
    soon: Aged,
    /// The records whose tombstones have outlived their horizon under this leader.
    ancient: Aged,
    /// The chunks of each server's outstanding DELETE.
    busy: BTreeMap<ServerNum, Vec<ChunkId>>,
    /// The servers that have deleted their replica, per tombstone.
    deleted: BTreeMap<ChunkId, BTreeSet<ServerNum>>,
    stale: BTreeMap<(ChunkId, ServerNum), Stale>,
    stale_counts: BTreeMap<ServerNum, usize>,
    /// The sum over `stale`.
    former_bytes: u64,
    stale_cursor: (ChunkId, ServerNum),
    rate_limit: DeletionLimit,
    reclaim: Reclaim,
    trash: TrashDemand,
    /// The highest chunk whose tombstone this leader has expired.
    highest_expired: ChunkId,
}

impl Gc {
    /// Returns the state of a new leader.
    pub(crate) fn new(tombstones: &Tombstones) -> Gc {
        let mut gc = Gc { unadopted: Some(ChunkId(0)), ..Gc::default() };
        gc.adopt_tombstones(tombstones);
        gc
    }

    /// Takes over the next batch of the tombstones of earlier leaders. Millions at once would outlast the leader's lease.
    fn adopt_tombstones(&mut self, tombstones: &Tombstones) {
        let Some(from) = self.unadopted else { return };
        let mut rest = tombstones.iter_from(from);
        for (chunk, tombstone) in rest.by_ref().take(TOMBSTONES_PER_ROUND) {
            if !tombstone.done && self.unfinished.insert((tombstone.index, chunk)) {
                tombstone.servers.iter().for_each(|server| self.reclaim.add(*server, chunk, None));
            }
        }
        self.unadopted = rest.next().map(|(chunk, _)| chunk);
    }

    pub(super) fn inherit_ages(&mut self, before: Gc) {
        (self.old, self.soon) = (before.old, before.soon);
    }

    /// Returns the last records that are older than the delay, and than the delay of servers that are short of space.
    pub(super) fn age(&mut self, now: Micros, applied: LogIndex, delay_ms: u64) -> (LogIndex, LogIndex) {
        let old = self.old.advance(now, applied, delay_ms);
        (old, self.soon.advance(now, applied, delay_ms.min(SHORT_DELAY_MS)))
    }

    /// Adds a replica of unknown size to a server's pending deletions.
    pub(crate) fn add_unsized(&mut self, server: ServerNum, chunk: ChunkId) {
        self.reclaim.add(server, chunk, None);
    }

    /// Returns the next batch of unfinished tombstones of records up to `limit`. Wraps around after the last.
    fn next_unfinished(&mut self, limit: LogIndex) -> Vec<(LogIndex, ChunkId)> {
        let left = self.unfinished.range(self.cursor..).take_while(|(index, _)| *index <= limit);
        let next: Vec<(LogIndex, ChunkId)> = left.take(TOMBSTONES_PER_ROUND).copied().collect();
        let last = next.last().filter(|_| next.len() == TOMBSTONES_PER_ROUND);
        let after = |(index, chunk): &(LogIndex, ChunkId)| (*index, ChunkId(chunk.0.saturating_add(1)));
        self.cursor = last.map(after).unwrap_or_default();
        next
    }

    /// Records a replica that is in no configuration.
    pub(crate) fn stale(&mut self, server: ServerNum, chunk: ChunkId, index: LogIndex, now: Micros) {
        if self.stale.len() < STALE_MAX
            && let Entry::Vacant(entry) = self.stale.entry((chunk, server))
        {
            *self.stale_counts.entry(server).or_default() += 1;
            entry.insert(Stale { index, since: now, why: StaleReason::LeftBehind, former_bytes: 0 });
        }
    }

    /// Records the size of a replica that a graceful removal has left. It must be marked as stale already.
    pub(super) fn left(&mut self, server: ServerNum, chunk: ChunkId, bytes: u64) {
        self.set_stale_size(server, chunk, bytes);
        self.set_stale_reason(server, chunk, StaleReason::Left);
    }

    /// Lets the rebalancer count a stale replica's space as free.
    pub(super) fn set_stale_size(&mut self, server: ServerNum, chunk: ChunkId, bytes: u64) {
        if self.stale.contains_key(&(chunk, server)) {
            self.reclaim.set_left(server, chunk, bytes.try_into().ok());
        }
    }

    /// Exempts a stale replica from the deletion delay, because it was above the goal.
    pub(crate) fn surplus(&mut self, server: ServerNum, chunk: ChunkId) {
        self.set_stale_reason(server, chunk, StaleReason::Surplus);
    }

    fn set_stale_reason(&mut self, server: ServerNum, chunk: ChunkId, why: StaleReason) {
        if let Some(stale) = self.stale.get_mut(&(chunk, server)) {
            stale.why = why;
        }
    }

    /// Returns the number of stale replicas that the hourly deletion limit defers.
    pub(crate) fn held(&self) -> u64 {
        self.rate_limit.held
    }

    /// Counts the deletions in flight that are subject to the hourly limit.
    fn limited_in_flight(&self) -> u64 {
        let named =
            self.busy.iter().flat_map(|(server, chunks)| chunks.iter().map(|chunk| (*chunk, *server)));
        let counts = |named: &(ChunkId, ServerNum)| {
            self.stale.get(named).is_some_and(|stale| stale.why == StaleReason::LeftBehind)
        };
        named.filter(counts).count() as u64
    }

    /// Records that a stale replica is a member again.
    pub(crate) fn not_stale(&mut self, server: ServerNum, chunk: ChunkId) {
        if self.remove_stale(server, chunk).is_some() {
            self.reclaim.set_left(server, chunk, None);
        }
    }

    fn remove_stale(&mut self, server: ServerNum, chunk: ChunkId) -> Option<Stale> {
        let stale = self.stale.remove(&(chunk, server))?;
        self.former_bytes -= u64::from(stale.former_bytes);
        self.stale_counts.entry(server).and_modify(|count| *count -= 1);
        Some(stale)
    }

    /// Like [`Self::left`], for a replica of a chunk that is or was coded. Also records its size.
    pub(super) fn converted(&mut self, state: &State, server: ServerNum, chunk: ChunkId, meta: &ChunkMeta) {
        self.left(server, chunk, state.replica_bytes(meta));
        if let Some(stale) = self.stale.get_mut(&(chunk, server)).filter(|stale| stale.former_bytes == 0) {
            stale.former_bytes =
                state.stored_bytes(meta, state.chunk_bytes(meta)).try_into().unwrap_or(u32::MAX);
            self.former_bytes += u64::from(stale.former_bytes);
        }
    }

    pub(crate) fn former_bytes(&self) -> u64 {
        self.former_bytes
    }

    pub(super) fn is_surplus(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.stale.get(&(chunk, server)).is_some_and(|stale| stale.why == StaleReason::Surplus)
    }

    /// Returns whether the server has a stale replica that a backfill can start from.
    pub(crate) fn has_stale(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.stale.contains_key(&(chunk, server))
    }

    /// Returns the servers that have a stale replica of the chunk.
    pub(crate) fn stale_holders(&self, chunk: ChunkId) -> impl Iterator<Item = ServerNum> + '_ {
        self.stale.range(keys_of_chunk(chunk)).map(|((_, server), _)| *server)
    }

    /// Counts the stale replicas of each server.
    pub(crate) fn stale_counts(&self) -> &BTreeMap<ServerNum, usize> {
        &self.stale_counts
    }

    /// Returns whether a DELETE of this replica is in flight.
    pub(crate) fn is_deleting(&self, server: ServerNum, chunk: ChunkId) -> bool {
        self.busy.get(&server).is_some_and(|chunks| chunks.contains(&chunk))
    }

    /// Returns whether an unknown chunk may have had a tombstone that this leader expired.
    pub(crate) fn may_have_expired(&self, chunk: ChunkId) -> bool {
        chunk <= self.highest_expired
    }

    /// Handles an applied `FreeInodes` record.
    pub(crate) fn freed(&mut self) {
        self.freeing = false;
    }

    /// Handles an applied `Tombstones` record.
    pub(crate) fn finished(&mut self) {
        self.finishing = false;
    }

    /// Queues the replicas of a chunk that has just received its tombstone for deletion.
    pub(crate) fn schedule_deletion(&mut self, state: &State, chunk: ChunkId, sizes: &ChunkSizes) {
        if let Some(bytes) = sizes.get(&chunk) {
            self.add_to_backlogs(state, chunk, *bytes);
        }
        let made = state.tombstones.get(chunk).map(|tombstone| (tombstone.index, chunk));
        self.unfinished.extend(made);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::ChunkVersion;

    use super::*;
    use crate::core::state::tombstones::Tombstone;

    #[test]
    fn unfinished_tombstones_are_visited_in_batches_oldest_first() {
        let mut tombstones = Tombstones::default();
        let (all, few) = (3 * TOMBSTONES_PER_ROUND as u64, TOMBSTONES_PER_ROUND as u64 + 5);
        for chunk in 0..all {
            let (index, version, done) = (LogIndex(all - chunk), ChunkVersion(1), chunk < all - few);
            tombstones
                .insert(ChunkId(chunk), Tombstone { index, sec: 0, version, servers: Box::default(), done });
        }
        let mut gc = Gc::new(&tombstones);
        (0..2).for_each(|_| gc.adopt_tombstones(&tombstones));
        assert_eq!(gc.unadopted, None);
        for _ in 0..2 {
            let turns = [gc.next_unfinished(LogIndex(all)), gc.next_unfinished(LogIndex(all))];
            assert_eq!([turns[0].len(), turns[1].len()], [TOMBSTONES_PER_ROUND, 5]);
            assert!(turns.iter().flatten().map(|(index, _)| index.0).eq(1..=few));
        }
        assert_eq!(gc.next_unfinished(LogIndex(7)).len(), 7);
    }
}
