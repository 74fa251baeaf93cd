//! The state of a directory listing: the fetched page, and the validity of the fetched attributes.
//!
//! Attributes in a listing are cheap but dangerous, because the kernel treats them as the inode's newest, including the
//! size. They are therefore shown only while fresh, and never for an inode that this client has open or has changed
//! since the request. The attributes of such inodes are fetched individually.
//!
//! This module does no I/O: [`Listing::fill`] reports the data that it lacks.

use std::sync::atomic::AtomicBool;
use std::time::Instant;

use dfs_client::{CachedAttr, DirHandle, DirPage, FRESH, LeaseStamp};
use dfs_proto::ids::Ino;
use dfs_proto::meta::DirEntry;
use parking_lot::Mutex;

use super::offsets::{Offsets, group_end};
use crate::saved::{Record, flag};

/// An open directory.
#[derive(Debug)]
pub(crate) struct OpenDir {
    pub(crate) dir: DirHandle,
    /// Held while a reply is filled.
    pub(crate) listing: Mutex<Listing>,
    /// Listing the directory updates its atime.
    pub(crate) notes_access: bool,
    /// This descriptor has claimed the kernel's readdir cache ([`super::readdir_cache`]).
    pub(crate) caches: bool,
    /// The kernel's readdir cache may begin with entries that have no lease, so no callback would drop them.
    pub(crate) has_cached_unleased: AtomicBool,
    _record: Record,
}

impl OpenDir {
    /// Creates the state that the record's flags describe.
    pub(crate) fn new(dir: DirHandle, record: Record) -> OpenDir {
        let [notes_access, caches] = [flag::NOTES_ACCESS, flag::CACHED].map(|flag| record.flags().any(flag));
        let (listing, has_cached_unleased) = Default::default();
        OpenDir { dir, listing, notes_access, caches, has_cached_unleased, _record: record }
    }
}

/// The listing state of one descriptor.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    page: Option<Page>,
    /// Attributes that were fetched individually. They apply to the next entry only.
    verified: Option<CachedAttr>,
}

#[derive(Debug)]
struct Page {
    /// The cookie after which the page starts.
    from: u64,
    content: DirPage,
    /// The time of the request to the master, or an earlier time.
    requested: Instant,
}

/// One line of a directory.
#[derive(Debug)]
pub(crate) enum Line<'a> {
    /// `.`
    This,
    /// `..`
    Parent(Ino),
    /// `stamp` is the lease stamp of the name. The stamp in `attr` may predate the directory's last change.
    Entry { entry: &'a DirEntry, stamp: LeaseStamp, attr: &'a CachedAttr },
}

/// A reply being filled.
pub(crate) trait Sink {
    /// Adds a line, after which the listing continues at offset `next`. Returns false if the reply is full.
    fn add(&mut self, line: Line<'_>, next: u64) -> bool;
    /// Returns an inode's attributes without I/O: `listed`, which were requested at `requested`, if they may be shown,
    /// or else cached ones.
    fn attr(&self, ino: Ino, listed: Option<CachedAttr>, requested: Instant) -> Option<CachedAttr>;
}

/// The result of [`Listing::fill`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fill {
    /// Send the reply; if nothing was added, the directory ends here.
    Done,
    /// Nothing was added: fetch the page after this cookie.
    Fetch { cookie: u64 },
    /// Nothing was added: fetch this inode's attributes.
    Verify { ino: Ino },
}

impl Listing {
    /// Stores a page that was requested from the library at `called`.
    pub(crate) fn fetched(&mut self, from: u64, content: DirPage, called: Instant) {
        let requested = called - content.age;
        self.page = Some(Page { from, content, requested });
    }

    /// Stores individually fetched attributes. `None` means that the inode is gone, and removes its entry.
    pub(crate) fn verified(&mut self, ino: Ino, attr: Option<CachedAttr>) {
        self.verified = attr;
        if attr.is_none()
            && let Some(page) = &mut self.page
        {
            page.content.entries.retain(|entry| entry.ino != ino);
        }
    }

