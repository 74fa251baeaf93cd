//! Makes the target's live tree equal to a snapshot of the source. Every step can be repeated after an interruption.
//!
//! With a [`Plan`], it visits only the changes since the snapshot that the target equals. Without one, it compares both trees, and
//! is correct for any target.

mod data;
mod entries;
mod plan;
mod removal;

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use dfs_client::Error;
use dfs_proto::ids::{ClusterId, Ino};
use dfs_proto::meta::{Attr, FileKind, Name};
use dfs_proto::protect::{DiffEntry, DirectoryId, MIRROR_XATTR, SNAPSHOTS_DIR};
use tokio::sync::Mutex;

pub(crate) use self::plan::{PLAN_MAX, Plan};
use crate::failure::{Failure, Result};
use crate::fs::Fs;
use crate::metadata::{Metadata, PROGRESS_XATTR};
use crate::state::shows_unfinished_run;
use crate::tasks::{Tasks, Work};
use crate::trail::Trail;
use crate::transfer::Transfer;

pub(crate) struct Copier {
    pub(crate) source: Fs,
    pub(crate) target: Fs,
    pub(crate) source_cluster: ClusterId,
    /// The target's directory.
    pub(crate) root: Ino,
    pub(crate) plan: Option<Rc<Plan>>,
    pub(crate) salt: u64,
    /// Rewrite the files that the target cannot read.
    pub(crate) repairs: bool,
    pub(crate) transfer: Transfer,
    pub(crate) tasks: Tasks,
    pub(crate) holding: Holding,
    pub(crate) links: HardLinks,
}

/// The state of the hard-linked files.
#[derive(Default)]
pub(crate) struct HardLinks {
    /// The target's inode for each hard-linked one of the source, once it is complete.
    copies: RefCell<HashMap<Ino, Rc<Mutex<Option<Ino>>>>>,
    /// The target's hard-linked inodes that are already matched with an inode of the source.
    claimed: RefCell<HashSet<Ino>>,
    /// New names of files that the target has under another name, which was not reached yet.
    late: RefCell<Vec<Entry>>,
    /// Serializes the changes that clear a hard-linked file's flags and put them back.
    flags: Mutex<()>,
}

/// The directory in the target's root where renamed entries wait, each named by its live number in the source.
#[derive(Default)]
pub(crate) struct Holding {
    name: String,
    ino: RefCell<Option<Ino>>,
    entries: RefCell<HashMap<Ino, Attr>>,
}

impl Holding {
    pub(crate) fn new(token: u64) -> Holding {
        Holding { name: format!(".dfs-mirror-{token:016x}"), ..Holding::default() }
    }
}

/// One name in the source's snapshot.
struct Entry {
    dir: Rc<Directory>,
    name: Name,
    source: Attr,
    /// Its index in the plan's new tree.
    node: Option<usize>,
}

/// A directory of the source, and its counterpart.
struct Directory {
    source: Attr,
    target: Ino,
    path: Trail,
}

impl Entry {
    fn path(&self) -> Trail {
        self.dir.path.child(&self.name)
    }
}

impl Copier {
    /// Copies everything but the metadata of the root. With a plan, [`Copier::remove_names`] must have completed.
    pub(crate) async fn copy(self: &Rc<Self>, snapshot: Ino) -> Result<()> {
        self.load_holding().await?;
        let source = self.source.getattr(snapshot).await?;
        let root = Directory { source, target: self.root, path: Trail::default() };
        self.fill(Rc::new(root), self.plan.as_ref().map(|_| 0), false).await?;
        self.link_late().await?;
        self.remove_holding().await
    }

    /// Copies the entries of a directory. `is_new`: this process has created the counterpart.
    async fn fill(self: &Rc<Self>, dir: Rc<Directory>, node: Option<usize>, is_new: bool) -> Result<()> {
        let entry = |name: Name, source, node| Entry { dir: Rc::clone(&dir), name, source, node };
        if let Some((plan, node)) = self.plan.as_ref().zip(node) {
            let entries = plan.children(node).map(|(at, it)| entry(it.name.clone(), it.attr, Some(at)));
            return self.tasks.run(entries.map(|entry| self.work(entry, is_new.then_some(None)))).await;
        }
        let present = async { if is_new { Ok(Vec::new()) } else { self.target.list(dir.target).await } };
        let (wanted, present) = tokio::join!(self.source.list(dir.source.ino), present);
        let (mut wanted, mut present) = (wanted?, HashMap::<Name, Attr>::from_iter(present?));
        if dir.path.is_root() {
            // An entry of that name would hide the copies, and could pose as them.
            wanted.retain(|(name, _)| &name[..] != SNAPSHOTS_DIR);
            present.retain(|name, _| ![SNAPSHOTS_DIR, self.holding.name.as_bytes()].contains(&&name[..]));
        }
        wanted.sort_by_key(|(_, attr)| attr.kind == FileKind::Dir);
        let mut take = |name: &Name, kind| {
            present.get(name).filter(|it| it.kind == kind).copied().inspect(|_| _ = present.remove(name))
        };
        let found = Vec::from_iter(wanted.iter().map(|(name, attr)| take(name, attr.kind)));
        self.remove_all(dir.target, &dir.path, present.into_iter()).await?;
        let entries = wanted.into_iter().map(|(name, attr)| entry(name, attr, None));
        self.tasks.run(entries.zip(found).map(|(entry, found)| self.work(entry, Some(found)))).await
    }

