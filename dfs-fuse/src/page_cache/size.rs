//! Bounds the file size that the kernel has cached.
//!
//! The size is only known within bounds, because the kernel discards replies without saying so. It matters in three places:
//! - A read of cached pages and `SEEK_END` end there. If the file has shrunk, the size must be [reset](super::own_call).
//! - An append is sent with this size as its offset. Nothing else marks one by `RWF_APPEND`.
//! - After a failed asynchronous write, the kernel truncates the file to this size.

/// The progress of a reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Reset {
    #[default]
    Needless,
    /// The kernel's size may exceed the ceiling.
    Due,
    /// The kernel's size may exceed the ceiling until the setattr in progress gets its reply.
    Requested,
}

/// Whether a truncation to the kernel's size could remove other clients' data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Risk {
    None,
    Lagging,
    /// The kernel's size may lag, and a write with `O_DIRECT` has failed since the last setattr.
    LaggingAfterFailure,
}

#[derive(Debug, Default)]
pub(crate) struct SizeBounds {
    floor: u64,
    /// The floor after the next write request. Its call may have taken its offset before a notification raised the size.
    next_floor: u64,
    ceiling: u64,
    reset: Reset,
    /// A write has begun while the file may have had more data than the kernel knew of.
    has_lagged: bool,
    /// A write with `O_DIRECT` has failed since the last setattr.
    has_failed: bool,
    /// An append that began under a grant may be in progress.
    pub(super) may_continue: bool,
}

impl SizeBounds {
    pub(super) fn ceiling(&self) -> u64 {
        self.ceiling
    }

    pub(super) fn overshoots(&self) -> bool {
        self.reset != Reset::Needless
    }

    pub(super) fn may_be_below(&self, size: u64) -> bool {
        self.floor < size
    }

    /// Records a size that the kernel may take.
    pub(super) fn may_become(&mut self, size: u64) {
        (self.floor, self.next_floor) = (self.floor.min(size), self.next_floor.min(size));
        self.may_reach(size);
    }

    pub(super) fn may_reach(&mut self, size: u64) {
        self.ceiling = self.ceiling.max(size);
    }

    /// Records that the kernel's size is at least `size`, or will be before it begins another write.
    pub(crate) fn reaches(&mut self, size: u64) {
        self.floor = self.floor.max(size);
        self.may_reach(size);
    }

    /// Records a notification that has raised the size.
    pub(super) fn raised(&mut self, size: u64) {
        self.next_floor = self.next_floor.max(size);
    }

    /// Records that the file has this size. Returns whether the kernel's may be larger, so that a reset must follow.
    pub(super) fn shrinks_to(&mut self, size: u64) -> bool {
        let shrinks = size < self.ceiling;
        if shrinks {
            (self.floor, self.next_floor, self.ceiling, self.reset) = (0, 0, size, Reset::Due);
        }
        shrinks
    }

    /// Records a request whose reply the kernel always applies.
    pub(super) fn change_requested(&mut self) {
        if self.overshoots() {
            self.reset = Reset::Requested;
        }
    }

    /// Records that this request has failed. If the kernel was undoing a write, it has not counted the parts that succeeded.
    pub(super) fn change_failed(&mut self) {
        (self.floor, self.reset) = (0, if self.overshoots() { Reset::Due } else { Reset::Needless });
    }

    /// Records the reply to this request.
    pub(super) fn forced(&mut self, size: u64) {
        let reset = if self.reset == Reset::Due { Reset::Due } else { Reset::Needless };
        *self = SizeBounds { floor: size, ceiling: size, reset, ..SizeBounds::default() };
    }

    pub(super) fn was_reset(&mut self) {
        self.reset = Reset::Needless;
    }

    /// Records a write at `offset`. `size` is the file's size if no other client can change it. Returns whether the write may be an append.
    pub(super) fn write_begins(&mut self, offset: u64, has_append_flag: bool, size: Option<u64>) -> bool {
        let may_append =
            has_append_flag || offset >= self.floor && (offset <= self.ceiling || self.overshoots());
        self.has_lagged |= size.is_none_or(|size| self.may_be_below(size));
        self.floor = self.floor.max(std::mem::take(&mut self.next_floor));
        self.may_continue |= may_append && size.is_some();
        may_append
    }

    pub(crate) fn direct_write_failed(&mut self) {
        self.has_failed = true;
    }

    /// Returns what a truncation to the kernel's size could do. `size` is as for [`SizeBounds::write_begins`].
    pub(super) fn truncation_risk(&mut self, size: Option<u64>) -> Risk {
        match std::mem::take(&mut self.has_failed) {
            _ if !self.has_lagged && size.is_some_and(|size| !self.may_be_below(size)) => Risk::None,
            false => Risk::Lagging,
            true => Risk::LaggingAfterFailure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_at_a_possible_size_may_be_an_append() {
        let mut size = SizeBounds::default();
        size.reaches(10);
        size.may_become(20);
        assert_eq!(
            [9, 10, 20, 21].map(|offset| size.write_begins(offset, false, None)),
            [false, true, true, false]
        );
        assert!(size.shrinks_to(5) && size.write_begins(20, false, None));
    }

    #[test]
    fn write_may_have_its_offset_from_before_a_raise() {
        let mut size = SizeBounds::default();
        size.may_reach(20);
        size.raised(20);
        assert_eq!([(); 2].map(|()| size.write_begins(10, false, None)), [true, false]);
    }

    #[test]
    fn reset_needs_a_request_that_follows_the_truncation() {
        let mut size = SizeBounds::default();
        size.reaches(20);
        size.change_requested();
        assert!(!size.shrinks_to(20) && size.shrinks_to(19));
        size.forced(20);
        assert!(size.overshoots());
        size.change_requested();
        size.forced(19);
        assert!(!size.overshoots());
    }

    #[test]
    fn truncation_is_a_risk_once_the_kernel_has_lagged() {
        let mut size = SizeBounds::default();
        size.reaches(10);
        size.write_begins(10, false, Some(10));
        assert_eq!(
            [Some(10), Some(11), None].map(|it| size.truncation_risk(it)),
            [Risk::None, Risk::Lagging, Risk::Lagging]
        );
        size.write_begins(30, false, Some(20));
        size.reaches(40);
        size.direct_write_failed();
        assert_eq!(
            [(); 2].map(|()| size.truncation_risk(Some(40))),
            [Risk::LaggingAfterFailure, Risk::Lagging]
        );
    }
}
