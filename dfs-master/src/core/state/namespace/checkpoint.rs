//! Serializes the namespace into checkpoint blocks.
//!
//! A block is a type byte followed by items. Numbers are varints, and inode numbers are deltas from the previous item.
//! The encoding depends only on the contents, not on their history, so equal namespaces give equal blocks. The state
//! hash relies on this.
//!
//! The checkpoint writer handles framing, checksums and files. `tests/fixtures/namespace.v1` pins the bytes.

mod load;
mod protection;

use dfs_proto::ids::Ino;

pub use load::{LoadError, NamespaceReader};

use super::Namespace;
use super::varint::{put, put_string};
use crate::core::state::ops::Boundary;

/// The version of the encoding. A reader must support this one and all older ones.
const VERSION: u8 = 1;
/// A block is emitted at this size. It is large enough for sequential writes, and small enough to be verified and
/// decoded within the CPU cache.
const BLOCK_TARGET: usize = 128 << 10;
/// The maximum number of entries in one item, so that a directory or file of any size can be streamed.
const RUN_MAX: usize = 1024;

/// The type of a block. Variants are append-only. Blocks are written in this order, except that `End` comes last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum Section {
    /// Version, chunk size, next inode number.
    Header = 1,
    /// Number, record.
    Inodes = 2,
    /// Directory, count, then for each entry its cookie (8 bytes, little-endian) and record.
    Entries = 3,
    /// File, count, then for each chunk its index as a delta from the previous one, and its id (8 bytes).
    ChunkLists = 4,
    /// Number, target.
    Symlinks = 5,
    /// Number, name, value: an item for each attribute.
    Xattrs = 6,
    /// Number, size, chunk, index, from, epoch.
    Intents = 7,
    /// The total numbers of inodes and entries.
    End = 8,
    /// Number, goal, maximum; 0 means unset. It is written only if some inode has an explicit goal, so older builds can
    /// read a namespace without goals.
    Goals = 9,
    /// File, index, number of allocated blocks. Like `Goals`, it is written only if there are entries.
    BlockCounts = 10,
}

impl Section {
    fn from_code(code: u8) -> Option<Section> {
        Some(match code {
            1 => Section::Header,
            2 => Section::Inodes,
            3 => Section::Entries,
            4 => Section::ChunkLists,
            5 => Section::Symlinks,
            6 => Section::Xattrs,
            7 => Section::Intents,
            8 => Section::End,
            9 => Section::Goals,
            10 => Section::BlockCounts,
            _ => return None,
        })
    }
}

/// Returns the number of entries in each item of a list with `len` entries.
fn run_lengths(len: u64) -> impl Iterator<Item = u64> {
    (0..len).step_by(RUN_MAX).map(move |start| (len - start).min(RUN_MAX as u64))
}

/// Gathers items into blocks, each of one section.
struct Blocks<'a, S> {
    sink: &'a mut S,
    buffer: Vec<u8>,
    /// The inode number of the previous item in this block.
    last: u64,
}

impl<S: FnMut(&[u8])> Blocks<'_, S> {
    /// Begins an item about an inode.
    fn item(&mut self, section: Section, ino: u64) -> &mut Vec<u8> {
        if self.buffer.len() >= BLOCK_TARGET || self.buffer.first() != Some(&(section as u8)) {
            self.flush();
            self.buffer.push(section as u8);
            self.last = 0;
        }
        put(&mut self.buffer, ino - self.last);
        self.last = ino;
        &mut self.buffer
    }

    fn flush(&mut self) {
        if !self.buffer.is_empty() {
            (self.sink)(&self.buffer);
            self.buffer.clear();
        }
    }
}

impl Namespace {
    /// Encodes the namespace as blocks, and passes each to `sink`. A block has about 128 KiB, or up to about 400 KiB
    /// with large attributes.
    pub fn write_sections(&self, sink: &mut impl FnMut(&[u8])) {
        let mut header = vec![Section::Header as u8, VERSION];
        put(&mut header, u64::from(self.chunk_size.bytes()));
        put(&mut header, self.next_ino);
        sink(&header);

        let mut blocks = Blocks { sink, buffer: Vec::new(), last: 0 };
        for (ino, record) in self.inodes.records() {
            put_string(blocks.item(Section::Inodes, ino.0), record);
        }
        let entries = self.write_entries(&mut blocks);
        self.write_chunk_lists(&mut blocks);

        for (ino, target) in self.symlinks.iter() {
            put_string(blocks.item(Section::Symlinks, ino), target);
        }
        for (ino, all) in self.xattrs.iter() {
            for (name, value) in all.iter() {
                let out = blocks.item(Section::Xattrs, ino);
                put_string(out, name);
                put_string(out, value);
            }
        }
        for (Ino(ino), intent) in &self.intents {
            let Boundary { chunk, index, from, size_epoch } = intent.boundary;
            let out = blocks.item(Section::Intents, *ino);
            for word in [intent.size, chunk.0, index.0, from.into(), size_epoch.0.into()] {
                put(out, word);
            }
        }
        for (ino, goal) in self.goals.iter_from(0) {
            blocks.item(Section::Goals, ino).extend([goal.goal, goal.max].map(|number| number.unwrap_or(0)));
        }
        for (ino, index, allocated) in self.block_counts.iter() {
            let out = blocks.item(Section::BlockCounts, ino.0);
            put(out, index.0);
            put(out, u64::from(allocated));
        }
        blocks.flush();

        let mut end = vec![Section::End as u8];
        put(&mut end, self.inodes.len());
        put(&mut end, entries);
        sink(&end);
    }

    fn write_entries(&self, blocks: &mut Blocks<'_, impl FnMut(&[u8])>) -> u64 {
        let mut total = 0;
        for (dir, directory) in self.directories.iter() {
            total += directory.len();
            let mut records = directory.records();
            for run in run_lengths(directory.len()) {
                let out = blocks.item(Section::Entries, dir);
                put(out, run);
                for (cookie, record) in records.by_ref().take(RUN_MAX) {
                    out.extend_from_slice(&cookie.to_le_bytes());
                    put_string(out, record);
                }
            }
        }
        total
    }

    fn write_chunk_lists(&self, blocks: &mut Blocks<'_, impl FnMut(&[u8])>) {
        for (ino, list) in self.chunk_lists.iter() {
            let mut chunks = list.iter();
            for run in run_lengths(list.len()) {
                let out = blocks.item(Section::ChunkLists, ino);
                put(out, run);
                let mut last = 0;
                for (index, chunk) in chunks.by_ref().take(RUN_MAX) {
                    put(out, index - last);
                    last = index;
                    out.extend_from_slice(&chunk.0.to_le_bytes());
                }
            }
        }
    }
}