    /// Returns the task that copies an entry. `listed` is what the target has under the entry's name, if that is known.
    fn work(self: &Rc<Self>, entry: Entry, listed: Option<Option<Attr>>) -> (Attr, Work) {
        let (this, source) = (Rc::clone(self), entry.source);
        let work = async move {
            let path = entry.path();
            this.copy_entry(entry, listed).await.map_err(|failure| failure.at(|| path.to_path()))?;
            this.transfer.advance(1, 0);
            Ok(())
        };
        (source, Box::pin(work))
    }

    async fn copy_entry(self: &Rc<Self>, entry: Entry, listed: Option<Option<Attr>>) -> Result<()> {
        let found = match listed {
            Some(found) => found,
            None => self.target.lookup(entry.dir.target, &entry.name).await?,
        };
        if found.is_some_and(|found| found.kind != entry.source.kind) {
            return Err(self.target.failure(Error::Exists));
        }
        if entry.source.kind != FileKind::Dir {
            return self.copy_leaf(entry, found).await;
        }
        let (target, is_new) = match self.place(&entry, found).await? {
            Some(attr) => (attr.ino, false),
            None if self.had_inode(&entry) => return Err(self.target.failure(Error::NotFound)),
            None => {
                let mkdir = async || self.target.mkdir(entry.dir.target, &entry.name).await;
                (self.target.force(&[entry.dir.target], mkdir).await?.ino, true)
            }
        };
        let dir = Rc::new(Directory { source: entry.source, target, path: entry.path() });
        self.fill(Rc::clone(&dir), entry.node, is_new).await?;
        self.finish_directory(&dir).await
    }

    async fn finish_directory(&self, dir: &Directory) -> Result<()> {
        self.copy_metadata(dir.source, self.target.getattr(dir.target).await?).await
    }

    /// Returns whether the plan says that the target has the entry's inode already.
    fn had_inode(&self, entry: &Entry) -> bool {
        self.change_of(entry).is_some_and(|change| change.differences.is_some())
    }

    fn change_of(&self, entry: &Entry) -> Option<&DiffEntry> {
        Some(self.plan.as_ref()?.entry(entry.node?))
    }

    /// Returns the inode at the entry's name, after moving it there if it waits in the holding directory.
    async fn place(&self, entry: &Entry, found: Option<Attr>) -> Result<Option<Attr>> {
        let number = entry.source.ino.live();
        let held = if found.is_none() { self.holding.entries.borrow_mut().remove(&number) } else { None };
        let holding = *self.holding.ino.borrow();
        let Some((held, holding)) = held.filter(|it| it.kind == entry.source.kind).zip(holding) else {
            return Ok(found);
        };
        let (name, to) = (number.to_string(), (entry.dir.target, &entry.name[..]));
        let rename = async || self.target.rename((holding, name.as_bytes()), to).await;
        match self.target.force(&[to.0, held.ino], rename).await {
            // Without a plan, the entry can be copied instead.
            Err(failure) if failure.crosses_export() && self.plan.is_none() => Ok(None),
            result => result.map(|()| Some(held)),
        }
    }

    async fn copy_metadata(&self, source: Attr, target: Attr) -> Result<()> {
        let (wanted, old) =
            tokio::join!(Metadata::read(&self.source, source), Metadata::read(&self.target, target));
        let mut wanted = wanted?;
        let id = DirectoryId { cluster: self.source_cluster, ino: source.ino.live() };
        if wanted.xattrs.get(MIRROR_XATTR.as_bytes()).is_some_and(|value| shows_unfinished_run(value, id)) {
            return Err(Failure::unfinished_mirror());
        }
        wanted.xattrs.remove(PROGRESS_XATTR);
        wanted.apply(&self.target, old?, self.stamp(&source)).await
    }
}
