//! An inode together with its rows in the side tables, apart from directory entries. Copies share their large parts.

use std::sync::Arc;

use dfs_proto::admin::{Goal, Settings};
use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::{FileKind, InodeFlags};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkIndex, ChunkSize};

use super::block_counts::FileBlocks;
use super::chunks::stored_chunks;
use super::{INO_END, Inode, Namespace, Payload, S_ISGID, S_ISUID, Space, Xattrs};
use crate::core::state::table::CowTable;

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) inode: Inode,
    pub(super) list: Option<CowTable<ChunkId>>,
    pub(super) block_counts: Option<FileBlocks>,
    pub(super) target: Option<Arc<[u8]>>,
    pub(super) xattrs: Option<Xattrs>,
    pub(crate) goal: Goal,
    /// Unused in a saved version, because the inode keeps its settings.
    pub(super) settings: Option<Arc<Settings>>,
}

impl Node {
    /// Returns the chunks below the size, from `first` on. Those beyond it belong to uncommitted writes.
    pub(crate) fn chunks(
        &self,
        size: ChunkSize,
        first: ChunkIndex,
    ) -> impl Iterator<Item = (ChunkIndex, ChunkId)> + '_ {
        let end = size.chunks_for(self.inode.size);
        stored_chunks(&self.inode, self.list.as_ref(), first).take_while(move |(index, _)| index.0 < end)
    }

    pub(crate) fn has_chunk(&self, size: ChunkSize, index: ChunkIndex, chunk: ChunkId) -> bool {
        self.chunks(size, index).next() == Some((index, chunk))
    }

    pub(crate) fn block_count_at(&self, index: ChunkIndex) -> Option<u32> {
        self.block_counts.as_ref()?.get(index)
    }

    /// Returns the node as an unprivileged user's copy: with that owner, and without the bits and attributes that only
    /// root can set.
    pub(crate) fn owned_by(mut self, owner: Option<(u32, u32)>) -> Node {
        let Some((uid, gid)) = owner else { return self };
        if (uid, gid) != (self.inode.uid, self.inode.gid) && self.inode.kind != FileKind::Dir {
            self.inode.mode &= !(S_ISUID | S_ISGID);
        }
        if let Some(all) = self.xattrs.as_mut().map(Arc::make_mut) {
            all.retain(|name, value| match Space::of(name) {
                Ok(Space::User | Space::Acl(_) | Space::Allocation) => true,
                Ok(Space::Flags) => {
                    InodeFlags::from_value(value).is_some_and(|it| !it.intersects(InodeFlags::PROTECTED))
                }
                Ok(Space::Trusted | Space::Security) | Err(_) => false,
            });
        }
        self.xattrs = self.xattrs.filter(|all| !all.is_empty());
        (self.inode.uid, self.inode.gid, self.inode.xattrs) = (uid, gid, self.xattrs.is_some());
        self
    }

    /// Returns the node without its extended attributes, and accessible to its owner only.
    pub(crate) fn private(self) -> Node {
        Node { inode: Inode { mode: 0o700, xattrs: false, ..self.inode }, xattrs: None, ..self }
    }

    /// Returns whether both have the same contents, owner, permissions and modification time.
    pub(crate) fn is_like(&self, other: &Node, size: ChunkSize) -> bool {
        let key = |it: &Inode| (it.kind, it.mode, it.uid, it.gid, it.size, it.mtime, it.rdev());
        key(&self.inode) == key(&other.inode)
            && (&self.target, &self.xattrs) == (&other.target, &other.xattrs)
            && self.chunks(size, ChunkIndex(0)).eq(other.chunks(size, ChunkIndex(0)))
    }
}

impl Namespace {
    /// Returns a copy of a live inode or of one in a snapshot.
    pub(crate) fn node(&self, ino: Ino) -> Result<Node, Status> {
        Ok(Node {
            inode: self.inode(ino)?,
            list: self.list_of(ino).cloned(),
            block_counts: self.blocks_of(ino).cloned(),
            target: self.target_of(ino).cloned(),
            xattrs: self.xattrs_of(ino).cloned(),
            goal: self.goal_of(ino),
            settings: self.settings_of(ino).cloned(),
        })
    }

    /// Stores a copy under a new number, without a name. The caller must add it to its chunks' references.
    pub(crate) fn store_copy(&mut self, node: &Node, parent: Ino) -> Result<Ino, Status> {
        if self.next_ino >= INO_END {
            return Err(Status::NoSpace);
        }
        let ino = Ino(self.next_ino);
        self.next_ino += 1;
        let mut inode = Inode { nlink: 0, parent, ..node.inode };
        if inode.kind == FileKind::File {
            inode.payload = Payload::Nothing;
        }
        for (index, chunk) in node.chunks(self.chunk_size, ChunkIndex(0)) {
            self.put_chunk(ino, &mut inode, index, chunk);
            self.block_counts.set(ino, index, node.block_count_at(index));
        }
        if let Some(target) = &node.target {
            self.symlinks.insert(ino.0, Arc::clone(target));
        }
        self.directory_count += u64::from(inode.kind == FileKind::Dir);
        self.subtrees.inherit(ino, parent);
        self.inodes.set(ino, &inode);
        self.copy_attributes(ino, node);
        Ok(ino)
    }

    /// Gives an inode the node's owner, permissions, times, extended attributes, goal and settings.
    pub(crate) fn copy_attributes(&mut self, ino: Ino, node: &Node) {
        self.xattrs.set(ino.0, node.xattrs.clone());
        self.goals.set(ino, node.goal);
        self.set_settings(ino, node.settings.clone());
        let Inode { mode, uid, gid, atime, mtime, xattrs, .. } = node.inode;
        self.update(ino, |inode| *inode = Inode { mode, uid, gid, atime, mtime, xattrs, ..*inode });
    }
}
