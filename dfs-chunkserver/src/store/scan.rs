//! Scans all chunk files of a disk, using their names, the index and their headers. Changes nothing.
//!
//! An error on one file or directory does not prevent the others from being found.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use dfs_disk::{Disk, DiskFile, Entry, Open};
use dfs_proto::ids::{ChunkId, ClusterId, OsBootId};

use super::chunk::{Chunk, Lifecycle, Shared, blocks_of_len};
use super::error::{OpenError, is_resource_exhaustion};
use super::header::{self, SlotContent, Slots};
use super::index::Summaries;
use super::layout::{CHUNKS, SECTOR, SLOTS, chunk_of, chunk_path};
use super::summary::Summary;

/// Why a file under `chunks/` is not a replica of this server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unfit {
    /// The name is not a chunk's, or the file is in the wrong directory.
    #[error("invalid chunk file name for this directory")]
    Name,
    /// Its creation was interrupted before a header was written.
    #[error("no header was ever written")]
    NoHeader,
    /// No slot has a header of this chunk and cluster.
    #[error("no valid header for this chunk and cluster")]
    Header,
    /// The device cannot read it.
    #[error("the file is unreadable")]
    Unreadable,
}

/// The parallelism and the progress callback of a scan.
#[derive(Clone, Copy)]
pub struct ScanOptions<'a> {
    /// The number of directories scanned concurrently. A rotating disk can reorder concurrent requests to seek less.
    pub threads: usize,
    /// Called after each of the 256 directories, on any thread.
    pub step: &'a (dyn Fn() + Sync),
}

impl ScanOptions<'_> {
    /// Scans the directories in order on one thread.
    pub(crate) const SERIAL: ScanOptions<'static> = ScanOptions { threads: 1, step: &|| {} };
}

impl std::fmt::Debug for ScanOptions<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pace").field("threads", &self.threads).finish_non_exhaustive()
    }
}

/// A file that is not a replica or cannot be identified as one, or a directory that cannot be listed.
#[derive(Debug)]
pub(super) struct Stray {
    pub(super) path: String,
    pub(super) is_dir: bool,
    /// The chunk that its name refers to.
    pub(super) chunk: Option<ChunkId>,
    pub(super) unfit: Unfit,
}

/// The findings of a scan, accumulated over the directories.
#[derive(Debug)]
pub(super) struct Found<F> {
    pub(super) replicas: Vec<Shared<F>>,
    /// Files that the index describes. They were not opened.
    pub(super) idle: Vec<Summary>,
    pub(super) strays: Vec<Stray>,
    /// The number of corrupt header slots found.
    pub(super) damaged_slots: u32,
}

impl<F> Default for Found<F> {
    fn default() -> Found<F> {
        Found { replicas: Vec::new(), idle: Vec::new(), strays: Vec::new(), damaged_slots: 0 }
    }
}

impl<F> Found<F> {
    fn add(&mut self, other: Found<F>) {
        self.replicas.extend(other.replicas);
        self.idle.extend(other.idle);
        self.strays.extend(other.strays);
        self.damaged_slots += other.damaged_slots;
    }
}

pub(super) struct Scan<'a, D: Disk> {
    pub(super) disk: &'a D,
    pub(super) cluster: ClusterId,
    /// The running kernel's boot id. A failure recorded under another kernel is treated as a crash.
    pub(super) os_boot: Option<OsBootId>,
}

