//! Log recovery: determines the checkpoint, entries and hard state to start from, or why startup is impossible. It
//! distinguishes corruption from a torn tail, and repairs only a torn tail.
//!
//! Invariant: a record that a later record proves durable is never dropped, unless the operator orders it. Recovery is
//! idempotent, even if a power loss interrupts it.

mod error;
mod scan;

pub use error::{Damage, RecoverError, Witness};

use std::io::{self, IoSlice};
use std::ops::Range;

use dfs_disk::{Disk, DiskFile, Open};
use dfs_proto::ids::LogIndex;

use self::error::io_at;
use self::scan::{Scan, Stop, Verdict};
use super::checkpoint::{self, CheckpointError, CheckpointMeta, CheckpointReader, CheckpointStore};
use super::entry::{EntryId, HardState, Position, RecordNum};
use super::identity::Identity;
use super::reader::Replay;
use super::record::{Marker, Record};
use super::segment;
use super::writer::{LogWriter, Tail};
use super::{DIR, LogConfig};

/// The maximum size of one write in [`rewrite`]. The range is small unless the log was not synced for a long time.
const REWRITE_BYTES: usize = 1 << 20;

/// Operator overrides for recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Treats corruption as a torn tail if exactly this index is the last intact entry. All later entries are lost.
    pub accept_loss: Option<LogIndex>,
}

/// A torn tail that recovery has removed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// The segment and offset at which the tail began.
    pub segment: String,
    pub offset: u64,
    /// The first missing record and the last surviving entry.
    pub record: RecordNum,
    pub last: LogIndex,
    /// The number of intact records after the tear that were dropped with it. None was proven durable, unless the
    /// operator accepted their loss.
    pub dropped: u64,
}

/// A log that can be replayed and then written.
#[derive(Debug)]
pub struct Recovered<D: Disk> {
    disk: D,
    identity: Identity,
    options: Options,
    /// The unusable checkpoints, each with its error.
    skipped: Vec<(LogIndex, CheckpointError)>,
    checkpoint: Option<CheckpointMeta>,
    scan: Scan,
    torn: Option<TornTail>,
    /// The end of the records in the last segment, and that segment's length.
    at: u64,
    len: u64,
}

/// Recovers the log in `disk`. Locks the directory, drops a torn tail and syncs the rest, so all recovered records are
/// durable.
///
/// # Errors
/// See [`RecoverError`]. Each message gives the remedy.
pub fn recover<D: Disk>(disk: &D, options: Options) -> Result<Recovered<D>, RecoverError> {
    disk.lock().map_err(|source| match source.kind() {
        io::ErrorKind::WouldBlock => RecoverError::InUse,
        _ => io_at("cannot lock the directory")(source),
    })?;
    let identity = Identity::load(disk)?;
    recover_as(disk, identity, options)
}

/// Recovers the log in a directory that has no identity file or is already locked. The caller must ensure that there is
/// no other writer.
///
/// # Errors
/// As [`recover`].
pub fn recover_as<D: Disk>(
    disk: &D,
    identity: Identity,
    options: Options,
) -> Result<Recovered<D>, RecoverError> {
    recover_without(disk, identity, options, Vec::new())
}

fn recover_without<D: Disk>(
    disk: &D,
    identity: Identity,
    options: Options,
    mut skipped: Vec<(LogIndex, CheckpointError)>,
) -> Result<Recovered<D>, RecoverError> {
    let checkpoint = newest_usable(disk, &identity, &mut skipped)?;
    let base = checkpoint.as_ref().map_or(EntryId::default(), |meta| meta.id);
    let mut scan = Scan::open(disk, identity.cluster)?;
    let start = scan.start_for(base.index).map_err(|error| error.with_skipped(&skipped))?;
    let stop = scan.walk(disk, start, base)?;
    let torn = match scan.classify_tail(disk, &stop)? {
        Verdict::Clean => None,
        Verdict::Torn { dropped, used_to } => Some(repair(disk, &mut scan, &stop, dropped, used_to)?),
        Verdict::Damaged(damage) if options.accept_loss == Some(damage.last) => {
            Some(repair(disk, &mut scan, &stop, damage.later_records, damage.used_to)?)
        }
        Verdict::Damaged(damage) => return Err(RecoverError::Damage(damage)),
    };
    if checkpoint.as_ref().is_some_and(|meta| meta.conf.voters.len() + meta.conf.learners.len() > 1) {
        scan.yield_to(&base);
    }
    scan.check_against(&base).map_err(|error| error.with_skipped(&skipped))?;
    let (at, len) = make_durable(disk, &scan)?;
    Ok(Recovered { disk: disk.clone(), identity, options, skipped, checkpoint, scan, torn, at, len })
}

