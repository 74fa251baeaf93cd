//! Advances a plan by a bounded amount of work. All passes make the same decisions here, so the check foresees the rest.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FileKind, InodeFlags};
use dfs_proto::protect::CopyProgress;
use dfs_proto::status::Status;

use super::{Frame, Pass, Plan, Stage};
use crate::core::protect::copy::rights::Rights;
use crate::core::state::State;
use crate::core::state::namespace::{Caller, Inode, Namespace};
use crate::core::state::ops::CopyStep;

/// The cost of an entry or a chunk. An entry costs 1 more for each directory above it.
const ENTRY_COST: u64 = 32;
/// The work of one batch: up to 2,048 entries or chunks, and fewer in a deep tree.
const BUDGET: u64 = 2048 * ENTRY_COST;
/// This many names of a hard-linked inode cost as much as one more entry.
const LINKS_PER_ENTRY: u32 = 16;

/// The action that follows the work on one entry.
enum Next {
    /// The next entry of the directory.
    Entry,
    /// This directory, and then the next entry.
    Enter(Frame),
    /// The emptying of this directory, and then the same entry again.
    Empty(Frame),
    /// The same entry again, once the steps so far are applied.
    Wait,
}

pub(super) struct Batch<'a> {
    plan: &'a mut Plan,
    state: &'a State,
    ns: &'a Namespace,
    rights: Rights<'a>,
    steps: Vec<CopyStep>,
    progress: CopyProgress,
    budget: u64,
}

