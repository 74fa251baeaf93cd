//! An ordered map from chunk ids to short lists of numbers, compressed for memory.
//!
//! Neighbouring chunks are alike, so a page stores each entry as its differences from one reference entry:
//!
//! | Field | Encoding |
//! |---|---|
//! | Length of the rest | varint |
//! | Chunk id | varint of the difference from the page's reference |
//! | Number of words | varint |
//! | Each group of 8 words | A mask of the words that differ from the reference, then a varint of each difference |
//! | Digest | 16 bytes, or none |

use std::collections::BTreeMap;
use std::ops::Range;

use dfs_proto::ids::ChunkId;

/// Most entries of a page. A lookup skips through its page, and a page costs about 300 bytes.
const PAGE_ENTRIES: usize = 96;
/// A page with fewer entries joins its predecessor, if that has room.
const PAGE_ENTRIES_MIN: usize = PAGE_ENTRIES / 4;
/// A page's buffer grows by this much, because doubling would waste a quarter of the memory.
const GROW_BYTES: usize = 128;

/// The value of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Record {
    pub(super) words: Vec<u64>,
    pub(super) digest: Option<u128>,
}

#[derive(Debug, Default)]
pub(super) struct Pages {
    /// Each page holds the chunks from its key up to the next page's key.
    pages: BTreeMap<ChunkId, Page>,
}

#[derive(Debug)]
struct Page {
    reference_id: ChunkId,
    reference: Box<[u64]>,
    /// No entry has a higher id.
    highest: ChunkId,
    entries: usize,
    bytes: Vec<u8>,
}

/// The position of an entry in its page.
struct Slot {
    chunk: ChunkId,
    whole: Range<usize>,
    /// Where the number of words is.
    body: usize,
}

impl Pages {
    pub(super) fn get(&self, chunk: ChunkId) -> Option<Record> {
        let (_, page) = self.pages.range(..=chunk).next_back()?;
        page.seek(chunk).filter(|slot| slot.chunk == chunk).map(|slot| page.decode(&slot))
    }

    /// Adds an entry, and returns the one that it replaces.
    pub(super) fn insert(&mut self, chunk: ChunkId, record: &Record) -> Option<Record> {
        let is_last_page = self.pages.last_key_value().is_some_and(|(key, _)| *key <= chunk);
        let Some((&key, page)) = self.pages.range_mut(..=chunk).next_back() else {
            self.pages.insert(ChunkId(0), Page::of(&[(chunk, record.clone())]));
            return None;
        };
        if is_last_page && chunk > page.highest && page.entries >= PAGE_ENTRIES {
            // Ids mostly ascend, and a split would leave every page half full.
            page.bytes.shrink_to_fit();
            self.pages.insert(chunk, Page::of(&[(chunk, record.clone())]));
            return None;
        }
        let old = page.put(chunk, record);
        if page.entries > PAGE_ENTRIES {
            let all = page.records();
            let (low, high) = all.split_at(all.len() / 2);
            self.pages.insert(key, Page::of(low));
            self.pages.insert(high[0].0, Page::of(high));
        }
        old
    }

    pub(super) fn remove(&mut self, chunk: ChunkId) -> Option<Record> {
        let mut pages = self.pages.range_mut(..=chunk);
        let (&key, page) = pages.next_back()?;
        let slot = page.seek(chunk).filter(|slot| slot.chunk == chunk)?;
        let old = page.decode(&slot);
        page.bytes.drain(slot.whole);
        page.entries -= 1;
        if page.bytes.capacity() > page.bytes.len() + 2 * GROW_BYTES {
            page.bytes.shrink_to_fit();
        }
        let has_capacity = |before: &&mut Page| before.entries + page.entries <= PAGE_ENTRIES;
        let before = pages.next_back().map(|(_, before)| before).filter(has_capacity);
        if let Some(before) = before.filter(|_| page.entries < PAGE_ENTRIES_MIN) {
            for (chunk, record) in page.records() {
                before.put(chunk, &record);
            }
            page.entries = 0;
        }
        if page.entries == 0 {
            self.pages.remove(&key);
        }
        Some(old)
    }

