//! Tracks how stale the kernel's pages and size may be for a file that other clients change.
//!
//! A descriptor that was opened before the file became shared keeps reading through the page cache. Before each read
//! the kernel requests the attributes, to update the size and to drop its pages if the mtime has changed. But it
//! discards the reply if anything else touched the inode while it waited (`fuse_change_attributes`: another reply, a
//! write, a notification), and then reads from its stale cache. The client therefore does not rely on the reply. It
//! first drops the pages and raises the size with notifications, which the kernel always obeys.
//!
//! No notification can lower the size, and each one makes the kernel discard the pending reply. If the file has shrunk,
//! the client therefore sends only the reply, unless the kernel will discard it anyway. Once the callback of a
//! truncation has dropped the pages, no notification precedes a reply until the file changes again, so the kernel
//! applies one of the replies ([`RemoteTruncation`]). docs/reference/semantics.md describes the remaining gap.
//!
//! The reply to a setattr or a link is the opposite case. The kernel applies its size when the calling thread next
//! runs, regardless of anything that it has learned since the request. That reply therefore carries any size that was
//! raised in the meantime, and a later raise waits for that thread ([`ForcedReply`]). The kernel's inode lock
//! serializes these requests.

use dfs_proto::meta::Attr;
use dfs_proto::units::Timespec;

/// The possible staleness of one inode in the kernel.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    pages: Pages,
    /// The bounds of the size that the kernel has cached.
    size_min: u64,
    size_max: u64,
    /// The largest size reported since the last refresh. Unlike `size_max`, it does not assume that a reply is applied.
    longest: u64,
    /// An open found stale attributes in the kernel.
    is_corrected: bool,
    mark: Mark,
    /// The largest size that was to be raised since the last setattr or link request.
    reaches: u64,
    /// The reply to that request, until the kernel is known to have applied it.
    forced: Option<Forced>,
    cut: Option<Cut>,
}

/// Another client has truncated the file below the size that the kernel may have, and the pages have been dropped
/// since.
#[derive(Clone, Copy, Debug)]
struct Cut {
    size: u64,
    /// The ctime in the first reply after the truncation.
    ctime: Option<Timespec>,
}

/// A reply whose size the kernel applies unconditionally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Forced {
    /// Distinguishes the reply from others for the same inode.
    number: u32,
    pub(crate) size: u64,
    /// The thread that applies the reply.
    pub(crate) thread: u32,
    /// The reply was sent, which woke that thread.
    pub(crate) is_sent: bool,
}

/// The freshness of the kernel's cached pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Pages {
    /// They were read under a grant, whose recall drops them.
    #[default]
    Granted,
    /// They are no older than the change with this ctime.
    Since(Timespec),
    Unknown,
}

/// An inode's event counters at the time of a kernel request. They wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Mark {
    /// Events that make the kernel discard pending replies.
    touches: u32,
    /// Truncations by this client.
    truncations: u32,
    /// Truncations by other clients.
    cuts: u32,
}

impl Lag {
    /// Returns the current counters. Call it when the request arrives, before fetching the attributes.
    pub(crate) fn mark(&self) -> Mark {
        self.mark
    }

    /// Returns whether the kernel's cache may be stale even if the file is not shared now.
    pub(crate) fn may_be_behind(&self) -> bool {
        self.pages != Pages::Granted || self.is_corrected
    }

    /// Records an event after which the kernel may assume that the file extends to `end`.
    pub(super) fn touch(&mut self, end: u64) {
        self.size_max = self.size_max.max(end);
        self.longest = self.longest.max(end);
        self.mark.touches = self.mark.touches.wrapping_add(1);
    }

    /// Records a reply with this size, which the kernel may apply or discard.
    pub(super) fn told(&mut self, size: u64) {
        self.size_min = self.size_min.min(size);
        self.touch(size);
    }

    pub(super) fn forgets_attributes(&mut self) {
        self.is_corrected = true;
        self.touch(0);
    }

    /// Records that this client has set the size, before the reply is sent.
    pub(crate) fn truncated(&mut self) {
        self.mark.truncations = self.mark.truncations.wrapping_add(1);
        (self.cut, self.longest) = (None, 0);
    }

