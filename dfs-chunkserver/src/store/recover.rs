//! Initializes and opens a disk.
//!
//! A file that is not a valid replica is moved to `strays`, and is never deleted or served. A file that cannot be moved
//! or read stays in place. Neither case aborts a start.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use dfs_disk::{Disk, replace_file};
use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, OsBootId, ServerId};
use dfs_proto::planted;
use parking_lot::Mutex;

use super::chunk::{Chunk, Holes, Shared};
use super::error::{OpenError, is_resource_exhaustion};
use super::fence::Fences;
use super::header::Header;
use super::index::Index;
use super::layout::{CHUNKS, FENCES, PACKS, STRAYS, TRASH, trash_number};
use super::metrics::Counters;
use super::migrate;
use super::open_files::OpenFiles;
use super::pack::{Listed, Packs};
use super::record::{self, Label, Mhwm};
use super::replicas::Replicas;
use super::resting::Home;
use super::scan::{Found, Scan, ScanOptions, Stray, Unfit};
use super::summary::Summary;
use super::trash::trashed_bytes;
use super::{Store, StoreConfig};

/// The identity that a disk must have to be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expect {
    pub cluster: ClusterId,
    /// `None` when this process learns its identity from its first disk.
    pub server: Option<ServerId>,
    /// The boot id of the running kernel.
    pub os_boot: OsBootId,
}

/// The findings of opening a disk.
#[derive(Clone, Debug)]
pub struct Opened {
    /// The headers of all replicas in id order, with failed ones marked. Those of idle replicas may lack the
    /// back-reference, the extent and the member count; [`Store::header`] has them.
    pub replicas: Vec<Header>,
    /// The previous process synced everything and wrote the clean-shutdown marker.
    pub clean: bool,
    /// A sync failed under this kernel, so data that reads back may exist only in the page cache.
    pub suspect: bool,
    /// The files that this start moved to `strays`, each with the reason.
    pub quarantined: Vec<(String, Unfit)>,
    /// Invalid or unreadable files that stay in place. Those with a chunk's name count as failed replicas.
    pub left: Vec<(String, Unfit)>,
    /// A directory or a pack is unreadable, so there may be replicas that are not listed here.
    pub unlisted: bool,
    /// The number of corrupt header slots found.
    pub damaged_slots: u32,
}

/// Initializes the directory as an empty disk. The label is written last, because it makes the directory a dfs disk.
pub(super) fn init<D: Disk>(disk: &D, label: &Label) -> Result<(), OpenError> {
    take_lock(disk)?;
    match record::read_label(disk) {
        Err(OpenError::NoLabel) => {}
        Ok(found) => return Err(OpenError::AlreadyInitialised(found.cluster)),
        Err(other) => return Err(other),
    }
    if disk.exists(PACKS).map_err(OpenError::io("cannot list a directory"))? {
        return Err(OpenError::ChunksWithoutLabel);
    }
    disk.create_dir_all(TRASH).map_err(OpenError::io("cannot create a directory"))?;
    for low in 0..=u8::MAX {
        let dir = format!("{CHUNKS}/{low:02x}");
        disk.create_dir_all(&dir).map_err(OpenError::io("cannot create a directory"))?;
        if !disk.list(&dir).map_err(OpenError::io("cannot list a directory"))?.is_empty() {
            return Err(OpenError::ChunksWithoutLabel);
        }
    }
    disk.sync_dir(CHUNKS).map_err(OpenError::io("cannot sync a directory"))?;
    record::write_mhwm(disk, Mhwm::default())
        .map_err(OpenError::io("cannot write the metadata high-water mark"))?;
    record::write_hb_ctr(disk, 0).map_err(OpenError::io("cannot write the start counter"))?;
    record::mark_clean(disk, 0).map_err(OpenError::io("cannot update the clean-shutdown marker"))?;
    replace_file(disk, FENCES, &[]).map_err(OpenError::io("cannot write the fence log"))?;
    record::write_label(disk, label, migrate::FIRST).map_err(OpenError::io("cannot write disk.json"))
}

