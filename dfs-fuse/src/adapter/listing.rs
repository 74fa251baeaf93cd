//! A directory being listed: what was fetched, where the reader is, and which of the attributes fetched
//! along may still be shown.
//!
//! Attributes in a listing are as dangerous as they are cheap: the kernel takes them for the inode's newest,
//! size included. So they are shown only while they are young, and never for an inode that this mount has open or has changed
//! since they were asked for; those are asked for one by one.
//! No I/O here: [`Listing::fill`] says what it lacks.

use std::sync::Mutex;
use std::time::Instant;

use dfs_client::{DirHandle, DirPage, FRESH, Told, ToldAttr};
use dfs_proto::ids::Ino;
use dfs_proto::meta::DirEntry;

/// An open directory.
#[derive(Debug)]
pub(crate) struct OpenDir {
    pub(crate) dir: DirHandle,
    /// Held while a reply is filled.
    pub(crate) listing: Mutex<Listing>,
    /// To list it moves its time of access.
    pub(crate) notes_access: bool,
    /// It has the list that the kernel keeps ([`super::listed`]).
    pub(crate) caches: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    page: Option<Page>,
    /// Asked for by itself, for the next entry only.
    verified: Option<ToldAttr>,
}

#[derive(Debug)]
struct Page {
    /// The cookie that it was fetched from behind.
    from: u64,
    content: DirPage,
    /// When the master was asked for it, or before.
    asked: Instant,
    /// Where the reader went on last.
    next: usize,
}

/// One line of a directory.
#[derive(Debug)]
pub(crate) enum Line<'a> {
    /// `.`
    This,
    /// `..`
    Parent(Ino),
    /// `told` is what was promised of the name. What was promised with the attributes may be older than the directory's last
    /// change.
    Entry { entry: &'a DirEntry, told: Told, attr: &'a ToldAttr },
}

/// A reply being filled.
pub(crate) trait Sink {
    /// Adds a line, from behind which the listing goes on at `next`; false when there is no room for it.
    fn add(&mut self, line: Line<'_>, next: u64) -> bool;
    /// Attributes that were at hand all the time; `listed`, which were asked for at `asked`, if those may be shown.
    fn attr(&self, ino: Ino, listed: Option<ToldAttr>, asked: Instant) -> Option<ToldAttr>;
}

/// What came of filling.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fill {
    /// Send the reply; if nothing was added, the directory ends here.
    Done,
    /// Nothing was added: fetch a page from behind this cookie.
    Fetch { cookie: u64 },
    /// Nothing was added: ask for this inode's attributes.
    Verify { ino: Ino },
}

/// Where the kernel's offset stands: 0 is the start, 1 behind `.`, 2 behind `..`, and then two more than the
/// last entry's cookie.
fn cookie_at(offset: u64) -> u64 {
    offset.saturating_sub(OFFSET_OF_COOKIE_0)
}

const OFFSET_OF_COOKIE_0: u64 = 2;

impl Listing {
    /// A page arrived; the library was called for it at `called`.
    pub(crate) fn fetched(&mut self, from: u64, content: DirPage, called: Instant) {
        let asked = called - content.age;
        self.page = Some(Page { from, content, asked, next: 0 });
    }

    /// Attributes arrived; `None`: the inode is gone, and its entry with it.
    pub(crate) fn verified(&mut self, ino: Ino, attr: Option<ToldAttr>) {
        self.verified = attr;
        if attr.is_none()
            && let Some(page) = &mut self.page
        {
            page.content.entries.retain(|entry| entry.ino != ino);
        }
    }

