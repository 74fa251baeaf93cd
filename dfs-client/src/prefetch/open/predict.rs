//! Predicts which files an application opens next.
//!
//! Applications open the files of a listing in one of three orders: as listed (grep -r), by inode number (cp, tar), or
//! by name (a shell's `*`, rsync). Two consecutive opens reveal the order, which is assumed for the next directory too.

use std::collections::VecDeque;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{DirEntry, FileKind, Name};

/// The most remembered listings. A depth-first walk returns to the directories that it left.
const LISTINGS_MAX: usize = 16;
/// The most files per listing.
const FILES_MAX: usize = 8 << 10;
/// The most files that an application may skip without breaking the order.
const SKIPPED_MAX: usize = 3;
/// The most files that are predicted ahead of the current one.
const AHEAD_MAX: usize = 16;
/// The limit for a fast application. Larger batches cost less per file.
const AHEAD_FAST: usize = 64;
/// An application is fast if it opens this many files between two calls of [`Reader::aged`]. It then reaches the
/// predicted files before they expire.
const FAST: usize = 2 * AHEAD_FAST;
/// After this many opens in order, the next directory is expected to be read too.
const SURE: usize = 4;
/// The most nested directories that an application may list before it opens a file. After more, it is assumed to have
/// stopped reading.
const UNPROVEN_MAX: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Order {
    #[default]
    Listed,
    Number,
    Name,
}

const ORDERS: [Order; 3] = [Order::Listed, Order::Number, Order::Name];

/// The regular files of a directory.
#[derive(Debug, Default)]
struct Listing {
    dir: Ino,
    files: Vec<(Ino, Name)>,
    /// Built on the first open, because most directories are only listed.
    sorted: Option<Sorted>,
    /// The position of the last opened file in each order.
    last: Option<[usize; 3]>,
    /// The order and the position up to which files were predicted.
    predicted: (Order, usize),
}

/// Indices into [`Listing::files`].
#[derive(Debug)]
struct Sorted {
    by_number: Vec<usize>,
    by_name: Vec<usize>,
    /// Each file's position in name order.
    name_ranks: Vec<usize>,
}

impl Listing {
    /// Returns the files in listed order, and their other orders.
    fn sorted(&mut self) -> (&[(Ino, Name)], &Sorted) {
        let files = &self.files;
        let sorted = self.sorted.get_or_insert_with(|| {
            let mut by_number: Vec<usize> = (0..files.len()).collect();
            let mut by_name = by_number.clone();
            let mut name_ranks = by_number.clone();
            by_number.sort_by_key(|at| files[*at].0);
            by_name.sort_by(|a, b| files[*a].1.cmp(&files[*b].1));
            by_name.iter().enumerate().for_each(|(rank, at)| name_ranks[*at] = rank);
            Sorted { by_number, by_name, name_ranks }
        });
        (files, sorted)
    }

    /// Returns the file's position in each order.
    fn places(&mut self, ino: Ino) -> Option<[usize; 3]> {
        let (files, sorted) = self.sorted();
        let number = sorted.by_number.binary_search_by_key(&ino, |at| files[*at].0).ok()?;
        let listed = sorted.by_number[number];
        Some([listed, number, sorted.name_ranks[listed]])
    }

    /// Returns whether an application that reads in this order has files left here.
    fn has_more(&self, order: Order) -> bool {
        self.last.map_or(0, |last| last[order as usize] + 1) < self.files.len()
    }

    /// Returns the position up to which files were predicted in this order.
    fn predicted_to(&self, order: Order) -> usize {
        if self.predicted.0 == order { self.predicted.1 } else { 0 }
    }

    /// Predicts the files at positions `from..to` that were not predicted yet.
    fn predict(&mut self, order: Order, from: usize, to: usize) -> Vec<Ino> {
        let (from, to) = (from.max(self.predicted_to(order)), to.min(self.files.len()));
        if from >= to {
            return Vec::new();
        }
        self.predicted = (order, to);
        let (files, sorted) = self.sorted();
        let listed = |place: usize| match order {
            Order::Listed => place,
            Order::Number => sorted.by_number[place],
            Order::Name => sorted.by_name[place],
        };
        (from..to).map(|place| files[listed(place)].0).collect()
    }
}

/// The recent listings and the order in which their files are opened.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    /// The most recent listing is last.
    listings: VecDeque<Listing>,
    order: Order,
    /// The number of consecutive opens in this order.
    run: usize,
    /// Listings since the last open whose files were predicted without any confirmation.
    unproven: usize,
    /// The run's opens since the last call of [`Reader::aged`], and in the interval before it.
    pace: [usize; 2],
}

