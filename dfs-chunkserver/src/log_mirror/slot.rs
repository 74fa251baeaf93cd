//! One mirror's files: `copy.json`, which identifies the log, and `log/` and `snapshot/` as in a master's directory.
//! `source.json` names the member of a group whose files these are. Without it, they are the first master's.
//!
//! Invariants:
//! - A checkpoint gets its final name only after it was synced and read back.
//! - A directory without `copy.json` counts as empty, so that file is created after `source.json` and before any
//!   data, and is deleted first.

use std::io::{self, IoSlice};

use dfs_disk::{Disk, DiskFile, Open, read_file, replace_file};
use dfs_proto::checksum::{Crc, crc32c};
use dfs_proto::control::{LOG_TAIL, LogFile, LogListing};
use dfs_proto::ids::{LogIndex, NodeId};
use dfs_proto::listing::CopyAbout;
use dfs_proto::planted;
use serde::{Deserialize, Serialize};

use super::FIRST_MASTER;
use super::plan::{CHECKPOINTS, Contents, Fetch};

const ABOUT: &str = "copy.json";
const SOURCE: &str = "source.json";
/// A valid file takes about 400 bytes.
const ABOUT_MAX: usize = 4096;
const FORMAT: u32 = 1;
const ARRIVING: &str = "snapshot/arriving.tmp";
/// The size of each read when a checkpoint is read back.
const READ_AT_ONCE: usize = 1 << 20;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct AboutFile {
    format: u32,
    copy: CopyAbout,
    /// The checksum of the file as rendered with this field set to 0.
    crc: Crc,
}

fn render(about: &CopyAbout) -> io::Result<Vec<u8>> {
    let text = |crc| {
        let mut text = serde_json::to_vec_pretty(&AboutFile { format: FORMAT, copy: *about, crc })?;
        text.push(b'\n');
        Ok::<_, io::Error>(text)
    };
    text(crc32c(&text(Crc::default())?))
}

/// Reads the description of the mirror in `dir`. Returns `None` if there is no mirror.
pub(super) fn read_about<D: Disk>(disk: &D, dir: &str) -> io::Result<Option<CopyAbout>> {
    let path = format!("{dir}/{ABOUT}");
    if !disk.exists(&path)? {
        return Ok(None);
    }
    let bytes = read_file(disk, &path, ABOUT_MAX)?;
    let damaged =
        || io::Error::new(io::ErrorKind::InvalidData, format!("{path} is corrupt or has a newer format"));
    let file: AboutFile = serde_json::from_slice(&bytes).map_err(|_| damaged())?;
    // The file must equal a fresh rendering byte for byte.
    if file.format != FORMAT || render(&file.copy)? != bytes {
        return Err(damaged());
    }
    Ok(Some(file.copy))
}

#[derive(Serialize, Deserialize)]
struct SourceFile {
    format: u32,
    master: NodeId,
}

/// Returns `None` if the file is unusable. The mirror can then still be restored from, but is not continued.
fn read_source<D: Disk>(disk: &D, dir: &str) -> Option<NodeId> {
    match read_file(disk, &format!("{dir}/{SOURCE}"), ABOUT_MAX) {
        Ok(bytes) => {
            let file: SourceFile = serde_json::from_slice(&bytes).ok()?;
            (file.format == FORMAT).then_some(file.master)
        }
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then_some(FIRST_MASTER),
    }
}

/// Why a fetched piece could not be stored.
#[derive(Debug, thiserror::Error)]
pub(super) enum SlotError {
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The mirror belongs to a different log.
    #[error("{0}")]
    Differs(String),
    #[error("checkpoint {0} failed verification after it was written")]
    ReadBack(LogIndex),
}

struct Arriving<F> {
    file: F,
    crc: Crc,
}

pub(super) struct Slot<D: Disk> {
    disk: D,
    /// The index of `disk` among the server's disks.
    pub(super) disk_index: usize,
    pub(super) dir: String,
    pub(super) about: CopyAbout,
    /// The master whose files these are, if that is known.
    pub(super) source: Option<NodeId>,
    /// Verification found that it no longer matches the master's files.
    pub(super) damaged: bool,
    contents: Contents,
    arriving: Option<Arriving<D::File>>,
}

impl<D: Disk> Slot<D> {
    fn new(disk: &D, disk_index: usize, dir: &str, about: CopyAbout, source: Option<NodeId>) -> Slot<D> {
        let (disk, dir, contents) = (disk.clone(), dir.to_owned(), Contents::default());
        Slot { disk, disk_index, dir, about, source, damaged: false, contents, arriving: None }
    }

    /// Opens the mirror in `dir`, if there is one.
    pub(super) fn open(disk: &D, disk_index: usize, dir: &str) -> io::Result<Option<Slot<D>>> {
        let Some(about) = read_about(disk, dir)? else { return Ok(None) };
        let mut contents = Contents::default();
        for entry in disk.list(&format!("{dir}/log"))? {
            if let Some(first) = hex_name(&entry.name, ".seg") {
                contents.segments.insert(first, entry.len);
            }
        }
        for entry in disk.list(&format!("{dir}/snapshot"))? {
            if let Some(index) = hex_name(&entry.name, ".snap") {
                contents.checkpoints.insert(LogIndex(index), entry.len);
            }
        }
        contents.covered = contents.checkpoints.last_key_value().map(|(index, _)| *index).unwrap_or_default();
        Ok(Some(Slot { contents, ..Slot::new(disk, disk_index, dir, about, read_source(disk, dir)) }))
    }

