//! Loads a namespace from its checkpoint blocks.
//!
//! Invalid input gives an error that identifies the block, never a panic. Every number, record and name is validated,
//! and every entry must refer to an existing inode.

use std::sync::Arc;

use dfs_proto::admin::Goal;
use dfs_proto::ids::{ChunkId, Ino, SizeEpoch};
use dfs_proto::meta::FileKind;
use dfs_proto::units::{ChunkIndex, ChunkSize};

use super::super::varint::Reader;
use super::super::{Directory, INO_END, Namespace, Payload, check_name, has_goal};
use super::{Section, VERSION};
use crate::core::state::ops::{Boundary, Intent};
use crate::core::state::table::CowTable;

/// Why a namespace cannot be loaded from its blocks.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LoadError {
    #[error("the namespace has format version {0}, which this build does not support")]
    Version(u8),
    #[error("block {block} of the namespace is damaged: {what}")]
    Damaged { block: u64, what: &'static str },
}

/// Builds a namespace from the blocks of [`Namespace::write_sections`], in order.
#[derive(Debug, Default)]
pub struct NamespaceReader {
    /// `None` until the header has been read.
    namespace: Option<Namespace>,
    blocks: u64,
    entries: u64,
    /// The end marker has been read.
    complete: bool,
}

/// Why a block is invalid.
enum Fault {
    Version(u8),
    Damaged(&'static str),
}

/// The fault for a truncated item or a number out of range.
const TORN: Fault = Fault::Damaged("an item cannot be decoded");

impl NamespaceReader {
    #[must_use]
    pub fn new() -> NamespaceReader {
        NamespaceReader::default()
    }

    /// Decodes the next block.
    ///
    /// # Errors
    /// If the block is not valid output of `write_sections`. The reader is unusable afterwards.
    pub fn block(&mut self, block: &[u8]) -> Result<(), LoadError> {
        self.blocks += 1;
        self.take(block).map_err(|fault| match fault {
            Fault::Version(version) => LoadError::Version(version),
            Fault::Damaged(what) => LoadError::Damaged { block: self.blocks, what },
        })
    }

    /// Returns the namespace after the last block.
    ///
    /// # Errors
    /// When blocks are missing.
    pub fn finish(self) -> Result<Namespace, LoadError> {
        let mut namespace = self.finish_uncounted()?;
        namespace.recount();
        Ok(namespace)
    }

    /// Like [`NamespaceReader::finish`], for a caller that loads the trash and then recounts.
    pub(crate) fn finish_uncounted(self) -> Result<Namespace, LoadError> {
        match self.namespace {
            Some(mut namespace) if self.complete => {
                namespace.index_links();
                namespace.index_directories();
                Ok(namespace)
            }
            Some(_) | None => Err(LoadError::Damaged { block: self.blocks, what: "blocks are missing" }),
        }
    }

    fn take(&mut self, block: &[u8]) -> Result<(), Fault> {
        let mut from = Reader(block);
        let [code] = from.take().ok_or(TORN)?;
        let section = Section::from_code(code).ok_or(Fault::Damaged("unknown block type"))?;
        if self.complete {
            return Err(Fault::Damaged("data follows the end marker"));
        }
        let Some(namespace) = &mut self.namespace else {
            return match section {
                Section::Header => self.header(from),
                _ => Err(Fault::Damaged("the header is missing")),
            };
        };
        match section {
            Section::Header => return Err(Fault::Damaged("duplicate header")),
            Section::End => return self.end(from),
            Section::Inodes => each_item(&mut from, |ino, from| load_inode(namespace, ino, from))?,
            Section::Entries => each_item(&mut from, |ino, from| {
                self.entries += load_entries(namespace, ino, from)?;
                Ok(())
            })?,
            Section::ChunkLists => each_item(&mut from, |ino, from| load_chunks(namespace, ino, from))?,
            Section::Symlinks => each_item(&mut from, |ino, from| load_symlink(namespace, ino, from))?,
            Section::Xattrs => each_item(&mut from, |ino, from| load_xattr(namespace, ino, from))?,
            Section::Goals => each_item(&mut from, |ino, from| load_goal(namespace, ino, from))?,
            Section::BlockCounts => each_item(&mut from, |ino, from| load_block_count(namespace, ino, from))?,
            Section::Intents => each_item(&mut from, |ino, from| load_intent(namespace, ino, from))?,
        }
        Ok(())
    }

    fn header(&mut self, mut from: Reader<'_>) -> Result<(), Fault> {
        let [version] = from.take().ok_or(TORN)?;
        if version != VERSION {
            return Err(Fault::Version(version));
        }
        let chunk_size = from.u32().and_then(|bytes| ChunkSize::try_from(bytes).ok()).ok_or(TORN)?;
        let mut namespace = Namespace::empty(chunk_size);
        namespace.next_ino = from.u64().filter(|next| *next <= INO_END).ok_or(TORN)?;
        self.namespace = Some(namespace);
        Ok(())
    }

