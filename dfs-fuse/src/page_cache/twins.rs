//! Keeps a copy, the *twin*, of each page that a mapping can change while other writes bypass it.
//!
//! The kernel writes back whole pages, which would undo those writes. A twin has the contents that the kernel was given, and follows the
//! kernel's own changes to the page. It therefore differs from a written-back page only by the stores.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use dfs_proto::ids::Ino;
use parking_lot::Mutex;
use rustix::param::page_size;
use serde::{Deserialize, Serialize};

#[derive(Debug)]
pub(crate) struct Twins {
    /// Above this size of all twins, the file with the most loses its pages.
    bytes_max: usize,
    /// The number of twins, which spares most requests the lock.
    count: AtomicUsize,
    /// No other lock is taken under it.
    files: Mutex<SavedTwins>,
}

/// The twins of each file, by the page's offset.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedTwins(HashMap<Ino, Pages>);

type Pages = BTreeMap<u64, Twin>;

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Twin {
    bytes: Vec<u8>,
    /// The request that has filled the page.
    request: u64,
    /// Spans the writes since the last writeback. The kernel changes a page before it sends the write, so that writeback may have had them.
    #[serde(skip)]
    written: Option<Range<usize>>,
}

/// Consecutive pages of a writeback that all have a twin, or all lack one.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Stretch {
    /// The position in the request's data.
    pub(crate) range: Range<usize>,
    /// The contents before the stores.
    pub(crate) base: Option<Vec<u8>>,
}

/// Splits `len` bytes at `offset`. Returns each page's offset, the bytes in that page, and their position among all.
fn pages_of(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>, Range<usize>)> {
    let size = page_size();
    let skipped = usize::try_from(offset % size as u64).unwrap_or(0);
    (0..skipped + len).step_by(size).map(move |start| {
        let (from, to) = (start.max(skipped), (start + size).min(skipped + len));
        (offset - skipped as u64 + start as u64, from - start..to - start, from - skipped..to - skipped)
    })
}

impl Twins {
    pub(super) fn new(bytes_max: usize) -> Twins {
        Twins { bytes_max, count: AtomicUsize::new(0), files: Mutex::default() }
    }

    pub(super) fn files(&self) -> Vec<Ino> {
        self.files.lock().0.keys().copied().collect()
    }

    /// Changes a file's twins. Does nothing if no file has any, unless the change `adds` some.
    fn update<T>(&self, ino: Ino, adds: bool, change: impl FnOnce(&mut Pages) -> T) -> Option<T> {
        if !adds && self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let mut files = self.files.lock();
        let pages = if adds { files.0.entry(ino).or_default() } else { files.0.get_mut(&ino)? };
        let (before, result) = (pages.len(), change(pages));
        self.count.store(self.count.load(Ordering::Relaxed) + pages.len() - before, Ordering::Release);
        if pages.is_empty() {
            files.0.remove(&ino);
        }
        Some(result)
    }

    /// Records a read into the pages of `len` bytes. The kernel adds zeros after `data`. Unless they are `kept`, they have no twins afterwards.
    pub(super) fn fill(&self, ino: Ino, request: u64, (offset, len): (u64, usize), data: &[u8], kept: bool) {
        self.update(ino, kept, |pages| {
            for (page, _, part) in pages_of(offset, len) {
                if kept {
                    let mut bytes = data[part.start.min(data.len())..part.end.min(data.len())].to_vec();
                    bytes.resize(page_size(), 0);
                    pages.insert(page, Twin { bytes, request, written: None });
                } else {
                    pages.remove(&page);
                }
            }
        });
    }

    /// Records a write through the pages. One that covers a page puts it into the cache without a read.
    pub(super) fn write(&self, ino: Ino, request: u64, offset: u64, data: &[u8], kept: bool) {
        self.update(ino, kept, |pages| {
            for (page, within, part) in pages_of(offset, data.len()) {
                match pages.get_mut(&page) {
                    // The page was dropped with this write in it, and has been read again.
                    Some(twin) if twin.request > request => {}
                    _ if kept && within.len() == page_size() => {
                        _ = pages
                            .insert(page, Twin { bytes: data[part].to_vec(), request, written: Some(within) })
                    }
                    Some(twin) => {
                        twin.bytes[within.clone()].copy_from_slice(&data[part]);
                        let old = twin.written.take().unwrap_or(within.clone());
                        twin.written = Some(old.start.min(within.start)..old.end.max(within.end));
                    }
                    None => {}
                }
            }
        });
    }

    /// Records a punched hole. The kernel zeroes the parts of pages at its ends, and drops the pages between.
    pub(crate) fn punch(&self, ino: Ino, hole: Range<u64>) {
        let size = page_size() as u64;
        self.update(ino, false, |pages| {
            for (page, twin) in pages.range_mut(hole.start / size * size..hole.end) {
                let index = |at: u64| usize::try_from(at.saturating_sub(*page).min(size)).unwrap_or(0);
                twin.bytes[index(hole.start)..index(hole.end)].fill(0);
            }
        });
    }

