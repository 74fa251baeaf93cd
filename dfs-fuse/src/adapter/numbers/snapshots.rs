//! Numbers the inodes in snapshots for one mount.
//!
//! The cluster's numbers do not suit applications: they differ in every snapshot, so backup programs reread all files,
//! and they exceed 2^53, so JavaScript rounds them. The numbers here are below 2^53, and do not change within a *series*:
//! the successive snapshots of one directory with one name.
//!
//! A number is a *block* and the low bits of the live number. The block is a hash of the series and the high bits, so
//! all mounts agree without stored state. On a collision, the later one takes the next free block.
//!
//! The kernel identifies an inode by the same number, and may still have one of a deleted snapshot under it:
//!
//! | The old inode is | The new one gets |
//! |---|---|
//! | An open file that is unchanged | The number and the kernel's inode |
//! | An open file that has changed | A number outside the series |
//! | Anything else | The number with a new generation, so the kernel drops the old inode with its pages and names |

use std::collections::{HashMap, HashSet};

use dfs_proto::ids::Ino;
use dfs_proto::meta::Attr;
use dfs_proto::units::Timespec;

use crate::saved::{Entry, Record, Saved};

/// The bits of the live number that a block leaves unchanged.
const BLOCK_BITS: u32 = 24;
/// Lower blocks are the live numbers.
const FIRST_BLOCK: u64 = 1 << (Ino::LIVE_BITS - BLOCK_BITS);
const BLOCK_COUNT: u64 = (1 << (53 - BLOCK_BITS)) - FIRST_BLOCK;
/// Beyond this many blocks, those in which the kernel has no inode are dropped.
const BLOCKS_KEPT: usize = 1 << 18;
/// The tag of all `.snapshots` directories.
const DIRECTORY_TAG: u64 = (1 << (63 - Ino::LIVE_BITS)) - 1;

/// Returns the bits that identify an inode's snapshot; 0 for a live inode.
fn tag(ino: Ino) -> u64 {
    ino.0 >> Ino::LIVE_BITS
}

fn live_number(ino: Ino) -> u64 {
    ino.0 % (1 << Ino::LIVE_BITS)
}

pub(super) fn is_snapshots_dir(ino: Ino) -> bool {
    tag(ino) == DIRECTORY_TAG
}

/// Hashes with FNV-1a and a final mix. Another function would make every backup reread its files once, which rules out
/// the standard library's: it may change with the compiler.
fn hash(word: u64, bytes: &[u8]) -> u64 {
    let add = |sum: u64, byte: &u8| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let sum = word.to_le_bytes().iter().chain(bytes).fold(0xcbf2_9ce4_8422_2325, add);
    (sum ^ sum >> 32).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Series {
    /// The live number of the directory, and a hash of the name.
    Named(u64, u64),
    /// The snapshot that contains the root of the mount, whatever its name.
    Mounted,
    /// The tag of `.snapshots` directories, or of a snapshot that has a successor.
    Single(u64),
}

impl Series {
    fn seed(self) -> u64 {
        match self {
            Series::Named(root, name) => hash(root, &name.to_le_bytes()),
            Series::Mounted => 0,
            Series::Single(tag) => tag,
        }
    }
}

/// A series, and the high bits of the live numbers.
type Range = (Series, u64);

/// The kernel's references to one number.
#[derive(Debug, Default)]
struct Node {
    ino: Ino,
    /// The inode's size, mtime and ctime.
    version: (u64, Timespec, Timespec),
    generation: u64,
    /// Equal inodes of deleted snapshots that were open when the kernel's inode passed to this one.
    open_before: Vec<Ino>,
    lookups: u64,
    /// References to the inodes that had the number before. A FUSE FORGET does not say which inode it means.
    earlier_lookups: u64,
    /// Lets a successor resolve the number.
    record: Option<Record>,
}

/// The number and generation for an entry reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Binding {
    pub(super) number: u64,
    pub(super) generation: u64,
    /// The inode that had the number until now, and the kernel's references to it.
    pub(super) replaced: Option<(Ino, u64)>,
}