    /// Returns whether attributes fetched after `requested` may predate another client's truncation. If so, the kernel
    /// discards the reply, and no notification must be sent for it.
    pub(crate) fn is_cut_since(&self, asked: Mark) -> bool {
        self.mark.cuts != asked.cuts
    }

    /// Records a setattr or link request, which proves that the kernel has applied the reply to the previous one.
    pub(crate) fn change_asked(&mut self) {
        (self.reaches, self.forced) = (0, None);
    }

    /// Records the reply to a setattr or link that found or set this size, before it is sent.
    pub(crate) fn force(&mut self, size: u64, truncates: bool, thread: u32) -> Forced {
        // The order of another client's write and this truncation is unknown here.
        let size = if truncates { size } else { size.max(self.reaches) };
        self.told(size);
        *self.forced.insert(Forced { number: self.mark.touches, size, thread, is_sent: false })
    }

    pub(crate) fn sent(&mut self, answer: Forced) {
        if let Some(forced) = self.forced.as_mut().filter(|forced| forced.number == answer.number) {
            forced.is_sent = true;
        }
    }

    /// Returns the reply's current state, or `None` if the kernel has applied it.
    pub(crate) fn untaken(&self, answer: Forced) -> Option<Forced> {
        self.forced.filter(|forced| forced.number == answer.number)
    }

    pub(crate) fn taken(&mut self, answer: Forced) {
        self.forced.take_if(|forced| forced.number == answer.number);
    }

    /// Announces a raise to a size that was fetched after `requested`. Returns the pending reply that could lower it
    /// again.
    pub(crate) fn will_raise(&mut self, size: u64, asked: Mark) -> Option<Forced> {
        if self.mark.truncations != asked.truncations {
            return None;
        }
        self.reaches = self.reaches.max(size);
        self.forced.filter(|forced| forced.size < size)
    }

    /// Returns whether pages must be dropped before replying with `attr`.
    pub(crate) fn must_drop(&mut self, attr: &Attr, asked: Mark, is_shared: bool) -> bool {
        if self.pages == Pages::Granted && !is_shared {
            return false;
        }
        self.cut.take_if(|cut| attr.size != cut.size || *cut.ctime.get_or_insert(attr.ctime) != attr.ctime);
        if self.cut.is_none() && self.pages != Pages::Since(attr.ctime) {
            self.pages = Pages::Unknown;
            if attr.size >= self.size_max || self.mark != asked {
                // The kernel will discard the reply, and a short read or a late setattr reply may have lowered the size
                // unnoticed.
                self.told(0);
                return true;
            }
        }
        self.size_max = attr.size;
        false
    }

    /// Records that the pages were dropped after `attr` was fetched.
    pub(crate) fn dropped(&mut self, attr: &Attr) {
        self.pages = Pages::Since(attr.ctime);
    }

    /// Records that pages are about to be dropped without a request from the kernel.
    pub(crate) fn drops_unasked(&mut self) {
        self.cut = None;
        self.told(0);
    }

    /// Records that a refresh has dropped the pages of a file that now has this size.
    pub(crate) fn dropped_unasked(&mut self, size: u64) {
        if size < std::mem::replace(&mut self.longest, size).max(self.size_max) {
            self.mark.cuts = self.mark.cuts.wrapping_add(1);
            self.cut = Some(Cut { size, ctime: None });
        }
    }

    /// Returns whether the size must be raised to one that was fetched after `requested`. It is never raised over a
    /// truncation that may be newer.
    pub(crate) fn must_raise(&mut self, size: u64, asked: Mark, is_shared: bool) -> bool {
        let may_be_short = size > self.size_min && (is_shared || self.may_be_behind());
        let raises = may_be_short && self.mark.truncations == asked.truncations;
        if raises {
            self.touch(size);
        }
        raises
    }

    /// Records that the size was raised.
    pub(crate) fn raised(&mut self, size: u64, asked: Mark) {
        if self.mark.truncations == asked.truncations {
            self.size_min = self.size_min.max(size);
        }
    }

