//! Walks a tree in a snapshot beside a live one, and plans the steps that make the live one equal to it.
//!
//! Directories that exist in both keep their inode, and with it their quota, exports and snapshots. A user other than
//! root gets what `rm` and `cp` would give: entries that the user may not read or remove are skipped.

use std::collections::BTreeMap;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, InodeFlags, Name};
use dfs_proto::protect::CopyProgress;
use dfs_proto::status::Status;

use crate::core::state::namespace::{Caller, Inode, Namespace, READ, SEARCH, SubtreeId};
use crate::core::state::ops::{CopyStep, Owner};

/// Entries and chunks that one batch examines.
const BATCH: u64 = 2048;
/// Entries that are taken from a directory at a time.
const PART: usize = 256;

#[derive(Debug)]
enum Task {
    /// Makes a name equal to `from`, or removes it. `emptied`: the live directory's entries were already removed.
    Entry { from: Option<Ino>, parent: Ino, name: Name, emptied: bool },
    /// Enters a directory that an `Entry` has found or created.
    Descend { from: Ino, parent: Ino, name: Name },
    /// Removes the entries of `dir` that `from` lacks.
    Prune { from: Option<Ino>, dir: Ino, cookie: u64 },
    /// Visits the entries of `from`.
    Fill { from: Ino, dir: Ino, cookie: u64 },
    /// `steps` is the count when the directory was entered.
    Finish { from: Ino, dir: Ino, steps: u64 },
}

#[derive(Debug)]
pub(super) struct Plan {
    stack: Vec<Task>,
    /// The first live name of each hard-linked source, per export.
    links: BTreeMap<(Ino, SubtreeId), (Ino, Name)>,
    /// Steps planned so far.
    steps: u64,
}

struct Batch<'a> {
    plan: &'a mut Plan,
    ns: &'a Namespace,
    user: &'a Caller,
    steps: Vec<CopyStep>,
    progress: CopyProgress,
    /// 0 ends the batch, also when the next task needs its steps to be applied.
    budget: u64,
}

impl Plan {
    pub(super) fn new(from: Ino, parent: Ino, name: Option<Name>) -> Plan {
        let mut plan = Plan { stack: Vec::new(), links: BTreeMap::new(), steps: 0 };
        match name {
            Some(name) => plan.stack.extend([
                Task::Descend { from, parent, name: name.clone() },
                Task::Entry { from: Some(from), parent, name, emptied: false },
            ]),
            None => plan.enter(from, parent),
        }
        plan
    }

    fn enter(&mut self, from: Ino, dir: Ino) {
        let (finish, fill) =
            (Task::Finish { from, dir, steps: self.steps }, Task::Fill { from, dir, cookie: 0 });
        self.stack.extend([finish, fill, Task::Prune { from: Some(from), dir, cookie: 0 }]);
    }

    /// Plans the next steps. Those of the previous batch must have been applied.
    pub(super) fn next_batch(
        &mut self,
        ns: &Namespace,
        user: &Caller,
    ) -> Result<(Vec<CopyStep>, CopyProgress), Status> {
        let mut batch = Batch {
            plan: self,
            ns,
            user,
            steps: Vec::new(),
            progress: CopyProgress::default(),
            budget: BATCH,
        };
        while batch.budget > 0
            && let Some(task) = batch.plan.stack.pop()
        {
            batch.budget -= 1;
            batch.run(task)?;
        }
        let Batch { steps, progress, .. } = batch;
        Ok((steps, CopyProgress { done: self.stack.is_empty(), ..progress }))
    }
}