#[derive(Debug, Default)]
pub(super) struct SnapshotNumbers {
    /// By tag, so it has fewer than 2^19 entries.
    series: HashMap<u64, Series>,
    /// The tag of the newest snapshot in each of those series.
    newest: HashMap<Series, u64>,
    /// The inodes of the newest snapshots that got a number outside their series.
    diverted: HashSet<Ino>,
    blocks: HashMap<Range, u64>,
    ranges: HashMap<u64, Range>,
    blocks_max: usize,
    nodes: HashMap<u64, Node>,
    saved: Option<Saved>,
}

impl SnapshotNumbers {
    pub(super) fn new(root: Ino, saved: Option<Saved>) -> SnapshotNumbers {
        let mounted = (root.is_in_snapshot() && !is_snapshots_dir(root)).then_some(tag(root));
        SnapshotNumbers {
            series: mounted.iter().map(|tag| (*tag, Series::Mounted)).collect(),
            newest: mounted.iter().map(|tag| (Series::Mounted, *tag)).collect(),
            blocks_max: BLOCKS_KEPT,
            saved,
            ..SnapshotNumbers::default()
        }
    }

    /// Restores a predecessor's number. The kernel returns all its references at once, so one stands for them.
    pub(super) fn inherit(&mut self, entry: Entry, record: Record) {
        let Entry::Snapshot { number, ino, generation, series } = entry else { return };
        if let Some((root, name)) = series {
            self.series.insert(tag(ino), Series::Named(root, name));
            let newest = self.newest.entry(Series::Named(root, name)).or_default();
            *newest = tag(ino).max(*newest);
        }
        let node = Node { ino, generation, lookups: 1, record: Some(record), ..Node::default() };
        self.nodes.insert(number, node);
    }

    /// Records an entry of a `.snapshots` directory. A late reply that names a replaced snapshot changes nothing.
    pub(super) fn note_snapshot(&mut self, name: &[u8], root: Ino) {
        let (series, new) = (Series::Named(live_number(root), hash(0, name)), tag(root));
        match self.series.insert(new, series) {
            Some(known) if known == series => return,
            // The cluster has reused the tag.
            Some(known) if self.newest.get(&known) == Some(&new) => _ = self.newest.remove(&known),
            _ => {}
        }
        let old = self.newest.insert(series, new);
        self.diverted.retain(|ino| tag(*ino) != new && Some(tag(*ino)) != old);
    }

    pub(super) fn number(&mut self, ino: Ino) -> u64 {
        let (tag, live) = (tag(ino), live_number(ino));
        let is_in = |series: &&Series| self.newest.get(series) == Some(&tag) && !self.diverted.contains(&ino);
        let series = self.series.get(&tag).filter(is_in);
        let range = (series.copied().unwrap_or(Series::Single(tag)), live >> BLOCK_BITS);
        let block = self.blocks.get(&range).copied().unwrap_or_else(|| self.add_block(range));
        (block << BLOCK_BITS) | (live % (1 << BLOCK_BITS))
    }

    fn add_block(&mut self, range: Range) -> u64 {
        if self.blocks.len() >= self.blocks_max {
            let used: HashSet<u64> = self.nodes.keys().map(|number| number >> BLOCK_BITS).collect();
            self.blocks.retain(|_, block| used.contains(block));
            self.ranges.retain(|block, _| used.contains(block));
            self.blocks_max = BLOCKS_KEPT.max(2 * self.blocks.len());
        }
        let mut offset = hash(range.0.seed(), &range.1.to_le_bytes()) % BLOCK_COUNT;
        while self.ranges.contains_key(&(FIRST_BLOCK + offset)) {
            offset = (offset + 1) % BLOCK_COUNT;
        }
        self.blocks.insert(range, FIRST_BLOCK + offset);
        self.ranges.insert(FIRST_BLOCK + offset, range);
        FIRST_BLOCK + offset
    }