    /// Records that the kernel has caught up with `attr`, which was fetched under a grant.
    pub(crate) fn granted(&mut self, attr: &Attr) {
        self.is_corrected = false;
        // This also lifts the truncation's ban on dropping the pages again.
        self.cut = None;
        if self.pages == Pages::Since(attr.ctime) {
            self.pages = Pages::Granted;
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::Ino;
    use dfs_proto::meta::FileKind;

    use super::*;

    fn attr(size: u64, changed: i64) -> Attr {
        Attr { size, ctime: Timespec { sec: changed, nsec: 0 }, ..Attr::new(Ino(7), FileKind::File) }
    }

    #[test]
    fn pages_go_once_for_each_change_until_there_is_a_grant() {
        let mut lag = Lag::default();
        for changed in [attr(10, 1), attr(10, 2), attr(20, 3)] {
            assert!(lag.must_drop(&changed, lag.mark(), true));
            assert!(lag.must_drop(&changed, lag.mark(), true), "a second reader must not pass the first");
            lag.dropped(&changed);
            assert!(!lag.must_drop(&changed, lag.mark(), true));
        }
        lag.granted(&attr(20, 4));
        assert!(lag.may_be_behind());
        lag.granted(&attr(20, 3));
        assert!(!lag.may_be_behind());
    }

    #[test]
    fn the_size_is_raised_where_another_mount_may_have_added_and_this_one_has_not_cut() {
        let (mut lag, long) = (Lag::default(), 20);
        assert!(!lag.must_raise(long, lag.mark(), false));
        lag.forgets_attributes();
        assert!(lag.must_raise(long, lag.mark(), false));
        lag.raised(long, lag.mark());
        assert!(!lag.must_raise(long, lag.mark(), true));
        let asked = lag.mark();
        lag.truncated();
        lag.told(5);
        assert!(!lag.must_raise(long, asked, true));
        assert!(lag.must_raise(long, lag.mark(), true));
    }

    #[test]
    fn a_forced_answer_has_the_size_that_was_raised_before_it_and_is_waited_for_by_a_later_one() {
        let mut lag = Lag::default();
        lag.change_asked();
        assert_eq!(lag.will_raise(20, lag.mark()), None);
        let first = lag.force(10, false, 1);
        assert_eq!(first.size, 20);
        assert_eq!([20, 30].map(|size| lag.will_raise(size, lag.mark())), [None, Some(first)]);
        lag.change_asked();
        assert_eq!(lag.will_raise(40, lag.mark()), None);
        let second = lag.force(5, true, 1);
        assert_eq!(second.size, 5, "a truncation says its own");
        lag.sent(first);
        lag.taken(first);
        assert_eq!([lag.untaken(first), lag.untaken(second)], [None, Some(second)]);
    }

    #[test]
    fn an_answer_that_makes_the_file_shorter_is_not_spoiled() {
        let mut lag = Lag::default();
        lag.touch(20);
        assert!(!lag.must_drop(&attr(10, 1), lag.mark(), true));
        assert!(lag.must_drop(&attr(10, 1), lag.mark(), true), "the kernel may not have taken it");
        let asked = lag.mark();
        lag.touch(0);
        assert!(lag.must_drop(&attr(5, 2), asked, true), "it is lost anyway");
    }

    #[test]
    fn after_the_refresh_for_a_cut_no_answer_is_spoiled_until_the_file_changes_again() {
        let mut lag = Lag::default();
        lag.touch(20);
        assert!(!lag.must_drop(&attr(10, 2), lag.mark(), true), "the kernel may not take it");
        let before = lag.mark();
        lag.dropped_unasked(10);
        let asked = lag.mark();
        assert!(lag.is_cut_since(before) && !lag.is_cut_since(asked));
        for _ in 0..2 {
            assert!(!lag.must_drop(&attr(10, 2), asked, true));
            lag.told(10);
        }
        assert!(lag.must_drop(&attr(10, 3), lag.mark(), true));
        lag.dropped_unasked(10);
        assert!(lag.must_drop(&attr(10, 4), lag.mark(), true), "that was no cut");
        lag.dropped_unasked(5);
        lag.drops_unasked();
        assert!(lag.must_drop(&attr(5, 6), before, true), "they are not gone yet");
    }
}
