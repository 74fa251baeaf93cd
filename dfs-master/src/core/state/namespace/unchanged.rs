//! Sums the inodes of a tree that have not changed since a given time, in steps of bounded cost.
//!
//! The caller keeps the unfinished directories, so a walk holds no memory in the master and survives a failover.

use dfs_proto::ids::Ino;
use dfs_proto::meta::FileKind;
use dfs_proto::protect::Unchanged;
use dfs_proto::status::Status;
use dfs_proto::units::Timespec;

use super::{Caller, Namespace, READ, SEARCH};

impl Namespace {
    /// Walks up to `budget` entries below `top`, depth first, and sums those whose ctime is earlier than `before`.
    ///
    /// It continues after `cookie`. Without one, it also counts `top` itself. The caller must check that `user` may list `top`.
    pub(crate) fn unchanged(
        &self,
        top: Ino,
        cookie: Option<u64>,
        before: Timespec,
        user: &Caller,
        mut budget: usize,
    ) -> Result<Unchanged, Status> {
        let (mut page, inode) = (Unchanged::default(), self.inode(top)?);
        if cookie.is_none() && inode.ctime < before {
            page.usage = self.size_of(top, &inode);
        }
        let open = |dir, cookie: u64| (dir, cookie, self.entries(dir, cookie.saturating_add(1)));
        let mut stack = Vec::from_iter((inode.kind == FileKind::Dir).then(|| open(top, cookie.unwrap_or(0))));
        while let Some((dir, cookie, entries)) = stack.last_mut().filter(|_| budget > 0) {
            let Some(entry) = entries.next() else {
                stack.pop();
                continue;
            };
            (*cookie, budget) = (entry.cookie, budget - 1);
            let (ino, inode) = (entry.ino, self.inode(entry.ino)?);
            // As in the totals, a hard-linked file belongs to one directory.
            if inode.ctime < before && self.charged_dir(ino, &inode) == *dir {
                if inode.kind != FileKind::Dir && inode.nlink > 1 {
                    page.linked.push((ino, self.size_of(ino, &inode)));
                } else {
                    page.usage.add_live(self.size_of(ino, &inode));
                }
            }
            if inode.kind == FileKind::Dir && self.entry_count(ino)? > 0 {
                match self.may(user, ino, &inode, READ | SEARCH) {
                    Ok(()) => stack.push(open(ino, 0)),
                    Err(_) => page.unreadable += 1,
                }
            }
        }
        let unfinished =
            stack.into_iter().filter_map(|(dir, cookie, mut rest)| rest.next().map(|_| (dir, cookie)));
        page.rest = unfinished.collect();
        Ok(page)
    }
}