    /// Starts a new mirror in `dir`, and deletes any previous one there.
    pub(super) fn begin(
        disk: &D,
        disk_index: usize,
        dir: &str,
        about: CopyAbout,
        master: NodeId,
    ) -> io::Result<Slot<D>> {
        clear(disk, dir)?;
        for sub in ["log", "snapshot"] {
            disk.create_dir_all(&format!("{dir}/{sub}"))?;
        }
        disk.sync_dir(dir)?;
        disk.sync_dir(super::DIR)?;
        disk.sync_dir("")?;
        if master != FIRST_MASTER {
            let mut text = serde_json::to_vec_pretty(&SourceFile { format: FORMAT, master })?;
            text.push(b'\n');
            replace_file(disk, &format!("{dir}/{SOURCE}"), &text)?;
        }
        replace_file(disk, &format!("{dir}/{ABOUT}"), &render(&about)?)?;
        // An empty mirror has no tail that a power cut could have damaged.
        let contents = Contents { compared: true, ..Contents::default() };
        Ok(Slot { contents, ..Slot::new(disk, disk_index, dir, about, Some(master)) })
    }

    pub(super) fn contents(&self) -> &Contents {
        &self.contents
    }

    /// Returns whether the mirror has a full set of checkpoints that were written since it began.
    pub(super) fn has_own_checkpoints(&self) -> bool {
        self.contents.checkpoints.range(self.about.began..).count() >= CHECKPOINTS
    }

    /// Records that the log is here up to `index`.
    pub(super) fn cover(&mut self, index: LogIndex) {
        self.contents.covered = index;
    }

    /// Returns whether `other` is a later, complete mirror of the same history, copied from another master.
    pub(super) fn is_superseded_by(&self, other: &Slot<D>) -> bool {
        let (ours, theirs) = (&self.about, &other.about);
        other.source != self.source
            && theirs.generation == ours.generation
            && theirs.serial > ours.serial
            && theirs.began >= ours.began.max(self.contents.covered)
            && theirs.whole
            && !other.damaged
    }

