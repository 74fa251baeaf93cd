//! The size oracle: the valid sizes of a file, in sectors, after all applications have ended.
//!
//! The size must be the end of a write or the size that a truncation set, unless a truncation to a smaller size
//! certainly came later, or the start of a write that was reported as lost. [`super::register`] checks the contents.
//! One check needs the size: a file may end in zeros only if a truncation extended it, zeros were punched or written
//! there, or a write there was lost (I21).

use super::FileNum;
use super::Tick;
use super::history::{Flush, History, Kind, Loss, Outcome, Write};
use super::stamp::{Found, Stamp};

/// Describes the violation, if any, of a file of `size` sectors whose last sector holds `last`.
#[must_use]
pub fn check(history: &History, file: FileNum, size: u64, last: Option<Found>) -> Option<String> {
    let changes: Vec<&Write> = history.writes.iter().filter(|write| write.file == file).collect();
    let truncations = || changes.iter().filter(|write| write.kind == Kind::Truncate);
    let done = |write: &Write| write.returned.filter(|end| end.outcome == Outcome::Done);
    let sets = |write: &&&Write| match (write.kind, done(write)) {
        (Kind::Truncate, _) => write.first == size,
        (Kind::Hole { grows }, _) => grows && write.end == size,
        (Kind::Bytes, Some(_)) if write.through => write.end == size,
        // Buffered data is sent in parts, and some parts may be lost.
        (Kind::Bytes, _) => write.first < size && size <= write.end,
    };
    let survives = |write: &&&Write| {
        let after = done(write).map_or(Tick(u64::MAX), |end| end.at);
        !truncations().any(|truncation| {
            truncation.first < size && truncation.invoke > after && is_certain(history, truncation)
        })
    };
    // A growing file ends where a buffered write begins that was reported as lost, even if another write went further.
    let ends_at_lost_write = changes.iter().any(|lost| {
        let reports_loss = |flush: &Flush| {
            (flush.file, flush.actor.client) == (file, lost.actor.client)
                && flush.returned.is_some_and(|end| end.outcome != Outcome::Done && end.at > lost.invoke)
        };
        (lost.kind, lost.through, lost.first) == (Kind::Bytes, false, size)
            && survives(&lost)
            && history.flushes.iter().any(reports_loss)
            && changes.iter().any(|other| other.kind == Kind::Bytes && other.end > lost.end)
    });
    if ends_at_lost_write {
        return None;
    }
    if size > 0 && !changes.iter().filter(sets).any(|write| survives(&write)) {
        return Some(format!("ends at {size}, which no write or truncation set that was not cut off since"));
    }
    let no_data_loss = history.losses.iter().all(|loss| matches!(loss, Loss::Process { .. }));
    let zeros = last == Some(Found::Stamp(Stamp::ZERO));
    let holes = |write: &&&Write| write.kind != Kind::Truncate && write.stamp == Stamp::ZERO;
    let hole = changes.iter().filter(holes).any(|hole| hole.first < size && size <= hole.end);
    if zeros && no_data_loss && !hole && !truncations().any(|truncation| truncation.first == size) {
        return Some(format!("ends at {size} in zeros, and no truncation made it that long"));
    }
    None
}

/// Returns whether a truncation succeeded, and no lost log tail can have undone it.
fn is_certain(history: &History, truncation: &Write) -> bool {
    let Some(end) = truncation.returned.filter(|end| end.outcome == Outcome::Done) else { return false };
    history.losses.iter().all(|loss| match loss {
        Loss::Tail { since, .. } => end.at <= *since,
        Loss::Server { .. } | Loss::Process { .. } => true,
    })
}

#[cfg(test)]
mod tests {
    use super::super::Actor;
    use super::super::history::FlushKind;
    use super::*;

    const F: FileNum = FileNum(1);
    const A: Actor = Actor { client: 1, stream: 0 };

    fn done(history: &mut History, stamp: Stamp, first: u64, end: u64) {
        let write = history.write(A, F, stamp, first, end);
        history.write_returned(write, Outcome::Done, true);
    }

    #[test]
    fn size_comes_from_a_write_or_a_truncation() {
        let mut history = History::default();
        assert_eq!(check(&history, F, 0, None), None);
        done(&mut history, Stamp(1), 0, 8);
        assert_eq!(check(&history, F, 8, Some(Found::Stamp(Stamp(1)))), None);
        assert!(check(&history, F, 9, Some(Found::Stamp(Stamp(1)))).is_some());
        done(&mut history, Stamp::ZERO, 4, 100);
        assert_eq!(check(&history, F, 4, Some(Found::Stamp(Stamp(1)))), None);
        assert!(check(&history, F, 8, Some(Found::Stamp(Stamp(1)))).is_some(), "it was truncated");
        history.tail_lost(Tick(2));
        assert_eq!(check(&history, F, 8, Some(Found::Stamp(Stamp(1)))), None, "the truncation is lost");
    }

    #[test]
    fn file_may_end_before_a_write_only_if_its_loss_was_reported() {
        let mut history = History::default();
        for (stamp, first, end) in [(Stamp(1), 40, 48), (Stamp(2), 16, 24)] {
            let write = history.write(A, F, stamp, first, end);
            history.write_returned(write, Outcome::Done, false);
        }
        let zeros = Some(Found::Stamp(Stamp::ZERO));
        assert!(check(&history, F, 16, zeros).is_some());
        let close = history.flush(A, F, FlushKind::Close);
        history.flush_returned(close, Outcome::Failed);
        assert_eq!(check(&history, F, 16, zeros), None);
        assert!(check(&history, F, 15, zeros).is_some());
    }

    #[test]
    fn trailing_zeros_must_lie_within_a_punched_range() {
        let mut history = History::default();
        done(&mut history, Stamp(1), 0, 8);
        let zeros = Some(Found::Stamp(Stamp::ZERO));
        for grows in [false, true] {
            assert!(check(&history, F, 8, zeros).is_some() != grows);
            let hole = history.hole(A, F, 4, 12, grows);
            history.write_returned(hole, Outcome::Done, true);
            assert_eq!(check(&history, F, 8, zeros), None);
            assert_eq!(check(&history, F, 12, zeros).is_none(), grows);
        }
        done(&mut history, Stamp(2), 0, 20);
        assert!(check(&history, F, 20, zeros).is_some(), "no zeros were written there");
    }

    #[test]
    fn write_racing_with_truncation_leaves_no_trailing_zeros() {
        let mut history = History::default();
        let write = history.write(A, F, Stamp(1), 0, 8);
        done(&mut history, Stamp::ZERO, 4, 100);
        history.write_returned(write, Outcome::Done, true);
        assert_eq!(check(&history, F, 8, Some(Found::Stamp(Stamp(1)))), None, "after the truncation");
        assert_eq!(check(&history, F, 4, Some(Found::Stamp(Stamp(1)))), None, "before it");
        let zeros = Some(Found::Stamp(Stamp::ZERO));
        assert!(check(&history, F, 8, zeros).is_some(), "one half of it after the truncation, one before");
        let mut grown = history.clone();
        done(&mut grown, Stamp::ZERO, 8, 100);
        assert_eq!(check(&grown, F, 8, zeros), None);
        history.server_lost_power(1);
        assert_eq!(check(&history, F, 8, zeros), None, "its bytes may be lost");
    }
}
