//! Records what the kernel may have cached of one file, and how stale that may be.
//!
//! A descriptor that was opened before the file became shared keeps reading through the page cache. Before each read
//! the kernel requests the attributes, to update the size and to drop its pages if the mtime has changed. But it
//! discards the reply if anything else touched the inode while it waited (`fuse_change_attributes`: another reply, a
//! write, a notification), and then reads from its stale cache. The client therefore does not rely on the reply. It
//! first drops the pages and raises the size with notifications, which the kernel always obeys.
//!
//! No notification can lower the size. If the file has shrunk, the client [causes a setattr](super::own_call).
//!
//! The reply to a setattr or a link is the opposite case. The kernel applies its size when the calling thread next
//! runs, regardless of anything that it has learned since the request. That reply therefore carries any size that was
//! raised in the meantime, and a later raise waits for that thread ([`ForcedReply`]). The kernel's inode lock
//! serializes these requests.

use std::ops::Range;

use dfs_proto::meta::{Access, Attr};
use dfs_proto::units::Timespec;
use tokio::sync::watch;

use super::size::SizeBounds;

/// Marks a request as in flight until it is dropped. The channel's value counts the requests.
pub(crate) type InFlight = watch::Receiver<u32>;

/// The kernel's descriptors, pages and size of one file.
#[derive(Debug, Default)]
pub(crate) struct CachedFile {
    /// The kernel's descriptors.
    opens: u32,
    /// The descriptors open for reading and writing. A shared mapping needs one to store, and keeps it until its pages are written back.
    mappable: u32,
    /// The last request that put data into a page, unless all pages were dropped since.
    last_fill: Option<u64>,
    /// The size for which the pages are valid. Beyond it, they may have zeros in place of data.
    pub(super) covered: u64,
    /// The reads into pages that wait for their data.
    pub(super) reads: Option<watch::Sender<u32>>,
    /// Counts the writebacks of mapped pages in progress.
    pub(super) writebacks: Option<watch::Sender<u32>>,
    /// Counts the appends and followers' reads through the page cache, which can hold a page while they wait for another client.
    pub(super) appends: Option<watch::Sender<u32>>,
    /// Counts the notifications in progress that raise the kernel's file size.
    pub(super) raises: Option<watch::Sender<u32>>,
    /// The last write through the pages.
    pub(super) last_write: u64,
    /// A direct write has met a descriptor that can be mapped.
    has_direct_writes: bool,
    /// The kernel may have dirty pages from an earlier session.
    pub(super) has_lapsed: bool,
    /// The size in the last callback, or the one before a truncation whose callback may be still to come.
    pub(super) called_size: u64,
    pages: Pages,
    pub(crate) size: SizeBounds,
    /// The size up to which the kernel's needs no raise.
    size_min: u64,
    /// An open found stale attributes in the kernel.
    was_stale: bool,
    mark: Mark,
    /// The largest size that was to be raised since the last setattr or link request.
    raised_to: u64,
    /// The reply to that request, until the kernel is known to have applied it.
    forced: Option<ForcedReply>,
    /// The client's own thread that has got the size by a `stat`, until its call ends.
    pub(crate) stat_thread: Option<u32>,
    /// The size that this request sets, for as long.
    setting_size: Option<u64>,
}

/// A reply whose size the kernel applies unconditionally.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ForcedReply {
    /// Distinguishes the reply from others for the same inode.
    number: u32,
    pub(super) size: u64,
    /// The thread that applies the reply.
    pub(super) thread: u32,
    /// The reply was sent, which woke that thread.
    pub(super) is_sent: bool,
}

/// The freshness of the kernel's cached pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Pages {
    /// The pages were read under a grant, whose recall drops them.
    #[default]
    Granted,
    /// The pages are no older than the change with this ctime.
    Since(Timespec),
    Unknown,
}

/// An inode's event counters at the time of a kernel request. They wrap around.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Mark {
    /// Events that make the kernel discard pending replies.
    touches: u32,
    /// Truncations, by any client.
    truncations: u32,
    callbacks: u32,
    /// Sessions that began while the file was open.
    sessions: u32,
    /// The largest size that the kernel may have had. A file that is found shorter afterwards has been truncated.
    ceiling: u64,
}

impl CachedFile {
    pub(crate) fn is_open(&self) -> bool {
        self.opens > 0
    }

    pub(crate) fn opened(&mut self, access: Access) {
        self.opens += 1;
        self.mappable += u32::from(access.read && access.write);
    }

