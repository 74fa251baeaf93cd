//! Tracks unsynced writes of inodes that were evicted from the inode table.
//!
//! After write, close and reopen, `fsync` must still make the earlier writes durable. It must also report any change to
//! the file that the master lost with its log tail.
//!
//! Applications never sync most files, so [`super::sync_all`] removes their entries after half a minute. When the table exceeds
//! `Config::owed_files` before that, the client syncs the oldest entries at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{ChunkId, ChunkVersion, Ino, LogIndex};
use dfs_proto::trace;
use dfs_proto::units::ChunkIndex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::handover::{SavedUnsynced, SyncRisk};
use crate::inode::{Inode, State, Unsynced};
use crate::io::Io;
use crate::io::sync_all::FileChunks;
use crate::net::Net;

/// The number of changed inodes at which the durable ones are pruned.
const PRUNE_AT: usize = 1 << 14;
/// The number of unsynced chunks above which files are synced in the background, however few they are.
const CHUNKS_MAX: usize = 1 << 18;
/// Background syncs in flight at once. This allows a few thousand per second, the rate at which a client closes files.
const SYNCS_MAX: usize = 32;
/// The timeout of one background sync. If servers are offline, the entry stays and is retried in its turn.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// An inode's unsynced chunks. There is nearly always one, for which a tree would take five times the memory.
type Chunks = Box<[Unsynced]>;

/// The unsynced state of one inode.
#[derive(Debug, Default)]
pub(super) struct UnsyncedFile {
    chunks: Chunks,
    /// A write or change was lost, and the loss is unreported.
    lost: bool,
    /// The log index of the last change.
    last_change: LogIndex,
}

impl UnsyncedFile {
    /// Hands the unsynced chunks and the unreported loss to the inode that has replaced the evicted one.
    pub(super) fn pass_to(self, state: &mut State) {
        if self.lost {
            state.errors.inherit_loss();
        }
        state.sync.adopt(&self.chunks);
        state.sync.note_change(self.last_change);
    }
}

/// This client's metadata changes to an inode.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Change {
    /// The log index of the last change.
    last: LogIndex,
    /// As in [`UnsyncedFile`].
    lost: bool,
}

impl Change {
    fn counts(&self, durable: LogIndex) -> bool {
        self.lost || self.last > durable
    }
}

/// An entry that is due for a background sync.
#[derive(Debug)]
struct Due {
    ino: Ino,
    number: u64,
    chunks: Chunks,
}

/// The unsynced state of all evicted inodes.
#[derive(Debug, Default)]
pub(super) struct UnsyncedFiles {
    chunks: BTreeMap<Ino, Chunks>,
    /// The sum of the lengths in `chunks`.
    chunk_count: usize,
    changes: BTreeMap<Ino, Change>,
    /// `changes` is not pruned below this size.
    prune_at: usize,
    /// The background sync task is running.
    is_syncing: bool,
    /// The inodes that are being synced and were not reopened since. Each sync has its own number, because a slow one
    /// can end after the next has begun.
    in_flight: BTreeMap<Ino, u64>,
    /// The number of the latest sync.
    last_number: u64,
    /// The round-robin cursor.
    next: Ino,
}

impl UnsyncedFiles {
    /// Takes over the state of an evicted inode. `durable` is the last record known to be on the master's disk.
    pub(super) fn keep(&mut self, ino: Ino, state: &mut State, durable: LogIndex) {
        self.add_chunks(ino, state.sync.take_unsynced());
        // Remaining handles have the error too, but may be released without reporting it.
        let lost = state.errors.is_unreported();
        self.add(ino, &Change { last: state.sync.last_change(), lost }, durable);
    }

    fn add_chunks(&mut self, ino: Ino, new: impl ExactSizeIterator<Item = Unsynced>) {
        if new.len() > 0 {
            self.chunk_count += new.len();
            let old = self.chunks.remove(&ino).unwrap_or_default();
            self.chunks.insert(ino, old.into_iter().chain(new).collect());
        }
    }

