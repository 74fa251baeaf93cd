//! Compares two trees by reading both. It relies on nothing that a run has recorded.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;

use dfs_client::Error;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name};
use dfs_proto::protect::SNAPSHOTS_DIR;
use tokio::task::JoinSet;

use crate::failure::{Result, Side};
use crate::fs::Fs;
use crate::metadata::{Metadata, PROGRESS_XATTR};
use crate::tasks::{Tasks, Work, joined};
use crate::trail::Trail;
use crate::transfer::{Piece, Pieces, Transfer};

/// The most differences whose paths are kept.
const LISTED_MAX: usize = 1000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Depth {
    /// Only what a directory listing returns, so that files cost no requests. Like a run, it skips `.snapshots` in the roots.
    Listing,
    Metadata,
    Data,
}

/// Each array has the source first, and then the target.
pub(crate) struct Comparison {
    fs: [Fs; 2],
    depth: Depth,
    pub(crate) transfer: Transfer,
    tasks: Tasks,
    /// The first counterpart of each hard-linked inode.
    links: RefCell<[HashMap<Ino, Ino>; 2]>,
    listed: RefCell<Vec<(PathBuf, &'static str)>>,
    count: Cell<u64>,
}

impl Comparison {
    pub(crate) fn new(fs: [Fs; 2], depth: Depth, transfer: Transfer) -> Rc<Comparison> {
        let (links, listed, count) = Default::default();
        Rc::new(Comparison { fs, depth, transfer, tasks: Tasks::new(), links, listed, count })
    }

