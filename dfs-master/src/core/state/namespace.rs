//! The namespace: inodes, names, extended attributes and each file's chunk list.
//!
//! It is a deterministic state machine without I/O. Reads are here and in `read`; every change is a command in
//! [`super::ops`]. All tables are copy-on-write, so a clone takes microseconds and is unaffected by later changes. This
//! lets a checkpoint run concurrently with mutations.
//!
//! It does not track open handles: an inode that has neither a name nor an entry in the trash remains an orphan until
//! `FreeInodes` lists it.

mod access;
mod acl;
mod chunks;
mod creators;
mod depth;
mod diff;
mod directory;
mod footprint;
mod allocation;
mod audit;
mod authority;
mod block_counts;
mod goals;
mod settings;
mod held;
mod history;
mod inode;
mod inodes;
mod keys;
mod links;
mod node;
mod quotas;
mod read;
mod reservations;
mod checkpoint;
mod saved_names;
mod snapshots;
mod squash;
mod subtrees;
mod sweep;
mod time;
mod tracked_files;
mod tracking;
mod trash;
mod unchanged;
mod uploads;
mod usage;
mod varint;
mod versions;
mod view;
mod xattr;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{ChunkId, Ino};
use dfs_proto::meta::FileKind;
use dfs_proto::protect::{Limit, Subject};
use dfs_proto::status::Status;
use dfs_proto::units::{ChunkSize, Timespec};

pub use access::Caller;
pub use audit::{AuditPath, Change};
pub use authority::{Authority, Setting};
pub use checkpoint::{LoadError, NamespaceReader};
pub use creators::USER_SNAPSHOTS_DEFAULT;
pub use depth::DEPTH_MAX;
pub use dfs_proto::permission::{READ, SEARCH, WRITE};
pub use diff::DiffMarks;
pub use footprint::{Footprint, INODE_BYTES, QUOTA_MARGIN, TRASH_ENTRY_BYTES};
pub use reservations::Reservations;
pub use snapshots::{SNAPSHOTS_MAX, Snapshot, Snapshots};
pub use subtrees::{Marking, Phase, Subtree, SubtreeId, Subtrees};
pub use trash::{Label, Trash, TrashClock, Trashed};
pub use uploads::BYTES_PER_PART;

pub(crate) use acl::{AclKind, set_acl};
pub(crate) use authority::Guarded;
pub(crate) use creators::{Held, Holdings, assign};
pub(crate) use directory::{Directory, NameEntry};
pub(crate) use footprint::ROW_BYTES;
pub(crate) use goals::has_goal;
pub(crate) use held::{Cursor, HeldSpace};
pub(crate) use inode::{Inode, MODE_MASK, Payload, S_ISGID, S_ISUID, S_ISVTX, S_IXGRP};
pub(crate) use keys::PAGE_VALUES_MAX;
pub(crate) use quotas::Growth;
pub(crate) use read::check_name;
pub(crate) use snapshots::{snapshots_dir, without_monthly};
pub(crate) use time::{check_time, check_times, resolve_time, to_ns};
pub(crate) use trash::Removal;
pub(crate) use uploads::Payer;
pub(crate) use usage::Totals;
pub(crate) use xattr::{Space, Xattrs, fits};

use self::block_counts::BlockCounts;
use super::ops::Intent;
use super::table::CowTable;
use creators::Creators;
use goals::Goals;
use history::History;
use inodes::InodeTable;
use uploads::Uploads;
use xattr::XattrCache;

/// Inode numbers end here. The higher bits identify a snapshot.
pub(crate) const INO_END: u64 = 1 << Ino::LIVE_BITS;

