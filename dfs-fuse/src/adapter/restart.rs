//! Saves the adapter's open files for a successor, and restores everything that the kernel refers to.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::sync::Arc;

use dfs_client::{AtRisk, CrashedFile, FileHandle as OpenFile, SyncRisk};
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Access, Attr};
use serde::{Deserialize, Serialize};

use super::Shared;
use super::files::Opened;
use super::listing::OpenDir;
use crate::device::{Device, RESENT};
use crate::page_cache::SavedTwins;
use crate::saved::{Entry, Record, Saved, flag};
use crate::stats::Kind;

/// The distance between the IDs of two requests.
const ID_STEP: usize = 2;
/// How far above the last recorded request ID an unrecorded one can be. Only forgets and killed callers leave gaps.
const IDS_ABOVE: u64 = 1 << 15;
/// How far one reader can have advanced while another held a request that it had not recorded yet.
const IDS_BELOW: u64 = 1 << 19;
/// The most files that the log names after a crash.
const LOSSES_LOGGED: usize = 1000;

/// The last state of a client that stopped in order.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Handover {
    client: dfs_client::Handover,
    /// The kernel's handle of each open file in `client`.
    handles: Vec<u64>,
    /// The attributes of inodes that applications may hold although the cluster has dropped them.
    held: Vec<Attr>,
    /// The masters that the client knew.
    pub(crate) masters: Vec<String>,
    #[serde(default)]
    twins: SavedTwins,
    /// The table of directory offsets.
    #[serde(default)]
    offsets: Vec<(u64, u64)>,
}

/// What a successor finds, apart from the library's state.
#[derive(Debug, Default)]
pub(crate) struct Inherited {
    records: Vec<(Entry, Record)>,
    handles: Vec<u64>,
    held: Vec<Attr>,
    twins: SavedTwins,
    offsets: Vec<(u64, u64)>,
    /// The files that have lost writes, unless a handover says otherwise.
    lost: BTreeSet<Ino>,
    pub(crate) has_crashed: bool,
}

impl Inherited {
    /// Takes over the records. Without a handover, it derives the library's state from them.
    pub(crate) fn read(saved: &Saved, handover: Option<Handover>) -> (Inherited, dfs_client::Handover) {
        let records = saved.inherit_records();
        let files_with = |flags| -> BTreeSet<Ino> {
            let flagged = |(entry, record): &(Entry, Record)| match entry {
                Entry::File { ino, .. } if record.flags().any(flags) => Some(*ino),
                Entry::Unsynced { ino, risk: SyncRisk::Loss } => Some(*ino),
                _ => None,
            };
            records.iter().filter_map(flagged).collect()
        };
        let lost = files_with(flag::BUFFERED);
        if let Some(Handover { client, handles, held, twins, offsets, .. }) = handover {
            let inherited = Inherited { records, handles, held, twins, offsets, lost, has_crashed: false };
            return (inherited, client.with_queue(saved.queue()));
        }
        let in_doubt = files_with(flag::BUFFERED | flag::UNSYNCED);
        for ino in lost.iter().take(LOSSES_LOGGED) {
            log::warn!(ino:%; "a crash may have lost writes to this file");
        }
        let (mut handles, mut open) = (Vec::new(), Vec::new());
        for (entry, record) in &records {
            let (&Entry::File { handle, ino, btime, .. }, flags) = (entry, record.flags()) else { continue };
            if flags.any(flag::CLOSED) {
                continue;
            }
            if in_doubt.contains(&ino) {
                record.mark(flag::IN_DOUBT);
            }
            handles.push(handle);
            open.push(CrashedFile {
                ino,
                btime,
                access: Access { read: flags.any(flag::READ), write: flags.any(flag::WRITE) },
                executes: flags.any(flag::EXECUTES),
                appends: flags.any(flag::APPENDS),
                cached: flags.any(flag::CACHED),
                at_risk: AtRisk { writes: flags.any(flag::BUFFERED), locks: flags.any(flag::LOCKED) },
            });
        }
        let failed = open.iter().filter(|file| file.at_risk != AtRisk::default()).count();
        let queue = saved.queue_at_risk();
        log::warn!(open = open.len(), failed; "taking over after a crash; descriptors that lost buffered writes or locks fail");
        let recorded = records.iter().filter_map(|(entry, _)| match *entry {
            Entry::Unsynced { ino, risk } => Some((ino, risk)),
            _ => None,
        });
        let risks: Vec<_> = recorded.chain(lost.iter().map(|ino| (*ino, SyncRisk::Loss))).collect();
        let changed = records.iter().filter_map(|(entry, _)| match *entry {
            Entry::Changed { ino } => Some(ino),
            _ => None,
        });
        let client = dfs_client::Handover::after_crash(saved.session(), &open, &risks, queue)
            .with_lost_changes(changed)
            .with_queue(saved.queue());
        (Inherited { records, handles, lost, has_crashed: true, ..Inherited::default() }, client)
    }
}

/// The predecessor's requests that may have no reply.
#[derive(Debug, Default)]
pub(crate) struct Unanswered {
    /// The requests that had begun to wait.
    waiting: Vec<u64>,
    /// Records to free once this process serves the mount.
    needless: Vec<Record>,
    /// The files whose unsynced state must be saved before the `needless` records are freed.
    unsaved: BTreeSet<Ino>,
}

/// A handle that a predecessor has opened.
#[derive(Clone, Copy, Debug)]
pub(super) enum OpenedBy {
    File(u64),
    Dir(u64),
}

