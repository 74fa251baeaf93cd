//! The log's only writer: appends batches, starts segments, and reports which files to sync and which to prune. It
//! never syncs or reads; [`super::sync`] and [`mod@super::recover`] do.
//!
//! Invariant: an append is a single write of complete, consecutively numbered records. Each carries a record number
//! that a completed sync has made durable. After the first failed write, the writer rejects all further writes.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use dfs_disk::{Disk, DiskFile};
use dfs_proto::ids::{ClusterId, LogIndex};

use super::entry::{EntryId, Position, RecordNum};
use super::order::LogState;
use super::reader::Truncation;
use super::record::{self, Marker, Record};
use super::segment::{self, Header, Spare, SparePlan};
use super::sync::{Latch, SegmentOffset, SyncHandle, Synced};
use super::{DIR, LogConfig};

const PAGE: usize = 4096;
static ZEROS: [u8; PAGE] = [0; PAGE];

/// An existing segment: its first record, and the last entry before it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentInfo {
    pub(super) first: RecordNum,
    pub(super) before: LogIndex,
}

/// A segment that may hold records not yet durable.
#[derive(Debug)]
struct Unsynced<F> {
    file: Arc<F>,
    /// Its last record so far.
    last: RecordNum,
}

/// Appends to the log. One per directory.
#[derive(Debug)]
pub struct LogWriter<D: Disk> {
    disk: D,
    cluster: ClusterId,
    config: LogConfig,
    /// All segments, oldest first; the last is being written.
    segments: Vec<SegmentInfo>,
    seed: u32,
    /// The offset of the next record in the current segment, and the segment's length.
    at: u64,
    end: u64,
    log_state: LogState,
    durable: Position,
    /// The file position that corresponds to `durable`.
    durable_end: SegmentOffset,
    /// Truncations after the durable position. A sync that began before one must not report the replaced entries as
    /// durable.
    truncations: Vec<Truncation>,
    /// The last is the current segment.
    unsynced: VecDeque<Unsynced<D::File>>,
    /// The first record of the newest segment whose name is not durable yet.
    unnamed: Option<RecordNum>,
    /// Files for the next segments. There are two if an append could not wait for the spare in progress.
    spares: Vec<Spare<D::File>>,
    /// The number of spares started, which makes their names unique.
    spares_begun: u64,
    /// The last marker that [`LogWriter::note_idle`] wrote.
    idle_marker: RecordNum,
    latch: Arc<Latch>,
    buf: Vec<u8>,
}

/// The end of a recovered log.
#[derive(Debug)]
pub(super) struct Tail<F> {
    pub(super) segments: Vec<SegmentInfo>,
    pub(super) file: F,
    pub(super) at: u64,
    pub(super) len: u64,
    pub(super) log_state: LogState,
}

impl<D: Disk> LogWriter<D> {
    /// Resumes writing to a log whose records are all durable.
    pub(super) fn resume(
        disk: D,
        cluster: ClusterId,
        config: LogConfig,
        tail: Tail<D::File>,
    ) -> LogWriter<D> {
        let Tail { segments, file, at, len, log_state } = tail;
        let first = segments.last().map_or(RecordNum(1), |info| info.first);
        LogWriter {
            disk,
            cluster,
            config,
            segments,
            seed: segment::seed(cluster, first),
            at,
            end: len,
            durable: Position { record: log_state.record, entry: log_state.last },
            durable_end: SegmentOffset { segment: first, end: at },
            truncations: Vec::new(),
            unsynced: VecDeque::from([Unsynced { file: Arc::new(file), last: log_state.record }]),
            unnamed: None,
            spares: Vec::new(),
            spares_begun: 0,
            idle_marker: RecordNum(0),
            latch: Arc::default(),
            log_state,
            buf: Vec::new(),
        }
    }

    /// Returns the end of the written log, which may not be durable yet.
    #[must_use]
    pub fn written(&self) -> Position {
        Position { record: self.log_state.record, entry: self.log_state.last }
    }

    /// Returns the position up to which the log is durable.
    #[must_use]
    pub fn durable(&self) -> Position {
        self.durable
    }

    /// Returns the segments that hold durable records, oldest first, and the end of the durable part in the last of
    /// them.
    #[must_use]
    pub fn durable_files(&self) -> (Vec<RecordNum>, SegmentOffset) {
        let last = self.durable_end.segment;
        let firsts = self.segments.iter().map(|info| info.first);
        (firsts.filter(|first| *first <= last).collect(), self.durable_end)
    }