    /// Records the end of a descriptor. Returns whether a mapping can still store into the file.
    pub(crate) fn released(&mut self, access: Access) -> bool {
        self.opens = self.opens.saturating_sub(1);
        self.mappable = self.mappable.saturating_sub(u32::from(access.read && access.write));
        // The next direct write sets it again.
        self.has_direct_writes &= !access.write;
        self.has_lapsed &= self.mappable > 0;
        if self.opens == 0 {
            // The kernel may keep the inode for days, and a channel takes more memory than the rest of the entry.
            (self.reads, self.writebacks, self.appends, self.raises, self.raised_to) =
                (None, None, None, None, 0);
            self.size.may_continue = false;
        }
        self.mappable > 0
    }

    /// Records a direct write. Returns whether dirty pages without twins may exist, whose writeback would undo it.
    pub(super) fn direct_write_begins(&mut self) -> bool {
        !std::mem::replace(&mut self.has_direct_writes, self.mappable > 0) && self.may_be_dirty()
    }

    /// Returns whether a new page needs a *twin*: a copy that shows at writeback which bytes a mapping has changed. After a lost session,
    /// twins also tell new pages from the old session's.
    pub(super) fn needs_twins(&self, is_shared: bool) -> bool {
        self.mappable > 0 && (is_shared || self.has_direct_writes || self.has_lapsed)
    }

    pub(super) fn read_waits(&mut self) -> InFlight {
        self.reads.get_or_insert_default().subscribe()
    }

    pub(super) fn writeback_waits(&mut self) -> InFlight {
        let writebacks = self.writebacks.get_or_insert_default();
        writebacks.send_modify(|count| *count = count.wrapping_add(1));
        writebacks.subscribe()
    }

    /// Records that a predecessor has served the file, so that the kernel may have any pages and any size.
    pub(crate) fn inherited(&mut self, has_crashed: bool) {
        self.has_lapsed = has_crashed;
        (self.last_fill, self.pages) = (Some(0), Pages::Unknown);
        self.size.may_reach(u64::MAX);
    }

    /// Records a request that puts data into pages. Call it before a read fetches its data.
    pub(super) fn fills(&mut self, request: u64) {
        self.last_fill = Some(request);
    }

    /// Returns `None` if the kernel has no pages.
    pub(super) fn last_fill(&self) -> Option<u64> {
        self.last_fill
    }

    /// Returns whether pages may hold stores that this process has not seen.
    pub(super) fn may_be_dirty(&self) -> bool {
        self.mappable > 0 && self.last_fill.is_some()
    }

    /// Records that all pages were dropped, after [`CachedFile::last_fill`] had returned `fill`.
    pub(super) fn emptied(&mut self, fill: Option<u64>) {
        self.last_fill.take_if(|last| Some(*last) == fill);
    }

    /// Records that the pages are valid for a file that extends to `end`.
    pub(super) fn cover(&mut self, end: u64) {
        self.covered = self.covered.max(end);
    }

    /// Returns whether this size could expose the zeros that follow an earlier end of the file in its page.
    pub(super) fn is_outgrown(&self, size: u64) -> bool {
        size > self.covered && self.last_fill.is_some() && self.opens > 0
    }

    /// Records the size in a reply.
    pub(crate) fn reported(&mut self, size: u64) {
        self.covered = size;
        self.record_reply(size);
    }

    /// Returns the current counters. Call it when the request arrives, before fetching the attributes.
    pub(super) fn mark(&self) -> Mark {
        Mark { ceiling: self.size.ceiling(), ..self.mark }
    }

    /// Returns whether the kernel's cache may be stale even if the file is not shared now.
    pub(super) fn may_be_behind(&self) -> bool {
        self.pages != Pages::Granted || self.was_stale
    }

    /// Records an event after which the kernel may assume that the file extends to `end`.
    pub(crate) fn touch(&mut self, end: u64) {
        self.size.may_reach(end);
        self.mark.touches = self.mark.touches.wrapping_add(1);
    }

    /// Records a reply with this size, which the kernel may apply or discard.
    fn record_reply(&mut self, size: u64) {
        self.size_min = self.size_min.min(size);
        self.size.may_become(size);
        self.touch(size);
    }

    /// Records that the pages are about to be dropped. A short read or a late setattr reply may have lowered the size unnoticed.
    pub(super) fn drop_begins(&mut self) {
        self.size_min = 0;
        self.touch(0);
    }

    pub(crate) fn attrs_invalidated(&mut self) {
        self.was_stale = true;
        self.touch(0);
    }

    /// Records that other clients may have changed the file without a callback.
    pub(crate) fn callbacks_missed(&mut self) {
        self.pages = Pages::Unknown;
        self.has_lapsed |= self.may_be_dirty();
        self.mark.sessions = self.mark.sessions.wrapping_add(1);
    }

    /// Records that a page has data that is not at this offset of the file.
    pub(super) fn misplaced(&mut self) {
        self.pages = Pages::Unknown;
    }

