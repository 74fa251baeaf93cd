//! Scans a log's segments, verifies every record, and classifies the point where the scan stops. It is read-only; the
//! parent module does the repair.

use std::collections::VecDeque;
use std::ops::Range;

use dfs_disk::Disk;
use dfs_proto::ids::{ClusterId, LogIndex};

use super::super::entry::{EntryId, RecordNum};
use super::super::order::LogState;
use super::super::reader::{Cursor, Sweep, Truncation};
use super::super::record::{Decoded, Fault, Record, Stored};
use super::super::segment::{self, BadHeader, Header};
use super::super::writer::SegmentInfo;
use super::error::{Damage, RecoverError, Witness, io_at};

/// The log's segments and, after [`Scan::walk`], the state of their records.
#[derive(Debug, Default)]
pub(super) struct Scan {
    cluster: ClusterId,
    /// Each segment's first record according to its file name, oldest first. `headers` has the same order.
    pub(super) firsts: Vec<RecordNum>,
    headers: Vec<Option<Header>>,
    pub(super) infos: Vec<SegmentInfo>,
    /// The first segment that was walked. `ends` holds the end of the records in each segment from there on.
    pub(super) start: usize,
    pub(super) ends: Vec<u64>,
    pub(super) log_state: LogState,
    pub(super) truncations: Vec<Truncation>,
    /// The log's own entry at the checkpoint's index.
    at_base: Option<EntryId>,
    /// The checkpoint has replaced all entries.
    pub(super) is_void: bool,
    /// The records at the end of the log that no later record proves durable, in order.
    unproven: VecDeque<Unproven>,
}

/// The location of a record that is not proven durable.
#[derive(Clone, Copy, Debug)]
struct Unproven {
    record: RecordNum,
    segment: usize,
    offset: u64,
}

/// The location of the first missing or invalid record, at which the walk stopped.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stop {
    pub(super) segment: usize,
    /// 0 if the segment's header is corrupt.
    pub(super) offset: u64,
    /// `None` when the last segment ends in zeros.
    fault: Option<Fault>,
}

/// The classification of the log's end.
#[derive(Debug)]
pub(super) enum Verdict {
    Clean,
    /// No record proves the tail durable. Zeroing up to `used_to` removes it.
    Torn {
        dropped: u64,
        used_to: u64,
    },
    Damaged(Box<Damage>),
}

impl Scan {
    /// Lists the segments and reads their headers.
    pub(super) fn open<D: Disk>(disk: &D, cluster: ClusterId) -> Result<Scan, RecoverError> {
        let firsts = segment::list(disk).map_err(io_at(super::DIR))?;
        if firsts.is_empty() {
            return Err(RecoverError::Empty);
        }
        let headers =
            firsts.iter().map(|first| read_header(disk, cluster, *first)).collect::<Result<_, _>>()?;
        Ok(Scan { cluster, firsts, headers, ..Scan::default() })
    }

    pub(super) fn path(&self, segment: usize) -> String {
        segment::path(self.firsts[segment])
    }

    /// Returns the last segment that starts early enough to reach all entries after `after`.
    pub(super) fn start_for(&self, after: LogIndex) -> Result<usize, RecoverError> {
        let begins_by = |header: &Option<Header>| header.is_some_and(|h| h.before.index <= after);
        if let Some(start) = self.headers.iter().rposition(begins_by) {
            return Ok(start);
        }
        match self.headers[0] {
            None => Err(RecoverError::Header { segment: self.path(0) }),
            Some(header) => Err(RecoverError::Missing {
                need: LogIndex(after.0 + 1),
                have: LogIndex(header.before.index.0 + 1),
                skipped: String::new(),
            }),
        }
    }