/// Returns the newest checkpoint that has a valid header and footer and is not in `skipped`.
fn newest_usable<D: Disk>(
    disk: &D,
    identity: &Identity,
    skipped: &mut Vec<(LogIndex, CheckpointError)>,
) -> Result<Option<CheckpointMeta>, RecoverError> {
    let store = CheckpointStore::new(disk.clone(), identity);
    for index in store.list().map_err(io_at("cannot access the checkpoints"))?.into_iter().rev() {
        if skipped.iter().any(|(bad, _)| *bad == index) {
            continue;
        }
        match store.check(index) {
            Ok(meta) => return Ok(Some(meta)),
            Err(error @ (CheckpointError::Foreign { .. } | CheckpointError::Newer { .. })) => {
                return Err(RecoverError::Checkpoint(error));
            }
            Err(error @ (CheckpointError::Damaged { .. } | CheckpointError::Io { .. })) => {
                skipped.push((index, error));
            }
        }
    }
    Ok(None)
}

/// Removes the torn tail: deletes later segments and zeroes the rest of the segment in which it began. If the power
/// fails before [`make_durable`] has made this durable, the next recovery treats any remainder as a torn tail again.
fn repair<D: Disk>(
    disk: &D,
    scan: &mut Scan,
    stop: &Stop,
    dropped: u64,
    used_to: u64,
) -> Result<TornTail, RecoverError> {
    let path = scan.path(stop.segment);
    let torn = TornTail {
        segment: path.clone(),
        offset: stop.offset,
        record: scan.log_state.record.next(),
        last: scan.log_state.last.index,
        dropped,
    };
    // A segment with a torn header counts as never started. The tail then begins at the end of the previous segment.
    let keep = if stop.offset == 0 { stop.segment } else { stop.segment + 1 };
    for later in scan.drop_from(keep).into_iter().rev() {
        let path = segment::path(later);
        disk.remove(&path).map_err(io_at(&path))?;
    }
    if stop.offset > 0 && used_to > stop.offset {
        let file = disk.open(&path, Open::Existing).map_err(io_at(&path))?;
        let zeros = vec![0; usize::try_from(used_to - stop.offset).unwrap_or(usize::MAX)];
        file.write_at(&[IoSlice::new(&zeros)], stop.offset).map_err(io_at(&path))?;
    }
    Ok(torn)
}

/// Makes the repair durable, along with any records that the previous process left only in the page cache. Returns the
/// end of the records in the last segment, and that segment's length.
///
/// Records that no later record proves durable are rewritten first. The previous process may have exited because a sync
/// failed. The kernel then marks the unwritten pages clean, so a sync alone would write nothing and still succeed.
fn make_durable<D: Disk>(disk: &D, scan: &Scan) -> Result<(u64, u64), RecoverError> {
    let mut len = 0;
    for at in 0..scan.infos.len() {
        let path = scan.path(at);
        let io = io_at(&path);
        let file = disk.open(&path, Open::Existing).map_err(io)?;
        if let Some(unproven) = scan.unproven(at) {
            rewrite(&file, unproven).map_err(io)?;
        }
        file.sync_data().map_err(io)?;
        len = file.len().map_err(io)?;
    }
    disk.sync_dir(DIR).map_err(io_at(DIR))?;
    let at = scan.ends.last().copied().unwrap_or(0);
    Ok((at, len))
}

/// Reads `range` and writes it back in place, which marks its pages dirty.
fn rewrite<F: DiskFile>(file: &F, range: Range<u64>) -> io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        let mut bytes =
            vec![0; usize::try_from(range.end - at).map_or(REWRITE_BYTES, |left| left.min(REWRITE_BYTES))];
        let read = file.read_at(&mut bytes, at)?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.write_at(&[IoSlice::new(&bytes[..read])], at)?;
        at += read as u64;
    }
    Ok(())
}

