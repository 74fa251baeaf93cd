//! How far the kernel may be behind a file that other mounts change.
//!
//! A descriptor that was opened before the file was shared goes on reading through the kernel's pages. Before each read the
//! kernel asks for the attributes, to take the size and to drop its pages if the mtime has moved. But it throws the answer away
//! if anything else touched the inode while it waited (`fuse_change_attributes`: another answer, a write, a notification), and
//! then reads by what it had. So the answer is not relied on: before it, pages are dropped and the size is raised by notifications,
//! which the kernel always obeys.
//!
//! No notification lowers the size, and each makes the kernel throw the answer away. Of a file that became shorter the answer
//! is therefore left to do all, unless it is lost anyway. Once the pages were dropped for the callback of a truncation, all answers are
//! left alone until the file changes again: the kernel takes one of them ([`Cut`]; docs/reference/semantics.md has what remains).
//!
//! The answer to a setattr or a link is the opposite: the kernel takes its size whatever it has learned since it asked, when the
//! program's thread runs next. So that answer gets the size that was raised meanwhile, and what is raised after it waits for that
//! thread ([`Forced`]). They come one at a time, under the kernel's lock of the inode.

use dfs_proto::meta::Attr;
use dfs_proto::units::Timespec;

/// See the module. Of one inode.
#[derive(Debug, Default)]
pub(crate) struct Lag {
    pages: Pages,
    /// The size that the kernel has lies within these.
    size_min: u64,
    size_max: u64,
    /// The most that it was told since the last refresh. Unlike `size_max` it does not count on an answer to be taken.
    longest: u64,
    /// An open found the kernel with attributes that are no longer so.
    is_corrected: bool,
    mark: Mark,
    /// The most that the size was to be raised to since the last setattr or link was asked for.
    reaches: u64,
    /// The answer to that, until the kernel is known to have taken it.
    forced: Option<Forced>,
    cut: Option<Cut>,
}

/// Another mount has made the file shorter than the kernel may take it for, and its pages were dropped since.
#[derive(Clone, Copy, Debug)]
struct Cut {
    size: u64,
    /// Of the first answer since.
    ctime: Option<Timespec>,
}

/// An answer whose size the kernel takes in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Forced {
    /// Tells it from the inode's others.
    number: u32,
    pub(crate) size: u64,
    /// Which takes it in.
    pub(crate) thread: u32,
    /// That thread was woken for it.
    pub(crate) is_sent: bool,
}

/// What is known of the kernel's pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Pages {
    /// They were read under a grant, whose recall drops them.
    #[default]
    Granted,
    /// They are no older than the change with this ctime.
    Since(Timespec),
    Unknown,
}

/// What had happened to an inode when the kernel asked about it. The counts wrap.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Mark {
    /// What makes the kernel throw away answers that it waits for.
    touches: u32,
    /// By this mount.
    truncations: u32,
    /// By others.
    cuts: u32,
}

impl Lag {
    /// To be taken when the kernel asks, before the answer is looked for.
    pub(crate) fn mark(&self) -> Mark {
        self.mark
    }

    /// Whether it may be behind although the file is not shared now.
    pub(crate) fn may_be_behind(&self) -> bool {
        self.pages != Pages::Granted || self.is_corrected
    }

    /// The kernel hears of the inode, and may take the file to reach so far.
    pub(super) fn touch(&mut self, end: u64) {
        self.size_max = self.size_max.max(end);
        self.longest = self.longest.max(end);
        self.mark.touches = self.mark.touches.wrapping_add(1);
    }

    /// An answer has this size, which the kernel may take or not.
    pub(super) fn told(&mut self, size: u64) {
        self.size_min = self.size_min.min(size);
        self.touch(size);
    }

    pub(super) fn forgets_attributes(&mut self) {
        self.is_corrected = true;
        self.touch(0);
    }

    /// The kernel is about to hear that this mount has set the size.
    pub(crate) fn truncated(&mut self) {
        self.mark.truncations = self.mark.truncations.wrapping_add(1);
        (self.cut, self.longest) = (None, 0);
    }