    /// Records durably, the first time only, that the mirror has been complete.
    pub(super) fn mark_complete(&mut self) -> io::Result<()> {
        if !self.about.whole {
            let about = CopyAbout { whole: true, ..self.about };
            replace_file(&self.disk, &self.path(ABOUT), &render(&about)?)?;
            self.about = about;
        }
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dir)
    }

    /// Returns the checksum of the bytes just before `fetch`'s offset, by which the master checks that it has the same
    /// segment.
    pub(super) fn before(&self, fetch: &Fetch) -> io::Result<Option<Crc>> {
        let LogFile::Segment(first) = fetch.file else { return Ok(None) };
        let tail = fetch.offset.min(LOG_TAIL);
        if tail == 0 {
            return Ok(None);
        }
        let file = self.disk.open(&self.path(&segment(first)), Open::Existing)?;
        Ok(Some(crc32c(&read(&file, fetch.offset - tail, tail)?)))
    }

    /// Reads from the device, bypassing the page cache if the filesystem allows it.
    pub(super) fn read_past_cache(&self, file: LogFile, offset: u64, len: u64) -> io::Result<Vec<u8>> {
        let name = match file {
            LogFile::Segment(first) => segment(first),
            LogFile::Snapshot(index) => checkpoint(index),
        };
        read(&self.disk.open_past_cache(&self.path(&name))?, offset, len)
    }

    /// Stores the bytes received for `fetch`. A piece of a segment is durable on success, and a checkpoint after its
    /// last piece.
    pub(super) fn take(&mut self, fetch: &Fetch, bytes: &[u8]) -> Result<(), SlotError> {
        match fetch.file {
            LogFile::Segment(first) => self.take_segment(first, fetch.offset, bytes),
            LogFile::Snapshot(index) => self.take_checkpoint(index, fetch, bytes),
        }
    }

    fn take_segment(&mut self, first: u64, offset: u64, bytes: &[u8]) -> Result<(), SlotError> {
        let local_len = self.contents.segments.get(&first).copied();
        let path = self.path(&segment(first));
        let file = self.disk.open(&path, if local_len.is_some() { Open::Existing } else { Open::OrNew })?;
        let overlap = local_len.unwrap_or(0).saturating_sub(offset);
        let ours = read(&file, offset, overlap)?;
        if bytes.len() < ours.len() {
            return Err(SlotError::Differs(format!("{path} is longer than the master's file")));
        }
        // A power cut can lose pages after the file's length has reached the disk.
        if ours.iter().zip(bytes).any(|(ours, theirs)| ours != theirs && *ours != 0) {
            return Err(SlotError::Differs(format!("the end of {path} differs from the master's file")));
        }
        // Equal bytes are written too: after a failed sync, they may be in the page cache alone.
        file.write_at(&[IoSlice::new(bytes)], offset)?;
        if !planted!(MirrorNotSynced) {
            file.sync_data()?;
        }
        if !self.contents.compared {
            // The previous process may have died before it synced a new name.
            for dir in [self.path("log"), self.path("snapshot"), self.dir.clone()] {
                self.disk.sync_dir(&dir)?;
            }
        } else if local_len.is_none() {
            self.disk.sync_dir(&self.path("log"))?;
        }
        self.contents.segments.insert(first, offset + bytes.len() as u64);
        self.contents.compared = true;
        Ok(())
    }

    fn take_checkpoint(&mut self, index: LogIndex, fetch: &Fetch, bytes: &[u8]) -> Result<(), SlotError> {
        let temp = self.path(ARRIVING);
        if fetch.offset == 0 {
            (self.contents.arriving, self.arriving) = (None, None);
            if self.disk.exists(&temp)? {
                self.disk.remove(&temp)?;
            }
            self.arriving = Some(Arriving { file: self.disk.open(&temp, Open::New)?, crc: Crc::default() });
        }
        let Some(arriving) = &mut self.arriving else {
            return Err(io::Error::from(io::ErrorKind::NotFound).into());
        };
        arriving.file.write_at(&[IoSlice::new(bytes)], fetch.offset)?;
        arriving.crc = arriving.crc.followed_by(bytes);
        let at = fetch.offset + bytes.len() as u64;
        self.contents.arriving = Some((index, at));
        if at < fetch.file_len {
            return Ok(());
        }
        arriving.file.sync_data()?;
        let crc = arriving.crc;
        (self.contents.arriving, self.arriving) = (None, None);
        if checksum_of(&self.disk, &temp, at)? != crc {
            return Err(SlotError::ReadBack(index));
        }
        self.disk.rename(&temp, &self.path(&checkpoint(index)))?;
        self.disk.sync_dir(&self.path("snapshot"))?;
        self.contents.checkpoints.insert(index, at);
        Ok(())
    }

    /// Removes the files that the master no longer has. The mirror must have the log of `listing` and one of its
    /// checkpoints.
    pub(super) fn prune(&mut self, listing: &LogListing) -> io::Result<()> {
        let oldest = listing.segments.first().map_or(0, |segment| segment.first);
        let segments: Vec<u64> = self.contents.segments.range(..oldest).map(|(first, _)| *first).collect();
        let oldest = listing.snapshots.first().map(|checkpoint| checkpoint.index).unwrap_or_default();
        let checkpoints: Vec<LogIndex> =
            self.contents.checkpoints.range(..oldest).map(|(index, _)| *index).collect();
        for first in segments {
            self.disk.remove(&self.path(&segment(first)))?;
            self.contents.segments.remove(&first);
        }
        for index in checkpoints {
            self.disk.remove(&self.path(&checkpoint(index)))?;
            self.contents.checkpoints.remove(&index);
        }
        Ok(())
    }
}

/// Empties a mirror's directory. After a crash in the middle, the remains are not taken for a mirror.
pub(super) fn clear<D: Disk>(disk: &D, dir: &str) -> io::Result<()> {
    for name in [ABOUT, SOURCE] {
        let path = format!("{dir}/{name}");
        if disk.exists(&path)? {
            disk.remove(&path)?;
            disk.sync_dir(dir)?;
        }
    }
    for sub in ["log", "snapshot"] {
        let sub = format!("{dir}/{sub}");
        if disk.exists(&sub)? {
            for entry in disk.list(&sub)?.into_iter().filter(|entry| !entry.is_dir) {
                disk.remove(&format!("{sub}/{}", entry.name))?;
            }
            // Otherwise a power cut could bring the files back into the next mirror in this directory.
            disk.sync_dir(&sub)?;
        }
    }
    Ok(())
}

fn segment(first: u64) -> String {
    format!("log/{first:016x}.seg")
}

fn checkpoint(index: LogIndex) -> String {
    format!("snapshot/{:016x}.snap", index.0)
}

fn hex_name(name: &str, ends: &str) -> Option<u64> {
    let hex = name.strip_suffix(ends).filter(|hex| hex.len() == 16)?;
    u64::from_str_radix(hex, 16).ok()
}

fn read<F: DiskFile>(file: &F, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX)];
    let n = file.read_at(&mut bytes, offset)?;
    bytes.truncate(n);
    Ok(bytes)
}

/// Returns the checksum of a file, bypassing the page cache if the filesystem allows it.
fn checksum_of<D: Disk>(disk: &D, path: &str, len: u64) -> io::Result<Crc> {
    let file = disk.open_past_cache(path)?;
    let (mut at, mut crc) = (0, Crc::default());
    while at < len {
        let bytes = read(&file, at, (len - at).min(READ_AT_ONCE as u64))?;
        if bytes.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        crc = crc.followed_by(&bytes);
        at += bytes.len() as u64;
    }
    Ok(crc)
}