    /// Returns how many bytes can be appended without allocating disk space.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        self.end - self.at + self.spares.iter().map(|spare| spare.len).sum::<u64>()
    }

    /// Appends the records in one write, unless they span a segment boundary. They survive a process crash once this
    /// returns, and a power loss after the next sync.
    ///
    /// # Errors
    /// Two errors occur before anything is written, and leave the log usable:
    /// - `InvalidInput` if a record is longer than a segment.
    /// - The failure to create a new segment (a full disk). The same batch may be retried.
    ///
    /// Any other error is permanent: every later append and sync fails until a restart.
    ///
    /// # Panics
    /// If the records violate the ordering rules; see [`super::order::OrderViolation`].
    pub fn append(&mut self, batch: &[Record]) -> io::Result<()> {
        self.latch.check()?;
        self.prepare_append(batch)?;
        for record in batch {
            let need = record::encoded_len(record) as u64;
            if self.at + self.buf.len() as u64 + need > self.end {
                self.write_out().and_then(|()| self.roll()).map_err(|error| self.latch.fail(error))?;
            }
            self.buffer_record(record);
        }
        self.write_out().map_err(|error| self.latch.fail(error))
    }

    /// Checks the record sizes and creates a spare segment if the batch needs one, before anything is written.
    fn prepare_append(&mut self, batch: &[Record]) -> io::Result<()> {
        let hard_state = record::encoded_len(&Record::HardState(self.log_state.hard));
        let segment = self.config.segment_bytes - segment::HEADER_LEN as u64 - hard_state as u64;
        let mut total = 0;
        for record in batch {
            let need = record::encoded_len(record) as u64;
            if need > segment || need > record::PAYLOAD_MAX as u64 {
                let why = format!("a record of {need} bytes does not fit a log segment");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            total += need;
        }
        if self.at + total > self.end && self.spares.is_empty() {
            let spare = self.spare_plan().run()?;
            self.spares.push(spare);
        }
        Ok(())
    }

    fn buffer_record(&mut self, record: &Record) {
        let void = match self.log_state.follow(record) {
            Ok(void) => void,
            Err(violation) => panic!("log records out of order: {violation}"),
        };
        // Entries that an installed checkpoint replaces need no tracking, because the checkpoint is already durable.
        if let (Some(from), Record::Entry(_)) = (void, record) {
            self.truncations.push(Truncation { by: self.log_state.record, from });
            self.lower_durable(from);
        }
        record::encode(self.seed, self.log_state.record, self.durable.record, record, &mut self.buf);
    }

    fn write_out(&mut self) -> io::Result<()> {
        if self.buf.is_empty() {
            return Ok(());
        }
        let current = self.unsynced.back_mut().ok_or(io::ErrorKind::NotFound)?;
        let after = self.at + self.buf.len() as u64;
        // Pad the first write to a page with zeros up to the page's end. If the kernel has evicted the page since the
        // segment was created, a partial write would first read it from disk, and every client would wait.
        let page_end = after.next_multiple_of(PAGE as u64).min(self.end);
        let begins_page = page_end > self.at.next_multiple_of(PAGE as u64);
        let rest = usize::try_from(page_end.saturating_sub(after)).ok().filter(|_| begins_page).unwrap_or(0);
        current.file.write_at(&[IoSlice::new(&self.buf), IoSlice::new(&ZEROS[..rest])], self.at)?;
        current.last = self.log_state.record;
        self.at = after;
        self.buf.clear();
        Ok(())
    }

    /// Starts the next segment by renaming a spare. Its header and the hard state are written with the records that
    /// follow. The name becomes durable with the next sync.
    fn roll(&mut self) -> io::Result<()> {
        let spare = match self.spares.pop() {
            Some(spare) => spare,
            None => self.spare_plan().run()?,
        };
        let first = self.log_state.record.next();
        self.disk.rename(&spare.path, &segment::path(first))?;
        let before = self.log_state.last;
        let header = Header { cluster: self.cluster, first, before, durable: self.durable.record };
        self.segments.push(SegmentInfo { first, before: before.index });
        self.unsynced.push_back(Unsynced { file: Arc::new(spare.file), last: self.log_state.record });
        self.unnamed = Some(first);
        self.seed = segment::seed(self.cluster, first);
        (self.at, self.end) = (0, spare.len);
        self.buf.extend_from_slice(&header.encode());
        self.buffer_record(&Record::HardState(self.log_state.hard));
        Ok(())
    }

    /// Returns a job that prepares the next segment on another thread, so that no append has to wait for it. Returns
    /// `None` if a spare is ready. Run one job at a time, and pass its result to [`LogWriter::give_spare`].
    #[must_use]
    pub fn wants_spare(&mut self) -> Option<SparePlan<D>> {
        self.spares.is_empty().then(|| self.spare_plan())
    }

    fn spare_plan(&mut self) -> SparePlan<D> {
        self.spares_begun += 1;
        SparePlan::new(self.disk.clone(), self.spares_begun, self.config.segment_bytes)
    }

    /// Adds a prepared file for the next segment.
    pub fn give_spare(&mut self, spare: Spare<D::File>) {
        self.spares.push(spare);
    }

    /// Returns a handle that syncs all records written so far. It can run on any thread.
    #[must_use]
    pub fn begin_sync(&self) -> SyncHandle<D> {
        let durable = self.durable.record;
        let dirty = |part: &&Unsynced<D::File>| part.last > durable;
        SyncHandle {
            disk: self.disk.clone(),
            files: self.unsynced.iter().filter(dirty).map(|part| part.file.clone()).collect(),
            names: self.unnamed.is_some(),
            position: self.written(),
            segment_offset: SegmentOffset {
                segment: self.segments.last().map_or(RecordNum(1), |k| k.first),
                end: self.at,
            },
            latch: self.latch.clone(),
        }
    }

    /// Records a completed sync, and returns the new durable position.
    pub fn synced(&mut self, synced: Synced) -> Position {
        let Synced { position, segment_offset } = synced;
        if position.record > self.durable.record {
            self.durable = position;
            self.durable_end = segment_offset;
            self.truncations.retain(|truncation| truncation.by > position.record);
            for at in 0..self.truncations.len() {
                self.lower_durable(self.truncations[at].from);
            }
            while self.unsynced.len() > 1 && self.unsynced.front().is_some_and(|f| f.last <= position.record)
            {
                self.unsynced.pop_front();
            }
            self.unnamed = self.unnamed.filter(|first| *first > position.record);
        }
        self.durable
    }

    /// Moves the durable entry back before `from`, because the entries that replaced those from `from` on are not
    /// durable yet.
    fn lower_durable(&mut self, from: LogIndex) {
        if from <= self.durable.entry.index {
            // The previous entry's term is unknown here, and callers must not rely on the replaced entry's term.
            self.durable.entry = EntryId { index: LogIndex(from.0.saturating_sub(1)), ..EntryId::default() };
        }
    }

    /// Syncs on this thread.
    ///
    /// # Errors
    /// As [`SyncHandle::run`].
    pub fn sync(&mut self) -> io::Result<Position> {
        let synced = self.begin_sync().run()?;
        Ok(self.synced(synced))
    }

    /// Appends a marker that proves the log durable, unless there are unsynced records or the last record is such a
    /// marker. Call this after about a second of idleness. Without the marker, corruption of an idle log's last synced
    /// batch looks like a torn tail.
    ///
    /// # Errors
    /// As [`LogWriter::append`].
    pub fn note_idle(&mut self) -> io::Result<()> {
        let written = self.log_state.record;
        if self.durable.record == written && self.idle_marker != written {
            self.append(&[Record::Marker(Marker::Synced)])?;
            self.idle_marker = self.log_state.record;
        }
        Ok(())
    }

    /// Detaches the segments that hold no entry after `upto`, and returns a job that deletes their files. `upto` is the
    /// index of the older of the two retained checkpoints.
    #[must_use]
    pub fn prune(&mut self, upto: LogIndex) -> Prune<D> {
        // A segment may become the first one only when it is durable, so that a power loss cannot remove it.
        let durable = self.durable.record;
        let keep = self.segments.iter().rposition(|s| s.before <= upto && s.first <= durable).unwrap_or(0);
        let paths = self.segments.drain(..keep).map(|info| segment::path(info.first)).collect();
        Prune { disk: self.disk.clone(), paths }
    }
}

/// Segments that are no longer part of the log.
#[derive(Debug)]
pub struct Prune<D> {
    disk: D,
    paths: Vec<String>,
}

impl<D: Disk> Prune<D> {
    /// Removes the files and returns their number. It can run on any thread.
    ///
    /// # Errors
    /// If a disk operation fails. A prune after the next restart removes the remaining files.
    pub fn run(self) -> io::Result<usize> {
        for path in &self.paths {
            self.disk.remove(path)?;
        }
        if !self.paths.is_empty() {
            self.disk.sync_dir(DIR)?;
        }
        Ok(self.paths.len())
    }
}