    /// Adds lines from `offset` on. `restart` means that the reader is at the start and needs the current contents.
    /// `began` is the time of the kernel's request. A page that was requested since then is shown however long it took
    /// to arrive.
    pub(crate) fn fill(
        &mut self,
        (offsets, offset): (&Offsets, u64),
        restart: bool,
        began: Instant,
        sink: &mut impl Sink,
    ) -> Fill {
        let mut cookie = offsets.cookie_at(offset);
        let verified = self.verified.take();
        let Some(page) = self.page.as_ref().filter(|page| !restart && page.from <= cookie) else {
            return Fill::Fetch { cookie };
        };
        let start = page.content.entries.partition_point(|entry| entry.cookie <= cookie);
        // The library finds its next page by the cookie of an entry.
        if let Some(before) = start.checked_sub(1)
            && group_end(page.content.entries[before].cookie) == cookie
            && page.ends_group(before)
        {
            cookie = page.content.entries[before].cookie;
        }
        // Reporting the end of the directory needs no fresh attributes.
        let is_valid = if start == page.content.entries.len() {
            page.content.end
        } else {
            began.duration_since(page.requested) <= FRESH
        };
        if !is_valid {
            return Fill::Fetch { cookie };
        }
        let mut added = false;
        for (at, line) in [(0, Line::This), (1, Line::Parent(page.content.parent))] {
            if offset <= at {
                if !sink.add(line, at + 1) {
                    return Fill::Done;
                }
                added = true;
            }
        }
        let (stamp, requested) = (page.content.told, page.requested);
        for (at, entry) in page.content.entries.iter().enumerate().skip(start) {
            let listed =
                || sink.attr(entry.ino, entry.attr.map(|attr| CachedAttr { attr, told: stamp }), requested);
            let Some(attr) = verified.filter(|attr| attr.ino == entry.ino).or_else(listed) else {
                return if added { Fill::Done } else { Fill::Verify { ino: entry.ino } };
            };
            let line = Line::Entry { entry, stamp, attr: &attr };
            if !sink.add(line, offsets.after(entry.cookie, page.ends_group(at))) {
                return Fill::Done;
            }
            added = true;
        }
        Fill::Done
    }
}