impl Reader {
    /// Records a page of a listing. Returns the files to open now.
    pub(crate) fn listed(&mut self, dir: Ino, starts: bool, entries: &[DirEntry], ends: bool) -> Vec<Ino> {
        let known = self.listings.iter().position(|listing| listing.dir == dir);
        let known = known.and_then(|at| self.listings.remove(at)).filter(|_| !starts);
        let mut listing = known.unwrap_or_else(|| Listing { dir, ..Listing::default() });
        let capacity = FILES_MAX - listing.files.len();
        let files = entries.iter().filter(|entry| entry.kind == FileKind::File).take(capacity);
        listing.files.extend(files.map(|entry| (entry.ino, entry.name.clone())));
        listing.sorted = None;
        if self.unproven >= UNPROVEN_MAX {
            self.note_misprediction();
        }
        let sure = ends && self.run >= SURE;
        let next = if sure { listing.predict(self.order, 0, self.ahead() / 2) } else { Vec::new() };
        self.unproven += usize::from(!next.is_empty());
        if self.listings.len() >= LISTINGS_MAX {
            let done = self.listings.iter().position(|listing| !listing.has_more(self.order));
            self.listings.remove(done.unwrap_or(0));
        }
        self.listings.push_back(listing);
        next
    }

    /// Records an open for reading. Returns the files predicted to follow, each only once.
    pub(crate) fn opened(&mut self, ino: Ino) -> Vec<Ino> {
        let mut listings = self.listings.iter_mut().enumerate().rev();
        let found = listings.find_map(|(at, listing)| Some((at, listing.places(ino)?)));
        let Some((at, places)) = found else { return Vec::new() };
        self.unproven = 0;
        let last = self.listings[at].last.replace(places);
        // The number of skipped files, assuming this order.
        let left_out = |order: Order| match last {
            Some(last) => places[order as usize].checked_sub(last[order as usize] + 1),
            None => (order == self.order && self.run >= SURE).then_some(places[order as usize]),
        };
        let orders = [self.order].into_iter().chain(ORDERS);
        let possible =
            orders.filter_map(|order| Some((left_out(order).filter(|left| *left <= SKIPPED_MAX)?, order)));
        let Some((_, order)) = possible.min_by_key(|(left, _)| *left) else {
            self.note_misprediction();
            return Vec::new();
        };
        if order != self.order {
            self.note_misprediction();
        }
        self.order = order;
        self.run += 1;
        self.pace[0] += 1;
        let (next, ahead) = (places[order as usize] + 1, self.ahead());
        let listing = &mut self.listings[at];
        // Predict in batches, so that the requests are sent together.
        let enough = listing.predicted_to(order) >= next + ahead.div_ceil(2);
        if enough { Vec::new() } else { listing.predict(order, next, next + ahead) }
    }

    /// Resets the run after a misprediction.
    pub(crate) fn note_misprediction(&mut self) {
        (self.run, self.unproven, self.pace) = (0, 0, [0; 2]);
    }

    /// Advances time by half the lifetime of a prefetched file. `expired` files have expired unused.
    pub(crate) fn aged(&mut self, expired: usize) {
        self.pace = [0, self.pace[0]];
        if expired == 0 {
            return;
        }
        if self.is_fast() && expired <= self.pace[1] / 2 {
            // The application is deep in a subtree and will return.
            self.listings.iter_mut().for_each(|listing| listing.predicted.1 = 0);
        } else {
            self.note_misprediction();
        }
    }

    /// Resets the pace when no prefetched file is left, because [`Reader::aged`] is not called until there is one.
    pub(crate) fn note_idle(&mut self) {
        self.pace = [0; 2];
    }

    /// Returns whether it pays to open files in directories that the application has not reached.
    pub(crate) fn is_fast(&self) -> bool {
        self.pace.iter().any(|files| *files >= FAST)
    }

    fn ahead(&self) -> usize {
        if self.is_fast() { AHEAD_FAST } else { (4 * self.run).min(AHEAD_MAX) }
    }

