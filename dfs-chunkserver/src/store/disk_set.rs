//! Loads all of a server's disks in parallel.
//!
//! A failed disk is skipped, and the others serve. A foreign disk aborts the load, because the operator must fix the
//! configuration.

use dfs_disk::Disk;
use dfs_proto::ids::{ClusterId, OsBootId};

use super::layout::{CHUNKS, PACKS};
use super::record::read_label;
use super::{Expect, OpenError, Opened, ScanOptions, Store, StoreConfig};

/// The outcome for each disk, identified by its position in the list.
#[derive(Debug)]
pub struct LoadedDisks<D: Disk> {
    /// Not empty, unless all disks are new. Call [`Store::begin`] on each.
    pub loaded: Vec<(usize, Store<D>, Opened)>,
    /// Disks without a label.
    pub new: Vec<usize>,
    pub failed: Vec<(usize, OpenError)>,
}

/// Runs [`Store::load`] for each disk on its own thread. The first readable label determines the server that all disks
/// must belong to.
///
/// # Errors
/// - The first disk that is foreign or in use.
/// - The first failed disk, if no disk loaded, because the server's identity is then unknown.
pub fn load_all<D: Disk>(
    disks: &[D],
    (cluster, os_boot): (ClusterId, OsBootId),
    config: StoreConfig,
    scan_options: ScanOptions<'_>,
) -> Result<LoadedDisks<D>, (usize, OpenError)> {
    let server = disks.iter().find_map(|disk| read_label(disk).ok()).map(|label| label.server);
    let expect = Expect { cluster, server, os_boot };
    let results: Vec<_> = std::thread::scope(|scope| {
        let load = |disk: &D| Store::load(disk.clone(), expect, config, scan_options);
        let threads: Vec<_> = disks.iter().map(|disk| scope.spawn(move || load(disk))).collect();
        let join = |thread: std::thread::ScopedJoinHandle<'_, _>| {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        threads.into_iter().map(join).collect()
    });
    let mut outcome = LoadedDisks { loaded: Vec::new(), new: Vec::new(), failed: Vec::new() };
    for (at, result) in results.into_iter().enumerate() {
        match result {
            Ok((store, opened)) => outcome.loaded.push((at, store, opened)),
            Err(OpenError::NoLabel) if has_chunks(&disks[at]) => {
                outcome.failed.push((at, OpenError::ChunksWithoutLabel));
            }
            Err(OpenError::NoLabel) => outcome.new.push(at),
            Err(error) if error.is_disk_fault() => outcome.failed.push((at, error)),
            Err(error) => return Err((at, error)),
        }
    }
    let has_only_failures = outcome.loaded.is_empty() && !outcome.failed.is_empty();
    if has_only_failures { Err(outcome.failed.swap_remove(0)) } else { Ok(outcome) }
}

fn has_chunks<D: Disk>(disk: &D) -> bool {
    let has_some =
        |low: u8| disk.list(&format!("{CHUNKS}/{low:02x}")).is_ok_and(|entries| !entries.is_empty());
    (0..=u8::MAX).any(has_some) || disk.exists(PACKS).unwrap_or(false)
}
