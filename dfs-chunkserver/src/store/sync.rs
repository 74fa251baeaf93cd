//! Makes writes durable.
//!
//! A sync error is final: the kernel has dropped the data and marked its pages clean, so a second sync would falsely
//! succeed. The replica fails, and the disk is marked as suspect (I22).

use std::io;
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq};
use dfs_proto::planted;

use super::Store;
use super::chunk::{Lifecycle, Shared, State};
use super::error::{Result, StoreError};
use super::file::ChunkFile;
use super::layout::chunk_dir;

/// From this many chunks on, one sync of the whole disk is cheaper than one per chunk. A small chunk's fdatasync costs
/// a journal commit, and one commit can hold dozens of chunks.
const BATCH_MIN: usize = 16;

/// A chunk's progress at the start of a sync.
#[derive(Clone, Copy, Debug)]
struct Mark {
    writes: u64,
    slot_gen: u64,
    version: ChunkVersion,
}

fn mark<F>(state: &State<F>) -> Mark {
    Mark { writes: state.writes, slot_gen: state.slots.slot_gen, version: state.slot_version }
}

fn finish_sync<F>(state: &mut State<F>, mark: Mark) {
    if state.lifecycle == Lifecycle::Present {
        state.named = true;
        state.durable_version = state.durable_version.max(mark.version);
        state.synced = state.synced.max(mark.writes);
        state.slots.synced(mark.slot_gen);
    }
}

impl<F> State<F> {
    /// Records that a sync of the file has covered all its changes and headers.
    pub(super) fn mark_synced(&mut self) {
        self.synced = self.synced.max(self.writes);
        self.slots.synced(self.slots.slot_gen);
    }
}

/// A sync in progress: its header is written, but the file is not yet synced.
struct Begun<F> {
    file: Arc<ChunkFile<F>>,
    named: bool,
    mark: Mark,
}

impl<D: Disk> Store<D> {
    /// Makes all writes to the chunk durable, and records `seq` as the last of them in the header. The first sync of a
    /// new file also makes its directory entry durable.
    ///
    /// # Errors
    /// `Io` the first time a sync fails, `Failed` ever after. `NoSpace` if a packed replica's header does not fit; the
    /// replica is intact and the sync can be repeated.
    pub fn sync(&self, id: ChunkId, seq: Seq) -> Result<()> {
        self.sync_one(id, Some(seq))
    }

    /// Syncs one chunk. Without `seq` the header is left unchanged, for a caller that writes one after the data is
    /// durable.
    fn sync_one(&self, id: ChunkId, seq: Option<Seq>) -> Result<()> {
        let chunk = self.find(id)?;
        let _one = chunk.syncing.lock();
        let Some(Begun { file, named, mark }) = self.begin_sync(&chunk, seq)? else { return Ok(()) };
        self.counters.syncs.add(1);
        let result =
            if file.view().is_some() { self.sync_packed(id, named) } else { self.sync_own(id, &file, named) };
        let mut state = chunk.write();
        match result {
            Ok(()) => {
                // The kernel may have reported an error to another call on the same descriptor instead.
                state.usable()?;
                finish_sync(&mut state, mark);
                Ok(())
            }
            Err(err) => {
                self.mark_suspect();
                if planted!(SyncErrorForgotten) {
                    finish_sync(&mut state, mark);
                    return Err(StoreError::Io { what: "cannot sync a chunk", source: err });
                }
                Err(self.fail(&mut state, "cannot sync a chunk", err))
            }
        }
    }

    fn sync_own(&self, id: ChunkId, file: &ChunkFile<D::File>, named: bool) -> io::Result<()> {
        if !planted!(SkipDataSync) {
            self.sync_file(file)?;
        }
        if named || planted!(SkipDirSync) { Ok(()) } else { self.disk.sync_dir(&chunk_dir(id)) }
    }