    /// Records a truncation, which voids all sizes that were fetched before it. Returns whether one was to be raised.
    pub(super) fn truncated(&mut self) -> bool {
        self.mark.truncations = self.mark.truncations.wrapping_add(1);
        std::mem::take(&mut self.raised_to) > 0
    }

    /// Records a size that was fetched after `requested`. Returns whether it reveals a truncation by another client, so that a reset
    /// must follow.
    pub(super) fn shrinks_to(&mut self, size: u64, requested: Mark) -> bool {
        let shrinks =
            size < requested.ceiling && !self.is_outdated(size, requested) && self.size.shrinks_to(size);
        if shrinks {
            self.truncated();
            self.called_size = requested.ceiling;
            (self.size_min, self.covered) = (self.size_min.min(size), self.covered.min(size));
        }
        shrinks
    }

    /// Records the size in a callback.
    pub(super) fn called_back(&mut self, size: u64) {
        (self.mark.callbacks, self.called_size) = (self.mark.callbacks.wrapping_add(1), size);
    }

    pub(super) fn is_truncated_since(&self, requested: Mark) -> bool {
        self.mark.truncations != requested.truncations
    }

    /// Returns whether a size that was fetched after `requested` may predate a truncation. That need not have gone below the kernel's size.
    pub(super) fn is_outdated(&self, size: u64, requested: Mark) -> bool {
        self.is_truncated_since(requested)
            || self.mark.callbacks != requested.callbacks && self.called_size < size
    }

    /// Returns whether the kernel discards the reply to a getattr that it sent at `requested`.
    pub(super) fn is_touched_since(&self, requested: Mark) -> bool {
        self.mark.touches != requested.touches
    }

    /// Records a setattr or link request, which proves that the kernel has applied the reply to the previous one.
    pub(super) fn change_requested(&mut self, size: Option<u64>) {
        (self.raised_to, self.forced, self.setting_size) = (0, None, size);
        self.size.change_requested();
    }

    /// Returns whether a truncation on this mount holds the inode's lock, and waits for the cluster.
    pub(super) fn is_truncating(&self) -> bool {
        self.setting_size.is_some() && self.forced.is_none()
    }

    /// Returns whether a short read found the end that a truncation sets, of which the kernel may not know yet.
    pub(super) fn ends_at_new_size(&self, read: &Range<u64>) -> bool {
        self.setting_size.is_some_and(|size| read.end == size.max(read.start))
    }

    pub(super) fn forced(&self) -> Option<ForcedReply> {
        self.forced
    }

    /// Records the reply to a setattr or link that found or set this size, before it is sent.
    pub(super) fn force(&mut self, size: u64, thread: u32) -> ForcedReply {
        let size = size.max(self.raised_to);
        if self.size.overshoots() {
            self.setting_size = Some(size);
        }
        self.record_reply(size);
        self.size.forced(size);
        *self.forced.insert(ForcedReply { number: self.mark.touches, size, thread, is_sent: false })
    }

    pub(super) fn sent(&mut self, reply: ForcedReply) {
        if let Some(forced) = self.forced.as_mut().filter(|forced| forced.number == reply.number) {
            forced.is_sent = true;
        }
    }

    /// Returns the reply's current state, or `None` if the kernel has applied it.
    pub(super) fn unapplied(&self, reply: ForcedReply) -> Option<ForcedReply> {
        self.forced.filter(|forced| forced.number == reply.number)
    }

    pub(super) fn applied(&mut self, reply: ForcedReply) {
        if self.forced.take_if(|forced| forced.number == reply.number).is_some() {
            self.setting_size = None;
        }
    }

    /// Announces a raise to a size that was fetched after `requested`. Returns the pending reply that could lower it
    /// again.
    pub(super) fn will_raise(&mut self, size: u64, requested: Mark) -> Option<ForcedReply> {
        if self.is_outdated(size, requested) {
            return None;
        }
        self.raised_to = self.raised_to.max(size);
        self.forced.filter(|forced| forced.size < size)
    }

    /// Returns whether pages must be dropped before replying with `attr`.
    pub(super) fn must_drop(&mut self, attr: &Attr, is_shared: bool) -> bool {
        let is_current = self.pages == Pages::Since(attr.ctime) || self.pages == Pages::Granted && !is_shared;
        // While a reset is due, only the reply can lower the size, and a notification would make the kernel discard it.
        let must = !is_current && (self.last_fill.is_some() || !self.size.overshoots());
        if !is_current {
            self.pages = Pages::Unknown;
        }
        if must {
            self.drop_begins();
        }
        must
    }

    /// Records that the pages were dropped after `attr` was fetched, which proves nothing if that was in an earlier session.
    pub(super) fn dropped(&mut self, attr: &Attr, requested: Mark) {
        if self.mark.sessions == requested.sessions {
            self.pages = Pages::Since(attr.ctime);
        }
    }