    /// Reads every record from segment `start` on, and stops at the first missing or invalid one.
    pub(super) fn walk<D: Disk>(
        &mut self,
        disk: &D,
        start: usize,
        base: EntryId,
    ) -> Result<Stop, RecoverError> {
        self.start = start;
        for (&first, header) in self.firsts[..start].iter().zip(&self.headers) {
            let before = header.map_or(LogIndex(u64::MAX), |header| header.before.index);
            self.infos.push(SegmentInfo { first, before });
        }
        let before = self.headers[start].map_or(EntryId::default(), |header| header.before);
        self.log_state = LogState::at_start(RecordNum(self.firsts[start].0.saturating_sub(1)), before);
        self.at_base = Some(before).filter(|before| before.index == base.index);
        for segment in start..self.firsts.len() {
            let first = self.firsts[segment];
            let expected = self.log_state.record.next();
            if first < expected {
                return Err(RecoverError::Overlap(first));
            }
            if first > expected {
                let offset = self.ends.last().copied().unwrap_or(0);
                return Ok(Stop { segment: segment - 1, offset, fault: Some(Fault::Missing) });
            }
            let Some(header) = self.headers[segment] else {
                return Ok(Stop { segment, offset: 0, fault: Some(Fault::SegmentHeader) });
            };
            self.infos.push(SegmentInfo { first, before: header.before.index });
            let (offset, fault) = self.walk_segment(disk, segment, base)?;
            self.ends.push(offset);
            if fault.is_some() || segment + 1 == self.firsts.len() {
                return Ok(Stop { segment, offset, fault });
            }
        }
        Err(RecoverError::Empty)
    }

    /// Reads one segment's records. Returns the offset at which they end, and the fault there, if any.
    fn walk_segment<D: Disk>(
        &mut self,
        disk: &D,
        segment: usize,
        base: EntryId,
    ) -> Result<(u64, Option<Fault>), RecoverError> {
        let path = self.path(segment);
        let mut cursor = Cursor::open(disk, self.cluster, self.firsts[segment]).map_err(io_at(&path))?;
        loop {
            let offset = cursor.at;
            let expected = self.log_state.record.next();
            let stored = match cursor.step().map_err(io_at(&path))? {
                Decoded::Nothing => return Ok((offset, None)),
                Decoded::Bad(Fault::Newer { kind, format }) => {
                    let what = format!("record type {kind}, format {format}");
                    return Err(RecoverError::Newer { file: path, offset, what });
                }
                Decoded::Bad(fault) => return Ok((offset, Some(fault))),
                Decoded::Record(stored, _) => stored,
            };
            // A record cannot prove itself durable, so one that claims to is invalid too.
            if stored.num != expected || stored.durable >= expected {
                return Ok((offset, Some(Fault::Misplaced { found: stored.num, expected })));
            }
            if let Err(violation) = self.take(&stored, base) {
                return Err(RecoverError::OutOfOrder { segment: path, offset, record: expected, violation });
            }
            while self.unproven.pop_front_if(|first| first.record <= stored.durable).is_some() {}
            self.unproven.push_back(Unproven { record: expected, segment, offset });
        }
    }

    /// Returns the byte range of a segment's records that are not proven durable. If that is all of them, the range
    /// includes the header. Segments before the first walked one were durable before the checkpoint began.
    pub(super) fn unproven(&self, segment: usize) -> Option<Range<u64>> {
        let first = self.unproven.front().filter(|first| first.segment <= segment)?;
        let end = *self.ends.get(segment.checked_sub(self.start)?)?;
        let begins_there = first.segment == segment && first.offset > segment::HEADER_LEN as u64;
        Some(if begins_there { first.offset } else { 0 }..end)
    }

    fn take(&mut self, stored: &Stored, base: EntryId) -> Result<(), super::super::order::OrderViolation> {
        if let Some(from) = self.log_state.follow(&stored.record)? {
            self.truncations.push(Truncation { by: stored.num, from });
            self.at_base = self.at_base.filter(|id| id.index < from);
        }
        if let Record::Entry(entry) = &stored.record
            && entry.index == base.index
        {
            self.at_base = Some(entry.id());
        }
        Ok(())
    }