    fn take_chunks(&mut self, ino: Ino) -> Chunks {
        let chunks = self.chunks.remove(&ino).unwrap_or_default();
        self.chunk_count -= chunks.len();
        chunks
    }

    pub(super) fn files(&self) -> impl Iterator<Item = FileChunks> + '_ {
        self.chunks.iter().map(|(&ino, all)| FileChunks { ino, chunks: all.to_vec(), has_writer: false })
    }

    pub(super) fn losses(&self) -> impl Iterator<Item = Ino> + '_ {
        self.changes.iter().filter(|(_, change)| change.lost).map(|(ino, _)| *ino)
    }

    pub(super) fn has_change_after(&self, durable: LogIndex) -> bool {
        self.changes.values().any(|change| change.last > durable)
    }

    /// Works like `SyncState::sync_ended` for an evicted inode.
    pub(super) fn end_chunk_sync(
        &mut self,
        ino: Ino,
        synced: &Unsynced,
        version: ChunkVersion,
        is_lost: bool,
    ) {
        let mut chunks = self.take_chunks(ino).into_vec();
        let is_covered = |it: &Unsynced| it.chunk == synced.chunk && it.since <= synced.since;
        if is_lost && chunks.iter().any(is_covered) {
            self.note_loss(ino);
        }
        chunks.retain(|it| it != synced);
        chunks.iter_mut().filter(|it| is_covered(it)).for_each(|it| it.since = it.since.max(version));
        self.add_chunks(ino, chunks.into_iter());
    }

    /// Returns whether there are more than `most` files, or too many chunks.
    fn exceeds(&self, most: usize) -> bool {
        self.chunks.len() > most || self.chunk_count > CHUNKS_MAX
    }

    /// Records that this client changed an inode that is not in the table.
    pub(super) fn note_change(&mut self, ino: Ino, index: LogIndex, durable: LogIndex) {
        self.add(ino, &Change { last: index, lost: false }, durable);
    }

    pub(super) fn note_loss(&mut self, ino: Ino) {
        self.changes.entry(ino).or_default().lost = true;
    }

    fn add(&mut self, ino: Ino, change: &Change, durable: LogIndex) {
        if !change.counts(durable) {
            return;
        }
        if self.changes.len() >= self.prune_at.max(PRUNE_AT) {
            self.changes.retain(|_, change| change.counts(durable));
            self.prune_at = 2 * self.changes.len();
        }
        let kept = self.changes.entry(ino).or_default();
        kept.last = kept.last.max(change.last);
        kept.lost |= change.lost;
    }

    /// Marks the changes after `durable` as lost.
    pub(super) fn tail_lost(&mut self, durable: LogIndex) {
        for change in self.changes.values_mut() {
            change.lost |= change.last > durable;
            // The change is now either lost or durable, regardless of later records.
            change.last = LogIndex(0);
        }
    }

    /// Removes and returns the state of an inode that is reopened.
    pub(super) fn take(&mut self, ino: Ino) -> UnsyncedFile {
        self.in_flight.remove(&ino);
        let chunks = self.take_chunks(ino);
        let Change { last, lost } = self.changes.remove(&ino).unwrap_or_default();
        UnsyncedFile { chunks, lost, last_change: last }
    }

    /// Returns whether the caller must start the background sync task.
    fn begin_syncing(&mut self, most: usize) -> bool {
        let begins = !self.is_syncing && self.exceeds(most);
        self.is_syncing |= begins;
        begins
    }

    /// Returns the next entry to sync while the table exceeds its limits. It stays in the table until
    /// [`UnsyncedFiles::end_sync`].
    fn due(&mut self, most: usize) -> Option<Due> {
        if !self.exceeds(most + self.in_flight.len()) {
            return None;
        }
        let mut in_turn = self.chunks.range(self.next..).chain(self.chunks.range(..self.next));
        let (ino, chunks) = in_turn.find(|(ino, _)| !self.in_flight.contains_key(ino))?;
        self.last_number += 1;
        self.in_flight.insert(*ino, self.last_number);
        self.next = Ino(ino.0.saturating_add(1));
        Some(Due { ino: *ino, number: self.last_number, chunks: chunks.clone() })
    }

    /// Ends a background sync, and keeps `left` as unsynced. Has no effect if the inode was reopened meanwhile, because
    /// an application may have written since.
    fn end_sync(&mut self, ino: Ino, number: u64, left: UnsyncedFile) {
        if self.in_flight.get(&ino) != Some(&number) {
            return;
        }
        self.in_flight.remove(&ino);
        self.take_chunks(ino);
        self.add_chunks(ino, left.chunks.into_iter());
        if left.lost {
            self.note_loss(ino);
        }
    }
}