    /// Adds lines from `offset` on. `restart`: the reader is at the start and wants what is there now. `began`: when the kernel
    /// asked for them. What was asked for since then is shown however long it took.
    pub(crate) fn fill(&mut self, offset: u64, restart: bool, began: Instant, sink: &mut impl Sink) -> Fill {
        let cookie = cookie_at(offset);
        let verified = self.verified.take();
        let Some(page) = self.page.as_mut().filter(|_| !restart) else { return Fill::Fetch { cookie } };
        let Some(start) = page.index_after(cookie) else { return Fill::Fetch { cookie } };
        // That nothing follows needs no attributes.
        let holds = if start == page.content.entries.len() {
            page.content.end
        } else {
            began.duration_since(page.asked) <= FRESH
        };
        if !holds {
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
        let (told, asked) = (page.content.told, page.asked);
        for entry in &page.content.entries[start..] {
            let listed = || sink.attr(entry.ino, entry.attr.map(|attr| ToldAttr { attr, told }), asked);
            let Some(attr) = verified.filter(|attr| attr.ino == entry.ino).or_else(listed) else {
                return if added { Fill::Done } else { Fill::Verify { ino: entry.ino } };
            };
            let line = Line::Entry { entry, told, attr: &attr };
            if !sink.add(line, entry.cookie.saturating_add(OFFSET_OF_COOKIE_0)) {
                return Fill::Done;
            }
            page.next += 1;
            added = true;
        }
        Fill::Done
    }
}

impl Page {
    /// Which entry follows the cookie; the length when it is the last one's. Moves the reader there.
    fn index_after(&mut self, cookie: u64) -> Option<usize> {
        let entries = &self.content.entries;
        let is_before = |at: usize| match at.checked_sub(1) {
            None => self.from == cookie,
            Some(before) => entries.get(before).is_some_and(|entry| entry.cookie == cookie),
        };
        let found = if is_before(self.next) {
            Some(self.next)
        } else {
            // Someone sought back.
            (0..=entries.len()).find(|at| is_before(*at))
        };
        self.next = found?;
        found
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

    /// Entries named by their cookies, with inodes 100 above.
    fn page(cookies: std::ops::Range<u64>, end: bool) -> DirPage {
        let entry = |cookie: u64| DirEntry {
            name: Name::from(cookie.to_string()),
            ino: Ino(100 + cookie),
            kind: FileKind::File,
            cookie,
            attr: Some(attr(Ino(100 + cookie))),
        };
        let (told, age) = (Told::default(), std::time::Duration::ZERO);
        DirPage { parent: Ino(4), entries: cookies.map(entry).collect(), end, told, age }
    }

    #[derive(Default)]
    struct Reply {
        lines: Vec<(String, u64)>,
        room: usize,
        unsure: Vec<Ino>,
    }

    impl Sink for Reply {
        fn add(&mut self, line: Line<'_>, next: u64) -> bool {
            let room = self.lines.len() < self.room;
            if room {
                let name = match line {
                    Line::This => ".".to_owned(),
                    Line::Parent(_) => "..".to_owned(),
                    Line::Entry { entry, .. } => String::from_utf8(entry.name.to_vec()).unwrap(),
                };
                self.lines.push((name, next));
            }
            room
        }

        fn attr(&self, ino: Ino, listed: Option<ToldAttr>, _asked: Instant) -> Option<ToldAttr> {
            listed.filter(|_| !self.unsure.contains(&ino))
        }
    }

    fn names(reply: &Reply) -> Vec<&str> {
        reply.lines.iter().map(|(name, _)| name.as_str()).collect()
    }

    #[test]
    fn a_directory_in_pages_and_small_replies() {
        let (mut listing, now) = (Listing::default(), clock::now());
        assert_eq!(listing.fill(0, true, now, &mut Reply::default()), Fill::Fetch { cookie: 0 });
        listing.fetched(0, page(1..5, false), now);
        let mut offset = 0;
        let mut seen = Vec::new();
        loop {
            let mut reply = Reply { room: 3, ..Reply::default() };
            match listing.fill(offset, false, now, &mut reply) {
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
    fn an_empty_directory_has_its_two_names() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..1, true), now);
        let mut reply = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(0, false, now, &mut reply), Fill::Done);
        assert_eq!(names(&reply), [".", ".."]);
        let mut reply = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(2, false, now, &mut reply), Fill::Done);
        assert!(reply.lines.is_empty());
    }

    #[test]
    fn seeking_back_finds_its_place() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..9, true), now);
        for (offset, wanted) in [(2 + 6, vec!["7", "8"]), (2 + 3, vec!["4", "5", "6", "7", "8"])] {
            let mut reply = Reply { room: 9, ..Reply::default() };
            assert_eq!(listing.fill(offset, false, now, &mut reply), Fill::Done);
            assert_eq!(names(&reply), wanted);
        }
        let mut reply = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(2 + 77, false, now, &mut reply), Fill::Fetch { cookie: 77 });
    }

    #[test]
    fn attributes_that_are_not_sure_are_asked_for() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let reply = || Reply { room: 9, unsure: vec![Ino(102)], ..Reply::default() };
        let mut first = reply();
        assert_eq!(listing.fill(2, false, now, &mut first), Fill::Done);
        assert_eq!(names(&first), ["1"]);
        assert_eq!(listing.fill(3, false, now, &mut reply()), Fill::Verify { ino: Ino(102) });
        let verified = ToldAttr { attr: attr(Ino(102)), told: Told::default() };
        listing.verified(Ino(102), Some(verified));
        let mut second = reply();
        assert_eq!(listing.fill(3, false, now, &mut second), Fill::Done);
        assert_eq!(names(&second), ["2", "3"]);
    }

    #[test]
    fn an_entry_whose_inode_is_gone_is_left_out() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let mut reply = Reply { room: 9, unsure: vec![Ino(101)], ..Reply::default() };
        assert_eq!(listing.fill(2, false, now, &mut reply), Fill::Verify { ino: Ino(101) });
        listing.verified(Ino(101), None);
        assert_eq!(listing.fill(2, false, now, &mut reply), Fill::Done);
        assert_eq!(names(&reply), ["2", "3"]);
    }

    #[test]
    fn what_the_master_took_long_for_is_shown() {
        let (mut listing, began) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), began + 2 * FRESH);
        let mut reply = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(0, false, began, &mut reply), Fill::Done);
        assert_eq!(names(&reply), [".", "..", "1", "2", "3"]);
    }

    #[test]
    fn old_attributes_are_fetched_again() {
        let (mut listing, now) = (Listing::default(), clock::now());
        listing.fetched(0, page(1..4, true), now);
        let late = now + 2 * FRESH;
        let mut reply = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(3, false, late, &mut reply), Fill::Fetch { cookie: 1 });
        let mut end = Reply { room: 9, ..Reply::default() };
        assert_eq!(listing.fill(5, false, late, &mut end), Fill::Done);
        assert!(end.lines.is_empty());
    }
}