    /// Whether what was found after `asked` may be of before another mount's truncation. The kernel has thrown the answer away then,
    /// and is to be told nothing for it.
    pub(crate) fn is_cut_since(&self, asked: Mark) -> bool {
        self.mark.cuts != asked.cuts
    }

    /// The kernel asks for a setattr or a link; so it has taken the answer to the last one.
    pub(crate) fn change_asked(&mut self) {
        (self.reaches, self.forced) = (0, None);
    }

    /// That is about to be answered, and has found or made the file so long.
    pub(crate) fn force(&mut self, size: u64, truncates: bool, thread: u32) -> Forced {
        // Whether another mount's write came before a truncation or after is not known here.
        let size = if truncates { size } else { size.max(self.reaches) };
        self.told(size);
        *self.forced.insert(Forced { number: self.mark.touches, size, thread, is_sent: false })
    }

    pub(crate) fn sent(&mut self, answer: Forced) {
        if let Some(forced) = self.forced.as_mut().filter(|forced| forced.number == answer.number) {
            forced.is_sent = true;
        }
    }

    /// What has become of it, unless the kernel has taken it.
    pub(crate) fn untaken(&self, answer: Forced) -> Option<Forced> {
        self.forced.filter(|forced| forced.number == answer.number)
    }

    pub(crate) fn taken(&mut self, answer: Forced) {
        self.forced.take_if(|forced| forced.number == answer.number);
    }

    /// The size is going to be raised to one that was found after `asked`. The answer that could lower it again.
    pub(crate) fn will_raise(&mut self, size: u64, asked: Mark) -> Option<Forced> {
        if self.mark.truncations != asked.truncations {
            return None;
        }
        self.reaches = self.reaches.max(size);
        self.forced.filter(|forced| forced.size < size)
    }

    /// Whether pages have to be dropped before `attr` is answered.
    pub(crate) fn must_drop(&mut self, attr: &Attr, asked: Mark, is_shared: bool) -> bool {
        if self.pages == Pages::Granted && !is_shared {
            return false;
        }
        self.cut.take_if(|cut| attr.size != cut.size || *cut.ctime.get_or_insert(attr.ctime) != attr.ctime);
        if self.cut.is_none() && self.pages != Pages::Since(attr.ctime) {
            self.pages = Pages::Unknown;
            if attr.size >= self.size_max || self.mark != asked {
                // The answer is spoiled, and a short read or a late answer to a setattr may have lowered the size unseen.
                self.told(0);
                return true;
            }
        }
        self.size_max = attr.size;
        false
    }

    /// They were, after `attr` was found.
    pub(crate) fn dropped(&mut self, attr: &Attr) {
        self.pages = Pages::Since(attr.ctime);
    }

    /// Pages are about to be dropped although the kernel has not asked.
    pub(crate) fn drops_unasked(&mut self) {
        self.cut = None;
        self.told(0);
    }

    /// They were, for a file that is so long now.
    pub(crate) fn dropped_unasked(&mut self, size: u64) {
        if size < std::mem::replace(&mut self.longest, size).max(self.size_max) {
            self.mark.cuts = self.mark.cuts.wrapping_add(1);
            self.cut = Some(Cut { size, ctime: None });
        }
    }

    /// Whether the size has to be raised to one that was found after `asked`. Not over a truncation that may have come after.
    pub(crate) fn must_raise(&mut self, size: u64, asked: Mark, is_shared: bool) -> bool {
        let may_be_short = size > self.size_min && (is_shared || self.may_be_behind());
        let raises = may_be_short && self.mark.truncations == asked.truncations;
        if raises {
            self.touch(size);
        }
        raises
    }

    /// It was.
    pub(crate) fn raised(&mut self, size: u64, asked: Mark) {
        if self.mark.truncations == asked.truncations {
            self.size_min = self.size_min.max(size);
        }
    }

    /// The kernel was brought up to `attr`, which was found under a grant.
    pub(crate) fn granted(&mut self, attr: &Attr) {
        self.is_corrected = false;
        // With it goes what kept pages from being dropped once more.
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