fn saved_chunks(chunks: &[Unsynced]) -> Vec<(ChunkId, ChunkIndex, ChunkVersion)> {
    chunks.iter().map(|unsynced| (unsynced.chunk, unsynced.index, unsynced.since)).collect()
}

impl<N: Net> Io<N> {
    /// Returns the unsynced state of all inodes, evicted or not, for a successor.
    pub(crate) fn save_unsynced(&self) -> Vec<SavedUnsynced> {
        let of_inode = |inode: Arc<Inode>| {
            let state = inode.lock();
            let chunks = saved_chunks(&state.sync.unsynced());
            SavedUnsynced(inode.ino, chunks, state.sync.last_change(), state.errors.is_unreported())
        };
        let mut saved: Vec<_> = self.inodes.all().into_iter().map(of_inode).collect();
        let durable = self.session.log_seen().1;
        let UnsyncedFiles { chunks, changes, .. } = &*self.unsynced.lock();
        let of_chunks =
            |(&ino, all): (&Ino, &Chunks)| SavedUnsynced(ino, saved_chunks(all), LogIndex(0), false);
        saved.extend(chunks.iter().map(of_chunks));
        saved.extend(changes.iter().map(|(&ino, it)| SavedUnsynced(ino, Vec::new(), it.last, it.lost)));
        saved.retain(|SavedUnsynced(_, chunks, last, lost)| !chunks.is_empty() || *last > durable || *lost);
        saved
    }

    /// See [`Client::sync_risks`](crate::Client::sync_risks).
    pub(crate) fn sync_risks(&self, ino: Ino) -> Vec<SyncRisk> {
        let (chunks, Change { last, lost }) = self.unsynced_state(ino);
        let (term, seen, durable) = self.session.last_seen();
        // After the loss of a log tail, an inode keeps an index that the new log may not have reached.
        let index = last.min(seen);
        let of_chunk = |Unsynced { chunk, index, since, .. }| SyncRisk::Chunk { chunk, index, since };
        let mut risks: Vec<SyncRisk> = chunks.into_iter().map(of_chunk).collect();
        risks.extend((index > durable).then_some(SyncRisk::Change { term, index, durable }));
        risks.extend(lost.then_some(SyncRisk::Loss));
        risks.sort_unstable();
        risks.dedup();
        risks
    }

    /// Returns the unsynced state of an inode, evicted or not.
    pub(super) fn unsynced_state(&self, ino: Ino) -> (Vec<Unsynced>, Change) {
        // These locks keep an eviction or an open from moving the state meanwhile.
        let inodes = self.inodes.lock();
        let state = inodes.get(&ino).map(|inode| inode.lock());
        let table = self.unsynced.lock();
        let mut chunks = state.as_ref().map(|state| state.sync.unsynced()).unwrap_or_default();
        chunks.extend(table.chunks.get(&ino).into_iter().flatten());
        let mut change = table.changes.get(&ino).copied().unwrap_or_default();
        if let Some(state) = &state {
            change.last = change.last.max(state.sync.last_change());
            change.lost |= state.errors.is_unreported();
        }
        (chunks, change)
    }