pub(super) fn take_lock<D: Disk>(disk: &D) -> Result<(), OpenError> {
    disk.lock().map_err(|err| match err.kind() {
        io::ErrorKind::WouldBlock => OpenError::Locked,
        _ => OpenError::Io { what: "cannot lock the disk", source: err },
    })
}

/// The disk's label, and the state in which the previous process left it.
struct PreviousState {
    label: Label,
    mhwm: Mhwm,
    hb_ctr: u64,
    clean: bool,
    suspect: bool,
}

fn read_previous_state<D: Disk>(disk: &D, expect: Expect) -> Result<PreviousState, OpenError> {
    let label = record::read_label(disk)?;
    if label.cluster != expect.cluster {
        return Err(OpenError::ForeignCluster { found: label.cluster, expected: expect.cluster });
    }
    if let Some(expected) = expect.server.filter(|server| *server != label.server) {
        return Err(OpenError::ForeignServer { found: label.server, expected });
    }
    let mhwm = Mhwm { generation: label.generation, ..Mhwm::default() }.raised_to(record::read_mhwm(disk)?);
    let hb_ctr = record::read_hb_ctr(disk)?;
    let clean = record::was_clean(disk, hb_ctr);
    let has_marker = record::is_suspect(disk, expect.os_boot)
        .map_err(OpenError::io("cannot read the disk state markers"))?;
    Ok(PreviousState { label, mhwm, hb_ctr, clean, suspect: has_marker && !planted!(SuspectForgotten) })
}

/// Opens the disk without raising the start counter. Until that is raised, the clean-shutdown marker stays valid, so no
/// replica may be written.
pub(super) fn load<D: Disk>(
    disk: D,
    expect: Expect,
    config: StoreConfig,
    scan_options: ScanOptions<'_>,
) -> Result<(Store<D>, Opened), OpenError> {
    take_lock(&disk)?;
    let PreviousState { label, mhwm, hb_ctr, clean, mut suspect } = read_previous_state(&disk, expect)?;
    if !clean {
        // A killed process may have left dirty pages, which this process would otherwise take for synced.
        if let Err(error) = disk.sync_all() {
            log::error!(
                "cannot sync the disk: {error}; some unsynced writes of the previous process are lost"
            );
            record::mark_suspect(&disk, expect.os_boot)
                .map_err(OpenError::io("cannot record a failed sync"))?;
            suspect = true;
        }
    }
    let mut fences = Fences::read(&disk)?;
    let (index, mut summaries) = Index::load(&disk, label.disk)?;
    let scan = Scan { disk: &disk, cluster: label.cluster, os_boot: Some(expect.os_boot) };
    let Found { replicas: mut chunks, idle, strays, damaged_slots } = scan.run(&summaries, scan_options)?;
    for summary in &idle {
        summaries.remove(&summary.chunk());
    }
    summaries.into_keys().for_each(|removed| index.forget(removed));
    let StrayOutcome { quarantined, left, failed, dir_failed } = quarantine_strays(&disk, strays);
    chunks.extend(failed);
    if !clean {
        // An interrupted write may have left data where a table has holes.
        chunks.iter().for_each(|chunk| chunk.write().holes = Holes::Dirty);
    }
    let (packs, packed) = Packs::load(&disk, label, config.pack_size, suspect, scan_options.step)?;
    let (table, mut replicas) = gather(chunks, &idle, &packs, &packed, expect.os_boot)?;
    let has_lost_packs = !packs.lost().is_empty();
    // Drops the fences that headers have caught up with. Keeps those of replicas that may exist but cannot be listed
    // now.
    let lags = |id: &ChunkId, version: &ChunkVersion| {
        let found = replicas.binary_search_by_key(id, |header| header.chunk);
        found.map_or(dir_failed || has_lost_packs, |at| replicas[at].version < *version)
    };
    fences.retain(|id, version| lags(id, version));
    Fences::release_preallocation(&disk);
    let log = Fences::start(&disk, fences.clone()).map_err(OpenError::io("cannot write the fence log"))?;
    let store = Store {
        replicas: table,
        packs,
        index,
        removals: Default::default(),
        maintaining: Mutex::new(0),
        now_s: Default::default(),
        label,
        mhwm: Mutex::new(mhwm),
        hb_ctr: Mutex::new(hb_ctr),
        was_clean: clean,
        open: OpenFiles::new(config.open_files),
        fences: Mutex::new(log),
        space_budget: Default::default(),
        pool: Default::default(),
        counters: Counters::default(),
        trash: Default::default(),
        staged: Mutex::default(),
        evidence: Mutex::default(),
        suspect: AtomicBool::new(suspect),
        suspect_at_start: suspect,
        os_boot: expect.os_boot,
        whole_sync: Default::default(),
        config,
        disk,
    };
    // Later callers must not block.
    store.traits();
    store.trash.bytes.store(trash_bytes(&store.disk), Ordering::Relaxed);
    store.apply_fences(&fences, &mut replicas);
    store.note_cached_writes(&replicas);
    if dir_failed {
        // The disk still serves reads, but takes no new data.
        store.mark_suspect();
    }
    let unlisted = dir_failed || has_lost_packs;
    Ok((store, Opened { replicas, clean, suspect, quarantined, left, unlisted, damaged_slots }))
}

