//! The mirrors on a server's disks: the current one, and one that was set aside because the master's log diverged or
//! another member of the group became the source.
//!
//! There are at most two mirrors. Each disk has two slots, so one is always free for a new mirror.
//!
//! The set-aside mirror is deleted when the current one is up to date and both of its checkpoints are newer than its
//! start. By then the master has run on its log for a while. A mirror that is set aside before that point is deleted
//! first, so a master that repeatedly returns with the wrong log never displaces the right one. A complete mirror of
//! another member does displace an earlier one, since it has more of the same history.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;

use dfs_disk::{Disk, Space};
use dfs_proto::checksum::crc32c;
use dfs_proto::control::{CopyFile, CopyName, LogBytes, LogListing, MirrorGap, ReadLog};
use dfs_proto::ids::{ClusterId, Generation, NodeId};
use dfs_proto::listing::CopyAbout;

use super::plan::{Fetch, Plan, Step};
use super::slot::{Slot, SlotError, clear, read_about};
use super::{DIR, source_of};
use crate::store::reserve_of;

/// The names of the two slots on a disk.
const SLOT_NAMES: [&str; 2] = ["a", "b"];
/// The subdirectories of a mirror that a master reads.
const READ_BY_MASTERS: [&str; 2] = ["log", "snapshot"];
/// The most mirrors kept: the current one, and one that was set aside.
const MIRRORS_MAX: usize = 2;

/// Why mirroring cannot continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MirrorError {
    #[error("no disk has {0} bytes free for the mirror")]
    Full(u64),
    #[error("no usable disk for the mirror")]
    NoDisk,
    #[error("{dir}: {source}")]
    Io { disk_index: usize, dir: String, source: io::Error },
    #[error("{dir}: {what}")]
    ReadBack { dir: String, what: String },
    #[error("data was corrupted in transit")]
    Transit,
}

/// The next action of the mirroring task.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Next {
    Read(ReadLog),
    /// The mirror has all listed files.
    UpToDate,
}

/// The mirrors on all of a server's disks.
pub(crate) struct MirrorSet<D: Disk> {
    /// The disks that are open and have not failed, by index.
    disks: BTreeMap<usize, D>,
    cluster: ClusterId,
    slots: Vec<Slot<D>>,
    /// The index of the current mirror. `None` before the first listing.
    current: Option<usize>,
    fetch: Option<Fetch>,
}

fn dir_of(slot_name: &str) -> String {
    format!("{DIR}/{slot_name}")
}

/// Returns the directory and the description of each mirror on a disk.
///
/// # Errors
/// The first failed read. A corrupt `copy.json` counts as one.
pub fn survey<D: Disk>(disk: &D) -> io::Result<Vec<(String, CopyAbout)>> {
    let mut found = Vec::new();
    for dir in SLOT_NAMES.map(dir_of) {
        if let Some(about) = read_about(disk, &dir)? {
            found.push((dir, about));
        }
    }
    Ok(found)
}

/// Lists the files that a master reads from the mirror in `dir`.
///
/// # Errors
/// If a directory cannot be listed, or a name is invalid.
pub fn files<D: Disk>(disk: &D, dir: &str) -> io::Result<Vec<CopyFile>> {
    let mut files = Vec::new();
    for sub in READ_BY_MASTERS {
        let dir = format!("{dir}/{sub}");
        // A partly fetched checkpoint has a temporary name, and is left out.
        let entries = disk.list(&dir)?;
        for entry in entries.into_iter().filter(|entry| !entry.is_dir && !entry.name.ends_with(".tmp")) {
            files.push(CopyFile { name: name(format!("{dir}/{}", entry.name))?, len: entry.len });
        }
    }
    Ok(files)
}

/// Returns whether `name` is a file that a master reads, in either slot.
pub(crate) fn is_file(name: &CopyName) -> bool {
    let is_in = |dir: &str| {
        let below = name.as_str().strip_prefix(dir).and_then(|rest| rest.strip_prefix('/'));
        let file = below.and_then(|rest| rest.split_once('/'));
        file.is_some_and(|(sub, file)| READ_BY_MASTERS.contains(&sub) && !file.contains('/'))
    };
    SLOT_NAMES.iter().any(|slot_name| is_in(&dir_of(slot_name)))
}