    fn end(&mut self, mut from: Reader<'_>) -> Result<(), Fault> {
        let counts = from.u64().zip(from.u64()).ok_or(TORN)?;
        let Some(namespace) = &self.namespace else { return Ok(()) };
        if namespace.dir(Ino::ROOT).is_err() {
            return Err(Fault::Damaged("there is no root"));
        }
        if counts != (namespace.inodes.len(), self.entries) {
            return Err(Fault::Damaged("inodes or entries are missing"));
        }
        self.complete = true;
        Ok(())
    }
}

/// Reads items, each with its inode number.
fn each_item<'a>(
    from: &mut Reader<'a>,
    mut take: impl FnMut(Ino, &mut Reader<'a>) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut ino = 0_u64;
    while !from.0.is_empty() {
        ino = from.u64().and_then(|step| ino.checked_add(step)).ok_or(TORN)?;
        take(Ino(ino), from)?;
    }
    Ok(())
}

fn load_inode(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let record = from.string().ok_or(TORN)?;
    if ino.0 >= namespace.next_ino || namespace.inodes.contains(ino) {
        return Err(Fault::Damaged("an inode number is out of range"));
    }
    let inode = namespace.inodes.load(ino, record).ok_or(TORN)?;
    if inode.nlink == 0 {
        namespace.orphans.insert(ino.0, ());
    }
    namespace.directory_count += u64::from(inode.kind == FileKind::Dir);
    Ok(())
}

fn load_entries(namespace: &mut Namespace, dir: Ino, from: &mut Reader<'_>) -> Result<u64, Fault> {
    let run = from.u64().ok_or(TORN)?;
    if namespace.dir(dir).is_err() {
        return Err(Fault::Damaged("a non-directory has entries"));
    }
    if !namespace.directories.contains(dir.0) {
        namespace.directories.insert(dir.0, Directory::default());
    }
    let Some(directory) = namespace.directories.get_mut(dir.0) else { return Ok(0) };
    for _ in 0..run {
        let cookie = u64::from_le_bytes(from.take().ok_or(TORN)?);
        let record = from.string().ok_or(TORN)?;
        let entry = directory.load(cookie, record).ok_or(Fault::Damaged("a directory entry is misplaced"))?;
        if check_name(entry.name).is_err() || !namespace.inodes.contains(entry.ino) {
            return Err(Fault::Damaged("an entry has no name or no inode"));
        }
    }
    Ok(run)
}

fn load_chunks(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let run = from.u64().ok_or(TORN)?;
    if !namespace.file(ino).is_ok_and(|inode| inode.payload == Payload::List) {
        return Err(Fault::Damaged("unexpected chunk list"));
    }
    if !namespace.chunk_lists.contains(ino.0) {
        namespace.chunk_lists.insert(ino.0, CowTable::new());
    }
    let Some(list) = namespace.chunk_lists.get_mut(ino.0) else { return Ok(()) };
    let mut index = 0_u64;
    for _ in 0..run {
        index = from.u64().and_then(|step| index.checked_add(step)).ok_or(TORN)?;
        let chunk = ChunkId(u64::from_le_bytes(from.take().ok_or(TORN)?));
        if list.insert(index, chunk).is_some() {
            return Err(Fault::Damaged("two chunks at one index"));
        }
    }
    Ok(())
}

fn load_symlink(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let target = from.string().ok_or(TORN)?;
    if !namespace.inode(ino).is_ok_and(|inode| inode.kind == FileKind::Symlink) {
        return Err(Fault::Damaged("a non-symlink has a target"));
    }
    namespace.symlinks.insert(ino.0, Arc::from(target));
    Ok(())
}

fn load_xattr(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let (name, value) = from.string().zip(from.string()).ok_or(TORN)?;
    if !namespace.inode(ino).is_ok_and(|inode| inode.xattrs) {
        return Err(Fault::Damaged("unexpected extended attribute"));
    }
    namespace.keep_xattr(ino, name, value);
    Ok(())
}

fn load_goal(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let [goal, max] = from.take().ok_or(TORN)?.map(|number: u8| (number > 0).then_some(number));
    let goal = Goal { goal, max };
    if goal.is_empty() || !goal.is_sound() || !namespace.inode(ino).is_ok_and(|inode| has_goal(inode.kind)) {
        return Err(Fault::Damaged("invalid goal"));
    }
    namespace.goals.set(ino, goal);
    Ok(())
}

fn load_block_count(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let (index, blocks) = from.u64().map(ChunkIndex).zip(from.u32()).ok_or(TORN)?;
    if blocks > namespace.chunk_size.blocks() || !matches!(namespace.chunk_at(ino, index), Ok(Some(_))) {
        return Err(Fault::Damaged("invalid block count"));
    }
    namespace.block_counts.set(ino, index, Some(blocks));
    Ok(())
}

fn load_intent(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let (size, chunk, index) =
        from.u64().zip(from.u64()).zip(from.u64()).map(|((a, b), c)| (a, b, c)).ok_or(TORN)?;
    let (zero_from, epoch) = from.u32().zip(from.u32()).ok_or(TORN)?;
    if namespace.file(ino).is_err() {
        return Err(Fault::Damaged("a truncation refers to a non-file"));
    }
    let boundary = Boundary {
        chunk: ChunkId(chunk),
        index: ChunkIndex(index),
        from: zero_from,
        size_epoch: SizeEpoch(epoch),
    };
    namespace.intents.insert(ino, Intent { size, boundary });
    Ok(())
}
