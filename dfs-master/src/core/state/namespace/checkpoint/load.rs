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
use super::super::{INO_END, Namespace, Payload, check_name, has_goal};
use super::{Section, VERSION};
use crate::core::state::ops::{Boundary, Intent};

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

fn require(is_valid: bool, otherwise: &'static str) -> Result<(), Fault> {
    is_valid.ok_or(Fault::Damaged(otherwise))
}

impl NamespaceReader {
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
        require(!self.complete, "data follows the end marker")?;
        let Some(namespace) = &mut self.namespace else {
            require(section == Section::Header, "the header is missing")?;
            return self.header(from);
        };
        let load_item = match section {
            Section::Header => return Err(Fault::Damaged("duplicate header")),
            Section::End => return check_end(namespace, from).map(|()| self.complete = true),
            Section::Inodes => load_inode,
            Section::Entries => load_entries,
            Section::ChunkLists => load_chunks,
            Section::Symlinks => load_symlink,
            Section::Xattrs => load_xattr,
            Section::Goals => load_goal,
            Section::BlockCounts => load_block_count,
            Section::Intents => load_intent,
        };
        let mut ino = 0_u64;
        while !from.0.is_empty() {
            ino = from.u64().and_then(|step| ino.checked_add(step)).ok_or(TORN)?;
            load_item(namespace, Ino(ino), &mut from)?;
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
}

fn check_end(namespace: &Namespace, mut from: Reader<'_>) -> Result<(), Fault> {
    let counts = from.u64().zip(from.u64()).ok_or(TORN)?;
    require(namespace.dir(Ino::ROOT).is_ok(), "there is no root")?;
    let entries = namespace.directories.iter().map(|(_, directory)| directory.len()).sum();
    require(counts == (namespace.inodes.len(), entries), "inodes or entries are missing")
}

fn load_inode(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let record = from.string().ok_or(TORN)?;
    let is_new = ino.0 < namespace.next_ino && !namespace.inodes.contains(ino);
    require(is_new, "an inode number is out of range")?;
    let inode = namespace.inodes.load(ino, record).ok_or(TORN)?;
    if inode.nlink == 0 {
        namespace.orphans.insert(ino.0, ());
    }
    namespace.directory_count += u64::from(inode.kind == FileKind::Dir);
    Ok(())
}

fn load_entries(namespace: &mut Namespace, dir: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let run = from.u64().ok_or(TORN)?;
    require(namespace.dir(dir).is_ok(), "a non-directory has entries")?;
    let directory = namespace.directories.get_or_default(dir.0);
    for _ in 0..run {
        let cookie = u64::from_le_bytes(from.take().ok_or(TORN)?);
        let record = from.string().ok_or(TORN)?;
        let entry = directory.load(cookie, record).ok_or(Fault::Damaged("a directory entry is misplaced"))?;
        let is_valid = check_name(entry.name).is_ok() && namespace.inodes.contains(entry.ino);
        require(is_valid, "an entry has no name or no inode")?;
    }
    Ok(())
}

fn load_chunks(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let run = from.u64().ok_or(TORN)?;
    require(namespace.file(ino).is_ok_and(|inode| inode.payload == Payload::List), "unexpected chunk list")?;
    let list = namespace.chunk_lists.get_or_default(ino.0);
    let mut index = 0_u64;
    for _ in 0..run {
        index = from.u64().and_then(|step| index.checked_add(step)).ok_or(TORN)?;
        let chunk = ChunkId(u64::from_le_bytes(from.take().ok_or(TORN)?));
        require(list.insert(index, chunk).is_none(), "two chunks at one index")?;
    }
    Ok(())
}

fn load_symlink(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let target = from.string().ok_or(TORN)?;
    let is_symlink = namespace.inode(ino).is_ok_and(|inode| inode.kind == FileKind::Symlink);
    require(is_symlink, "a non-symlink has a target")?;
    namespace.symlinks.insert(ino.0, Arc::from(target));
    Ok(())
}

fn load_xattr(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let (name, value) = from.string().zip(from.string()).ok_or(TORN)?;
    require(namespace.inode(ino).is_ok_and(|inode| inode.xattrs), "unexpected extended attribute")?;
    namespace.keep_xattr(ino, name, value);
    Ok(())
}

fn load_goal(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let [goal, max] = from.take().ok_or(TORN)?.map(|number: u8| (number > 0).then_some(number));
    let goal = Goal { goal, max };
    let can_have_goal = namespace.inode(ino).is_ok_and(|inode| has_goal(inode.kind));
    require(!goal.is_empty() && goal.is_sound() && can_have_goal, "invalid goal")?;
    namespace.goals.set(ino, goal);
    Ok(())
}

fn load_block_count(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let (index, blocks) = from.u64().map(ChunkIndex).zip(from.u32()).ok_or(TORN)?;
    let has_chunk = matches!(namespace.chunk_at(ino, index), Ok(Some(_)));
    require(blocks <= namespace.chunk_size.blocks() && has_chunk, "invalid block count")?;
    namespace.block_counts.set(ino, index, Some(blocks));
    Ok(())
}

fn load_intent(namespace: &mut Namespace, ino: Ino, from: &mut Reader<'_>) -> Result<(), Fault> {
    let size = from.u64().ok_or(TORN)?;
    let (chunk, index) = from.u64().map(ChunkId).zip(from.u64().map(ChunkIndex)).ok_or(TORN)?;
    let (from, size_epoch) = from.u32().zip(from.u32().map(SizeEpoch)).ok_or(TORN)?;
    require(namespace.file(ino).is_ok(), "a truncation refers to a non-file")?;
    let boundary = Boundary { chunk, index, from, size_epoch };
    namespace.intents.insert(ino, Intent { size, boundary });
    Ok(())
}
