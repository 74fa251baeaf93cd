//! The index of a large directory in [key order](dfs_proto::meta::ListKeys).
//!
//! It holds only cookies, about 9 bytes per entry, and reads the names from the directory. It is derived from the entries, so it
//! is in neither the log nor a checkpoint. Every master keeps it up to date, so no listing waits for it to be built.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::sync::Arc;

use super::{Directory, NameEntry};

/// Marks the key that ends with a slash. No cookie has this bit.
const SLASH: u64 = 1 << 63;
/// A change copies at most this many slots while a checkpoint holds the old run.
const RUN_MAX: usize = 256;
/// Runs are built, and merged, up to this length, so that the next new keys do not split them all.
const RUN_BUILT: usize = 208;
/// A shorter run is merged with a neighbour that has capacity.
const RUN_MIN: usize = 64;
/// The spare slots that a growing run reserves.
const RUN_STEP: usize = 16;

/// A name, with or without a slash after it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Key<'a> {
    pub(crate) name: &'a [u8],
    pub(crate) has_slash: bool,
}

impl<'a> Key<'a> {
    fn of(bytes: &'a [u8]) -> Key<'a> {
        Key { name: bytes, has_slash: false }
    }

    fn bytes_from(self, at: usize) -> impl Iterator<Item = u8> + 'a {
        self.name[at..].iter().copied().chain(self.has_slash.then_some(b'/'))
    }

    pub(crate) fn to_vec(self) -> Vec<u8> {
        self.bytes_from(0).collect()
    }

    pub(crate) fn compare(self, other: Key<'_>) -> Ordering {
        let len = self.name.len().min(other.name.len());
        self.name[..len].cmp(&other.name[..len]).then_with(|| self.bytes_from(len).cmp(other.bytes_from(len)))
    }
}

/// Returns an entry's keys with their slots.
fn keys_of(entry: NameEntry<'_>) -> impl Iterator<Item = (Key<'_>, u64)> {
    entry.kind.key_slashes().iter().map(move |&has_slash| {
        (Key { name: entry.name, has_slash }, entry.cookie | if has_slash { SLASH } else { 0 })
    })
}

fn resolve(dir: &Directory, slot: u64) -> (Key<'_>, NameEntry<'_>) {
    let entry = dir.at(slot & !SLASH).expect("the index has only cookies of its directory");
    (Key { name: entry.name, has_slash: slot & SLASH != 0 }, entry)
}

/// Consecutive keys.
#[derive(Clone, Debug, Default)]
struct Run {
    /// The keys of earlier runs are below it, and this run's are not. The first run's is ignored.
    low: Box<[u8]>,
    /// Cookies, with [`SLASH`].
    slots: Vec<u64>,
}

/// The index. It has at least one run.
#[derive(Clone, Debug)]
pub(super) struct KeyOrder {
    runs: Vec<Arc<Run>>,
}

impl KeyOrder {
    pub(super) fn of(dir: &Directory) -> KeyOrder {
        let mut keys: Vec<_> = dir.from(0).flat_map(keys_of).collect();
        keys.sort_unstable_by(|a, b| a.0.compare(b.0));
        let run = |keys: &[(Key<'_>, u64)]| {
            Arc::new(Run {
                low: keys[0].0.to_vec().into(),
                slots: keys.iter().map(|(_, slot)| *slot).collect(),
            })
        };
        let mut runs: Vec<_> = keys.chunks(RUN_BUILT).map(run).collect();
        runs.resize_with(runs.len().max(1), Arc::default);
        KeyOrder { runs }
    }

    /// Returns the run that a key belongs to, and the position in it of the first key that is not lower.
    fn seek(&self, dir: &Directory, key: Key<'_>) -> (usize, usize) {
        let run = self.runs[1..].partition_point(|run| Key::of(&run.low).compare(key).is_le());
        (run, self.runs[run].slots.partition_point(|slot| resolve(dir, *slot).0.compare(key).is_lt()))
    }

    /// Adds an entry that the directory has.
    pub(super) fn insert(&mut self, dir: &Directory, entry: NameEntry<'_>) {
        for (key, slot) in keys_of(entry) {
            let (at, position) = self.seek(dir, key);
            let slots = &mut Arc::make_mut(&mut self.runs[at]).slots;
            if slots.len() == slots.capacity() {
                slots.reserve_exact(RUN_STEP);
            }
            slots.insert(position, slot);
            if slots.len() > RUN_MAX {
                let right = slots.split_off(RUN_MAX / 2);
                slots.shrink_to_fit();
                let low = resolve(dir, right[0]).0.to_vec().into();
                self.runs.insert(at + 1, Arc::new(Run { low, slots: right }));
            }
        }
    }

    /// Removes an entry that the directory still has.
    pub(super) fn remove(&mut self, dir: &Directory, entry: NameEntry<'_>) {
        for (key, slot) in keys_of(entry) {
            let (at, position) = self.seek(dir, key);
            let slots = &mut Arc::make_mut(&mut self.runs[at]).slots;
            assert_eq!(slots.remove(position), slot, "the index has every key of its directory");
            if slots.len() < RUN_MIN {
                self.join(at);
            }
        }
    }

    /// Merges a short run with a neighbour that has capacity. An empty run fits any neighbour.
    fn join(&mut self, at: usize) {
        let fits = |left: &usize| match self.runs.get(*left..left + 2) {
            Some([left, right]) => {
                let (left, right) = (left.slots.len(), right.slots.len());
                left.min(right) == 0 || left + right <= RUN_BUILT
            }
            _ => false,
        };
        let Some(left) = [at, at.saturating_sub(1)].into_iter().find(fits) else { return };
        let right = self.runs.remove(left + 1);
        let slots = &mut Arc::make_mut(&mut self.runs[left]).slots;
        *slots = [&slots[..], &right.slots].concat();
    }
}

/// A directory whose keys can be read in order.
#[derive(Debug)]
pub(crate) struct Sorted<'a> {
    dir: &'a Directory,
    order: Cow<'a, KeyOrder>,
}