    /// Returns the entries of one kind, in the order in which the application is expected to visit them.
    pub(crate) fn in_order(&self, entries: &[DirEntry], kind: FileKind) -> Vec<Ino> {
        let mut entries: Vec<&DirEntry> = entries.iter().filter(|entry| entry.kind == kind).collect();
        match self.order {
            Order::Number if self.run >= SURE => entries.sort_by_key(|entry| entry.ino),
            // Many tools sort files but visit directories in listed order.
            Order::Name if self.run >= SURE && kind == FileKind::File => {
                entries.sort_by(|a, b| a.name.cmp(&b.name))
            }
            Order::Listed | Order::Number | Order::Name => {}
        }
        entries.into_iter().map(|entry| entry.ino).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: Ino = Ino(1);

    /// Builds a listing in this order. The names sort in reverse order of the inode numbers.
    fn entries(inos: &[u64]) -> Vec<DirEntry> {
        let entry = |ino: &u64| DirEntry {
            name: Name::from(format!("{:04}", 5000 - ino)),
            ino: Ino(*ino),
            kind: if ino.is_multiple_of(10) { FileKind::Dir } else { FileKind::File },
            cookie: *ino,
            attr: None,
        };
        inos.iter().map(entry).collect()
    }

    fn inos(found: &[Ino]) -> Vec<u64> {
        found.iter().map(|ino| ino.0).collect()
    }

    #[test]
    fn two_consecutive_opens_reveal_the_order() {
        let listed = [7, 20, 3, 9, 1, 8, 5, 2, 6, 4];
        let orders: [&[u64]; 3] =
            [&[7, 3, 9, 1, 8, 5, 2, 6, 4], &[1, 2, 3, 4, 5, 6, 7, 8, 9], &[9, 8, 7, 6, 5, 4, 3, 2, 1]];
        for order in orders {
            let mut reader = Reader::default();
            assert_eq!(reader.listed(DIR, true, &entries(&listed), true), []);
            assert_eq!(reader.opened(Ino(order[0])), [], "{order:?}");
            assert_eq!(inos(&reader.opened(Ino(order[1]))), order[2..6]);
            let rest: Vec<Ino> = order[2..].iter().flat_map(|ino| reader.opened(Ino(*ino))).collect();
            assert_eq!(inos(&rest), order[6..], "each once");
        }
    }

    #[test]
    fn order_carries_over_to_the_next_directory() {
        let mut reader = Reader::default();
        reader.listed(DIR, true, &entries(&[1, 2, 3, 4, 5, 6]), true);
        for ino in 1..7 {
            reader.opened(Ino(ino));
        }
        assert_eq!(inos(&reader.listed(Ino(2), true, &entries(&[11, 12, 13]), true)), [11, 12, 13]);
        assert_eq!(reader.opened(Ino(11)), []);
        // Prediction stops once the application only lists.
        for dir in 3..6 {
            assert_eq!(reader.listed(Ino(dir), true, &entries(&[31, 32]), true).len(), 2);
        }
        assert_eq!(reader.listed(Ino(6), true, &entries(&[21, 22, 23]), true), []);
        assert_eq!(reader.opened(Ino(21)), []);
        assert_eq!(inos(&reader.opened(Ino(22))), [23]);
    }

    #[test]
    fn random_opens_predict_nothing() {
        let mut reader = Reader::default();
        let all: Vec<u64> = (1..2000).collect();
        reader.listed(DIR, true, &entries(&all[..1000]), false);
        reader.listed(DIR, false, &entries(&all[1000..]), true);
        for ino in [5, 901, 333, 1777, 1201, 7, 999] {
            assert_eq!(reader.opened(Ino(ino)), [], "{ino}");
        }
        assert_eq!(reader.opened(Ino(4711)), [], "never listed");
        assert_eq!(inos(&reader.opened(Ino(1001))), [1002, 1003, 1004, 1005], "across the page boundary");
    }

    #[test]
    fn fast_reader_gets_more_and_expired_files_are_predicted_again() {
        let mut reader = Reader::default();
        let all: Vec<u64> = (1..1000).filter(|ino| ino % 10 != 0).collect();
        reader.listed(DIR, true, &entries(&all), true);
        let predicted: usize = all[..200].iter().map(|ino| reader.opened(Ino(*ino)).len()).sum();
        assert!(predicted >= 198 + AHEAD_FAST / 2, "{predicted}");
        reader.aged(AHEAD_FAST);
        assert_eq!(inos(&reader.opened(Ino(all[200]))), all[201..201 + AHEAD_FAST]);
        all[201..400].iter().for_each(|ino| drop(reader.opened(Ino(*ino))));
        reader.aged(2 * AHEAD_FAST);
        assert!(!reader.is_fast(), "most predicted files expired unused");
    }

    #[test]
    fn unfinished_listing_outlives_finished_ones() {
        let mut reader = Reader::default();
        reader.listed(DIR, true, &entries(&[1, 2, 3]), true);
        reader.opened(Ino(1));
        for dir in 2..100 {
            reader.listed(Ino(dir), true, &entries(&[dir * 10 + 1]), true);
            reader.opened(Ino(dir * 10 + 1));
        }
        assert_eq!(inos(&reader.opened(Ino(2))), [3]);
    }

    #[test]
    fn directories_are_expected_in_the_order_of_the_files() {
        let (mut reader, listed) = (Reader::default(), entries(&[30, 6, 2, 10, 4, 1, 3, 5, 20]));
        reader.listed(DIR, true, &listed, true);
        assert_eq!(inos(&reader.in_order(&listed, FileKind::Dir)), [30, 10, 20]);
        (1..7).for_each(|ino| drop(reader.opened(Ino(ino))));
        assert_eq!(inos(&reader.in_order(&listed, FileKind::Dir)), [10, 20, 30]);
    }

    #[test]
    fn listing_count_is_bounded() {
        let mut reader = Reader::default();
        for dir in 1..100 {
            reader.listed(Ino(dir), true, &entries(&[dir * 10 + 1]), true);
        }
        assert_eq!(reader.listings.len(), LISTINGS_MAX);
        assert_eq!(reader.listings.back().unwrap().files.len(), 1);
    }
}