/// The whole namespace at one index of the log.
#[derive(Clone, Debug)]
pub struct Namespace {
    pub(crate) chunk_size: ChunkSize,
    /// The next inode number to allocate. It never decreases.
    pub(crate) next_ino: u64,
    pub(crate) inodes: InodeTable,
    /// Entries of each directory that has any.
    pub(crate) directories: CowTable<Directory>,
    /// The chunks, by index, of each file that has a chunk at an index other than 0.
    pub(crate) chunk_lists: CowTable<CowTable<ChunkId>>,
    pub(crate) block_counts: BlockCounts,
    pub(crate) symlinks: CowTable<Arc<[u8]>>,
    pub(crate) xattrs: CowTable<Xattrs>,
    /// A deduplication cache for `xattrs`. It holds no state of its own.
    pub(crate) xattr_cache: XattrCache,
    /// The explicit goals of files and directories.
    pub(crate) goals: Goals,
    pub(crate) settings: CowTable<Arc<dfs_proto::admin::Settings>>,
    /// Stored in the checkpoint's security section.
    pub(crate) subtrees: Subtrees,
    /// Inodes without a name that the trash does not hold.
    pub(crate) orphans: CowTable<()>,
    /// Truncations that wait for their boundary chunk to be zeroed. There are only a few at a time.
    pub(crate) intents: BTreeMap<Ino, Intent>,
    pub(crate) directory_count: u64,
    pub(crate) links: CowTable<Arc<Vec<Ino>>>,
    pub(crate) totals: Totals,
    /// A file keeps its data version when its mtime is set. It has a checkpoint section of its own.
    pub(crate) keeps_data_versions: bool,
    /// Stored in a checkpoint section of its own.
    pub(crate) reservations: Reservations,
    /// `None` unless this master keeps an audit log. It is not stored.
    pub(crate) audit: Option<audit::Audit>,
    /// Whether any record of format 7 was applied. Only then does a checkpoint have the protection section, which stores this
    /// field and those below.
    pub(crate) uses_protection: bool,
    pub(crate) quotas: Arc<BTreeMap<Subject, Limit>>,
    pub(crate) trash: Trash,
    pub(crate) snapshots: Snapshots,
    pub(crate) history: History,
    pub(crate) creators: Creators,
    pub(crate) uploads: Uploads,
    pub(crate) tracked_files: tracked_files::TrackedFiles,
}

/// The attributes of a new namespace's root directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RootSpec {
    pub uid: u32,
    pub gid: u32,
    pub mode: u16,
    pub now: Timespec,
}

/// The numbers of objects in a namespace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Counts {
    /// Inodes of every kind, including orphans.
    pub inodes: u64,
    pub directories: u64,
    pub orphans: u64,
}

impl Namespace {
    /// Creates a namespace that contains only its root.
    #[must_use]
    pub fn new(chunk_size: ChunkSize, root: RootSpec) -> Namespace {
        let mut namespace = Namespace::empty(chunk_size);
        let inode = Inode {
            mode: root.mode & MODE_MASK,
            nlink: 2,
            uid: root.uid,
            gid: root.gid,
            parent: Ino::ROOT,
            ..Inode::new(FileKind::Dir).born(root.now)
        };
        namespace.next_ino = Ino::ROOT.0 + 1;
        namespace.directory_count = 1;
        namespace.inodes.set(Ino::ROOT, &inode);
        namespace.recount();
        namespace
    }

    /// Creates a namespace without a root, into which a checkpoint is loaded.
    fn empty(chunk_size: ChunkSize) -> Namespace {
        Namespace {
            chunk_size,
            next_ino: 0,
            inodes: InodeTable::default(),
            directories: CowTable::new(),
            chunk_lists: CowTable::new(),
            block_counts: BlockCounts::default(),
            symlinks: CowTable::new(),
            xattrs: CowTable::new(),
            xattr_cache: XattrCache::default(),
            goals: Goals::default(),
            settings: CowTable::default(),
            subtrees: Subtrees::default(),
            orphans: CowTable::new(),
            intents: BTreeMap::new(),
            directory_count: 0,
            links: CowTable::new(),
            totals: Totals::default(),
            keeps_data_versions: false,
            reservations: Reservations::default(),
            audit: None,
            uses_protection: false,
            quotas: Arc::default(),
            trash: Trash::default(),
            snapshots: Snapshots::default(),
            history: History::default(),
            creators: Creators::default(),
            uploads: Uploads::default(),
            tracked_files: tracked_files::TrackedFiles::default(),
        }
    }