impl Shared {
    /// Describes a lock wait that keeps this kernel from a handover.
    pub(crate) fn blocked_lock(&self, can_resend: bool) -> Option<&'static str> {
        let is_blocked = !can_resend && self.tasks.lock_waits() > 0;
        is_blocked
            .then_some("a process is waiting for a lock, and Linux before 6.9 cannot hand over such a call")
    }

    /// Describes a request in progress that a handover must wait for.
    pub(crate) fn busy_request(&self) -> Option<String> {
        if self.tasks.in_progress() == 0 && !self.appends.is_within_call() {
            return None;
        }
        let waiting = self.stats.flights().into_iter().filter(|flight| flight.op != Kind::Setlk.label());
        Some(match waiting.max_by_key(|flight| flight.age_us) {
            Some(flight) => format!("a {} call of {} is still in progress", flight.op, flight.peer),
            None => "a call is still in progress".to_owned(),
        })
    }

    /// Disconnects the client and returns its state. See [`dfs_client::Client::hand_over`].
    pub(crate) fn hand_over(&self) -> Result<Handover, &'static str> {
        let (handles, files): (Vec<u64>, Vec<OpenFile>) =
            self.files.select(|_| true).into_iter().map(|(handle, file)| (handle, (*file).clone())).unzip();
        let open_dirs = self.dirs.select(|_| true).into_iter().map(|(_, dir)| dir.dir.ino()).collect();
        let (held, masters) = (self.inodes.held_attrs(&open_dirs), self.client.masters());
        let client = self.client.hand_over(&files)?;
        let (twins, offsets) = (self.pages.invalidator.twins().save(), self.offsets.save());
        Ok(Handover { client, handles, held, masters, twins, offsets })
    }

    /// Restores the predecessor's handles and inodes. `files` are those of [`dfs_client::Client::inherit`].
    pub(crate) fn restore(&self, inherited: Inherited, files: Vec<OpenFile>) -> Unanswered {
        let mut files: HashMap<u64, OpenFile> = inherited.handles.into_iter().zip(files).collect();
        let (mut unanswered, mut opened_by) = (Unanswered::default(), HashMap::new());
        for (entry, record) in inherited.records {
            match entry {
                Entry::Unsynced { ino, risk } => self.risks.unsynced.lock().inherit(ino, risk, record),
                Entry::File { handle, request, ino, .. } => match files.remove(&handle) {
                    Some(file) => {
                        self.inodes.inherit_open(ino, file.access(), inherited.has_crashed);
                        self.files.insert(handle, Opened::new(file, record));
                        opened_by.insert(request, OpenedBy::File(handle));
                    }
                    None => unanswered.needless.push(record),
                },
                Entry::Dir { handle, request, ino } => {
                    let dir = OpenDir::new(self.client.opendir(ino), record);
                    if dir.caches {
                        self.readdir_cache.inherit_claim(ino);
                    }
                    self.inodes.dir_opened(ino);
                    self.dirs.insert(handle, Arc::new(dir));
                    opened_by.insert(request, OpenedBy::Dir(handle));
                }
                Entry::Inode { ino, generation } => self.inodes.inherit(ino, generation, record),
                Entry::Snapshot { .. } => self.numbers.inherit(entry, record),
                // The library has reported the inode again if it is still at risk.
                Entry::Changed { .. } => unanswered.needless.push(record),
                Entry::Request { id } => {
                    unanswered.waiting.push(id);
                    unanswered.needless.push(record);
                }
            }
        }
        unanswered.unsaved = inherited.lost;
        *self.opened_by.lock() = opened_by;
        inherited.held.iter().for_each(|attr| self.inodes.inherit_attr(attr));
        self.pages.invalidator.twins().restore(inherited.twins);
        self.offsets.restore(inherited.offsets);
        self.review_soon();
        unanswered
    }

    /// Frees the predecessor's needless records, once this process serves the mount.
    pub(crate) fn finish_restore(&self, unanswered: Unanswered) {
        unanswered.unsaved.into_iter().for_each(|ino| _ = self.save_unsynced(ino));
        drop(unanswered.needless);
    }

    /// Returns the inodes of all open files.
    pub(crate) fn open_inodes(&self) -> Vec<Ino> {
        let mut inos: Vec<Ino> = self.files.select(|_| true).iter().map(|(_, file)| file.ino()).collect();
        inos.sort_unstable();
        inos.dedup();
        inos
    }

    /// Releases the handle that a predecessor opened for this request, because the kernel never received it.
    pub(super) fn release_unsent(&self, request: u64) {
        let handle = self.opened_by.lock().remove(&(request & !RESENT));
        match handle {
            Some(OpenedBy::File(handle)) => self.release_file(handle),
            Some(OpenedBy::Dir(handle)) => self.release_dir(handle),
            None => {}
        }
    }

    /// Fails the requests that a predecessor has left, on a kernel that cannot resend them. Must precede the first read.
    ///
    /// The kernel does not list them, but it refuses a reply to any other request. Those that had begun to wait have a record.
    /// The others are near the last ID that each reader recorded.
    pub(crate) fn fail_unanswered(&self, device: &Device, unanswered: &Unanswered) -> io::Result<()> {
        let (lowest, highest) = self.saved.last_requests();
        let recent = lowest.max(highest.saturating_sub(IDS_BELOW))..=highest.saturating_add(IDS_ABOVE);
        for request in unanswered.waiting.iter().copied().chain(recent.step_by(ID_STEP)).filter(|id| *id != 0)
        {
            if device.fail_request(request, libc::ECONNABORTED)? {
                self.release_unsent(request);
            }
        }
        Ok(())
    }
}