/// Converts a path to its wire form.
///
/// # Errors
/// `InvalidData` for a path that no file of a mirror can have.
pub(crate) fn name(path: String) -> io::Result<CopyName> {
    CopyName::try_from(path).map_err(|bad| io::Error::new(io::ErrorKind::InvalidData, bad))
}

impl<D: Disk> MirrorSet<D> {
    /// Opens the mirrors on these disks.
    pub(crate) fn open(disks: Vec<D>, cluster: ClusterId) -> MirrorSet<D> {
        let disks = disks.into_iter().enumerate().collect();
        let mut mirrors = MirrorSet { disks, cluster, slots: Vec::new(), current: None, fetch: None };
        mirrors.reopen();
        mirrors
    }

    /// Reloads the mirrors from the disks, after an error.
    pub(crate) fn reopen(&mut self) {
        (self.slots, self.current, self.fetch) = (Vec::new(), None, None);
        for (&disk_index, disk) in &self.disks {
            for dir in SLOT_NAMES.map(dir_of) {
                match Slot::open(disk, disk_index, &dir) {
                    Ok(slot) => self.slots.extend(slot.filter(|slot| slot.about.cluster == self.cluster)),
                    // Its slot is reused when a new mirror needs one.
                    Err(error) => log::warn!(dir; "ignoring an unusable metadata log mirror: {error}"),
                }
            }
        }
    }

    /// Returns whether the mirror has the whole listed log, and the next request to the master.
    pub(crate) fn next(&mut self, listing: &LogListing) -> Result<(bool, Next), MirrorError> {
        let at = match self.select_current(listing) {
            Some(at) => at,
            None => {
                if let Some(previous) = self.source(listing) {
                    let next = source_of(listing);
                    log::info!("master {previous} is unavailable; starting a log mirror of master {next}");
                }
                self.begin(listing, None)?
            }
        };
        let mut plan = self.slots[at].contents().plan(listing);
        if let Step::Differs(why) = &plan.step {
            let at = self.set_aside(at, why, listing)?;
            plan = self.slots[at].contents().plan(listing);
        }
        let Plan { has_log, step } = plan;
        let at = self.current.unwrap_or(at);
        if has_log {
            self.slots[at].cover(listing.durable);
        }
        match step {
            Step::Fetch(fetch) => {
                if has_log && self.slots[at].contents().has_more_than_needed(listing) {
                    self.prune(at, listing)?;
                }
                let at = self.with_space(at, &fetch, listing)?;
                let Step::Fetch(fetch) = self.slots[at].contents().plan(listing).step else {
                    return Ok((has_log, Next::UpToDate));
                };
                let slot = &self.slots[at];
                let before = slot.before(&fetch).map_err(|source| io_error(slot, source))?;
                let Fetch { file, offset, len, .. } = fetch;
                self.fetch = Some(fetch);
                let read = ReadLog { generation: listing.generation, file, offset, len, before };
                Ok((has_log, Next::Read(read)))
            }
            Step::UpToDate => self.complete(at, listing).map(|()| (has_log, Next::UpToDate)),
            // Unreachable in practice: a new mirror has no data that could differ.
            Step::Differs(_) => Err(MirrorError::NoDisk),
        }
    }

    /// Stores the reply to the request from [`MirrorSet::next`].
    pub(crate) fn take(
        &mut self,
        listing: &LogListing,
        reply: LogBytes,
        bytes: &[u8],
    ) -> Result<(), MirrorError> {
        let (Some(fetch), Some(at)) = (self.fetch.take(), self.current) else {
            return Err(MirrorError::Transit);
        };
        if !reply.same {
            let why = format!("{:?} differs from the master's file", fetch.file);
            return self.set_aside(at, &why, listing).map(drop);
        }
        if crc32c(bytes) != reply.crc || bytes.len() > fetch.len as usize {
            return Err(MirrorError::Transit);
        }
        let slot = &mut self.slots[at];
        match slot.take(&fetch, bytes) {
            Ok(()) => Ok(()),
            Err(SlotError::Io(source)) => Err(io_error(slot, source)),
            Err(SlotError::Differs(why)) => self.set_aside(at, &why, listing).map(drop),
            Err(error @ SlotError::ReadBack(_)) => {
                Err(MirrorError::ReadBack { dir: slot.dir.clone(), what: error.to_string() })
            }
        }
    }