/// Builds the replica table from own files and packed replicas. Also returns all headers, in id order.
fn gather<D: Disk>(
    opened: Vec<Shared<D::File>>,
    idle: &[Summary],
    packs: &Packs<D>,
    packed: &[Listed],
    os_boot: OsBootId,
) -> Result<(Replicas<D::File>, Vec<Header>), OpenError> {
    let table = Replicas::new();
    let mut headers = Vec::with_capacity(opened.len() + idle.len() + packed.len());
    let activate = |chunk: Shared<D::File>| {
        let header = chunk.read().header.clone();
        table.shard(chunk.id).write().active.insert(chunk.id, chunk);
        header
    };
    let rest = |summary: &Summary, home| {
        table.shard(summary.chunk()).write().resting.insert(summary.chunk(), home);
        summary.header()
    };
    headers.extend(opened.into_iter().map(activate));
    headers
        .extend(idle.iter().map(|summary| rest(summary, Home::File { fingerprint: summary.fingerprint() })));
    // Holds the last pack open, because neighbouring ids mostly share one.
    let mut _pack = None;
    for listed in packed {
        let (id, location) = (listed.summary.chunk(), listed.location);
        let has_own_file = table.shard(id).read().contains(id);
        packs.adopt(listed, has_own_file);
        if has_own_file {
            continue;
        }
        if listed.idle && !listed.lost_writes {
            headers.push(rest(&listed.summary, Home::Pack(location)));
            continue;
        }
        let chunk = match packs.read(id, location) {
            Ok((mut record, file)) => {
                _pack = Some(file);
                record.header.failed &= record.header.os_boot == os_boot;
                if listed.lost_writes {
                    // As after a reboot: writes that were acknowledged without a sync may be missing.
                    record.header.os_boot = OsBootId(0);
                }
                Chunk::packed(record.header, location)
            }
            Err(error) if is_resource_exhaustion(&error) => {
                return Err(OpenError::io("cannot read a pack")(error));
            }
            Err(error) => {
                log::error!(chunk:% = id; "{error}; the replica has failed");
                Chunk::unreadable(id, Some(location))
            }
        };
        headers.push(activate(Arc::new(chunk)));
    }
    headers.sort_unstable_by_key(|header| header.chunk);
    Ok((table, headers))
}

/// Returns the bytes that emptying the trash would free. The value is only informational, so an unreadable trash counts
/// as empty.
fn trash_bytes<D: Disk>(disk: &D) -> u64 {
    let entries = disk.list(TRASH).unwrap_or_else(|error| {
        log::error!("cannot list the trash, so it will not be emptied: {error}");
        Vec::new()
    });
    let ours = entries.iter().filter(|entry| trash_number(&entry.name).is_some());
    ours.map(|entry| trashed_bytes(disk, entry)).sum()
}

