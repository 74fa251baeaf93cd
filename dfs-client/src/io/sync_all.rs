//! Syncs many files at once: all of them for syncfs or an unmount, and those with old unsynced writes in the background.
//!
//! The master finalizes the chunks of closed files, in batches. Other chunks are synced file by file, as for fsync. A loss that
//! this finds stays with its file, whose next fsync reports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::{ChunkId, ChunkVersion, Ino};
use dfs_proto::meta::{FINALIZE_WRITTEN_MAX, FinalizeWritten, WrittenChunk, WrittenState};
use dfs_proto::trace;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::inode::Unsynced;
use crate::io::Io;
use crate::net::Net;
use crate::rpc::Scope;

/// The interval of the background sweep.
const SWEEP: Duration = Duration::from_secs(5);
/// A chunk is synced by the sweep that finds it unsynced this often in a row, 20 to 25 s after its first write. That leaves
/// time for the sync within 30 s.
const SWEEPS_UNTIL_SYNC: u8 = 5;
/// The limit of a background sync. The next sweep retries what is left.
const BACKGROUND_LIMIT: Duration = Duration::from_secs(20);
/// The files that are synced at once.
const FILES_MAX: usize = 32;
/// The shortest and the longest interval at which the master is asked about pending chunks.
const POLL: (Duration, Duration) = (Duration::from_millis(4), Duration::from_millis(250));
/// Chunks that stay pending for this long, while no other one completes, are synced instead. That handles failing members.
const PENDING_MAX: Duration = Duration::from_secs(5);

/// The unsynced chunks of one file.
#[derive(Clone, Debug)]
pub(super) struct FileChunks {
    pub(super) ino: Ino,
    pub(super) chunks: Vec<Unsynced>,
    /// The file is open for writing here.
    pub(super) has_writer: bool,
}

impl<N: Net> Io<N> {
    /// Runs the background sweep until the client is shut down.
    pub(crate) async fn sync_aged(self: Arc<Self>) {
        let mut sightings: BTreeMap<ChunkId, u8> = BTreeMap::new();
        let mut running: JoinSet<()> = JoinSet::new();
        while !self.session.view().closed {
            tokio::time::sleep(SWEEP).await;
            let mut files = self.unsynced_files();
            let seen_again =
                |it: &Unsynced| (it.chunk, sightings.get(&it.chunk).unwrap_or(&0).saturating_add(1));
            sightings = files.iter().flat_map(|file| &file.chunks).map(seen_again).collect();
            // Only one sync runs at a time.
            running.try_join_next();
            let closed = files.iter().filter(|file| !file.has_writer);
            let next = closed.flat_map(|file| file.chunks.iter().map(|it| written(file.ino, it)));
            let next: Vec<_> = next.filter(|it| sightings[&it.chunk] == SWEEPS_UNTIL_SYNC - 1).collect();
            if !next.is_empty() {
                self.env.spawn(Arc::clone(&self).announce(next));
            }
            files.retain_mut(|file| {
                file.chunks.retain(|it| sightings[&it.chunk] >= SWEEPS_UNTIL_SYNC);
                !file.chunks.is_empty()
            });
            if files.is_empty() || !running.is_empty() || self.session.view().link.is_none() {
                continue;
            }
            let io = Arc::clone(&self);
            // A chunk that is written all the time needs a sync only once per period.
            for unsynced in files.iter().filter(|file| file.has_writer).flat_map(|file| &file.chunks) {
                sightings.insert(unsynced.chunk, 0);
            }
            let sync = async move {
                if let Err(error) = io.sync_files(files, Until::within(BACKGROUND_LIMIT)).await {
                    log::debug!("the background sync is incomplete: {error}");
                }
            };
            self.env.spawn_in(&mut running, sync);
        }
    }

    /// Lets the master finalize the chunks of the next sweep beside those of other clients. That sweep then finds them durable.
    async fn announce(self: Arc<Self>, chunks: Vec<WrittenChunk>) {
        let until = Until::within(SWEEP);
        for part in chunks.chunks(FINALIZE_WRITTEN_MAX) {
            let request = FinalizeWritten { chunks: part.to_vec(), is_advance: true };
            if self.rpc.call_in(&request, Scope::Any, until).await.is_err() {
                return;
            }
        }
    }

