//! Chooses the next piece to fetch, from the mirror's contents and the master's listing. Does no I/O.
//!
//! The order keeps the mirror usable at all times:
//! 1. The newest checkpoint, if the master's log does not continue the mirror's (a new mirror, or one that fell
//!    behind). The same applies if a member of a group has a checkpoint beyond the mirror's log. It may have received
//!    that from the leader, and its log then has a gap that only the checkpoint covers.
//! 2. The log, piece by piece.
//! 3. Other checkpoints.
//!
//! A partly fetched checkpoint is completed while the master still has it. With a large state, the master may otherwise
//! always write the next one first.

use std::collections::BTreeMap;

use dfs_proto::control::{LOG_READ_MAX, LogFile, LogListing};
use dfs_proto::ids::LogIndex;

/// The number of checkpoints in a complete mirror, which is the number that the master keeps.
pub(super) const CHECKPOINTS: usize = 2;

/// The contents of a mirror.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Contents {
    /// The length of each segment, by its first record.
    pub(super) segments: BTreeMap<u64, u64>,
    /// The length of each complete checkpoint.
    pub(super) checkpoints: BTreeMap<LogIndex, u64>,
    /// The checkpoint being fetched, and the bytes received so far.
    pub(super) arriving: Option<(LogIndex, u64)>,
    /// The tail of the mirrored log has been compared with the master's since the files were opened. Until then, it may
    /// contain zeros from a power cut.
    pub(super) compared: bool,
    /// The mirror is known to have the state up to this record.
    pub(super) covered: LogIndex,
}

/// The next step for a mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Plan {
    /// The mirror has the whole listed log.
    pub(super) has_log: bool,
    pub(super) step: Step,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    Fetch(Fetch),
    /// The mirror has all listed files.
    UpToDate,
    /// The mirror belongs to a different log.
    Differs(String),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Fetch {
    pub(super) file: LogFile,
    pub(super) offset: u64,
    pub(super) len: u32,
    /// The file's length, as listed.
    pub(super) file_len: u64,
}

impl Contents {
    pub(super) fn plan(&self, listing: &LogListing) -> Plan {
        if let Some(why) = self.differs(listing) {
            return Plan { has_log: false, step: Step::Differs(why) };
        }
        if (self.needs_checkpoint_first(listing) || self.may_have_gap(listing))
            && let Some(fetch) = self.checkpoint(listing)
        {
            return Plan { has_log: false, step: Step::Fetch(fetch) };
        }
        if let Some(fetch) = self.segment(listing) {
            return Plan { has_log: false, step: Step::Fetch(fetch) };
        }
        let step = self.checkpoint(listing).map_or(Step::UpToDate, Step::Fetch);
        Plan { has_log: true, step }
    }

    /// Returns why the master's log has diverged: the mirror has data that the master cannot have dropped.
    fn differs(&self, listing: &LogListing) -> Option<String> {
        let oldest = listing.segments.first().map_or(0, |segment| segment.first);
        for (first, len) in self.segments.range(oldest..) {
            match listing.segments.iter().find(|segment| segment.first == *first) {
                Some(segment) if segment.len >= *len => {}
                Some(segment) => {
                    let short = len - segment.len;
                    return Some(format!("segment {first:016x} is {short} bytes shorter on the master"));
                }
                None => return Some(format!("segment {first:016x} is missing on the master")),
            }
        }
        let newest = listing.snapshots.last().map(|checkpoint| checkpoint.index).unwrap_or_default();
        let (index, len) = self.checkpoints.last_key_value()?;
        let other = |checkpoint: &dfs_proto::control::ListedSnapshot| {
            checkpoint.index == *index && checkpoint.len != *len
        };
        (*index > newest || listing.snapshots.iter().any(other))
            .then(|| format!("checkpoint {index} is missing on the master"))
    }

    fn needs_checkpoint_first(&self, listing: &LogListing) -> bool {
        let continues = self
            .segments
            .last_key_value()
            .is_some_and(|(last, _)| listing.segments.iter().any(|segment| segment.first == *last));
        !continues
            && !listing.snapshots.iter().any(|checkpoint| self.checkpoints.contains_key(&checkpoint.index))
    }

    /// Returns whether the master's log may have a gap that only a newer checkpoint covers. One checkpoint beyond `covered` is enough,
    /// unless that master has received a later one from the leader. Frequent checkpoints would otherwise keep the log from being fetched.
    fn may_have_gap(&self, listing: &LogListing) -> bool {
        let Some(source) = listing.source else { return false };
        let ours = self.checkpoints.last_key_value().map(|(index, _)| *index).unwrap_or_default();
        listing.snapshots.last().is_some_and(|newest| newest.index > self.covered)
            && (ours <= self.covered || ours < source.gapless_after)
    }

    /// Returns whether the mirror has more checkpoints than a master keeps, including one that the master still has.
    /// With the log, that one makes older files unnecessary, even while another checkpoint is missing.
    pub(super) fn has_more_than_needed(&self, listing: &LogListing) -> bool {
        self.checkpoints.len() > CHECKPOINTS
            && listing.snapshots.iter().any(|checkpoint| self.checkpoints.contains_key(&checkpoint.index))
    }

    /// Returns the next piece of the checkpoint being fetched, or else of the newest missing one.
    fn checkpoint(&self, listing: &LogListing) -> Option<Fetch> {
        let listed = |index| listing.snapshots.iter().find(|checkpoint| checkpoint.index == index);
        if let Some((index, at)) = self.arriving
            && let Some(checkpoint) = listed(index)
        {
            return Some(fetch(LogFile::Snapshot(index), at, checkpoint.len));
        }
        let missing = listing.snapshots.iter().rev().find(|s| !self.checkpoints.contains_key(&s.index))?;
        Some(fetch(LogFile::Snapshot(missing.index), 0, missing.len))
    }

    /// Returns the first missing piece of the log, or the mirror's tail if that has not been compared yet.
    fn segment(&self, listing: &LogListing) -> Option<Fetch> {
        if !self.compared
            && let Some((first, local_len)) = self.segments.last_key_value()
            && let Some(segment) = listing.segments.iter().find(|segment| segment.first == *first)
        {
            let offset = local_len.saturating_sub(u64::from(LOG_READ_MAX));
            return Some(fetch(LogFile::Segment(*first), offset, segment.len));
        }
        let local_len = |first| self.segments.get(first).copied();
        let lacks = listing
            .segments
            .iter()
            .find(|segment| local_len(&segment.first).is_none_or(|len| len < segment.len))?;
        Some(fetch(LogFile::Segment(lacks.first), local_len(&lacks.first).unwrap_or(0), lacks.len))
    }
}

fn fetch(file: LogFile, offset: u64, file_len: u64) -> Fetch {
    let left = file_len.saturating_sub(offset).min(u64::from(LOG_READ_MAX));
    Fetch { file, offset, len: u32::try_from(left).unwrap_or(LOG_READ_MAX), file_len }
}