impl<'a> Sorted<'a> {
    /// Sorts the directory if it is too small to have an index.
    pub(crate) fn new(dir: &'a Directory) -> Sorted<'a> {
        Sorted {
            dir,
            order: dir.order.as_deref().map_or_else(|| Cow::Owned(KeyOrder::of(dir)), Cow::Borrowed),
        }
    }

    /// Returns the keys that are at least `from`, with their entries.
    pub(crate) fn from<'s>(
        &'s self,
        from: &[u8],
    ) -> impl Iterator<Item = (Key<'a>, NameEntry<'a>)> + use<'a, 's> {
        let (run, position) = self.order.seek(self.dir, Key::of(from));
        let later = self.order.runs[run + 1..].iter().flat_map(|run| &run.slots);
        self.order.runs[run].slots[position..].iter().chain(later).map(|slot| resolve(self.dir, *slot))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use dfs_proto::ids::Ino;
    use dfs_proto::meta::FileKind;

    use super::super::{INDEX_ABOVE, INDEX_KEPT};
    use super::*;

    fn assert_sorted(dir: &Directory, model: &BTreeMap<String, FileKind>, from: &str) {
        let keys = model.iter().flat_map(|(name, kind)| {
            kind.key_slashes().iter().map(move |slash| format!("{name}{}", if *slash { "/" } else { "" }))
        });
        let expected: BTreeSet<Vec<u8>> =
            keys.filter(|key| key.as_str() >= from).map(String::into_bytes).collect();
        assert!(
            Sorted::new(dir).from(from.as_bytes()).map(|(key, _)| key.to_vec()).eq(expected),
            "from {from}"
        );
    }

    #[test]
    fn agrees_with_a_btree_through_growth_and_shrinking() {
        let (mut dir, mut model, mut state) = (Directory::default(), BTreeMap::new(), 7_u32);
        for step in 0..40_000_u32 {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            // `-` sorts before the slash, and the digits after it.
            let name = format!("{:o}", state >> 8 & 0xFFF).replace('1', "-");
            let kind = [FileKind::File, FileKind::Dir, FileKind::Symlink][(state >> 24) as usize % 3];
            if step / 10_000 % 2 == 1 {
                dir.remove(name.as_bytes());
                model.remove(&name);
            } else if model.insert(name.clone(), kind).is_some() {
                dir.replace(name.as_bytes(), Ino(1), kind);
            } else {
                dir.insert(name.as_bytes(), Ino(1), kind);
            }
            if step % 500 == 0 {
                assert_sorted(&dir, &model, "");
                assert_sorted(&dir, &model, &name);
            }
        }
    }

    #[test]
    fn only_large_directories_have_an_index() {
        let (mut dir, name) = (Directory::default(), |number: u64| number.to_string().into_bytes());
        for len in 1..=INDEX_ABOVE + 1 {
            dir.insert(&name(len), Ino(1), FileKind::File);
            assert_eq!(dir.order.is_some(), len > INDEX_ABOVE);
        }
        for len in (0..=INDEX_ABOVE).rev() {
            dir.remove(&name(len + 1));
            assert_eq!(dir.order.is_some(), len >= INDEX_KEPT);
        }
    }
}
