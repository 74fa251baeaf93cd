//! Walks the old and then the new snapshot, each directory beside its counterpart, and fills one page of a diff.

use std::iter::Peekable;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, FileKind, Name};
use dfs_proto::protect::{DiffCursor, DiffEntry, DiffPage, DiffSnapshots, Differences, Naming, Pairing};
use dfs_proto::status::Status;

use super::{Budget, DiffMarks, INODE_COST, differences};
use crate::core::state::namespace::{Caller, DEPTH_MAX, NameEntry, Namespace, READ, SEARCH, Snapshot};

/// The cost of reporting an entry. It also limits the size of a page.
const ENTRY_COST: u64 = 64;
/// The saved entries of other snapshots that a directory's iterator can skip per unit of cost.
const SKIPS_PER_UNIT: u64 = 4;
/// The cookie of a cursor whose walk has reported its root. No entry has it.
const AFTER_ROOT: u64 = 1;

type Slots<'a> = Peekable<Box<dyn Iterator<Item = (u64, Option<NameEntry<'a>>)> + 'a>>;

/// The position in one directory. Inode numbers are the live ones.
struct Frame<'a> {
    dir: Ino,
    /// The directory at the same path in the other snapshot, if the pairing is by path.
    peer: Option<Ino>,
    /// The next cookie, or that of the directory which the next frame is in.
    cookie: u64,
    /// The remaining entries of the directory and its counterpart. They are opened when they are first needed.
    slots: Option<[Slots<'a>; 2]>,
}