impl Page {
    /// Returns whether no later entry of the directory is in the group of the entry `at`.
    fn ends_group(&self, at: usize) -> bool {
        let DirPage { entries, end, .. } = &self.content;
        let is_other = |other: &DirEntry| group_end(other.cookie) != group_end(entries[at].cookie);
        entries.get(at + 1).map_or_else(|| *end || is_other(&entries[0]), is_other)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::meta::{Attr, FileKind, Name};

    use super::*;
    use crate::clock;

    fn attr(ino: Ino) -> Attr {
        Attr { mode: 0o644, ..Attr::new(ino, FileKind::File) }
    }

    /// Returns a page whose entries are named by their cookies. Each inode number is the cookie plus 100.
    fn page(cookies: std::ops::Range<u64>, end: bool) -> DirPage {
        let entry = |cookie: u64| DirEntry {
            name: Name::from(cookie.to_string()),
            ino: Ino(100 + cookie),
            kind: FileKind::File,
            cookie,
            attr: Some(attr(Ino(100 + cookie))),
        };
        let (stamp, age) = (LeaseStamp::default(), std::time::Duration::ZERO);
        DirPage { parent: Ino(4), entries: cookies.map(entry).collect(), end, told: stamp, age }
    }

    #[derive(Default)]
    struct Reply {
        lines: Vec<(String, u64)>,
        capacity: usize,
        stale: Vec<Ino>,
    }

    impl Sink for Reply {
        fn add(&mut self, line: Line<'_>, next: u64) -> bool {
            let capacity = self.lines.len() < self.capacity;
            if capacity {
                let name = match line {
                    Line::This => ".".to_owned(),
                    Line::Parent(_) => "..".to_owned(),
                    Line::Entry { entry, .. } => String::from_utf8(entry.name.to_vec()).unwrap(),
                };
                self.lines.push((name, next));
            }
            capacity
        }

        fn attr(&self, ino: Ino, listed: Option<CachedAttr>, _asked: Instant) -> Option<CachedAttr> {
            listed.filter(|_| !self.stale.contains(&ino))
        }
    }

    fn names(reply: &Reply) -> Vec<&str> {
        reply.lines.iter().map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn listing_spans_pages_and_small_replies() {
        let (mut listing, now) = (Listing::default(), clock::now());
        assert_eq!(
            listing.fill((&Offsets::default(), 0), true, now, &mut Reply::default()),
            Fill::Fetch { cookie: 0 }
        );
        listing.fetched(0, page(1..5, false), now);
        let mut offset = 0;
        let mut seen = Vec::new();
        loop {
            let mut reply = Reply { capacity: 3, ..Reply::default() };
            match listing.fill((&Offsets::default(), offset), false, now, &mut reply) {
                Fill::Done if reply.lines.is_empty() => break,
                Fill::Done => {}
                Fill::Fetch { cookie: 4 } => {
                    listing.fetched(4, page(5..8, true), now);
                    continue;
                }
                other => panic!("{other:?} at {offset}"),
            }
            offset = reply.lines.last().unwrap().1;
            seen.extend(reply.lines.into_iter().map(|(name, _)| name));
        }
        assert_eq!(seen, [".", "..", "1", "2", "3", "4", "5", "6", "7"]);
    }

    #[test]
    fn empty_directory_lists_dot_and_dotdot() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..1, true), now);
        let mut reply = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(listing.fill((&Offsets::default(), 0), false, now, &mut reply), Fill::Done);
        assert_eq!(names(&reply), [".", ".."]);
        let mut reply = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(listing.fill((&Offsets::default(), 2), false, now, &mut reply), Fill::Done);
        assert!(reply.lines.is_empty());
    }

    #[test]
    fn backward_seek_resumes_at_the_cookie() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..9, true), now);
        for (offset, wanted) in [(2 + 6, vec!["7", "8"]), (2 + 3, vec!["4", "5", "6", "7", "8"])] {
            let mut reply = Reply { capacity: 9, ..Reply::default() };
            assert_eq!(listing.fill((&Offsets::default(), offset), false, now, &mut reply), Fill::Done);
            assert_eq!(names(&reply), wanted);
        }
        listing.fetched(0, page(1..9, false), now);
        let mut reply = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(
            listing.fill((&Offsets::default(), 2 + 77), false, now, &mut reply),
            Fill::Fetch { cookie: 77 }
        );
    }

    #[test]
    fn stale_attributes_are_fetched_individually() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let reply = || Reply { capacity: 9, stale: vec![Ino(102)], ..Reply::default() };
        let mut first = reply();
        assert_eq!(listing.fill((&Offsets::default(), 2), false, now, &mut first), Fill::Done);
        assert_eq!(names(&first), ["1"]);
        assert_eq!(
            listing.fill((&Offsets::default(), 3), false, now, &mut reply()),
            Fill::Verify { ino: Ino(102) }
        );
        let verified = CachedAttr { attr: attr(Ino(102)), told: LeaseStamp::default() };
        listing.verified(Ino(102), Some(verified));
        let mut second = reply();
        assert_eq!(listing.fill((&Offsets::default(), 3), false, now, &mut second), Fill::Done);
        assert_eq!(names(&second), ["2", "3"]);
    }

    #[test]
    fn entry_of_a_removed_inode_is_omitted() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let mut reply = Reply { capacity: 9, stale: vec![Ino(101)], ..Reply::default() };
        assert_eq!(
            listing.fill((&Offsets::default(), 2), false, now, &mut reply),
            Fill::Verify { ino: Ino(101) }
        );
        listing.verified(Ino(101), None);
        assert_eq!(listing.fill((&Offsets::default(), 2), false, now, &mut reply), Fill::Done);
        assert_eq!(names(&reply), ["2", "3"]);
    }

    #[test]
    fn page_fetched_for_this_request_is_shown_however_late() {
        let (mut listing, began) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), began + 2 * FRESH);
        let mut reply = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(listing.fill((&Offsets::default(), 0), false, began, &mut reply), Fill::Done);
        assert_eq!(names(&reply), [".", "..", "1", "2", "3"]);
    }

    #[test]
    fn old_attributes_are_fetched_again() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let late = now + 2 * FRESH;
        let mut reply = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(
            listing.fill((&Offsets::default(), 3), false, late, &mut reply),
            Fill::Fetch { cookie: 1 }
        );
        let mut end = Reply { capacity: 9, ..Reply::default() };
        assert_eq!(listing.fill((&Offsets::default(), 5), false, late, &mut end), Fill::Done);
        assert!(end.lines.is_empty());
    }
}