    /// Returns whether the size must be raised to one that was fetched after `requested`. It is never raised over a
    /// truncation that may be newer.
    pub(super) fn must_raise(&mut self, size: u64, requested: Mark, is_shared: bool) -> bool {
        let may_be_short = size > self.size_min && (is_shared || self.may_be_behind());
        let raises = may_be_short && !self.is_outdated(size, requested);
        if raises {
            self.touch(size);
        }
        raises
    }

    /// Records that the size was raised.
    pub(super) fn raised(&mut self, size: u64, requested: Mark) {
        if !self.is_truncated_since(requested) {
            self.size_min = self.size_min.max(size);
            self.size.raised(size);
        }
    }

    /// Records that the kernel has caught up with `attr`, which was fetched under a grant.
    pub(super) fn granted(&mut self, attr: &Attr) {
        self.was_stale = false;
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
    fn pages_last_until_an_invalidation_that_began_after_their_fill() {
        let (mut file, access) = (CachedFile::default(), Access { read: true, write: true });
        file.opened(access);
        file.fills(2);
        let before = file.last_fill();
        file.fills(4);
        file.emptied(before);
        assert!(file.may_be_dirty() && file.is_outgrown(1));
        file.released(access);
        assert!(!file.may_be_dirty() && file.last_fill().is_some());
        file.emptied(file.last_fill());
        assert_eq!(file.last_fill(), None);
    }

    #[test]
    fn pages_are_dropped_once_per_change_until_a_grant() {
        let mut file = CachedFile::default();
        for changed in [attr(10, 1), attr(10, 2), attr(20, 3)] {
            assert!(file.must_drop(&changed, true));
            assert!(file.must_drop(&changed, true), "a second reader must not pass the first");
            file.dropped(&changed, file.mark());
            assert!(!file.must_drop(&changed, true));
        }
        file.granted(&attr(20, 4));
        assert!(file.may_be_behind());
        file.granted(&attr(20, 3));
        assert!(!file.may_be_behind());
    }

    #[test]
    fn size_is_raised_after_remote_growth_unless_truncated_locally() {
        let (mut file, long) = (CachedFile::default(), 20);
        assert!(!file.must_raise(long, file.mark(), false));
        file.attrs_invalidated();
        assert!(file.must_raise(long, file.mark(), false));
        file.raised(long, file.mark());
        assert!(!file.must_raise(long, file.mark(), true));
        let requested = file.mark();
        file.truncated();
        file.record_reply(5);
        assert!(!file.must_raise(long, requested, true));
        assert!(file.must_raise(long, file.mark(), true));
    }

    #[test]
    fn missed_callbacks_drop_pages_and_raise_the_size_under_a_new_grant() {
        let (mut file, grown) = (CachedFile::default(), attr(20, 2));
        file.record_reply(10);
        let before = file.mark();
        file.callbacks_missed();
        file.dropped(&attr(10, 1), before);
        file.granted(&attr(10, 1));
        assert!(file.must_drop(&grown, false), "a getattr of the old session changes nothing");
        file.dropped(&grown, file.mark());
        assert!(file.must_raise(grown.size, file.mark(), false));
        file.granted(&grown);
        assert!(!file.may_be_behind());
    }

    #[test]
    fn forced_reply_includes_earlier_raises_and_delays_later_ones() {
        let mut file = CachedFile::default();
        file.change_requested(None);
        assert_eq!(file.will_raise(20, file.mark()), None);
        let first = file.force(10, 1);
        assert_eq!(first.size, 20);
        assert_eq!([20, 30].map(|size| file.will_raise(size, file.mark())), [None, Some(first)]);
        file.change_requested(None);
        assert_eq!(file.will_raise(40, file.mark()), None);
        assert!(file.truncated());
        let second = file.force(5, 1);
        assert_eq!(second.size, 5, "a truncation voids earlier raises");
        file.sent(first);
        file.applied(first);
        assert_eq!([file.unapplied(first), file.unapplied(second)], [None, Some(second)]);
    }

    #[test]
    fn callback_with_a_lower_size_voids_a_raise() {
        let mut file = CachedFile::default();
        let requested = file.mark();
        file.called_back(10);
        assert_eq!([11, 10].map(|size| file.must_raise(size, requested, true)), [false, true]);
    }

    #[test]
    fn only_a_size_below_that_at_its_request_reveals_a_truncation() {
        let mut file = CachedFile::default();
        file.touch(10);
        let requested = file.mark();
        file.touch(20);
        assert!(!file.shrinks_to(10, requested), "a local write has overtaken the request");
        assert!(file.shrinks_to(9, requested) && file.is_truncated_since(requested));
        assert!(!file.must_drop(&attr(9, 2), true), "the reply must be applied");
        file.fills(2);
        assert!(file.must_drop(&attr(9, 2), true));
    }
}