    /// Returns the inode that the kernel has under the number. For a file handle of an evicted inode, returns the one in
    /// the newest snapshot; the kernel then compares the generations.
    pub(super) fn inode(&self, number: u64) -> Option<Ino> {
        self.nodes.get(&number).map(|node| node.ino).or_else(|| {
            let (series, high) = self.ranges.get(&(number >> BLOCK_BITS))?;
            let tag = if let Series::Single(tag) = series { tag } else { self.newest.get(series)? };
            Some(Ino((tag << Ino::LIVE_BITS) | (high << BLOCK_BITS) | (number % (1 << BLOCK_BITS))))
        })
    }

    /// Returns the inodes of deleted snapshots that the kernel may have open under the number of `ino`.
    pub(super) fn predecessors(&mut self, ino: Ino) -> Vec<Ino> {
        let number = self.number(ino);
        let node = self.nodes.get(&number).filter(|node| node.ino != ino);
        node.into_iter().flat_map(|node| node.open_before.iter().copied().chain([node.ino])).collect()
    }

    /// Counts a reference of the kernel. `open` are those of [`SnapshotNumbers::predecessors`] that are open files.
    pub(super) fn bind(&mut self, attr: &Attr, open: Vec<Ino>) -> Binding {
        let (ino, version) = (attr.ino, (attr.size, attr.mtime, attr.ctime));
        let mut number = self.number(ino);
        let differs = |node: &Node| node.ino != ino && node.version != version;
        if !open.is_empty() && self.nodes.get(&number).is_some_and(differs) {
            self.diverted.insert(ino);
            number = self.number(ino);
        }
        let new = |generation| Node { ino, version, generation, ..Node::default() };
        let node = self.nodes.entry(number).or_insert_with(|| new(tag(ino)));
        let replaced = (node.ino != ino).then_some((node.ino, node.lookups));
        if replaced.is_some() {
            let generation = if open.is_empty() { tag(ino) } else { node.generation };
            let earlier_lookups = node.earlier_lookups + node.lookups;
            *node = Node { open_before: open, earlier_lookups, ..new(generation) };
        }
        if let (None, Some(saved)) = (&node.record, &self.saved) {
            let series = match self.series.get(&tag(ino)) {
                Some(Series::Named(root, name)) => Some((*root, *name)),
                Some(Series::Mounted | Series::Single(_)) | None => None,
            };
            node.record = saved.add(Entry::Snapshot { number, ino, generation: node.generation, series }, 0);
        }
        node.lookups += 1;
        Binding { number, generation: node.generation, replaced }
    }