    /// Adopts a predecessor's [`Io::save_unsynced`], as if all its inodes had been evicted.
    pub(crate) fn restore_all_unsynced(&self, saved: Vec<SavedUnsynced>) {
        let durable = self.session.log_seen().1;
        let mut table = self.unsynced.lock();
        for SavedUnsynced(ino, chunks, last, lost) in saved {
            let unsynced = |(chunk, index, since)| Unsynced { chunk, index, since, last: 1 };
            table.add_chunks(ino, chunks.into_iter().map(unsynced));
            table.add(ino, &Change { last, lost }, durable);
        }
    }

    /// Drops the record of a loss that a handle has reported.
    pub(crate) fn forget_loss(&self, ino: Ino) {
        self.unsynced.lock().changes.entry(ino).and_modify(|change| change.lost = false);
    }

    /// Starts syncing the oldest entries if there are too many.
    pub(crate) fn trim_unsynced(self: &Arc<Self>) {
        if self.unsynced.lock().begin_syncing(self.env.config.owed_files) {
            self.env.spawn(Arc::clone(self).sync_excess());
        }
    }

    async fn sync_excess(self: Arc<Self>) {
        let mut tasks = JoinSet::new();
        loop {
            let more = tasks.len() < SYNCS_MAX && !self.session.view().closed;
            let due = if more { self.unsynced.lock().due(self.env.config.owed_files) } else { None };
            if let Some(due) = due {
                self.env.spawn_in(&mut tasks, trace::carry(Arc::clone(&self).sync_evicted(due)));
            } else if tasks.join_next().await.is_none() {
                self.unsynced.lock().is_syncing = false;
                return;
            }
        }
    }

    /// Syncs an evicted inode's chunks, and returns those that are left. No commit is needed: the master learns of it when it
    /// finalizes the idle chunks.
    async fn sync_apart(&self, ino: Ino, chunks: &[Unsynced], until: Until) -> (UnsyncedFile, Result<()>) {
        // This inode is not in the table, so a concurrent open still finds the unsynced state here. Without a handle or
        // a grant it requests read locations, which do not reopen a finalized chunk.
        let inode = Arc::new(Inode::new(ino, self.session.incarnation(), self.session.facts().chunk_size));
        inode.lock().sync.adopt(chunks);
        let synced = self.chunks.sync_chunks(&inode, chunks.to_vec(), until).await.map(drop);
        let mut state = inode.lock();
        let left = state.sync.take_unsynced();
        // A deleted file will not be synced again.
        let chunks = if synced == Err(Error::Stale) { Chunks::default() } else { left.collect() };
        (UnsyncedFile { chunks, lost: state.errors.is_unreported(), ..UnsyncedFile::default() }, synced)
    }

    /// Syncs chunks of an inode that was not in the table when the call began.
    pub(super) async fn sync_without_inode(
        &self,
        ino: Ino,
        chunks: Vec<Unsynced>,
        until: Until,
    ) -> Result<()> {
        let (left, synced) = self.sync_apart(ino, &chunks, until).await;
        for done in chunks.iter().filter(|it| left.chunks.iter().all(|other| other.chunk != it.chunk)) {
            self.end_chunk_sync(ino, done, done.since, left.lost);
        }
        synced
    }

