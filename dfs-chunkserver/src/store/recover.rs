//! Making a disk, and taking one into use. A file that is no chunk of ours is moved to `strays`, never deleted, never
//! served; what can't be moved, or can't be read, stays where it is. Neither ends a start.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use dfs_disk::{Disk, replace_file};
use dfs_proto::ids::{ChunkId, ChunkVersion, ClusterId, ConfigNum, OpenNum, OsBootId, ServerId};
use dfs_proto::planted;

use super::chunk::{Chunk, Holes, Place, Shared, blocks_of_len};
use super::error::OpenError;
use super::fence::Fences;
use super::header::{Header, Slots};
use super::layout::{CHUNKS, FENCES, STRAYS, TRASH, trash_number};
use super::metrics::Counters;
use super::open_files::OpenFiles;
use super::record::{self, Label, Mhwm};
use super::scan::{Found, Pace, Scan, Stray, Unfit};
use super::{Shards, Store, StoreConfig};

/// What a disk must be to be opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Expect {
    pub cluster: ClusterId,
    /// `None` when this process learns its identity from its first disk.
    pub server: Option<ServerId>,
    /// The kernel that runs.
    pub os_boot: OsBootId,
}

/// What opening a disk found.
#[derive(Clone, Debug)]
pub struct Opened {
    /// Every replica's header, in the order of their ids. Failed ones are marked so.
    pub replicas: Vec<Header>,
    /// Everything written before was synced: the last server said so when it ended.
    pub clean: bool,
    /// A sync failed under this kernel: what is read may be in its cache alone.
    pub suspect: bool,
    /// Files moved to `strays` just now, with why.
    pub quarantined: Vec<(String, Unfit)>,
    /// Files that are no replicas either, or can't be read, and stay where they are. Those that are named as chunks are
    /// failed replicas.
    pub left: Vec<(String, Unfit)>,
    /// A directory can't be listed: there may be replicas that are not named here.
    pub unlisted: bool,
    /// Header slots found damaged; the chunk's other slot served.
    pub damaged_slots: u32,
}