    /// Returns what the current mirror lacks.
    pub(super) fn gap(&self) -> Option<MirrorGap> {
        match self.current_slot().filter(|slot| slot.about.whole) {
            Some(slot) => (!slot.has_own_checkpoints()).then_some(MirrorGap::Age),
            None => Some(MirrorGap::Files),
        }
    }

    /// Deletes the mirrors of these generations, and the remains of an interrupted deletion.
    pub(super) fn delete(&mut self, generations: &RangeInclusive<Generation>) -> io::Result<()> {
        let mut result = Ok(());
        for disk in self.disks.values() {
            for dir in SLOT_NAMES.map(dir_of) {
                let about = match read_about(disk, &dir) {
                    // A mirror whose description is unreadable may belong to a generation that must stay.
                    Err(error) if !generations.contains(&Generation(0)) => {
                        result = Err(error);
                        continue;
                    }
                    about => about.unwrap_or_default(),
                };
                if let Some(about) = about {
                    if about.cluster != self.cluster || !generations.contains(&about.generation) {
                        continue;
                    }
                    log::info!(
                        "removing the metadata log mirror in {dir}, because other servers keep the mirrors"
                    );
                }
                result = result.and(clear(disk, &dir));
            }
        }
        self.reopen();
        result
    }

    /// Starts using a disk that was added to the running server.
    pub(crate) fn add_disk(&mut self, disk_index: usize, disk: D) {
        self.disks.insert(disk_index, disk);
        self.reopen();
    }

    /// Stops using a failed or drained disk.
    pub(crate) fn abandon_disk(&mut self, disk_index: usize) {
        self.disks.remove(&disk_index);
        self.reopen();
    }

    /// Returns the newest mirror, if it is of the listed generation.
    fn newest(&self, listing: &LogListing) -> Option<usize> {
        let (at, slot) = self.slots.iter().enumerate().max_by_key(|(_, slot)| slot.about.serial)?;
        (slot.about.generation == listing.generation && slot.about.facts == listing.about).then_some(at)
    }

    /// Returns the master that the mirror of the listed generation is pinned to.
    pub(super) fn source(&self, listing: &LogListing) -> Option<NodeId> {
        self.slots[self.newest(listing)?].source
    }

    /// Makes the newest mirror the current one if it mirrors the listed log, and returns its index.
    fn select_current(&mut self, listing: &LogListing) -> Option<usize> {
        self.current = self.newest(listing).filter(|at| self.slots[*at].source == Some(source_of(listing)));
        self.current
    }

    /// Returns the disk of the current mirror.
    pub(super) fn current_disk(&self) -> Option<usize> {
        self.current_slot().map(|slot| slot.disk_index)
    }

    pub(super) fn current_slot(&self) -> Option<&Slot<D>> {
        self.current.and_then(|at| self.slots.get(at))
    }

    /// Marks the current mirror as corrupt and starts a new one.
    pub(super) fn replace_damaged(&mut self, why: &str, listing: &LogListing) -> Result<(), MirrorError> {
        let Some(at) = self.current else { return Ok(()) };
        self.slots[at].damaged = true;
        self.fetch = None;
        self.set_aside(at, why, listing).map(drop)
    }

    fn set_aside(&mut self, at: usize, why: &str, listing: &LogListing) -> Result<usize, MirrorError> {
        let previous_slot = &self.slots[at];
        log::warn!("archived the metadata log mirror in {} and started a new one: {why}", previous_slot.dir);
        self.begin(listing, None)
    }