    /// Returns the entries from `first` on, by ascending id.
    pub(super) fn ascending(&self, first: ChunkId) -> impl Iterator<Item = (ChunkId, Record)> {
        let key = self.pages.range(..=first).next_back().map_or(first, |(key, _)| *key);
        self.pages.range(key..).flat_map(move |(_, page)| {
            page.slots().filter(move |slot| slot.chunk >= first).map(|slot| (slot.chunk, page.decode(&slot)))
        })
    }

    /// Returns the entries up to `last`, by descending id.
    pub(super) fn descending(&self, last: ChunkId) -> impl Iterator<Item = (ChunkId, Record)> {
        self.pages.range(..=last).rev().flat_map(move |(_, page)| {
            let slots: Vec<Slot> = page.slots().take_while(|slot| slot.chunk <= last).collect();
            slots.into_iter().rev().map(|slot| (slot.chunk, page.decode(&slot)))
        })
    }

    /// Returns the allocated bytes, counting the map's nodes as half full.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        let of = |page: &Page| 2 * (8 + size_of::<Page>()) + 8 * page.reference.len() + page.bytes.capacity();
        self.pages.values().map(of).sum()
    }
}

impl Page {
    /// Builds a page whose reference is the first of the entries.
    fn of(entries: &[(ChunkId, Record)]) -> Page {
        let (reference_id, first) = &entries[0];
        let mut page = Page {
            reference_id: *reference_id,
            reference: first.words.as_slice().into(),
            highest: ChunkId(0),
            entries: 0,
            bytes: Vec::new(),
        };
        for (chunk, record) in entries {
            page.put(*chunk, record);
        }
        page
    }

    fn slots(&self) -> impl Iterator<Item = Slot> {
        let mut next = 0;
        std::iter::from_fn(move || {
            let (start, mut at) = (next, next);
            if start == self.bytes.len() {
                return None;
            }
            let len = take_len(&self.bytes, &mut at);
            next = at + len;
            let chunk = ChunkId(apply(self.reference_id.0, take_varint(&self.bytes, &mut at)));
            Some(Slot { chunk, whole: start..next, body: at })
        })
    }

    /// Finds the first entry whose id is at least `chunk`.
    fn seek(&self, chunk: ChunkId) -> Option<Slot> {
        if chunk > self.highest { None } else { self.slots().find(|slot| slot.chunk >= chunk) }
    }

    fn records(&self) -> Vec<(ChunkId, Record)> {
        self.slots().map(|slot| (slot.chunk, self.decode(&slot))).collect()
    }

    fn put(&mut self, chunk: ChunkId, record: &Record) -> Option<Record> {
        let (position, old) = match self.seek(chunk) {
            Some(slot) if slot.chunk == chunk => (slot.whole.clone(), Some(self.decode(&slot))),
            Some(slot) => (slot.whole.start..slot.whole.start, None),
            None => (self.bytes.len()..self.bytes.len(), None),
        };
        let entry = self.encode(chunk, record);
        let growth = entry.len().saturating_sub(position.len());
        if self.bytes.len() + growth > self.bytes.capacity() {
            self.bytes.reserve_exact(growth.max(GROW_BYTES));
        }
        self.bytes.splice(position, entry);
        self.entries += usize::from(old.is_none());
        self.highest = self.highest.max(chunk);
        old
    }

    fn reference_word(&self, index: usize) -> u64 {
        self.reference.get(index).copied().unwrap_or(0)
    }

    fn encode(&self, chunk: ChunkId, record: &Record) -> Vec<u8> {
        let mut body = Vec::with_capacity(GROW_BYTES);
        put_varint(&mut body, difference(self.reference_id.0, chunk.0));
        put_varint(&mut body, record.words.len() as u64);
        let mut mask_at = 0;
        for (index, &word) in record.words.iter().enumerate() {
            if index.is_multiple_of(8) {
                mask_at = body.len();
                body.push(0);
            }
            if word != self.reference_word(index) {
                body[mask_at] |= 1 << (index % 8);
                put_varint(&mut body, difference(self.reference_word(index), word));
            }
        }
        if let Some(digest) = record.digest {
            body.extend_from_slice(&digest.to_le_bytes());
        }
        let mut entry = Vec::with_capacity(body.len() + 2);
        put_varint(&mut entry, body.len() as u64);
        entry.append(&mut body);
        entry
    }