    /// Distinguishes corruption from a torn tail. It is corruption if a record or segment header after `stop` proves
    /// that the expected record was durable.
    pub(super) fn classify_tail<D: Disk>(&self, disk: &D, stop: &Stop) -> Result<Verdict, RecoverError> {
        let expected = self.log_state.record.next();
        let (mut dropped, mut used_to, mut witness) = (0, stop.offset, None::<Witness>);
        for segment in stop.segment..self.firsts.len() {
            let path = self.path(segment);
            let mut cursor = Cursor::open(disk, self.cluster, self.firsts[segment]).map_err(io_at(&path))?;
            if segment == stop.segment {
                cursor.at = cursor.at.max(stop.offset);
            } else if let Some(header) = self.headers[segment] {
                update_witness(&mut witness, &path, Some((0, header.durable)));
            }
            let sweep: Sweep = cursor.sweep(expected).map_err(io_at(&path))?;
            update_witness(&mut witness, &path, sweep.claim);
            dropped += sweep.records;
            if segment == stop.segment {
                used_to = sweep.used_to.unwrap_or(stop.offset);
            }
        }
        match witness.filter(|witness| witness.durable >= expected) {
            Some(witness) => Ok(Verdict::Damaged(Box::new(Damage {
                segment: self.path(stop.segment),
                offset: stop.offset,
                record: expected,
                fault: stop.fault.unwrap_or(Fault::Missing),
                last: self.log_state.last.index,
                witness,
                later_records: dropped,
                used_to,
            }))),
            None if stop.fault.is_none() && used_to == stop.offset => Ok(Verdict::Clean),
            None => Ok(Verdict::Torn { dropped, used_to }),
        }
    }

    /// Removes the segments from `keep` on from the scan, and returns them.
    pub(super) fn drop_from(&mut self, keep: usize) -> Vec<RecordNum> {
        self.headers.truncate(keep);
        self.infos.truncate(keep);
        self.ends.truncate(keep.saturating_sub(self.start));
        self.firsts.split_off(keep)
    }

    /// Voids all entries if they continue an uncommitted entry that the checkpoint contradicts. That happens when a
    /// follower stops between storing its leader's checkpoint and logging the installation.
    pub(super) fn yield_to(&mut self, base: &EntryId) {
        if self.at_base.is_some_and(|log| log != *base) && self.log_state.hard.commit < base.index {
            self.truncations.push(Truncation { by: self.log_state.record.next(), from: LogIndex(0) });
            (self.at_base, self.is_void) = (None, true);
        }
    }

    /// Checks that the log continues from the checkpoint and agrees with it on the checkpoint's last entry.
    pub(super) fn check_against(&self, base: &EntryId) -> Result<(), RecoverError> {
        if self.log_state.floor > base.index {
            let have = LogIndex(self.log_state.floor.0 + 1);
            let need = LogIndex(base.index.0 + 1);
            return Err(RecoverError::Missing { need, have, skipped: String::new() });
        }
        match self.at_base {
            Some(log) if log != *base => Err(RecoverError::CheckpointDisagrees { checkpoint: *base, log }),
            Some(_) | None => Ok(()),
        }
    }
}

fn update_witness(witness: &mut Option<Witness>, path: &str, claim: Option<(u64, RecordNum)>) {
    if let Some((offset, durable)) = claim
        && witness.as_ref().is_none_or(|best| durable > best.durable)
    {
        *witness = Some(Witness { segment: path.to_owned(), offset, durable });
    }
}

/// Reads a segment's header. Returns `None` if it is corrupt, and leaves the consequences to the walk.
fn read_header<D: Disk>(
    disk: &D,
    cluster: ClusterId,
    first: RecordNum,
) -> Result<Option<Header>, RecoverError> {
    let path = segment::path(first);
    let cursor = Cursor::open(disk, cluster, first).map_err(io_at(&path))?;
    match cursor.header(cluster, first).map_err(io_at(&path))? {
        Ok(header) => Ok(Some(header)),
        Err(BadHeader::Damaged) => Ok(None),
        Err(BadHeader::Foreign(found)) => Err(RecoverError::Foreign { file: path, found, ours: cluster }),
        Err(BadHeader::Misnamed(found)) => Err(RecoverError::Misnamed { file: path, found }),
        Err(BadHeader::Newer(format)) => {
            Err(RecoverError::Newer { file: path, offset: 0, what: format!("segment format {format}") })
        }
    }
}