    /// Starts a new current mirror on the disk with the most free space, other than disk `excluded`.
    fn begin(&mut self, listing: &LogListing, excluded: Option<usize>) -> Result<usize, MirrorError> {
        let lens = listing.snapshots.iter().map(|s| s.len).chain(listing.segments.iter().map(|s| s.len));
        let need = lens.sum();
        let usable = self.disks.iter().filter(|(disk_index, _)| Some(**disk_index) != excluded);
        let free_space = usable.filter_map(|(disk_index, disk)| Some((free_space(disk)?, *disk_index))).max();
        let (free_space, disk_index) = free_space.ok_or(MirrorError::NoDisk)?;
        if free_space < need {
            return Err(MirrorError::Full(need));
        }
        self.remove_all_but_best()?;
        let taken: Vec<&str> =
            self.slots.iter().filter(|s| s.disk_index == disk_index).map(|s| s.dir.as_str()).collect();
        let dir = SLOT_NAMES.map(dir_of).into_iter().find(|dir| !taken.contains(&dir.as_str()));
        let dir = dir.ok_or(MirrorError::NoDisk)?;
        let about = CopyAbout {
            cluster: self.cluster,
            generation: listing.generation,
            facts: listing.about,
            serial: self.slots.iter().map(|slot| slot.about.serial + 1).max().unwrap_or(1),
            began: listing.durable,
            whole: false,
        };
        let slot = Slot::begin(&self.disks[&disk_index], disk_index, &dir, about, source_of(listing))
            .map_err(|source| MirrorError::Io { disk_index, dir, source })?;
        self.slots.push(slot);
        self.current = Some(self.slots.len() - 1);
        Ok(self.slots.len() - 1)
    }

    /// Removes all mirrors but the best. In order of priority, the best is:
    /// 1. not corrupt;
    /// 2. complete;
    /// 3. not superseded by another member's mirror;
    /// 4. the newest one that has its own checkpoints. If none has them it is the oldest, which the later ones have not
    ///    yet displaced.
    fn remove_all_but_best(&mut self) -> Result<(), MirrorError> {
        let superseded =
            self.slots.iter().filter(|slot| self.slots.iter().any(|other| slot.is_superseded_by(other)));
        let superseded: Vec<u64> = superseded.map(|slot| slot.about.serial).collect();
        self.slots.sort_by_key(|slot| {
            let (serial, is_established) = (slot.about.serial, slot.has_own_checkpoints());
            let age = if is_established { serial } else { u64::MAX - serial };
            (!slot.damaged, slot.about.whole, !superseded.contains(&serial), is_established, age)
        });
        while self.slots.len() >= MIRRORS_MAX {
            let slot = self.slots.remove(0);
            self.remove(&slot)?;
        }
        Ok(())
    }

    fn remove(&self, slot: &Slot<D>) -> Result<(), MirrorError> {
        log::info!("removing the metadata log mirror in {} (generation {})", slot.dir, slot.about.generation);
        clear(&self.disks[&slot.disk_index], &slot.dir).map_err(|source| io_error(slot, source))
    }

    /// Returns a mirror with space for `fetch`: the one at `at`, or a new one on another disk.
    fn with_space(&mut self, at: usize, fetch: &Fetch, listing: &LogListing) -> Result<usize, MirrorError> {
        let slot = &self.slots[at];
        let need = fetch.file_len.saturating_sub(fetch.offset);
        if free_space(&self.disks[&slot.disk_index]).is_some_and(|free_space| free_space >= need) {
            return Ok(at);
        }
        self.begin(listing, Some(slot.disk_index)).map_err(|error| match error {
            MirrorError::Full(_) | MirrorError::NoDisk => MirrorError::Full(need),
            other => other,
        })
    }

    /// Marks the mirror as able to replace the master's directory, and removes the files that the master no longer has.
    fn prune(&mut self, at: usize, listing: &LogListing) -> Result<(), MirrorError> {
        let slot = &mut self.slots[at];
        let done = slot.mark_complete().and_then(|()| slot.prune(listing));
        done.map_err(|source| io_error(slot, source))
    }

    fn complete(&mut self, at: usize, listing: &LogListing) -> Result<(), MirrorError> {
        self.prune(at, listing)?;
        if self.slots[at].has_own_checkpoints() && self.slots.len() > 1 {
            let slot = self.slots.swap_remove(at);
            for other in std::mem::replace(&mut self.slots, vec![slot]) {
                self.remove(&other)?;
            }
            self.current = Some(0);
        }
        Ok(())
    }
}

fn io_error<D: Disk>(slot: &Slot<D>, source: io::Error) -> MirrorError {
    MirrorError::Io { disk_index: slot.disk_index, dir: slot.dir.clone(), source }
}

/// Returns the bytes that a disk has free above the store's reserve.
fn free_space<D: Disk>(disk: &D) -> Option<u64> {
    let space: Space = disk.space().ok()?;
    Some(space.free.saturating_sub(reserve_of(space)))
}
