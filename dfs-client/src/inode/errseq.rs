//! Errors of writes that have already returned. As with the kernel's errseq, the file counts its errors and each handle
//! records how many it has reported.
//!
//! - fsync reports an error once on every handle that was open.
//! - close reports it without consuming it. A child process closes its inherited descriptors unnoticed, and the
//!   parent's fsync must still fail.
//! - The next write reports it once, also without consuming it. If that write is a later part of a long write(2) or
//!   copy, the application sees only a short count.
//! - A write beyond the end of the file reports it once more. The application would otherwise continue after such a short count, and
//!   leave zeros in place of the lost data.
//! - A handle that is opened while the last error is unreported reports it too. Otherwise a close and reopen would let
//!   the next fsync succeed despite lost data.

use dfs_proto::planted;

use crate::error::{Error, Result};

/// A file's errors so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ErrSeq {
    count: u64,
    last: Option<Error>,
    /// A handle has reported the last error, or was released after its close had reported it.
    is_reported: bool,
    /// The first error predates the inode.
    is_inherited: bool,
}

/// How many of the file's errors a handle has reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Seen {
    reported: u64,
    /// The count at the last close. That close was of one duplicate of the descriptor, and not necessarily the final
    /// one.
    at_close: u64,
    /// The last close returned an error.
    pub(crate) close_failed: bool,
    /// The count at the last write.
    at_write: u64,
    /// The count at the last write beyond the end of the file.
    at_gap: u64,
    /// An unreported error from an earlier session, which the handle's inode does not count.
    pub(crate) inherited: Option<Error>,
}

impl ErrSeq {
    pub(crate) fn set(&mut self, error: Error) {
        self.count += 1;
        self.last = Some(error);
        self.is_reported = false;
    }

    /// Returns whether no error has followed the `earlier` state.
    pub(crate) fn is_as(&self, earlier: &ErrSeq) -> bool {
        self.count == earlier.count
    }

    /// Returns whether the last error has not been reported through any handle.
    pub(crate) fn is_unreported(&self) -> bool {
        self.last.is_some() && !self.is_reported
    }

    /// Returns the number of errors, if the last one has not been reported.
    pub(crate) fn unreported_count(&self) -> Option<u64> {
        self.is_unreported().then_some(self.count)
    }

    /// Returns the state of a handle that is opened now. It skips the errors that were already reported.
    pub(crate) fn now(&self) -> Seen {
        let before = self.count - u64::from(self.is_unreported());
        Seen { reported: before, at_close: before, at_write: before, at_gap: before, ..Seen::default() }
    }

    /// Returns the most recent error, whether or not it was reported.
    pub(crate) fn last(&self) -> Option<Error> {
        self.last
    }

    /// Returns the state of a reopened handle. It reports any error still due here, and every error of its new inode.
    pub(crate) fn carry_over(&self, seen: Seen) -> Seen {
        Seen { inherited: self.due(seen).err(), ..Seen::default() }
    }

    /// Returns the error that the handle has not reported yet.
    pub(super) fn due(&self, seen: Seen) -> Result<(), Error> {
        self.last.filter(|_| seen.reported < self.count).or(seen.inherited).map_or(Ok(()), Err)
    }

    /// Reports an error that the handle has not reported yet.
    pub(crate) fn check(&mut self, seen: &mut Seen) -> Result<(), Error> {
        let due = self.due(*seen);
        self.is_reported |= due.is_err();
        (seen.reported, seen.inherited) = (self.count, None);
        due
    }

    /// Returns an unreported error to a write, once. The next fsync still reports it.
    pub(crate) fn at_write(&self, seen: &mut Seen) -> Result<(), Error> {
        let was_reported = std::mem::replace(&mut seen.at_write, self.count) == self.count;
        if was_reported { Ok(()) } else { self.due(*seen) }
    }

    /// Works like [`ErrSeq::at_write`] for a write that would leave a gap, whether or not an earlier write has returned the error.
    pub(crate) fn at_gap(&self, seen: &mut Seen) -> Result<(), Error> {
        let was_reported = std::mem::replace(&mut seen.at_gap, self.count) == self.count;
        if was_reported { Ok(()) } else { self.due(*seen) }
    }

    /// Returns an unreported error to a close. The next fsync still reports it.
    pub(crate) fn at_close(&self, seen: &mut Seen) -> Result<(), Error> {
        let due = self.due(*seen);
        (seen.at_close, seen.close_failed) = (self.count, due.is_err());
        if planted!(CloseTakesError) {
            seen.reported = self.count;
        }
        due
    }

    /// Records that the handle of an earlier session has reported the loss with which this inode began.
    pub(crate) fn note_reported_elsewhere(&mut self) {
        self.is_reported |= self.count == 1 && self.is_inherited;
    }

    /// Spares later handles the last error. Its writer fails every call, and must be able to open the file again.
    pub(crate) fn leave_to_open_handles(&mut self) {
        self.is_reported = true;
    }

    /// Records the loss that an evicted inode or a predecessor has left unreported.
    pub(crate) fn inherit_loss(&mut self) {
        self.is_inherited = self.count == 0;
        self.set(Error::Io);
    }

    /// Records the release of a handle. An error that its final close returned now counts as reported.
    pub(crate) fn released(&mut self, seen: Seen) {
        self.is_reported |= seen.at_close == self.count;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_is_reported_once_per_handle() {
        let mut latch = ErrSeq::default();
        let (mut a, mut b) = (latch.now(), latch.now());
        latch.set(Error::NoSpace);
        latch.set(Error::Io);
        let mut unreported = latch.now();
        assert_eq!(latch.check(&mut a), Err(Error::Io));
        assert_eq!(latch.check(&mut a), Ok(()));
        let mut late = latch.now();
        assert_eq!(latch.check(&mut b), Err(Error::Io));
        assert_eq!(latch.check(&mut late), Ok(()));
        assert_eq!(latch.check(&mut unreported), Err(Error::Io));
        assert_eq!(latch.check(&mut unreported), Ok(()));
    }

    #[test]
    fn close_reports_an_error_without_consuming_it() {
        let mut latch = ErrSeq::default();
        let (mut first, mut second) = (latch.now(), latch.now());
        latch.set(Error::Io);
        assert_eq!(latch.at_close(&mut first), Err(Error::Io));
        assert_eq!(latch.at_close(&mut first), Err(Error::Io), "the close of a duplicate descriptor");
        assert_eq!(latch.check(&mut latch.now()), Err(Error::Io), "it may not have been the last");
        assert_eq!(latch.check(&mut first), Err(Error::Io));
        assert_eq!(latch.at_close(&mut first), Ok(()));
        latch.set(Error::NoSpace);
        latch.released(first);
        assert!(latch.is_unreported(), "it came after the close");
        assert_eq!(latch.at_close(&mut second), Err(Error::NoSpace));
        latch.released(second);
        assert!(!latch.is_unreported());
        assert_eq!(latch.check(&mut latch.now()), Ok(()));
    }
}