/// The outcome for the files that are not replicas.
struct StrayOutcome<F> {
    quarantined: Vec<(String, Unfit)>,
    left: Vec<(String, Unfit)>,
    /// Files that stay under a chunk's name, which a new replica therefore cannot use.
    failed: Vec<Shared<F>>,
    /// A directory could not be listed or synced.
    dir_failed: bool,
}

/// Moves stray files to `strays`. An unreadable file keeps its name, because it may become readable again.
fn quarantine_strays<D: Disk>(disk: &D, strays: Vec<Stray>) -> StrayOutcome<D::File> {
    let mut outcome =
        StrayOutcome { quarantined: Vec::new(), left: Vec::new(), failed: Vec::new(), dir_failed: false };
    let is_movable = |stray: &Stray| !stray.is_dir && stray.unfit != Unfit::Unreadable;
    let has_dir = !strays.iter().any(is_movable)
        || make_strays(disk).inspect_err(|error| log::error!("cannot create {STRAYS}: {error}")).is_ok();
    for stray in strays {
        let moved = has_dir && is_movable(&stray) && quarantine(disk, &stray.path);
        let Stray { path, is_dir, chunk, unfit } = stray;
        if moved {
            outcome.quarantined.push((path, unfit));
            continue;
        }
        if let Some(id) = chunk.filter(|_| !is_dir) {
            outcome.failed.push(Arc::new(Chunk::unreadable(id, None)));
        }
        outcome.dir_failed |= is_dir && unfit == Unfit::Unreadable;
        outcome.left.push((path, unfit));
    }
    if !outcome.quarantined.is_empty()
        && let Err(error) = disk.sync_dir(STRAYS)
    {
        log::error!("cannot sync {STRAYS}: {error}");
        outcome.dir_failed = true;
    }
    outcome
}

/// Moves a file to `strays` under an unused name. Returns whether it succeeded.
fn quarantine<D: Disk>(disk: &D, path: &str) -> bool {
    let name = path.rsplit_once('/').map_or(path, |(_, name)| name);
    let rename = || -> io::Result<()> {
        let (mut to, mut n) = (format!("{STRAYS}/{name}"), 0);
        while disk.exists(&to)? {
            n += 1;
            to = format!("{STRAYS}/{name}.{n}");
        }
        disk.rename(path, &to)
    };
    rename()
        .inspect_err(|error| log::error!(file = path; "cannot move the file to {STRAYS}: {error}"))
        .is_ok()
}

/// Creates the `strays` directory if necessary, and makes it durable. If a power cut lost the directory, the files
/// moved into it would be lost too.
fn make_strays<D: Disk>(disk: &D) -> io::Result<()> {
    disk.create_dir_all(STRAYS)?;
    disk.sync_dir("")
}

impl<D: Disk> Store<D> {
    /// Marks the replicas that a killed process was writing under this kernel.
    fn note_cached_writes(&self, replicas: &[Header]) {
        let was_killed = !self.was_clean && !self.suspect_at_start;
        let open =
            replicas.iter().filter(|header| was_killed && header.open && header.os_boot == self.os_boot);
        for chunk in open.filter_map(|header| self.replicas.active(header.chunk)) {
            chunk.write().may_be_only_cached = true;
        }
    }

    /// Applies the fence log to the headers in memory. Each header slot catches up with its chunk's next sync.
    fn apply_fences(&self, fences: &BTreeMap<ChunkId, ChunkVersion>, replicas: &mut [Header]) {
        for header in replicas {
            let Some(version) = fences.get(&header.chunk) else { continue };
            header.version = *version;
            if let Ok(chunk) = self.find(header.chunk) {
                chunk.write().header.version = *version;
            }
        }
    }
}
