//! A sorted table of idle replicas, with 24 bytes for each and no allocation of its own.

use std::collections::BTreeMap;

use dfs_proto::ids::ChunkId;

use super::pack::Location;

/// The most entries in one segment, which bounds the bytes moved by an insertion.
const SEGMENT_MAX: usize = 256;
/// Segments grow and shrink by this many entries.
const SLACK: usize = 16;

/// Where an idle replica's header is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Home {
    /// Its newest record in a pack.
    Pack(Location),
    /// Its own file, whose header must match the fingerprint of the summary that was reported.
    File { fingerprint: u32 },
}

/// Pack numbers start at 1, so pack 0 stands for an own file.
#[derive(Clone, Copy, Debug)]
struct Entry(ChunkId, Location);

const _: () = assert!(size_of::<Entry>() == 24);

impl Entry {
    fn new(id: ChunkId, home: Home) -> Entry {
        match home {
            Home::Pack(location) => Entry(id, location),
            Home::File { fingerprint } => {
                let mut location = Location::default();
                location.at = fingerprint;
                Entry(id, location)
            }
        }
    }

    fn home(self) -> Home {
        if self.1.pack == 0 { Home::File { fingerprint: self.1.at } } else { Home::Pack(self.1) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Resting {
    /// Each key is at most the segment's first id, and above all ids of the segments before it.
    segments: BTreeMap<ChunkId, Vec<Entry>>,
    len: usize,
}

impl Resting {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, id: ChunkId) -> Option<Home> {
        let (_, segment) = self.segments.range(..=id).next_back()?;
        segment.binary_search_by_key(&id, |entry| entry.0).ok().map(|at| segment[at].home())
    }

    pub(super) fn insert(&mut self, id: ChunkId, home: Home) {
        let entry = Entry::new(id, home);
        self.len += 1;
        let Some((_, segment)) = self.segments.range_mut(..=id).next_back() else {
            self.segments.insert(ChunkId(0), vec![entry]);
            return;
        };
        let at = segment.binary_search_by_key(&id, |entry| entry.0).expect_err("a replica rests only once");
        if segment.len() == segment.capacity() {
            segment.reserve_exact(SLACK);
        }
        segment.insert(at, entry);
        if segment.len() > SEGMENT_MAX {
            // Ids mostly ascend, and then the old segment stays full.
            let upper = segment.split_off(at.clamp(SEGMENT_MAX / 2, SEGMENT_MAX));
            segment.shrink_to_fit();
            self.segments.insert(upper[0].0, upper);
        }
    }

    pub(super) fn remove(&mut self, id: ChunkId) {
        let Some((&key, segment)) = self.segments.range_mut(..=id).next_back() else { return };
        let Ok(at) = segment.binary_search_by_key(&id, |entry| entry.0) else { return };
        segment.remove(at);
        self.len -= 1;
        if segment.is_empty() {
            self.segments.remove(&key);
        } else if segment.capacity() > segment.len() + SLACK {
            segment.shrink_to_fit();
        }
    }

    /// Returns the entries from `first` on, in id order.
    pub(super) fn from(&self, first: ChunkId) -> impl Iterator<Item = (ChunkId, Home)> {
        let start = self.segments.range(..=first).next_back().map_or(first, |(key, _)| *key);
        let entries = self.segments.range(start..).flat_map(|(_, segment)| segment);
        entries.skip_while(move |entry| entry.0 < first).map(|entry| (entry.0, entry.home()))
    }
}

#[cfg(test)]
mod tests {
    use dfs_sim_disk::Rng;

    use super::*;

    #[test]
    fn behaves_like_a_map_and_stays_compact() {
        let (mut table, mut model, mut rng) = (Resting::default(), BTreeMap::new(), Rng::new(1));
        for step in 0..40_000 {
            let id = ChunkId(if step < 5000 { u64::from(step) * 2 } else { rng.below(12_000) });
            assert_eq!(table.get(id), model.get(&id).copied());
            if model.remove(&id).is_some() {
                table.remove(id);
            } else {
                table.insert(id, Home::File { fingerprint: step });
                model.insert(id, Home::File { fingerprint: step });
            }
        }
        for first in [0, 777, 11_999, 12_000].map(ChunkId) {
            assert!(table.from(first).eq(model.range(first..).map(|(id, home)| (*id, *home))));
        }
        assert_eq!(table.len(), model.len());
        let capacity: usize = table.segments.values().map(Vec::capacity).sum();
        assert!(capacity < model.len() * 5 / 4, "{capacity} slots for {} entries", model.len());
    }
}