impl<D: Disk> Recovered<D> {
    /// Returns the cluster's identity.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the checkpoint to load before the replay, or `None` to start from the empty state.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&CheckpointMeta> {
        self.checkpoint.as_ref()
    }

    /// Opens the checkpoint for reading. Each block is verified as it is read. If one is corrupt, discard the loaded
    /// state and call [`Recovered::fall_back`].
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn open_checkpoint(&self) -> Result<Option<CheckpointReader<D>>, CheckpointError> {
        let store = CheckpointStore::new(self.disk.clone(), &self.identity);
        self.checkpoint.as_ref().map(|meta| store.open(meta.id.index)).transpose()
    }

    /// Repeats recovery without the current checkpoint, which has turned out to be corrupt.
    ///
    /// # Errors
    /// As [`recover`]. `Missing` if the log does not reach back to an older checkpoint.
    pub fn fall_back(self, why: CheckpointError) -> Result<Recovered<D>, RecoverError> {
        let mut skipped = self.skipped;
        skipped.extend(self.checkpoint.map(|meta| (meta.id.index, why)));
        recover_without(&self.disk, self.identity, self.options, skipped)
    }

    /// Returns the skipped checkpoints, newest first, for logging and the status page.
    #[must_use]
    pub fn skipped(&self) -> &[(LogIndex, CheckpointError)] {
        &self.skipped
    }

    /// Returns the torn tail that was dropped, if any.
    #[must_use]
    pub fn torn(&self) -> Option<&TornTail> {
        self.torn.as_ref()
    }

    /// Returns the checkpoint's entry, after which the replay starts.
    #[must_use]
    pub fn base(&self) -> EntryId {
        self.checkpoint.as_ref().map_or(EntryId::default(), |meta| meta.id)
    }

    /// Returns the end of the log. The entire log is durable.
    #[must_use]
    pub fn last(&self) -> Position {
        let (base, last) = (self.base(), self.scan.log_state.last);
        let entry = if base.index > last.index || self.scan.is_void { base } else { last };
        Position { record: self.scan.log_state.record, entry }
    }

    /// Returns the hard state, adjusted to agree with the checkpoint and the surviving entries.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let (hard, base, last) = (self.scan.log_state.hard, self.base(), self.last().entry);
        let commit = hard.commit.min(last.index).max(base.index);
        // A checkpoint can be ahead of the hard state if it came from the leader, or if a sole voter lost the end of
        // its log. Neither has voted for another master in that term.
        if base.term > hard.term {
            HardState { term: base.term, vote: None, commit }
        } else {
            HardState { commit, ..hard }
        }
    }

    /// Returns an iterator that lazily reads the entries after `after`, in order.
    ///
    /// # Panics
    /// If `after` precedes the checkpoint, because those entries may have been pruned.
    #[must_use]
    pub fn replay(&self, after: LogIndex) -> Replay<'_, D> {
        assert!(after >= self.base().index, "a replay from before the checkpoint");
        let start = self.scan.start_for(after).unwrap_or(self.scan.start).max(self.scan.start);
        Replay {
            disk: &self.disk,
            cluster: self.identity.cluster,
            segments: &self.scan.firsts[start..],
            truncations: &self.scan.truncations,
            after,
            expected: self.scan.firsts[start],
            end: self.scan.log_state.record,
            cursor: None,
        }
    }

    /// Opens the log for writing, and appends a marker that proves all earlier records durable.
    ///
    /// # Errors
    /// As [`LogWriter::append`].
    pub fn into_writer(self, config: LogConfig) -> Result<LogWriter<D>, RecoverError> {
        let io = io_at("cannot access the log");
        remove_temps(&self.disk).map_err(io)?;
        let (hard, last, base) = (self.hard_state(), self.last().entry, self.base());
        let Recovered { disk, identity, scan, at, len, .. } = self;
        let file = disk.open(&scan.path(scan.infos.len() - 1), Open::Existing).map_err(io)?;
        let mut opening = vec![Record::Marker(Marker::Opened)];
        // Before the commit index, which must not cover the replaced entries if this write is torn.
        if last == base && scan.log_state.last != base {
            opening.push(Record::Marker(Marker::Installed(base)));
        }
        if hard != scan.log_state.hard {
            opening.push(Record::HardState(hard));
        }
        let tail = Tail { segments: scan.infos, file, at, len, log_state: scan.log_state };
        let mut writer = LogWriter::resume(disk, identity.cluster, config, tail);
        writer.append(&opening).map_err(io)?;
        Ok(writer)
    }
}

/// Removes unfinished segment and checkpoint files. They are never used again, and the next writes may need their
/// space.
fn remove_temps<D: Disk>(disk: &D) -> io::Result<()> {
    for (dir, temp) in [(DIR, segment::TEMP), (checkpoint::DIR, checkpoint::TEMP)] {
        for entry in disk.list(dir)? {
            if !entry.is_dir && entry.name.ends_with(temp) {
                disk.remove(&format!("{dir}/{}", entry.name))?;
            }
        }
    }
    Ok(())
}