    /// Writes the header that belongs to the sync. Returns `None` if there is nothing to sync.
    fn begin_sync(&self, chunk: &Shared<D::File>, seq: Option<Seq>) -> Result<Option<Begun<D::File>>> {
        let mut state = chunk.write();
        state.usable()?;
        if state.lifecycle == Lifecycle::Uncreated {
            return Ok(None);
        }
        let clean = !state.dirty() && state.named;
        // A finalized replica's data was durable before its finalized header was written.
        if clean && !state.header.open {
            return Ok(None);
        }
        if self.suspect_at_start {
            let source = io::ErrorKind::ReadOnlyFilesystem.into();
            return Err(StoreError::Io { what: "cannot sync a chunk after an earlier sync failure", source });
        }
        if clean {
            return Ok(None);
        }
        self.open_body(chunk, &mut state)?;
        let Some(file) = state.file() else { return Ok(None) };
        if state.packed.is_some() && state.unwritten.is_some() {
            self.header_to_file(&mut state)?;
        }
        if let Some(seq) = seq
            && (state.header.seq_synced != seq || state.slot_version != state.header.version)
        {
            state.header.seq_synced = seq;
            match self.header_to_file(&mut state) {
                // A full disk has no space for a packed replica's header. The old header only understates the durable
                // writes.
                Ok(()) | Err(StoreError::NoSpace) => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(packed) = &mut state.packed {
            packed.sync_begun = true;
        }
        Ok(Some(Begun { file, named: state.named, mark: mark(&state) }))
    }

    /// Runs [`Store::sync`] for many chunks, and returns the results in the same order. A large batch costs one sync of
    /// the disk.
    pub fn sync_many(&self, chunks: &[(ChunkId, Seq)]) -> Vec<Result<()>> {
        self.sync_each(&chunks.iter().map(|&(id, seq)| (id, Some(seq))).collect::<Vec<_>>())
    }

    pub(super) fn sync_each(&self, chunks: &[(ChunkId, Option<Seq>)]) -> Vec<Result<()>> {
        let own = chunks.iter().filter(|(id, _)| self.location_of(*id).is_none()).count();
        if own < BATCH_MIN && chunks.len() - own <= 1 {
            return chunks.iter().map(|(id, seq)| self.sync_one(*id, *seq)).collect();
        }
        let begun: Vec<Result<_>> = chunks
            .iter()
            .map(|(id, seq)| {
                let chunk = self.find(*id)?;
                let begun = self.begin_sync(&chunk, *seq)?;
                Ok(begun.map(|begun| (chunk, begun.mark, begun.named, begun.file.view().is_some())))
            })
            .collect();
        let packed = begun.iter().flatten().flatten().filter(|(.., packed)| *packed);
        let packs = self.sync_all_packed(packed.map(|(chunk, _, named, _)| (chunk.id, *named)));
        let disk = (own >= BATCH_MIN).then(|| self.sync_disk());
        let end = |(begun, (id, seq)): (Result<_, _>, &(ChunkId, Option<Seq>))| match (begun?, &disk) {
            (Some((chunk, mark, _, true)), _) => self.end_batch(&chunk, mark, &packs),
            (Some((chunk, mark, _, false)), Some(disk)) => self.end_batch(&chunk, mark, disk),
            (Some(_), None) => self.sync_one(*id, *seq),
            (None, _) => Ok(()),
        };
        begun.into_iter().zip(chunks).map(end).collect()
    }

    /// Syncs one chunk's file. Any failure marks the disk as suspect.
    pub(super) fn sync_file(&self, file: &ChunkFile<D::File>) -> io::Result<()> {
        file.sync_data().inspect_err(|_| self.mark_suspect())
    }

    fn sync_disk(&self) -> io::Result<()> {
        self.whole_sync.after_now(|| {
            self.counters.batch_syncs.add(1);
            self.disk.sync_all().inspect_err(|_| {
                self.packs.fail();
                self.mark_suspect();
            })
        })
    }

    fn end_batch(&self, chunk: &Shared<D::File>, mark: Mark, synced: &io::Result<()>) -> Result<()> {
        // Waits for a concurrent sync of this file, because the kernel may report the error to that one.
        let _one = chunk.syncing.lock();
        let mut state = chunk.write();
        state.usable()?;
        match synced {
            Ok(()) => {
                finish_sync(&mut state, mark);
                Ok(())
            }
            Err(err) => Err(self.fail(&mut state, "cannot sync the disk", copy(err))),
        }
    }

    /// Syncs all own files that are open and unsynced, so that they can be closed.
    pub(super) fn sync_open_files(&self) -> Result<()> {
        let mut dirty = Vec::new();
        for chunk in self.open.all() {
            let state = chunk.read();
            if state.lifecycle == Lifecycle::Present && state.dirty() && state.packed.is_none() {
                let mark = mark(&state);
                drop(state);
                dirty.push((chunk, mark));
            }
        }
        let synced = self.sync_disk();
        for (chunk, mark) in dirty {
            // A replica that fails here reports that at its next use.
            let _ = self.end_batch(&chunk, mark, &synced);
        }
        synced.map_err(StoreError::io("cannot sync the disk"))
    }
}

pub(super) fn copy(err: &io::Error) -> io::Error {
    err.raw_os_error().map_or_else(|| err.kind().into(), io::Error::from_raw_os_error)
}
