//! Compares two snapshots of a directory, in steps of bounded cost.
//!
//! The caller's cursor is the whole position of a walk. [`DiffMarks`] only let the walk skip unchanged directories, so they may be
//! lost or replaced between two steps.

mod marks;
mod walk;

use dfs_proto::ids::Ino;
use dfs_proto::protect::{DiffPage, DiffSnapshots, Differences};
use dfs_proto::status::Status;
use dfs_proto::units::ChunkIndex;

pub use self::marks::DiffMarks;
use self::walk::Walk;
use super::node::Node;
use super::{Caller, Inode, Namespace, Snapshot};

/// The cost of reading one inode. The unit of cost is one step through a directory or a chunk list, about 50 ns.
const INODE_COST: u64 = 8;
/// The bytes of extended attributes that can be compared per unit.
const BYTES_PER_UNIT: usize = 256;

/// The cost that a step may still have.
struct Budget(u64);

impl Budget {
    fn spend(&mut self, cost: u64) {
        self.0 = self.0.saturating_sub(cost);
    }

    fn is_spent(&self) -> bool {
        self.0 == 0
    }
}

impl Namespace {
    /// Returns the next page of a diff, with about `budget` units of work. Each call makes progress.
    ///
    /// # Errors
    /// `NotFound` if the directory lacks one of the snapshots; `Invalid` for a cursor that no page has returned.
    pub fn diff(
        &self,
        request: &DiffSnapshots,
        user: &Caller,
        marks: &mut DiffMarks,
        budget: u64,
    ) -> Result<DiffPage, Status> {
        let (pair, mut budget) = (self.diff_pair(request)?, Budget(budget));
        if request.old == request.new {
            return Ok(DiffPage::default());
        }
        if !marks.advance(self, pair, &mut budget) {
            return Ok(DiffPage { next: Some(request.cursor.clone()), ..DiffPage::default() });
        }
        Walk::new(self, request, pair, user, marks, budget).run(&request.cursor)
    }

    /// Returns the old and the new snapshot of a request.
    pub(crate) fn diff_pair(&self, request: &DiffSnapshots) -> Result<[&Snapshot; 2], Status> {
        let get = |id| self.snapshots.get(id).filter(|it| it.root == request.dir).ok_or(Status::NotFound);
        Ok([get(request.old)?, get(request.new)?])
    }

    /// Returns the number under which an inode of the snapshot can be read without a walk of its ancestors: the live one, unless
    /// the snapshot shows a saved version.
    fn stored_as(&self, snapshot: &Snapshot, ino: Ino) -> Ino {
        let mut spans = self.versions(ino).iter().flat_map(|version| &version.spans);
        if spans.any(|span| span.contains(snapshot)) { snapshot.number_of(ino) } else { ino }
    }

    /// Returns an inode as the snapshot shows it, with the live number of its parent. If the snapshot lacks it, returns the live one.
    fn inode_in(&self, snapshot: &Snapshot, ino: Ino) -> Option<Inode> {
        let inode = self.inode(self.stored_as(snapshot, ino)).ok()?;
        Some(Inode { parent: inode.parent.live(), ..inode })
    }

    /// Returns whether only one of the snapshots shows some saved version of the inode.
    fn has_changed(&self, [old, new]: [&Snapshot; 2], ino: Ino) -> bool {
        self.versions(ino).iter().any(|version| {
            let shows = |snapshot| version.spans.iter().any(|span| span.contains(snapshot));
            shows(old) != shows(new)
        })
    }

    /// Adds the ranges of chunk indexes in which two files may differ, from `first` on. Returns where to continue if the budget ends.
    fn changed_chunks(
        &self,
        [old, new]: [&Node; 2],
        first: u64,
        ranges: &mut Vec<(u64, u64)>,
        budget: &mut Budget,
    ) -> Option<u64> {
        let mut lists = [old, new].map(|node| node.chunks(self.chunk_size, ChunkIndex(first)).peekable());
        // A late commit can expose data that the chunk already had beyond the old size.
        let grown = (old.inode.size < new.inode.size).then(|| self.chunk_size.locate(old.inode.size).0);
        let end = self.chunk_size.chunks_for(new.inode.size);
        loop {
            let next = lists.iter_mut().filter_map(|list| Some(list.peek()?.0)).min();
            let index = next.filter(|index| index.0 < end)?;
            if budget.is_spent() && index.0 > first {
                return Some(index.0);
            }
            budget.spend(1);
            let [before, after] = lists.each_mut().map(|list| list.next_if(|(at, _)| *at == index));
            if before == after && grown != Some(index) {
                continue;
            }
            match ranges.last_mut() {
                Some((_, end)) if *end == index.0 => *end += 1,
                _ => {
                    ranges.push((index.0, index.0 + 1));
                    budget.spend(INODE_COST);
                }
            }
        }
    }
}

/// Compares everything but the chunks.
fn differences([old, new]: [&Node; 2], budget: &mut Budget) -> Differences {
    let values = new.xattrs.iter().flat_map(|all| all.values());
    budget.spend(values.map(|value| 1 + (value.len() / BYTES_PER_UNIT) as u64).sum());
    let (before, after) = (&old.inode, &new.inode);
    Differences {
        data: (before.size, before.rdev(), &old.target) != (after.size, after.rdev(), &new.target),
        attributes: (before.mode, before.uid, before.gid, &old.xattrs)
            != (after.mode, after.uid, after.gid, &new.xattrs),
        mtime: before.mtime != after.mtime,
        ctime: (before.ctime, before.nlink) != (after.ctime, after.nlink),
        inode: false,
    }
}