    async fn sync_evicted(self: Arc<Self>, Due { ino, number, chunks }: Due) {
        let late = Instant::now() + SYNC_TIMEOUT;
        let (left, _) = self.sync_apart(ino, &chunks, Until::within(SYNC_TIMEOUT)).await;
        if !left.chunks.is_empty() {
            // An immediate refusal must not cause an immediate retry.
            tokio::time::sleep_until(late).await;
        }
        self.unsynced.lock().end_sync(ino, number, left);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::units::ChunkSize;

    use super::*;

    #[test]
    fn lost_change_is_kept_until_the_inode_is_reopened() {
        let mut table = UnsyncedFiles::default();
        table.note_change(Ino(2), LogIndex(5), LogIndex(4));
        table.note_change(Ino(3), LogIndex(9), LogIndex(4));
        table.note_change(Ino(4), LogIndex(3), LogIndex(4));
        table.tail_lost(LogIndex(7));
        // A second loss, before any record of the new log was seen.
        table.tail_lost(LogIndex(0));
        assert!(!table.take(Ino(2)).lost && !table.take(Ino(4)).lost);
        assert!(table.take(Ino(3)).lost);
        assert!(!table.take(Ino(3)).lost, "the inode has taken over the error");
    }

    #[test]
    fn durable_changes_are_pruned() {
        let mut table = UnsyncedFiles::default();
        let most = 4 * PRUNE_AT as u64;
        for n in 0..=most {
            table.note_change(Ino(n + 2), LogIndex(n + 1), LogIndex(n));
        }
        assert!(table.changes.len() <= PRUNE_AT);
        table.tail_lost(LogIndex(most));
        assert!(table.take(Ino(most + 2)).lost);
    }

    /// Evicts a file after a write with the sequence number `last`.
    fn write(table: &mut UnsyncedFiles, ino: Ino, last: u64) {
        let inode = Inode::new(ino, 1, ChunkSize::DEFAULT);
        let (chunk, since) = (ChunkId(ino.0), ChunkVersion(1));
        let unsynced = Unsynced { chunk, index: ChunkIndex(0), since, last };
        inode.lock().sync.adopt(&[unsynced]);
        table.keep(ino, &mut inode.lock(), LogIndex(0));
    }

    #[test]
    fn entries_beyond_the_limit_are_synced_round_robin() {
        let mut table = UnsyncedFiles::default();
        (0..10).for_each(|n| write(&mut table, Ino(n), 1));
        assert!(!table.begin_syncing(10));
        assert!(table.begin_syncing(7) && !table.begin_syncing(7), "once");
        let due: Vec<_> = std::iter::from_fn(|| table.due(7)).collect();
        assert_eq!(due.iter().map(|due| due.ino.0).collect::<Vec<_>>(), [0, 1, 2]);
        table.end_sync(Ino(0), due[0].number, UnsyncedFile::default());
        // An entry that cannot be synced now stays, and waits for its next turn.
        table.end_sync(
            Ino(1),
            due[1].number,
            UnsyncedFile { chunks: due[1].chunks.clone(), ..UnsyncedFile::default() },
        );
        table.end_sync(Ino(2), due[2].number, UnsyncedFile { lost: true, ..UnsyncedFile::default() });
        let next = table.due(7).unwrap();
        assert_eq!(next.ino, Ino(3));
        table.end_sync(Ino(3), next.number, UnsyncedFile::default());
        assert!(table.due(7).is_none());
        assert!(table.take(Ino(0)).chunks.is_empty() && !table.take(Ino(1)).chunks.is_empty());
        assert!(table.take(Ino(2)).lost);
    }

    #[test]
    fn few_files_with_too_many_chunks_are_synced() {
        let mut table = UnsyncedFiles::default();
        let chunk = Unsynced { chunk: ChunkId(1), index: ChunkIndex(0), since: ChunkVersion(1), last: 1 };
        table.add_chunks(Ino(1), std::iter::repeat_n(chunk, CHUNKS_MAX));
        assert!(!table.begin_syncing(10));
        write(&mut table, Ino(2), 1);
        assert!(table.begin_syncing(10));
        let due = table.due(10).unwrap();
        table.end_sync(due.ino, due.number, UnsyncedFile::default());
        assert!(table.due(10).is_none() && table.chunk_count == 1);
    }

    #[test]
    fn write_during_a_background_sync_stays_unsynced() {
        let mut table = UnsyncedFiles::default();
        write(&mut table, Ino(5), 1);
        let first = table.due(0).unwrap();
        table.take(Ino(5));
        write(&mut table, Ino(5), 1);
        table.end_sync(Ino(5), first.number, UnsyncedFile::default());
        // The outdated result does not count for the next sync either.
        assert!(table.due(0).is_some());
        table.end_sync(Ino(5), first.number, UnsyncedFile::default());
        assert!(!table.take(Ino(5)).chunks.is_empty());
    }
}