    /// Uncounts references, those to earlier inodes first. Returns the present inode and the references that it loses.
    pub(super) fn forget(&mut self, number: u64, lookups: u64) -> (Ino, u64) {
        let Some(node) = self.nodes.get_mut(&number) else { return (Ino(0), 0) };
        let (ino, own) = (node.ino, lookups.saturating_sub(node.earlier_lookups));
        node.earlier_lookups = node.earlier_lookups.saturating_sub(lookups);
        node.lookups = node.lookups.saturating_sub(own);
        if node.lookups == 0 {
            self.nodes.remove(&number);
        }
        (ino, own)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::meta::FileKind;

    use super::*;

    const DIR: u64 = 7;

    fn ino(tag: u64, live: u64) -> Ino {
        Ino((tag << Ino::LIVE_BITS) | live)
    }

    fn file(ino: Ino, size: u64) -> Attr {
        Attr { size, ..Attr::new(ino, FileKind::File) }
    }

    fn with_snapshot(name: &[u8], tag: u64) -> SnapshotNumbers {
        let mut numbers = SnapshotNumbers::new(Ino::ROOT, None);
        numbers.note_snapshot(name, ino(tag, DIR));
        numbers
    }

    #[test]
    fn numbers_are_distinct_and_below_2_to_the_53_with_the_most_snapshots() {
        let (mut numbers, mut seen) = (SnapshotNumbers::new(Ino::ROOT, None), HashSet::new());
        for tag in DIRECTORY_TAG - 65_536..=DIRECTORY_TAG {
            if tag != DIRECTORY_TAG {
                numbers.note_snapshot(&(tag % 1024).to_le_bytes(), ino(tag, tag / 1024));
            }
            for live in [0, (1 << BLOCK_BITS) - 1, 1 << BLOCK_BITS, (1 << Ino::LIVE_BITS) - 1] {
                let number = numbers.number(ino(tag, live));
                assert!((1 << Ino::LIVE_BITS..1 << 53).contains(&number) && seen.insert(number));
                assert_eq!(numbers.inode(number), Some(ino(tag, live)));
            }
        }
    }

    #[test]
    fn snapshot_name_gives_the_same_numbers_on_every_mount_and_release() {
        for tag in [1, 600] {
            assert_eq!(with_snapshot(b"nightly", tag).number(ino(tag, 9)), 6_870_002_741_280_777);
        }
        let [first, second] = [3, 4].map(|tag| SnapshotNumbers::new(ino(tag, DIR), None).number(ino(tag, 9)));
        assert_eq!(first, second);
    }

    #[test]
    fn number_means_the_old_inode_until_the_kernel_gets_the_new_one() {
        let (mut numbers, old, new) = (with_snapshot(b"s", 1), ino(1, 9), ino(2, 9));
        let number = numbers.number(old);
        for _ in 0..2 {
            assert_eq!(
                numbers.bind(&file(old, 1), Vec::new()),
                Binding { number, generation: 1, replaced: None }
            );
        }
        numbers.note_snapshot(b"s", ino(2, DIR));
        numbers.note_snapshot(b"s", ino(1, DIR));
        assert_eq!((numbers.number(new), numbers.inode(number)), (number, Some(old)));
        assert_ne!(numbers.number(old), number);
        let binding = numbers.bind(&file(new, 2), Vec::new());
        assert_eq!(binding, Binding { number, generation: 2, replaced: Some((old, 2)) });
        assert_eq!(numbers.inode(number), Some(new));
        assert_eq!([numbers.forget(number, 1), numbers.forget(number, 2)], [(new, 0), (new, 1)]);
        assert!(numbers.nodes.is_empty());
    }

    #[test]
    fn open_file_shares_its_number_only_with_equal_files() {
        let (mut numbers, open) = (with_snapshot(b"s", 1), ino(1, 9));
        let first = numbers.bind(&file(open, 1), Vec::new());
        let mut next = |tag, size| {
            numbers.note_snapshot(b"s", ino(tag, DIR));
            assert!(numbers.predecessors(ino(tag, 9)).contains(&open));
            let binding = numbers.bind(&file(ino(tag, 9), size), vec![open]);
            assert_eq!(numbers.number(ino(tag, 9)), binding.number);
            binding
        };
        assert_eq!(next(2, 1), Binding { replaced: Some((open, 1)), ..first });
        assert_ne!(next(3, 2).number, first.number);
        numbers.note_snapshot(b"s", ino(4, DIR));
        assert!(numbers.diverted.is_empty());
    }

    #[test]
    fn reused_tag_takes_the_numbers_of_its_new_name() {
        let mut numbers = with_snapshot(b"a", 1);
        let before = numbers.number(ino(1, 9));
        numbers.note_snapshot(b"b", ino(1, DIR));
        assert_eq!(numbers.number(ino(1, 9)), with_snapshot(b"b", 5).number(ino(5, 9)));
        assert_eq!(numbers.inode(before), None);
    }

    #[test]
    fn only_blocks_that_the_kernel_uses_outlast_the_bound() {
        let mut numbers = with_snapshot(b"s", 1);
        let held = numbers.number(ino(1, 9));
        numbers.bind(&file(ino(1, 9), 0), Vec::new());
        for high in 1..BLOCKS_KEPT as u64 {
            numbers.number(ino(1, high << BLOCK_BITS));
        }
        assert_eq!(numbers.blocks.len(), BLOCKS_KEPT);
        numbers.number(ino(2, 9));
        assert_eq!((numbers.blocks.len(), numbers.ranges.len(), numbers.number(ino(1, 9))), (2, 2, held));
    }
}