impl<D: Disk> Scan<'_, D> {
    /// Scans all 256 chunk directories.
    ///
    /// # Errors
    /// Only for failures that concern no single file: `chunks/` cannot be listed, or the process is out of descriptors
    /// or memory.
    pub(super) fn run(
        &self,
        index: &Summaries,
        scan_options: ScanOptions<'_>,
    ) -> Result<Found<D::File>, OpenError> {
        self.disk.list(CHUNKS).map_err(OpenError::io("cannot list the chunks"))?;
        let next = AtomicU16::new(0);
        let work = || -> Result<Found<D::File>, OpenError> {
            let mut found = Found::default();
            while let Ok(low) = u8::try_from(next.fetch_add(1, Ordering::Relaxed)) {
                self.scan_dir(low, index, &mut found)?;
                (scan_options.step)();
            }
            Ok(found)
        };
        std::thread::scope(|scope| {
            // A thread that cannot be spawned only makes the scan slower.
            let spawn =
                |_| std::thread::Builder::new().name("scan".to_owned()).spawn_scoped(scope, work).ok();
            let others: Vec<_> = (1..scan_options.threads).filter_map(spawn).collect();
            let mut found = work();
            for other in others {
                let other = other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                found = found.and_then(|mut all| {
                    all.add(other?);
                    Ok(all)
                });
            }
            found
        })
    }

    fn scan_dir(&self, low: u8, index: &Summaries, found: &mut Found<D::File>) -> Result<(), OpenError> {
        let dir = format!("{CHUNKS}/{low:02x}");
        let entries = match self.disk.names(&dir) {
            Ok(entries) => entries,
            Err(error) if is_resource_exhaustion(&error) => {
                return Err(OpenError::io("cannot list a directory")(error));
            }
            Err(error) => {
                log::error!("cannot list {dir}: {error}");
                found.strays.push(Stray { path: dir, is_dir: true, chunk: None, unfit: Unfit::Unreadable });
                return Ok(());
            }
        };
        for Entry { name, is_dir, .. } in entries {
            let chunk = chunk_of(low, &name);
            if let Some(summary) = chunk.and_then(|id| index.get(&id)).filter(|_| !is_dir) {
                found.idle.push(*summary);
                continue;
            }
            let scanned = match chunk {
                Some(id) if !is_dir => self
                    .read_header(id, &mut found.damaged_slots)
                    .map_err(OpenError::io("cannot open a chunk"))?,
                Some(_) | None => Err(Unfit::Name),
            };
            match scanned {
                Ok(replica) => found.replicas.push(Arc::new(replica)),
                Err(unfit) => {
                    found.strays.push(Stray { path: format!("{dir}/{name}"), is_dir, chunk, unfit });
                }
            }
        }
        Ok(())
    }

    /// Reads a chunk file's header slots.
    pub(super) fn read_header(
        &self,
        id: ChunkId,
        damaged_slots: &mut u32,
    ) -> io::Result<Result<Chunk<D::File>, Unfit>> {
        let path = chunk_path(id);
        let opened = self.disk.open(&path, Open::Existing).and_then(|file| Ok((file.len()?, file)));
        let (len, file) = match opened {
            Ok(opened) => opened,
            Err(error) if is_resource_exhaustion(&error) => return Err(error),
            Err(error) => {
                log::error!(file:% = path; "{error}");
                return Ok(Err(Unfit::Unreadable));
            }
        };
        let mut unreadable = false;
        let slots = SLOTS.map(|at| {
            let mut bytes = [0; SECTOR];
            if file.read_at(&mut bytes, at).is_ok() {
                header::decode(&bytes, self.cluster, id)
            } else {
                unreadable = true;
                SlotContent::Damaged
            }
        });
        let empty = slots.iter().all(|slot| matches!(slot, SlotContent::Empty));
        let (header, damaged) = Slots::choose(slots);
        if damaged > 0 {
            log::error!(file:% = path, slots = damaged; "header slots are corrupt; the scrub will rewrite them");
            *damaged_slots += damaged;
        }
        Ok(match header {
            Some((mut header, slots)) => {
                header.failed &= self.os_boot.is_none_or(|now| now == header.os_boot);
                let lifecycle = if header.failed { Lifecycle::Failed } else { Lifecycle::Present };
                Ok(Chunk::new(header, lifecycle, slots, blocks_of_len(len)))
            }
            None if unreadable => Err(Unfit::Unreadable),
            None if empty => Err(Unfit::NoHeader),
            None => Err(Unfit::Header),
        })
    }
}
