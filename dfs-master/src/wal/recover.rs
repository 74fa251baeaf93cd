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

use self::scan::{Scan, Stop, Verdict};
use super::checkpoint::{self, CheckpointError, CheckpointMeta, CheckpointReader, CheckpointStore};
use super::entry::{EntryId, HardState, Position, RecordNum};
use super::identity::Identity;
use super::reader::Replay;
use super::record::{Marker, Record};
use super::segment;
use super::writer::{LogWriter, Tail};
use super::{DIR, LogConfig};

/// Bytes that are written again in one go. They are few, but for a log that was not synced for long.
const AT_ONCE: usize = 1 << 20;

/// What an operator may allow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Options {
    /// Treat damage that leaves entries up to exactly this index as a torn tail. What follows is lost.
    pub accept_loss: Option<LogIndex>,
}

/// A tail that a crash tore, and that is gone now.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// Where it began.
    pub segment: String,
    pub offset: u64,
    /// The first record that is missing, and the last entry that is not.
    pub record: RecordNum,
    pub last: LogIndex,
    /// Whole records behind the tear, dropped with it: none was durable.
    pub dropped: u64,
}

/// A log that can be replayed and then written.
#[derive(Debug)]
pub struct Recovered<D: Disk> {
    disk: D,
    identity: Identity,
    options: Options,
    /// Checkpoints not to be used, and why.
    skipped: Vec<(LogIndex, CheckpointError)>,
    checkpoint: Option<CheckpointMeta>,
    scan: Scan,
    torn: Option<TornTail>,
    /// The last segment's end of records, and its length.
    at: u64,
    len: u64,
}

/// Recovers the log in `disk`. Takes the directory's lock, drops a torn tail, and syncs the rest, so that
/// all that it returns is durable.
///
/// # Errors
/// See [`RecoverError`]; each says what to do.
pub fn recover<D: Disk>(disk: &D, options: Options) -> Result<Recovered<D>, RecoverError> {
    disk.lock().map_err(|source| {
        if source.kind() == io::ErrorKind::WouldBlock {
            RecoverError::InUse
        } else {
            RecoverError::Io { what: "cannot lock the directory".to_owned(), source }
        }
    })?;
    let identity = Identity::load(disk)?;
    recover_as(disk, identity, options)
}

/// Recovers the log in `disk`, a directory that is no master's (it has no identity) or whose lock is held. The caller
/// sees to it that nobody writes there.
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
    let torn = match scan.judge(disk, &stop)? {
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
    let (at, len) = settle(disk, &scan)?;
    Ok(Recovered { disk: disk.clone(), identity, options, skipped, checkpoint, scan, torn, at, len })
}