pub(super) struct Walk<'a> {
    ns: &'a Namespace,
    pairing: Pairing,
    pair: [&'a Snapshot; 2],
    user: &'a Caller,
    marks: &'a DiffMarks,
    budget: Budget,
    in_new: bool,
    stack: Vec<Frame<'a>>,
    /// The next chunk index of the file at the last frame's cookie.
    chunk: u64,
    page: DiffPage,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        ns: &'a Namespace,
        request: &DiffSnapshots,
        pair: [&'a Snapshot; 2],
        user: &'a Caller,
        marks: &'a DiffMarks,
        budget: Budget,
    ) -> Walk<'a> {
        let (DiffCursor { in_new, chunk, .. }, page) = (&request.cursor, DiffPage::default());
        let (pairing, in_new, chunk) = (request.pairing, *in_new, *chunk);
        Walk { ns, pairing, pair, user, marks, budget, in_new, stack: Vec::new(), chunk, page }
    }

    pub(super) fn run(mut self, cursor: &DiffCursor) -> Result<DiffPage, Status> {
        if cursor.path.is_empty() && cursor.cookie == 0 {
            self.begin()?
        } else {
            self.resume(cursor)?
        }
        loop {
            if !self.stack.is_empty() {
                self.step()?;
            } else if self.in_new {
                return Ok(self.page);
            } else {
                self.in_new = true;
                self.begin()?;
            }
            if let Some((last, above)) = self.stack.split_last().filter(|_| self.budget.is_spent()) {
                let path = above.iter().map(|frame| frame.cookie).collect();
                let next = DiffCursor { in_new: self.in_new, path, cookie: last.cookie, chunk: self.chunk };
                return Ok(DiffPage { next: Some(next), ..self.page });
            }
        }
    }

    fn this(&self) -> &'a Snapshot {
        self.pair[usize::from(self.in_new)]
    }

    fn other(&self) -> &'a Snapshot {
        self.pair[usize::from(!self.in_new)]
    }

    fn may(&self, snapshot: &Snapshot, ino: Ino, rights: u16) -> bool {
        self.user.is_root() || self.ns.access(self.ns.stored_as(snapshot, ino), rights, self.user).is_ok()
    }

    fn begin(&mut self) -> Result<(), Status> {
        let root = self.this().root;
        self.report(b"", root, Naming::Kept, Some(root))?;
        self.enter(root, Some(root));
        Ok(())
    }

    /// Rebuilds the frames of a cursor, with the same permission checks as on the way down.
    fn resume(&mut self, cursor: &DiffCursor) -> Result<(), Status> {
        let (mut dir, mut peer) = (self.this().root, Some(self.this().root));
        for (depth, &cookie) in cursor.path.iter().chain([&cursor.cookie]).enumerate() {
            if !self.may(self.this(), dir, READ | SEARCH) {
                return Err(Status::Invalid);
            }
            self.stack.push(Frame { dir, peer, cookie, slots: None });
            if depth < cursor.path.len() {
                let subdirectory = |snapshot, dir| {
                    let (_, entry) = self.ns.old_slots(snapshot, dir, cookie..=cookie).next()?;
                    entry.filter(|entry| entry.kind == FileKind::Dir)
                };
                let entry = subdirectory(self.this(), dir).ok_or(Status::Invalid)?;
                let listed = peer.filter(|peer| self.may(self.other(), *peer, READ | SEARCH));
                let twin = listed.and_then(|peer| subdirectory(self.other(), peer));
                (dir, peer) =
                    (entry.ino.live(), twin.filter(|it| it.name == entry.name).map(|it| it.ino.live()));
            }
        }
        Ok(())
    }

    /// Descends into a directory, or passes it if the user may not list it.
    fn enter(&mut self, dir: Ino, peer: Option<Ino>) {
        if self.may(self.this(), dir, READ | SEARCH) {
            self.budget.spend(
                self.ns.history.pasts.get(dir.0).map_or(0, |it| it.entries.len() as u64) / SKIPS_PER_UNIT,
            );
            self.stack.push(Frame { dir, peer, cookie: AFTER_ROOT, slots: None });
        } else {
            self.page.is_partial = true;
            self.pass();
        }
    }

    /// Moves beyond the current entry.
    fn pass(&mut self) {
        if let Some(frame) = self.stack.last_mut() {
            frame.cookie = frame.cookie.saturating_add(1);
        }
    }

    /// Returns the inode if the other snapshot has it where the user can reach it.
    fn counterpart(&mut self, ino: Ino) -> Option<Ino> {
        let (ns, other) = (self.ns, self.other());
        if ino.0 >= other.next_ino {
            return None;
        }
        if !ns.stored_as(other, ino).is_in_snapshot() {
            // The test for membership walks the live ancestors of every name.
            let live = ns.inodes.get(ino)?;
            let mut dirs = ns.parents(ino, &live);
            while let Some(dir) = dirs.next().filter(|_| !self.budget.is_spent()) {
                self.budget.spend(INODE_COST * (1 + ns.depth(dir) as u64));
            }
        }
        let inode = ns.inode(other.number_of(ino)).ok()?;
        // Only one directory of a hard-linked file is known, and that may be outside the tree.
        if self.user.is_root() || (inode.kind != FileKind::Dir && inode.nlink > 1) {
            return Some(ino);
        }
        let mut at = ino;
        for _ in 0..=DEPTH_MAX {
            if at == other.root || at == Ino::ROOT {
                break;
            }
            self.budget.spend(INODE_COST);
            at = Some(ns.inode_in(other, at)?.parent).filter(|dir| self.may(other, *dir, SEARCH))?;
        }
        (at == other.root).then_some(ino)
    }

    fn open(&mut self, dir: Ino, peer: Option<Ino>, from: u64) -> [Slots<'a>; 2] {
        let mut other = if self.pairing == Pairing::Inode { self.counterpart(dir) } else { peer };
        let mut this = Some(dir);
        if other.take_if(|other| !self.may(self.other(), *other, READ | SEARCH)).is_some() {
            // The entries count as added, so that a backup has them, but not as removed.
            self.page.is_partial = true;
            this = this.filter(|_| self.in_new);
        }
        [(self.this(), this), (self.other(), other)].map(|(snapshot, dir)| {
            let slots: Box<dyn Iterator<Item = _>> = match dir {
                Some(dir) => Box::new(self.ns.old_slots(snapshot, dir, from..=u64::MAX)),
                None => Box::new(std::iter::empty()),
            };
            slots.peekable()
        })
    }

    /// Examines the next cookie of the current directory.
    fn step(&mut self) -> Result<(), Status> {
        let depth = self.stack.len() - 1;
        if let Frame { dir, peer, cookie, slots: None } = self.stack[depth] {
            self.stack[depth].slots = Some(self.open(dir, peer, cookie));
        }
        self.budget.spend(1);
        let frame = &mut self.stack[depth];
        let [this, other] = frame.slots.as_mut().expect("they were just opened");
        let Some(&(own, _)) = this.peek() else {
            self.stack.pop();
            self.pass();
            return Ok(());
        };
        let cookie = other.peek().map_or(own, |(cookie, _)| own.min(*cookie));
        frame.cookie = cookie;
        match [this, other].map(|slots| slots.next_if(|(at, _)| *at == cookie).and_then(|(_, entry)| entry)) {
            [Some(entry), twin] => self.visit(entry, twin.filter(|twin| twin.name == entry.name)),
            [None, _] => {
                self.pass();
                Ok(())
            }
        }
    }

    /// Reports an entry if it has changed, and enters it if it may lead to a change. `twin` has its name in the counterpart.
    fn visit(&mut self, entry: NameEntry<'_>, twin: Option<NameEntry<'_>>) -> Result<(), Status> {
        let (ino, is_dir, by_inode) =
            (entry.ino.live(), entry.kind == FileKind::Dir, self.pairing == Pairing::Inode);
        let twin =
            twin.filter(|twin| if by_inode { twin.ino.live() == ino } else { twin.kind == entry.kind });
        let (naming, counterpart) = match twin {
            Some(twin) => (Naming::Kept, Some(twin.ino.live())),
            None => {
                let naming = if self.in_new { Naming::Added } else { Naming::Removed };
                (naming, if by_inode { self.counterpart(ino) } else { None })
            }
        };
        let is_same = counterpart == Some(ino);
        let enters = is_dir
            && (!is_same || self.marks.contains(self.in_new, ino))
            && (by_inode || naming != Naming::Removed);
        self.budget.spend(self.ns.versions(ino).len() as u64);
        if enters
            || naming != Naming::Kept
            || (self.in_new && (!is_same || self.ns.has_changed(self.pair, ino)))
        {
            self.report(entry.name, ino, naming, counterpart)?;
        } else {
            self.chunk = 0;
        }
        if enters {
            self.enter(ino, counterpart);
        } else if self.chunk == 0 {
            self.pass();
        }
        Ok(())
    }

    /// Adds an entry to the page. If the budget ends within its chunks, leaves the rest in `self.chunk`.
    fn report(
        &mut self,
        name: &[u8],
        ino: Ino,
        naming: Naming,
        counterpart: Option<Ino>,
    ) -> Result<(), Status> {
        self.budget.spend(ENTRY_COST);
        let (ns, first) = (self.ns, std::mem::take(&mut self.chunk));
        let stored = ns.stored_as(self.this(), ino);
        let node = ns.node(stored)?;
        let (mut found, mut chunks) = (counterpart.map(|_| Differences::default()), Vec::new());
        if let Some(other) = counterpart.filter(|_| self.in_new) {
            let nodes = [&ns.node(ns.stored_as(self.other(), other))?, &node];
            self.chunk = ns.changed_chunks(nodes, first, &mut chunks, &mut self.budget).unwrap_or(0);
            let rest = differences(nodes, &mut self.budget);
            found = Some(Differences { data: rest.data || !chunks.is_empty(), inode: other != ino, ..rest });
            if !self.may(self.this(), ino, READ) {
                chunks.clear();
            }
        }
        let attr = ns.attr(stored, &node.inode);
        self.page.entries.push(DiffEntry {
            depth: u32::try_from(self.stack.len()).map_err(|_| Status::TooBig)?,
            name: Name::from(name),
            attr: Attr { ino: self.this().number_of(ino), atime: node.inode.mtime, ..attr },
            naming,
            differences: found,
            chunks,
            is_continuation: first > 0,
        });
        Ok(())
    }
}