    /// Returns the first differences, sorted by path, and the number of all.
    pub(crate) fn differences(&self) -> (Vec<(PathBuf, &'static str)>, u64) {
        let mut listed = self.listed.take();
        listed.sort();
        (listed, self.count.get())
    }

    fn record(&self, path: &Trail, what: &'static str) {
        self.count.update(|count| count + 1);
        if self.listed.borrow().len() < LISTED_MAX {
            self.listed.borrow_mut().push((path.to_path(), what));
        }
    }

    pub(crate) async fn trees(self: &Rc<Self>, roots: [Ino; 2]) -> Result<()> {
        let (source, target) =
            tokio::join!(Metadata::of_root(&self.fs[0], roots[0]), Metadata::of_root(&self.fs[1], roots[1]));
        source?.difference(&target?).into_iter().for_each(|what| self.record(&Trail::default(), what));
        self.below(roots).await
    }

    /// Like [`Comparison::trees`], but without the roots' own metadata.
    pub(crate) async fn below(self: &Rc<Self>, roots: [Ino; 2]) -> Result<()> {
        self.directories(roots, &Trail::default()).await
    }

    async fn directories(self: &Rc<Self>, dirs: [Ino; 2], path: &Trail) -> Result<()> {
        let (source, target) = tokio::join!(self.fs[0].list(dirs[0]), self.fs[1].list(dirs[1]));
        let (mut source, mut target) = (source?, HashMap::<Name, Attr>::from_iter(target?));
        if path.is_root() {
            let hiding = Name::from(SNAPSHOTS_DIR);
            if self.depth == Depth::Listing {
                source.retain(|(name, _)| *name != hiding);
                target.remove(&hiding);
            } else if !target.contains_key(&hiding) {
                for (name, _) in source.extract_if(.., |(name, _)| *name == hiding) {
                    self.record(&path.child(&name), "never copied; rename it at the source");
                }
            }
        }
        source.sort_by_key(|(_, attr)| attr.kind == FileKind::Dir);
        let pairs = source.into_iter().filter_map(|(name, attr)| {
            let (path, other) = (path.child(&name), target.remove(&name));
            if other.is_none() {
                self.record(&path, "missing at the target");
            }
            let size = if self.depth == Depth::Data { attr.size } else { 0 };
            Some((Attr { size, ..attr }, self.work([attr, other?], path)))
        });
        self.tasks.run(pairs).await?;
        target.keys().for_each(|name| self.record(&path.child(name), "only at the target"));
        Ok(())
    }

    fn work(self: &Rc<Self>, attrs: [Attr; 2], path: Trail) -> Work {
        let this = Rc::clone(self);
        Box::pin(async move {
            match this.entries(attrs, &path).await {
                Ok(found) => found.into_iter().for_each(|what| this.record(&path, what)),
                Err(it) if (it.side, it.error) == (Side::Target, Error::Io) => {
                    this.record(&path, "unreadable at the target")
                }
                Err(failure) => return Err(failure.at(|| path.to_path())),
            }
            this.transfer.advance(1, 0);
            Ok(())
        })
    }

    /// Names the first difference between two entries. Records those below a directory.
    async fn entries(self: &Rc<Self>, [a, b]: [Attr; 2], path: &Trail) -> Result<Option<&'static str>> {
        if a.kind != b.kind {
            return Ok(Some("type"));
        }
        if a.kind == FileKind::Dir {
            self.directories([a.ino, b.ino], path).await?;
        } else if a.nlink > 1 || b.nlink > 1 {
            let [forward, backward] = &mut *self.links.borrow_mut();
            let is_new = !forward.contains_key(&a.ino);
            let first = (*forward.entry(a.ino).or_insert(b.ino), *backward.entry(b.ino).or_insert(a.ino));
            if first != (b.ino, a.ino) {
                return Ok(Some("hard links"));
            }
            if !is_new {
                return Ok(None);
            }
        }
        let [source, target] = &self.fs;
        let contents = match a.kind {
            FileKind::File if a.size != b.size => Some("size"),
            FileKind::File if self.depth == Depth::Data && a.size > 0 => {
                (!self.has_equal_data(&a, &b).await?).then_some("data")
            }
            FileKind::File | FileKind::Dir => None,
            FileKind::Symlink if self.depth == Depth::Listing => None,
            FileKind::Symlink => {
                (source.readlink(a.ino).await? != target.readlink(b.ino).await?).then_some("link target")
            }
            _ => (a.rdev != b.rdev).then_some("device number"),
        };
        let [a, b] = [a, b].map(|attr| Attr { xattrs: attr.xattrs && self.depth != Depth::Listing, ..attr });
        let (a, b) = tokio::join!(Metadata::read(source, a), Metadata::read(target, b));
        let mut a = a?;
        a.xattrs.remove(PROGRESS_XATTR);
        Ok(contents.or(a.difference(&b?)))
    }

    async fn has_equal_data(self: &Rc<Self>, source: &Attr, target: &Attr) -> Result<bool> {
        let files = [self.fs[0].open(source.ino).await?, self.fs[1].open(target.ino).await?];
        let mut pieces = Pieces::new(files.clone(), source, target.size, 0..source.size);
        let (mut running, mut outcome) = (JoinSet::new(), Ok(true));
        while let Some(piece) = pieces.next(&self.transfer).await?.filter(|_| matches!(outcome, Ok(true))) {
            let (Piece::Data(range) | Piece::Hole(range)) = &piece;
            let (this, [source, target], share) =
                (Rc::clone(self), files.clone(), self.transfer.admit(range).await);
            running.spawn_local(async move {
                match piece {
                    Piece::Data(range) => {
                        Ok(this.transfer.fetch(&source, &range, &share).await? == target.read(&range).await?)
                    }
                    Piece::Hole(range) => Ok(target.read(&range).await?.iter().all(|byte| *byte == 0)),
                }
            });
            while let Some(ended) = running.try_join_next() {
                outcome = both(outcome, joined(ended));
            }
        }
        // The comparison may go on with other files, so no read is abandoned.
        while let Some(ended) = running.join_next().await {
            outcome = both(outcome, joined(ended));
        }
        outcome
    }
}

fn both(earlier: Result<bool>, later: Result<bool>) -> Result<bool> {
    Ok(earlier? & later?)
}