/// Makes an empty disk of the directory. The label is written last: without it there is no dfs disk.
pub(super) fn init<D: Disk>(disk: &D, label: &Label) -> Result<(), OpenError> {
    take_lock(disk)?;
    match record::read_label(disk) {
        Err(OpenError::NoLabel) => {}
        Ok(found) => return Err(OpenError::AlreadyInitialised(found.cluster)),
        Err(other) => return Err(other),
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
    record::write_label(disk, label)
}

pub(super) fn take_lock<D: Disk>(disk: &D) -> Result<(), OpenError> {
    disk.lock().map_err(|err| match err.kind() {
        io::ErrorKind::WouldBlock => OpenError::Locked,
        _ => OpenError::Io { what: "cannot lock the disk", source: err },
    })
}

/// Whose the disk is, and how its server's last process left it.
struct Left {
    label: Label,
    mhwm: Mhwm,
    hb_ctr: u64,
    clean: bool,
    suspect: bool,
}

fn look_whose<D: Disk>(disk: &D, expect: Expect) -> Result<Left, OpenError> {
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
    let noted = record::is_suspect(disk, expect.os_boot)
        .map_err(OpenError::io("cannot read the disk state markers"))?;
    Ok(Left { label, mhwm, hb_ctr, clean, suspect: noted && !planted!(SuspectForgotten) })
}

/// Everything but the start counter: until that is raised, the marker of a clean end holds, and nothing may be written to
/// a replica.
pub(super) fn load<D: Disk>(
    disk: D,
    expect: Expect,
    config: StoreConfig,
    pace: Pace<'_>,
) -> Result<(Store<D>, Opened), OpenError> {
    take_lock(&disk)?;
    let Left { label, mhwm, hb_ctr, clean, mut suspect } = look_whose(&disk, expect)?;
    if !clean {
        // What a killed process left in the page cache must not be taken for synced by this one.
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
    let found = Scan { disk: &disk, cluster: label.cluster, os_boot: Some(expect.os_boot) }.run(pace)?;
    let Found { replicas: mut chunks, strays, damaged_slots } = found;
    let Apart { quarantined, left, failed, ill } = set_apart(&disk, strays);
    chunks.extend(failed);
    let mut replicas: Vec<Header> = chunks.iter().map(|chunk| chunk.read().header.clone()).collect();
    replicas.sort_unstable_by_key(|header| header.chunk);
    // Headers written since may say as much: those fences have served. Not of replicas that can't be looked at now.
    let lags = |id: &ChunkId, version: &ChunkVersion| {
        let found = replicas.binary_search_by_key(id, |header| header.chunk);
        found.map_or(ill, |at| replicas[at].version < *version)
    };
    fences.retain(|id, version| lags(id, version));
    Fences::lend_room(&disk);
    let log = Fences::start(&disk, fences.clone()).map_err(OpenError::io("cannot write the fence log"))?;
    let store = Store {
        chunks: shards_of(chunks),
        label,
        mhwm: Mutex::new(mhwm),
        hb_ctr: Mutex::new(hb_ctr),
        open: OpenFiles::new(config.open_files),
        fences: Mutex::new(log),
        room: Default::default(),
        pool: Default::default(),
        counters: Counters::default(),
        trash: Default::default(),
        evidence: Mutex::default(),
        suspect: AtomicBool::new(suspect),
        cache_alone: suspect,
        os_boot: expect.os_boot,
        whole_sync: Default::default(),
        config,
        disk,
    };
    store.trash.bytes.store(trash_bytes(&store.disk), Ordering::Relaxed);
    if !clean {
        store.distrust_holes();
    }
    store.apply_fences(&fences, &mut replicas);
    if ill {
        // What is there is read, and nothing new comes to it.
        store.distrust();
    }
    Ok((store, Opened { replicas, clean, suspect, quarantined, left, unlisted: ill, damaged_slots }))
}

fn shards_of<F>(chunks: Vec<Shared<F>>) -> Shards<F> {
    let mut shards: Shards<F> = (0..super::SHARDS).map(|_| RwLock::default()).collect();
    for chunk in chunks {
        let shard = shards[super::shard_of(chunk.id)].get_mut();
        shard.unwrap_or_else(PoisonError::into_inner).insert(chunk.id, chunk);
    }
    shards
}

/// What the trash would give back. It is only a figure: a trash that can't be listed is none.
fn trash_bytes<D: Disk>(disk: &D) -> u64 {
    let entries = disk.list(TRASH).unwrap_or_else(|error| {
        log::error!("cannot list the trash, so it will not be emptied: {error}");
        Vec::new()
    });
    let ours = entries.iter().filter(|entry| trash_number(&entry.name).is_some());
    ours.map(|entry| u64::from(blocks_of_len(entry.len)) * u64::from(dfs_proto::units::BLOCK_SIZE)).sum()
}

/// What became of files that are no replicas.
struct Apart<F> {
    quarantined: Vec<(String, Unfit)>,
    left: Vec<(String, Unfit)>,
    /// Those that stay under a chunk's name: no other file can take it.
    failed: Vec<Shared<F>>,
    /// The disk can't list a directory, or sync one.
    ill: bool,
}

/// Moves strays out of the way. What the device can't read may be read one day, under the name that it has.
fn set_apart<D: Disk>(disk: &D, strays: Vec<Stray>) -> Apart<D::File> {
    let mut apart = Apart { quarantined: Vec::new(), left: Vec::new(), failed: Vec::new(), ill: false };
    let goes = |stray: &Stray| !stray.is_dir && stray.unfit != Unfit::Unreadable;
    let made = !strays.iter().any(goes)
        || make_strays(disk).inspect_err(|error| log::error!("cannot create {STRAYS}: {error}")).is_ok();
    for stray in strays {
        let moved = made && goes(&stray) && quarantine(disk, &stray.path);
        let Stray { path, is_dir, chunk, unfit } = stray;
        if moved {
            apart.quarantined.push((path, unfit));
            continue;
        }
        if let Some(id) = chunk.filter(|_| !is_dir) {
            let header =
                Header { failed: true, ..Header::new(id, ChunkVersion(0), ConfigNum(0), OpenNum(0)) };
            apart.failed.push(Arc::new(Chunk::new(header, Place::Unread, Slots::NONE, 0)));
        }
        apart.ill |= is_dir && unfit == Unfit::Unreadable;
        apart.left.push((path, unfit));
    }
    if !apart.quarantined.is_empty()
        && let Err(error) = disk.sync_dir(STRAYS)
    {
        log::error!("cannot sync {STRAYS}: {error}");
        apart.ill = true;
    }
    apart
}

/// Moves a file to `strays`, under a name that none has there. Whether it could.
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

/// Makes the directory for strays, if it is not there. Its name is durable before anything is moved there: what lies in a
/// directory that a power cut takes away is gone with it.
pub(super) fn make_strays<D: Disk>(disk: &D) -> io::Result<()> {
    disk.create_dir_all(STRAYS)?;
    disk.sync_dir("")
}

impl<D: Disk> Store<D> {
    /// After an unclean end: a write that was cut short may have left bytes where the tables have holes.
    fn distrust_holes(&self) {
        for id in self.ids() {
            if let Ok(chunk) = self.find(id) {
                chunk.write().holes = Holes::Dirty;
            }
        }
    }

    /// Brings the headers in memory up to what the fence log says. Their slots follow with the next sync.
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