impl<'a> Batch<'a> {
    pub(super) fn new(plan: &'a mut Plan, state: &'a State, user: &'a Caller) -> Batch<'a> {
        let (ns, progress) = (&state.ns, CopyProgress::default());
        Batch { plan, state, ns, rights: Rights { ns, user }, steps: Vec::new(), progress, budget: BUDGET }
    }

    /// Works until the budget is spent or the pass ends.
    pub(super) fn run(mut self) -> Result<(Vec<CopyStep>, CopyProgress), Status> {
        while self.budget > 0
            && let Some(frame) = self.plan.stack.last().copied()
        {
            self.advance(frame)?;
        }
        while self.budget > 0 && self.plan.pass == Pass::Check {
            match self.plan.links.settle_next(self.state, self.rights, &mut self.plan.forecast)? {
                Some(ino) => self.spend_on_settled(ino),
                None => self.plan.pass = Pass::Checked,
            }
        }
        Ok((self.steps, self.progress))
    }

    fn spend(&mut self, cost: u64) {
        self.budget = self.budget.saturating_sub(cost);
    }

    /// Spends an inode's cost beyond its entry: its further names and its chunks.
    fn spend_on(&mut self, ino: Ino, inode: &Inode, depth: u64) {
        if inode.kind != FileKind::Dir {
            self.spend(u64::from(inode.nlink / LINKS_PER_ENTRY) * (ENTRY_COST + depth));
            self.spend(self.ns.allocated_chunks(ino, inode).saturating_sub(1) * ENTRY_COST);
        }
    }

    fn spend_on_settled(&mut self, ino: Ino) {
        let Ok(inode) = self.ns.inode(ino) else { return self.spend(ENTRY_COST) };
        let dirs = [inode.parent.live(), self.plan.target.parent];
        let depth = dirs.into_iter().flat_map(|dir| self.ns.charged_dirs(dir)).count() as u64;
        self.spend(ENTRY_COST + depth);
        self.spend_on(ino, &inode, depth);
    }

    /// Does one piece of work on the innermost directory, of whose frame `frame` is a copy.
    fn advance(&mut self, mut frame: Frame) -> Result<(), Status> {
        let (ns, level) = (self.ns, self.plan.stack.len() - 1);
        let only = self.plan.target.path.get(level).cloned();
        // A slot without an entry is one that the stage has no work for.
        let slot = match (frame.stage, &only, frame.from) {
            (Stage::Finish, ..) => return self.finish(&frame),
            (Stage::Prune, None, _) if !frame.is_new => {
                ns.entries(frame.dir, frame.cookie).next().map(|it| (it.cookie, Some((it.ino, it.name))))
            }
            (Stage::Prune, ..) | (_, _, None) => None,
            (_, Some((from, name)), _) => (frame.cookie == 0).then_some((0, Some((*from, &name[..])))),
            (stage, None, Some(from)) => ns.next_slot(from, frame.cookie).map(|(cookie, entry)| {
                let entry = entry.filter(|it| stage == Stage::Fill || it.kind == FileKind::Dir);
                (cookie, entry.map(|it| (it.ino, it.name)))
            }),
        };
        let Some((cookie, entry)) = slot else {
            let stage = match frame.stage {
                Stage::Prune => Stage::Fill,
                Stage::Fill => Stage::Descend,
                Stage::Descend | Stage::Finish => Stage::Finish,
            };
            self.plan.stack[level] = Frame { stage, cookie: 0, ..frame };
            return Ok(());
        };
        self.spend(if entry.is_some() { ENTRY_COST + frame.depth } else { 2 });
        let next = match (entry, frame.stage) {
            (None, _) => Next::Entry,
            (Some((from, name)), Stage::Fill) => self.entry(&mut frame, Some(from), name)?,
            (Some((from, name)), Stage::Descend) => self.descend(&mut frame, from, name)?,
            (Some((_, name)), _) if frame.from.is_some_and(|from| ns.child(from, name).is_some()) => {
                Next::Entry
            }
            (Some((_, name)), _) => self.entry(&mut frame, None, name)?,
        };
        frame.cookie = cookie + u64::from(matches!(next, Next::Entry | Next::Enter(_)));
        self.plan.stack[level] = frame;
        match next {
            Next::Entry => {}
            Next::Enter(inner) | Next::Empty(inner) => self.plan.stack.push(inner),
            Next::Wait => self.budget = 0,
        }
        Ok(())
    }

    /// Returns the live inode that has the name.
    fn live(&self, frame: &Frame, name: &[u8]) -> Result<Option<(Ino, Inode)>, Status> {
        let found = self.ns.child(frame.dir, name).filter(|_| !frame.is_new);
        found.map(|(ino, _)| Ok((ino, self.ns.inode(ino)?))).transpose()
    }

    fn may_change(&self, frame: &Frame, live: Option<(Ino, Inode)>) -> bool {
        frame.is_new || self.rights.check_change(frame.dir, live.map(|(ino, _)| ino)).is_ok()
    }

    /// Makes a name equal to `from`, apart from the contents of a directory, or removes it.
    fn entry(&mut self, frame: &mut Frame, from: Option<Ino>, name: &[u8]) -> Result<Next, Status> {
        let (ns, emptied, live) = (self.ns, frame.emptied.take(), self.live(frame, name)?);
        let source = from.map(|from| ns.inode(from).map(|inode| (from, inode))).transpose()?;
        source.iter().chain(&live).for_each(|(ino, inode)| self.spend_on(*ino, inode, frame.depth));
        if let Some((source, live)) = source.zip(live)
            && self.keeps((source.0, &source.1), (live.0, &live.1), (frame.dir, name))?
        {
            return Ok(Next::Entry);
        }
        if source.is_some_and(|(from, inode)| !self.rights.may_read(from, &inode))
            || !self.may_change(frame, live)
        {
            return Ok(self.skip(frame, name));
        }
        let source_dir = frame.from.unwrap_or_default();
        if self.plan.pass == Pass::Originals
            && from.is_some_and(|from| self.plan.links.belongs_elsewhere(ns, from, source_dir, frame.dir))
        {
            return Ok(Next::Entry);
        }
        if let Some((ino, inode)) = live {
            if ns.directories.contains(ino.0) {
                match emptied.filter(|(dir, _)| *dir == ino) {
                    None if self.rights.may_read(ino, &inode) => {
                        return Ok(Next::Empty(Frame::new(ns, None, ino, self.plan.steps)));
                    }
                    Some((_, false)) if self.plan.pass == Pass::Check => {}
                    Some(_) if !self.steps.is_empty() => {
                        frame.emptied = emptied;
                        return Ok(Next::Wait);
                    }
                    _ => return Ok(self.skip(frame, name)),
                }
            }
            self.remove(frame.dir, name, ino, &inode);
        }
        if let Some((from, inode)) = source {
            self.create((from, &inode), source_dir, (frame.dir, name))?;
        }
        Ok(Next::Entry)
    }

    /// Decides whether the live inode stays under this name, and records it if so.
    fn keeps(
        &mut self,
        (from, source): (Ino, &Inode),
        (ino, live): (Ino, &Inode),
        (dir, name): (Ino, &[u8]),
    ) -> Result<bool, Status> {
        if source.kind == FileKind::Dir || live.kind == FileKind::Dir {
            return Ok(source.kind == live.kind);
        }
        let top = self.plan.stack.get(self.plan.target.path.len()).map(|frame| frame.dir);
        let links = &mut self.plan.links;
        if !(self.rights.is_equal(from, ino)?
            && links.may_keep(self.ns, (from, source), (ino, live), dir, top))
        {
            return Ok(false);
        }
        if live.nlink > 1 {
            links.claim(ino, from);
        }
        if source.nlink > 1 {
            links.note_name(self.ns, from, (dir, name), Some(ino));
        }
        Ok(true)
    }

    fn remove(&mut self, parent: Ino, name: &[u8], ino: Ino, inode: &Inode) {
        if self.plan.pass != Pass::Check {
            self.progress.removed += 1;
            self.push(CopyStep::Remove { parent, name: name.into(), ino });
        } else if inode.kind != FileKind::Dir && inode.nlink > 1 {
            self.plan.links.leave(ino, parent);
        } else {
            self.plan.forecast.remove(self.ns, ino, inode, None);
        }
    }

    fn create(
        &mut self,
        (from, inode): (Ino, &Inode),
        source_dir: Ino,
        (parent, name): (Ino, &[u8]),
    ) -> Result<(), Status> {
        let (ns, is_linked) = (self.ns, inode.kind != FileKind::Dir && inode.nlink > 1);
        match self.plan.pass {
            Pass::Check if is_linked => self.plan.links.want(ns, from, source_dir, parent),
            Pass::Check => {
                let owner = self.rights.charged_owner(inode);
                self.plan.forecast.create(ns, parent, owner, ns.size_of(from, inode));
                self.plan.forecast.share_chunks(self.state, from, inode)?;
            }
            Pass::Checked | Pass::Remove => {}
            Pass::Originals | Pass::Final => {
                let owner = self.rights.owner(inode);
                let step = match self.plan.links.first_name(ns, from, parent) {
                    Some((dir, first)) => {
                        CopyStep::Link { of: (dir, first.clone()), parent, name: name.into() }
                    }
                    None if self.plan.has_headroom() => {
                        CopyStep::Restore { from, parent, name: name.into(), owner }
                    }
                    None => CopyStep::Create { from, parent, name: name.into(), owner },
                };
                self.progress.created += 1;
                self.push(step);
                if is_linked {
                    self.plan.links.note_name(ns, from, (parent, name), None);
                }
            }
        }
        Ok(())
    }

    /// Enters a directory that [`Batch::entry`] has found or created.
    fn descend(&mut self, frame: &mut Frame, from: Ino, name: &[u8]) -> Result<Next, Status> {
        let (ns, source, live) = (self.ns, self.ns.inode(from)?, self.live(frame, name)?);
        if source.kind != FileKind::Dir {
            return Ok(Next::Entry);
        }
        let (may_read, steps) = (self.rights.may_read(from, &source), self.plan.steps);
        Ok(match (live.filter(|(_, inode)| inode.kind == FileKind::Dir), self.plan.pass) {
            (Some((dir, inode)), _) if may_read && self.rights.may_read(dir, &inode) => {
                Next::Enter(Frame::new(ns, Some(from), dir, steps))
            }
            (Some(_), _) => self.skip(frame, name),
            (None, Pass::Check) if may_read && self.may_change(frame, live) => {
                Next::Enter(Frame { is_new: true, ..Frame::new(ns, Some(from), frame.dir, steps) })
            }
            // Its number is known once the batch is applied.
            (None, Pass::Originals | Pass::Final) if !self.steps.is_empty() => Next::Wait,
            // Its creation was skipped, or belongs to a later pass.
            (None, _) => Next::Entry,
        })
    }

    /// Leaves the innermost directory, and gives it the attributes of its source.
    fn finish(&mut self, frame: &Frame) -> Result<(), Status> {
        let (ns, dir) = (self.ns, frame.dir);
        self.spend(ENTRY_COST + frame.depth);
        self.plan.stack.pop();
        let Some(from) = frame.from else {
            if let Some(outer) = self.plan.stack.last_mut() {
                outer.emptied = Some((dir, frame.has_skipped));
            }
            return Ok(());
        };
        let is_above_target = self.plan.stack.is_empty() && !self.plan.target.path.is_empty();
        if frame.is_new || is_above_target {
            return Ok(());
        }
        let (inode, source) = (ns.live_dir(dir)?, ns.inode(from)?);
        let is_unprotected = |ino| ns.forbid(ino, InodeFlags::PROTECTED).is_ok();
        let is_due = frame.steps != self.plan.steps || !self.rights.is_equal(from, dir)?;
        if !(is_due && self.rights.user.owns(&inode) && is_unprotected(dir)) {
            return Ok(());
        }
        let owner = self.rights.charged_owner(&source);
        let step = CopyStep::Finish { from, dir, owner: self.rights.owner(&source) };
        match self.plan.pass {
            Pass::Check => self.plan.forecast.transfer(ns, &inode, owner),
            // This frees an inode of the present owner. The source's flags must not stop the later passes.
            Pass::Remove if owner != (inode.uid, inode.gid) && is_unprotected(from) => self.push(step),
            Pass::Final => self.push(step),
            Pass::Checked | Pass::Remove | Pass::Originals => {}
        }
        Ok(())
    }

    fn push(&mut self, step: CopyStep) {
        self.plan.steps += 1;
        self.steps.push(step);
    }

    fn skip(&mut self, frame: &mut Frame, name: &[u8]) -> Next {
        frame.has_skipped = true;
        if self.plan.pass == Pass::Final {
            self.progress.skipped += 1;
            // Finding a path searches each directory on it.
            if !std::mem::replace(&mut self.plan.has_reported_skip, true) {
                let dir = self.ns.path_of(frame.dir).filter(|_| frame.dir != Ino::ROOT).unwrap_or_default();
                self.progress.first_skipped = Some([&dir[..], b"/", name].concat().into());
            }
        }
        Next::Entry
    }
}
