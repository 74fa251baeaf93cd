//! Bounds the concurrency of a walk over a tree.

use std::pin::Pin;
use std::sync::Arc;

use dfs_proto::meta::{Attr, FileKind};
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinSet};

use crate::failure::Result;
use crate::transfer::allocated;

/// The most small files in progress. Each needs about three round trips to the source.
const FILES_MAX: usize = 256;
/// A file counts as one more for each such part of its data, up to [`WEIGHT_MAX`]. Few large files are thus open at once.
const WEIGHT_BYTES: u64 = 256 << 10;
const WEIGHT_MAX: u32 = 32;
/// The most directories that are walked beside the first.
const DIRECTORIES_MAX: usize = 32;

pub(crate) type Work = Pin<Box<dyn Future<Output = Result<()>>>>;

pub(crate) struct Tasks {
    files: Arc<Semaphore>,
    directories: Arc<Semaphore>,
}

impl Tasks {
    pub(crate) fn new() -> Tasks {
        Tasks { files: Semaphore::new(FILES_MAX).into(), directories: Semaphore::new(DIRECTORIES_MAX).into() }
    }

    /// Runs the work for the entries of one directory, until the first error. Only a directory's work may call this again.
    pub(crate) async fn run(&self, entries: impl Iterator<Item = (Attr, Work)>) -> Result<()> {
        let mut running = JoinSet::new();
        for (attr, work) in entries {
            while let Some(ended) = running.try_join_next() {
                joined(ended)?;
            }
            let permit = if attr.kind == FileKind::Dir {
                Arc::clone(&self.directories).try_acquire_owned().ok()
            } else {
                let weight = u32::try_from(1 + allocated(&attr) / WEIGHT_BYTES)
                    .map_or(WEIGHT_MAX, |it| it.min(WEIGHT_MAX));
                Arc::clone(&self.files).acquire_many_owned(weight).await.ok()
            };
            if permit.is_some() {
                running.spawn_local(async move { work.await.inspect(|()| drop(permit)) });
            } else {
                // It runs in this directory's turn, but as a task, so that a deep tree needs no deep stack.
                let mut only = JoinSet::new();
                only.spawn_local(work);
                only.join_next().await.map_or(Ok(()), joined)?;
            }
        }
        while let Some(ended) = running.join_next().await {
            joined(ended)?;
        }
        Ok(())
    }
}

/// Returns a task's output, and passes its panic on.
pub(crate) fn joined<T>(ended: std::result::Result<T, JoinError>) -> T {
    ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