    fn decode(&self, slot: &Slot) -> Record {
        let (bytes, mut at) = (self.bytes.as_slice(), slot.body);
        let count = take_len(bytes, &mut at);
        let (mut words, mut mask) = (Vec::with_capacity(count), 0);
        for index in 0..count {
            if index.is_multiple_of(8) {
                mask = bytes[at];
                at += 1;
            }
            let change = if mask & (1 << (index % 8)) == 0 { 0 } else { take_varint(bytes, &mut at) };
            words.push(apply(self.reference_word(index), change));
        }
        Record { words, digest: bytes[at..slot.whole.end].try_into().ok().map(u128::from_le_bytes) }
    }
}

/// Returns `to - from` in zigzag form, which is small for small differences of either sign.
fn difference(from: u64, to: u64) -> u64 {
    let signed = to.wrapping_sub(from);
    (signed << 1) ^ (signed >> 63).wrapping_neg()
}

/// Reverses [`difference`].
fn apply(from: u64, difference: u64) -> u64 {
    from.wrapping_add((difference >> 1) ^ (difference & 1).wrapping_neg())
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}

fn take_varint(bytes: &[u8], at: &mut usize) -> u64 {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[*at];
        *at += 1;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return value;
        }
        shift += 7;
    }
}

fn take_len(bytes: &[u8], at: &mut usize) -> usize {
    usize::try_from(take_varint(bytes, at)).expect("it was written from a usize")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_a_btree() {
        let mut state = 1_u64;
        let mut random = move || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state.rotate_left(32)
        };
        let (mut pages, mut model) = (Pages::default(), BTreeMap::new());
        for step in 0..24_000_u64 {
            let chunk = ChunkId(if step % 50 == 0 { u64::MAX - random() % 9 } else { random() % 1500 });
            // Phases of growth and of shrinkage split and merge pages.
            if random() % 20 < [18, 1][usize::from(step / 6000 % 2 == 1)] {
                let words = (0..random() % 40).map(|_| random() >> (random() % 64)).collect();
                let record = Record { words, digest: (step % 3 > 0).then(|| u128::from(random()) << 60) };
                assert_eq!(pages.insert(chunk, &record), model.insert(chunk, record));
            } else {
                assert_eq!(pages.remove(chunk), model.remove(&chunk));
            }
            assert_eq!(pages.get(chunk).as_ref(), model.get(&chunk));
            if step % 499 == 0 {
                let owned = |(chunk, record): (&ChunkId, &Record)| (*chunk, record.clone());
                assert!(pages.ascending(chunk).eq(model.range(chunk..).map(owned)));
                assert!(pages.descending(chunk).eq(model.range(..=chunk).rev().map(owned)));
            }
        }
    }

    #[test]
    fn pages_fill_up_split_and_merge() {
        let record = Record { words: vec![1, 2, 3], digest: None };
        let full = PAGE_ENTRIES as u64;
        let filled = |ids: &mut dyn Iterator<Item = u64>| {
            let mut pages = Pages::default();
            ids.for_each(|id| assert_eq!(pages.insert(ChunkId(id), &record), None));
            pages
        };
        assert_eq!([full - 1, full, full + 1].map(|count| filled(&mut (0..count)).pages.len()), [1, 1, 2]);
        assert!(filled(&mut (0..10 * full).rev()).pages.len() <= 20);
        let mut pages = filled(&mut (0..100 * full));
        assert_eq!(pages.pages.len(), 100);
        for id in (0..100 * full).filter(|id| id % full > 0) {
            pages.remove(ChunkId(id));
        }
        assert!(pages.pages.len() <= 2, "{} pages for 100 entries", pages.pages.len());
    }
}