    #[must_use]
    pub fn chunk_size(&self) -> ChunkSize {
        self.chunk_size
    }

    /// Returns the number that the next new inode will get.
    #[must_use]
    pub fn next_ino(&self) -> Ino {
        Ino(self.next_ino)
    }

    /// Skips the inode numbers below `below`.
    pub fn skip_inodes(&mut self, below: Ino) {
        self.next_ino = self.next_ino.max(below.0.min(INO_END));
    }

    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts { inodes: self.inodes.len(), directories: self.directory_count, orphans: self.orphans.len() }
    }

    /// Returns the orphans in inode order.
    pub fn orphans(&self) -> impl Iterator<Item = Ino> {
        self.orphans.iter().map(|(ino, ())| Ino(ino))
    }

    #[must_use]
    pub fn is_orphan(&self, ino: Ino) -> bool {
        self.orphans.contains(ino.0)
    }

    /// Returns the truncations whose boundary chunk is not zeroed yet. A new leader resumes them.
    pub fn intents(&self) -> impl Iterator<Item = (Ino, &Intent)> {
        self.intents.iter().map(|(ino, intent)| (*ino, intent))
    }

    /// Returns the inode's truncation in progress, if any.
    #[must_use]
    pub fn intent(&self, ino: Ino) -> Option<&Intent> {
        self.intents.get(&ino)
    }

    /// Fails with `Recovering` while the file is being truncated.
    pub(crate) fn check_no_intent(&self, ino: Ino) -> Result<(), Status> {
        if self.intents.contains_key(&ino) { Err(Status::Recovering) } else { Ok(()) }
    }

    /// Returns a live inode or one in a snapshot.
    pub(crate) fn inode(&self, ino: Ino) -> Result<Inode, Status> {
        if ino.is_in_snapshot() { self.snapshot_inode(ino) } else { self.inodes.get(ino) }
            .ok_or(Status::Stale)
    }

    /// Changes an inode if it exists.
    pub(crate) fn update(&mut self, ino: Ino, change: impl FnOnce(&mut Inode)) {
        if let Some(mut inode) = self.inodes.get(ino) {
            change(&mut inode);
            self.inodes.set(ino, &inode);
        }
    }

    /// Updates a directory's times after a change of its entries, and its link count if it has gained or lost a subdirectory.
    pub(crate) fn touch_dir(&mut self, dir: Ino, now: Timespec, gained: bool, lost: bool) {
        self.update(dir, |dir| {
            (dir.mtime, dir.ctime) = (now, now);
            dir.nlink = (dir.nlink + u32::from(gained)).saturating_sub(lost.into());
        });
    }

    /// Changes a directory's entries without regard to snapshots. Commands use [`Namespace::edit_entry`].
    pub(crate) fn entries_mut(&mut self, dir: Ino, change: impl FnOnce(&mut Directory)) {
        let entries = self.directories.get_or_default(dir.0);
        change(entries);
        if entries.is_empty() {
            self.directories.remove(dir.0);
        }
    }

    /// Returns a directory that has a name and is not in a snapshot.
    pub(crate) fn live_dir(&self, ino: Ino) -> Result<Inode, Status> {
        match self.dir(ino)? {
            _ if ino.is_in_snapshot() => Err(Status::ReadOnly),
            Inode { nlink: 0, .. } => Err(Status::NotFound),
            dir => Ok(dir),
        }
    }

    /// Returns a directory's inode.
    pub(crate) fn dir(&self, ino: Ino) -> Result<Inode, Status> {
        let inode = self.inode(ino)?;
        if inode.kind == FileKind::Dir { Ok(inode) } else { Err(Status::NotDir) }
    }
}