/// The newest checkpoint that looks whole and was not found wanting.
fn newest_usable<D: Disk>(
    disk: &D,
    identity: &Identity,
    skipped: &mut Vec<(LogIndex, CheckpointError)>,
) -> Result<Option<CheckpointMeta>, RecoverError> {
    let store = CheckpointStore::new(disk.clone(), identity);
    let io = |source| RecoverError::Io { what: "cannot access the checkpoints".to_owned(), source };
    for index in store.list().map_err(io)?.into_iter().rev() {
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

/// Takes the torn tail away: later segments, and the rest of the one it began in. If the power fails
/// before [`settle`] has made that durable, whatever part is left is a torn tail again.
fn repair<D: Disk>(
    disk: &D,
    scan: &mut Scan,
    stop: &Stop,
    dropped: u64,
    used_to: u64,
) -> Result<TornTail, RecoverError> {
    let io = |what: &str| {
        let what = what.to_owned();
        move |source| RecoverError::Io { what, source }
    };
    let path = scan.path(stop.segment);
    let torn = TornTail {
        segment: path.clone(),
        offset: stop.offset,
        record: scan.shape.record.next(),
        last: scan.shape.last.index,
        dropped,
    };
    // A segment with a torn header has not begun; the tail then starts at the end of the one before.
    let keep = if stop.offset == 0 { stop.segment } else { stop.segment + 1 };
    for later in scan.drop_from(keep).into_iter().rev() {
        let path = segment::path(later);
        disk.remove(&path).map_err(io(&path))?;
    }
    if stop.offset > 0 && used_to > stop.offset {
        let file = disk.open(&path, Open::Existing).map_err(io(&path))?;
        let zeros = vec![0; usize::try_from(used_to - stop.offset).unwrap_or(usize::MAX)];
        file.write_at(&[IoSlice::new(&zeros)], stop.offset).map_err(io(&path))?;
    }
    Ok(torn)
}

/// Makes durable the repair, and what a process that ended may have left in memory only. Returns the end of the records in
/// the last segment, and its length.
///
/// What nobody vouches for is written once more first. The process before may have ended because its sync failed: the
/// kernel then takes pages for clean that never reached the disk, and a sync alone finds nothing to do and says Ok.
fn settle<D: Disk>(disk: &D, scan: &Scan) -> Result<(u64, u64), RecoverError> {
    let mut len = 0;
    for at in 0..scan.known.len() {
        let path = scan.path(at);
        let io = |source| RecoverError::Io { what: path.clone(), source };
        let file = disk.open(&path, Open::Existing).map_err(io)?;
        if let Some(unvouched) = scan.unvouched(at) {
            write_again(&file, unvouched).map_err(io)?;
        }
        file.sync_data().map_err(io)?;
        len = file.len().map_err(io)?;
    }
    disk.sync_dir(DIR).map_err(|source| RecoverError::Io { what: DIR.to_owned(), source })?;
    let at = scan.ends.last().copied().unwrap_or(0);
    Ok((at, len))
}

/// Writes what a file has of the range to where it is.
fn write_again<F: DiskFile>(file: &F, range: Range<u64>) -> io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        let mut bytes = vec![0; usize::try_from(range.end - at).map_or(AT_ONCE, |left| left.min(AT_ONCE))];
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
    /// Which cluster this is.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The checkpoint to load before the replay; `None` to start from nothing.
    #[must_use]
    pub fn checkpoint(&self) -> Option<&CheckpointMeta> {
        self.checkpoint.as_ref()
    }

    /// Opens the checkpoint's blocks. Each is verified as it is read; if one is damaged, throw away what
    /// was loaded and go on with [`Recovered::fall_back`].
    ///
    /// # Errors
    /// As [`CheckpointReader::next_block`].
    pub fn open_checkpoint(&self) -> Result<Option<CheckpointReader<D>>, CheckpointError> {
        let store = CheckpointStore::new(self.disk.clone(), &self.identity);
        self.checkpoint.as_ref().map(|meta| store.open(meta.id.index)).transpose()
    }

    /// The same log without its present checkpoint, which turned out to be damaged.
    ///
    /// # Errors
    /// As [`recover`]; `Missing` when the log does not reach back to an older checkpoint.
    pub fn fall_back(self, why: CheckpointError) -> Result<Recovered<D>, RecoverError> {
        let mut skipped = self.skipped;
        skipped.extend(self.checkpoint.map(|meta| (meta.id.index, why)));
        recover_without(&self.disk, self.identity, self.options, skipped)
    }

    /// Checkpoints that were passed over, newest first: for the log and the status page.
    #[must_use]
    pub fn skipped(&self) -> &[(LogIndex, CheckpointError)] {
        &self.skipped
    }

    /// The tail that was dropped, if one was.
    #[must_use]
    pub fn torn(&self) -> Option<&TornTail> {
        self.torn.as_ref()
    }

    /// The entry that the replay continues from: the checkpoint's.
    #[must_use]
    pub fn base(&self) -> EntryId {
        self.checkpoint.as_ref().map_or(EntryId::default(), |meta| meta.id)
    }

    /// Where the log ends. All of it is durable.
    #[must_use]
    pub fn last(&self) -> Position {
        let (base, last) = (self.base(), self.scan.shape.last);
        let entry = if base.index > last.index || self.scan.is_void { base } else { last };
        Position { record: self.scan.shape.record, entry }
    }

    /// Term, vote and commit, brought into line with the checkpoint and the entries that are there.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let (hard, base, last) = (self.scan.shape.hard, self.base(), self.last().entry);
        let commit = hard.commit.min(last.index).max(base.index);
        // A checkpoint can be ahead of the hard state if it came from the leader, or if a sole voter lost the end of
        // its log. Neither has voted for another master in that term.
        if base.term > hard.term {
            HardState { term: base.term, vote: None, commit }
        } else {
            HardState { commit, ..hard }
        }
    }

    /// The entries after `after` (at least the checkpoint's index), in order, read as they are asked for.
    ///
    /// # Panics
    /// When `after` is before the checkpoint: those entries may be gone.
    #[must_use]
    pub fn replay(&self, after: LogIndex) -> Replay<'_, D> {
        assert!(after >= self.base().index, "a replay from before the checkpoint");
        let start = self.scan.start_for(after).unwrap_or(self.scan.start).max(self.scan.start);
        Replay {
            disk: &self.disk,
            cluster: self.identity.cluster,
            segments: &self.scan.firsts[start..],
            cuts: &self.scan.cuts,
            after,
            due: self.scan.firsts[start],
            end: self.scan.shape.record,
            cursor: None,
        }
    }

    /// Goes over to writing. Leaves a record that says that all before is durable.
    ///
    /// # Errors
    /// As [`LogWriter::append`].
    pub fn into_writer(self, config: LogConfig) -> Result<LogWriter<D>, RecoverError> {
        let io = |source| RecoverError::Io { what: "cannot access the log".to_owned(), source };
        remove_temps(&self.disk).map_err(io)?;
        let (hard, last, base) = (self.hard_state(), self.last().entry, self.base());
        let Recovered { disk, identity, scan, at, len, .. } = self;
        let file = disk.open(&scan.path(scan.known.len() - 1), Open::Existing).map_err(io)?;
        let mut opening = vec![Record::Marker(Marker::Opened)];
        // Before the commit index, which must not cover the replaced entries if this write is torn.
        if last == base && scan.shape.last != base {
            opening.push(Record::Marker(Marker::Installed(base)));
        }
        if hard != scan.shape.hard {
            opening.push(Record::HardState(hard));
        }
        let tail = Tail { segments: scan.known, file, at, len, shape: scan.shape };
        let mut writer = LogWriter::resume(disk, identity.cluster, config, tail);
        writer.append(&opening).map_err(io)?;
        Ok(writer)
    }
}

/// Removes files that were to become segments or a checkpoint: nobody needs them, and what is written next may need their
/// room.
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