    /// Sends the buffered writes of all files, and commits their sizes.
    pub(crate) async fn flush_dirty(self: &Arc<Self>, until: Until) -> Result<()> {
        let flush = |inode| {
            let io = Arc::clone(self);
            let flush = async move { io.flush(&inode, io.env.default_deadline()).await };
            self.env.spawn_joinable(trace::carry(flush))
        };
        let mut outcome = Ok(());
        for task in self.dirty_inodes().into_iter().map(flush).collect::<Vec<_>>() {
            outcome = outcome.and(unless_deleted(until.bound(task).await?.unwrap_or(Err(Error::Io))));
        }
        outcome
    }

    /// Makes all acknowledged writes durable.
    pub(crate) async fn sync_acknowledged(self: &Arc<Self>, until: Until) -> Result<()> {
        self.sync_files(self.unsynced_files(), until).await
    }

    /// Returns the files whose loss no call has reported, each with its number of errors.
    pub(crate) fn unreported_losses(&self) -> BTreeMap<Ino, u64> {
        let in_table = self.inodes.all().into_iter();
        let mut lost: BTreeMap<Ino, u64> =
            in_table.filter_map(|inode| Some((inode.ino, inode.lock().errors.unreported_count()?))).collect();
        for ino in self.unsynced.lock().losses() {
            lost.entry(ino).or_insert(1);
        }
        lost
    }

    /// Returns whether this client has changed a file by a record that may not be on the master's disk.
    pub(crate) fn has_unsynced_changes(&self) -> bool {
        let durable = self.session.log_seen().1;
        self.inodes.all().iter().any(|inode| inode.lock().sync.last_change() > durable)
            || self.unsynced.lock().has_change_after(durable)
    }

    fn unsynced_files(&self) -> Vec<FileChunks> {
        // An inode that is evicted meanwhile is listed twice, and one that is reopened in the second pass.
        let mut files = self.unsynced_in_table();
        files.extend(self.unsynced.lock().files());
        files.extend(self.unsynced_in_table());
        let by_ino: BTreeMap<Ino, FileChunks> = files.into_iter().map(|file| (file.ino, file)).collect();
        by_ino.into_values().collect()
    }

    fn unsynced_in_table(&self) -> Vec<FileChunks> {
        let of_inode = |inode: Arc<crate::inode::Inode>| {
            let state = inode.lock();
            let (chunks, has_writer) = (state.sync.unsynced(), state.handles.has_writer());
            FileChunks { ino: inode.ino, chunks, has_writer }
        };
        self.inodes.all().into_iter().map(of_inode).filter(|file| !file.chunks.is_empty()).collect()
    }

    async fn sync_files(self: &Arc<Self>, files: Vec<FileChunks>, until: Until) -> Result<()> {
        let (closed, open): (Vec<_>, Vec<_>) = files.into_iter().partition(|file| !file.has_writer);
        let closed = async {
            let left = self.finalize_closed(closed, until).await?;
            self.sync_each(left, until).await
        };
        let (closed, open) = tokio::join!(biased; closed, self.sync_each(open, until));
        closed.and(open)
    }