impl Batch<'_> {
    fn run(&mut self, task: Task) -> Result<(), Status> {
        let ns = self.ns;
        match task {
            Task::Entry { from, parent, name, emptied } => self.entry(from, parent, name, emptied)?,
            Task::Descend { from, parent, name } => self.descend(from, parent, name)?,
            Task::Prune { from, dir, cookie } => {
                from.map(|from| self.check_readable(from)).transpose()?;
                let part: Vec<_> = ns.entries(dir, cookie).take(PART).collect();
                self.plan.stack.extend(part.get(PART - 1).map(|last| Task::Prune {
                    from,
                    dir,
                    cookie: last.cookie + 1,
                }));
                self.budget = self.budget.saturating_sub(part.len() as u64);
                let extra =
                    part.iter().filter(|entry| from.is_none_or(|from| ns.child(from, entry.name).is_none()));
                let remove =
                    |name: &[u8]| Task::Entry { from: None, parent: dir, name: name.into(), emptied: false };
                self.plan.stack.extend(extra.map(|entry| remove(entry.name)));
            }
            Task::Fill { from, dir, cookie } => {
                self.check_readable(from)?;
                let part: Vec<_> = ns.entries(from, cookie).take(PART).collect();
                self.plan.stack.extend(part.get(PART - 1).map(|last| Task::Fill {
                    from,
                    dir,
                    cookie: last.cookie + 1,
                }));
                // Tasks run in reverse, so sibling directories are created in one batch before any is entered.
                let dirs = part.iter().filter(|entry| entry.kind == FileKind::Dir);
                self.plan.stack.extend(dirs.map(|it| Task::Descend {
                    from: it.ino,
                    parent: dir,
                    name: it.name.into(),
                }));
                let visit = |ino, name: &[u8]| Task::Entry {
                    from: Some(ino),
                    parent: dir,
                    name: name.into(),
                    emptied: false,
                };
                self.plan.stack.extend(part.iter().map(|entry| visit(entry.ino, entry.name)));
            }
            Task::Finish { from, dir, steps } => {
                let inode = ns.live_dir(dir)?;
                let may_change = self.user.owns(&inode) && ns.forbid(dir, InodeFlags::PROTECTED).is_ok();
                if may_change && (steps != self.plan.steps || !self.is_equal(from, dir)?) {
                    self.push(CopyStep::Finish { from, dir, owner: self.owner(&ns.inode(from)?) });
                }
            }
        }
        Ok(())
    }

    fn entry(&mut self, from: Option<Ino>, parent: Ino, name: Name, emptied: bool) -> Result<(), Status> {
        let ns = self.ns;
        let live = ns.child(parent, &name);
        let source = from.map(|from| ns.inode(from).map(|inode| (from, inode))).transpose()?;
        if let Some(((from, inode), (ino, kind))) = source.zip(live) {
            if inode.kind == FileKind::Dir && kind == FileKind::Dir {
                return Ok(());
            }
            let first = self.first_name(from, &inode, parent);
            let is_linked = first.is_none_or(|(dir, first)| ns.child(*dir, first) == live);
            if is_linked && self.is_equal(from, ino)? {
                self.note_name(from, &inode, parent, name);
                return Ok(());
            }
        }
        if source.is_none() && live.is_none() {
            return Ok(());
        }
        if from.is_some_and(|from| self.check_readable(from).is_err())
            || self.check_change(parent, live).is_err()
        {
            self.skip(parent, &name);
            return Ok(());
        }
        if let Some((ino, _)) = live {
            if ns.directories.contains(ino.0) {
                self.empty_first(ino, from, (parent, name), emptied);
                return Ok(());
            }
            self.progress.removed += 1;
            self.push(CopyStep::Remove { parent, name: name.clone(), ino });
        }
        source.into_iter().for_each(|(from, inode)| self.create(from, &inode, parent, name.clone()));
        Ok(())
    }

    fn descend(&mut self, from: Ino, parent: Ino, name: Name) -> Result<(), Status> {
        if self.ns.inode(from)?.kind != FileKind::Dir {
            return Ok(());
        }
        match self.ns.child(parent, &name) {
            Some((dir, FileKind::Dir)) if self.check_readable(from).and(self.check_readable(dir)).is_ok() => {
                self.plan.enter(from, dir);
            }
            Some((_, FileKind::Dir)) => self.skip(parent, &name),
            // Its creation was skipped and counted.
            _ if self.steps.is_empty() => {}
            // Its number is known once the batch is applied.
            _ => {
                self.plan.stack.push(Task::Descend { from, parent, name });
                self.budget = 0;
            }
        }
        Ok(())
    }

    /// Defers the removal of a directory until its entries are gone. It is skipped if some stay.
    fn empty_first(&mut self, dir: Ino, from: Option<Ino>, (parent, name): (Ino, Name), emptied: bool) {
        if (emptied && self.steps.is_empty()) || self.check_readable(dir).is_err() {
            return self.skip(parent, &name);
        }
        self.plan.stack.push(Task::Entry { from, parent, name, emptied: true });
        if emptied {
            self.budget = 0;
        } else {
            self.plan.stack.push(Task::Prune { from: None, dir, cookie: 0 });
        }
    }

    fn create(&mut self, from: Ino, inode: &Inode, parent: Ino, name: Name) {
        self.progress.created += 1;
        if let Some(of) = self.first_name(from, inode, parent).cloned() {
            return self.push(CopyStep::Link { of, parent, name });
        }
        self.push(CopyStep::Create { from, parent, name: name.clone(), owner: self.owner(inode) });
        if inode.kind != FileKind::Dir {
            self.budget = self.budget.saturating_sub(self.ns.allocated_chunks(from, inode));
            self.note_name(from, inode, parent, name);
        }
    }

    fn push(&mut self, step: CopyStep) {
        self.plan.steps += 1;
        self.steps.push(step);
    }

    fn skip(&mut self, parent: Ino, name: &[u8]) {
        self.progress.skipped += 1;
        self.progress.first_skipped.get_or_insert_with(|| {
            let dir = self.ns.path_of(parent).filter(|_| parent != Ino::ROOT).unwrap_or_default();
            [&dir[..], b"/", name].concat().into()
        });
    }

    fn first_name(&self, from: Ino, inode: &Inode, parent: Ino) -> Option<&(Ino, Name)> {
        self.plan.links.get(&(from, self.ns.subtrees().of(parent))).filter(|_| inode.nlink > 1)
    }

    fn note_name(&mut self, from: Ino, inode: &Inode, parent: Ino, name: Name) {
        if inode.nlink > 1 {
            self.plan.links.entry((from, self.ns.subtrees().of(parent))).or_insert((parent, name));
        }
    }

    fn owner(&self, source: &Inode) -> Owner {
        let gid = if self.user.in_group(source.gid) == Ok(true) { source.gid } else { self.user.gid };
        (!self.user.is_root()).then_some((self.user.uid, gid))
    }

    /// Returns whether the live inode equals the source, or the user's copy of it.
    fn is_equal(&self, from: Ino, live: Ino) -> Result<bool, Status> {
        let (source, live, size) = (self.ns.node(from)?, self.ns.node(live)?, self.ns.chunk_size());
        let owner = self.owner(&source.inode);
        Ok(source.is_like(&live, size) || (owner.is_some() && source.owned_by(owner).is_like(&live, size)))
    }

    fn check_readable(&self, ino: Ino) -> Result<(), Status> {
        let inode = self.ns.inode(ino)?;
        match inode.kind {
            // A copy would let its new owner open the device.
            FileKind::BlockDev | FileKind::CharDev if !self.user.is_root() => Err(Status::NotPermitted),
            _ if self.user.owns(&inode) => Ok(()),
            FileKind::Dir => self.ns.may(self.user, ino, &inode, READ | SEARCH),
            _ => self.ns.may(self.user, ino, &inode, READ),
        }
    }

    /// Checks that the user may add an entry to `parent`, after removing `live`.
    fn check_change(&self, parent: Ino, live: Option<(Ino, FileKind)>) -> Result<(), Status> {
        let (ns, dir) = (self.ns, self.ns.dir(parent)?);
        ns.may_populate(self.user, parent)?;
        ns.forbid(parent, InodeFlags::IMMUTABLE)?;
        let Some((ino, _)) = live else { return Ok(()) };
        [parent, ino].into_iter().try_for_each(|ino| ns.forbid(ino, InodeFlags::PROTECTED))?;
        if ns.snapshots().listed(ino).next().is_some() {
            return Err(Status::NotEmpty);
        }
        if self.user.owns(&dir) { Ok(()) } else { ns.may_remove(self.user, (parent, &dir), &ns.inode(ino)?) }
    }
}