    /// Records a writeback, and returns its stretches. Returns `None` if the file has no twins.
    pub(super) fn write_back(&self, ino: Ino, offset: u64, data: &[u8]) -> Option<Vec<Stretch>> {
        self.update(ino, false, |pages| {
            let mut stretches: Vec<Stretch> = Vec::new();
            for (page, within, range) in pages_of(offset, data.len()) {
                let base = pages.get_mut(&page).map(|twin| {
                    let mut base = data[range.clone()].to_vec();
                    twin.bytes[within].swap_with_slice(&mut base);
                    twin.written = None;
                    base
                });
                match stretches.last_mut().filter(|last| last.base.is_some() == base.is_some()) {
                    Some(last) => {
                        last.range.end = range.end;
                        last.base.iter_mut().zip(base).for_each(|(all, more)| all.extend(more));
                    }
                    None => stretches.push(Stretch { range, base }),
                }
            }
            stretches
        })
    }

    /// Returns whether a write through the pages may have changed this byte just before its page's last writeback.
    pub(crate) fn is_written(&self, ino: Ino, offset: u64) -> bool {
        let is_in = |pages: &mut Pages| {
            let (page, within, _) = pages_of(offset, 1).next()?;
            Some(pages.get(&page)?.written.as_ref()?.contains(&within.start))
        };
        self.update(ino, false, is_in).flatten().unwrap_or(false)
    }

    /// Records that the kernel has dropped the pages that were filled up to this request.
    pub(super) fn dropped(&self, ino: Ino, request: u64) {
        self.update(ino, false, |pages| pages.retain(|_, twin| twin.request > request));
    }

    /// Returns the file whose pages must be dropped, if the twins are too many.
    pub(super) fn excess(&self) -> Option<Ino> {
        let largest = || self.files.lock().0.iter().max_by_key(|(_, pages)| pages.len()).map(|(ino, _)| *ino);
        (self.count.load(Ordering::Relaxed) * page_size() > self.bytes_max).then(largest)?
    }

    pub(crate) fn save(&self) -> SavedTwins {
        self.files.lock().clone()
    }

    pub(crate) fn restore(&self, saved: SavedTwins) {
        saved.0.into_iter().for_each(|(ino, twins)| _ = self.update(ino, true, |pages| *pages = twins));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: Ino = Ino(7);
    const BYTES_MAX: usize = 1 << 20;

    #[test]
    fn write_is_remembered_until_the_next_writeback() {
        let twins = Twins::new(BYTES_MAX);
        twins.fill(INO, 1, (0, page_size()), b"....", true);
        twins.write_back(INO, 0, b".x..");
        twins.write(INO, 2, 1, b"x", true);
        assert_eq!([0, 1, 2].map(|at| twins.is_written(INO, at)), [false, true, false]);
        twins.write_back(INO, 0, b".x..");
        assert!(!twins.is_written(INO, 1));
    }

    #[test]
    fn twin_follows_writes_holes_and_writebacks() {
        let (twins, page) = (Twins::new(BYTES_MAX), page_size());
        twins.fill(INO, 4, (0, 2 * page), b"abcdef", true);
        twins.write(INO, 2, 0, b"overtaken", true);
        twins.write(INO, 6, page as u64 - 1, b"xy", true);
        twins.punch(INO, 1..3);
        let mut base = vec![0; 2 * page];
        base[..6].copy_from_slice(b"a\0\0def");
        base[page - 1..=page].copy_from_slice(b"xy");
        let stretches = twins.write_back(INO, 0, &vec![1; 2 * page + 5]).unwrap();
        let bare = Stretch { range: 2 * page..2 * page + 5, base: None };
        assert_eq!(stretches, [Stretch { range: 0..2 * page, base: Some(base) }, bare]);
        assert_eq!(twins.write_back(INO, 0, b"22").unwrap()[0].base, Some(vec![1, 1]));
    }

    #[test]
    fn twins_end_with_their_pages_and_are_bounded() {
        let (twins, page) = (Twins::new(BYTES_MAX), page_size());
        twins.fill(INO, 2, (0, BYTES_MAX - page), b"", true);
        twins.write(Ino(8), 4, 0, &vec![1; page], true);
        assert_eq!(twins.excess(), None);
        twins.fill(INO, 6, (BYTES_MAX as u64, page), b"", true);
        assert_eq!(twins.excess(), Some(INO));
        twins.dropped(INO, 5);
        twins.fill(Ino(8), 8, (0, page), b"", false);
        assert_eq!((twins.count.load(Ordering::Relaxed), twins.write_back(Ino(8), 0, b"x")), (1, None));
    }
}