    /// Has the master finalize the chunks. Returns those that must be synced instead.
    async fn finalize_closed(&self, files: Vec<FileChunks>, until: Until) -> Result<Vec<FileChunks>> {
        let mut waiting: Vec<(Ino, Unsynced)> =
            files.iter().flat_map(|file| file.chunks.iter().map(|it| (file.ino, *it))).collect();
        let (mut batch, mut left) = (Vec::new(), Vec::new());
        let (mut pause, mut progressed) = (POLL.0, Instant::now());
        while !(batch.is_empty() && waiting.is_empty()) && progressed.elapsed() < PENDING_MAX {
            self.rpc.link(until).await?;
            batch.extend(waiting.drain(waiting.len().saturating_sub(FINALIZE_WRITTEN_MAX - batch.len())..));
            let chunks = batch.iter().map(|(ino, it)| written(*ino, it)).collect();
            let request = FinalizeWritten { chunks, is_advance: false };
            let states = match self.rpc.call_in(&request, Scope::Any, until).await {
                Ok(reply) if reply.states.len() == batch.len() => reply.states,
                // The chunks are synced instead.
                _ => break,
            };
            let asked = batch.len();
            for ((ino, unsynced), state) in std::mem::take(&mut batch).into_iter().zip(states) {
                match state {
                    WrittenState::Durable(version) => self.end_chunk_sync(ino, &unsynced, version, false),
                    WrittenState::Lost(version) => self.end_chunk_sync(ino, &unsynced, version, true),
                    WrittenState::Pending => batch.push((ino, unsynced)),
                    WrittenState::NeedsSync => left.push((ino, unsynced)),
                }
            }
            if batch.len() < asked {
                (pause, progressed) = (POLL.0, Instant::now());
            }
            if !batch.is_empty() {
                tokio::time::sleep(until.cap(pause)).await;
                pause = POLL.1.min(2 * pause);
            }
        }
        let mut by_ino: BTreeMap<Ino, Vec<Unsynced>> = BTreeMap::new();
        for (ino, unsynced) in left.into_iter().chain(batch).chain(waiting) {
            by_ino.entry(ino).or_default().push(unsynced);
        }
        Ok(by_ino.into_iter().map(|(ino, chunks)| FileChunks { ino, chunks, has_writer: false }).collect())
    }

    /// Records that the writes in `synced` are on disk or lost, whether or not their inode is in the table by now.
    pub(super) fn end_chunk_sync(&self, ino: Ino, synced: &Unsynced, version: ChunkVersion, is_lost: bool) {
        if is_lost {
            log::error!(ino:%; "a crash of the servers may have lost unsynced writes; the file's next fsync fails");
        }
        // These locks keep an eviction or an open from moving the state meanwhile.
        let inodes = self.inodes.lock();
        let Some(mut state) = inodes.get(&ino).map(|inode| inode.lock()) else {
            return self.unsynced.lock().end_chunk_sync(ino, synced, version, is_lost);
        };
        // An fsync may have found and reported the loss meanwhile.
        if is_lost && state.sync.has_write_since(synced) {
            state.errors.set(Error::Io);
        }
        state.sync.sync_ended(synced, version);
    }

    async fn sync_each(self: &Arc<Self>, files: Vec<FileChunks>, until: Until) -> Result<()> {
        let (mut files, mut tasks, mut outcome) = (files.into_iter(), JoinSet::new(), Ok(()));
        loop {
            if let Some(file) = (tasks.len() < FILES_MAX).then(|| files.next()).flatten() {
                let io = Arc::clone(self);
                // The inner task outlives a caller that gives up, because a commit must run to its end.
                let sync =
                    self.env.spawn_joinable(trace::carry(async move { io.sync_file(file, until).await }));
                self.env.spawn_in(&mut tasks, sync);
            } else if let Some(synced) = tasks.join_next().await {
                outcome =
                    outcome.and(unless_deleted(synced.and_then(|inner| inner).unwrap_or(Err(Error::Io))));
            } else {
                return outcome;
            }
        }
    }

    async fn sync_file(self: &Arc<Self>, file: FileChunks, until: Until) -> Result<()> {
        let FileChunks { ino, chunks, .. } = file;
        let due: BTreeSet<ChunkId> = chunks.into_iter().map(|it| it.chunk).collect();
        if let Some(inode) = self.inodes.get(ino) {
            let (chunks, size) = {
                let state = inode.lock();
                let is_due = |now: &Unsynced| due.contains(&now.chunk);
                (state.sync.unsynced().into_iter().filter(is_due).collect(), state.size.acknowledged())
            };
            let synced = self.sync_and_record(&inode, chunks, size, until).await;
            if !inode.lock().is_dead() {
                return synced;
            }
        }
        // The inode was evicted, or its session has ended. Its unsynced chunks are in the table now.
        let chunks = self.unsynced_state(ino).0;
        self.sync_without_inode(ino, chunks, until).await
    }
}

fn written(ino: Ino, unsynced: &Unsynced) -> WrittenChunk {
    WrittenChunk { ino, chunk: unsynced.chunk, since: unsynced.since }
}

/// Ignores the error for a file that was deleted, which has nothing left to write.
pub(super) fn unless_deleted(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error == Error::Stale { Ok(()) } else { Err(error) })
}
