//! Orders each request to the master with the queued changes, and with the tables.
//!
//! A request that changes something follows all queued changes, so that a crash leaves a prefix of the client's operations. One
//! that reads follows those that it could see.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, Reach, Subjects};
use dfs_proto::planted;
use dfs_proto::request::Op;

use super::{Dirs, State};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::Net;

/// Guards a request in flight. Until the guard is dropped, the directory cache treats whatever the request changes as unknown.
pub(crate) struct Fence<N: Net>(Option<(Arc<Dirs<N>>, Box<Subjects>)>);

impl<N: Net> Fence<N> {
    /// Ends the request. `changed` are the attributes of the directories in its reply.
    pub(crate) fn end(&mut self, changed: &[Attr]) {
        let Some((dirs, subjects)) = self.0.take() else { return };
        let mut state = dirs.state.lock();
        state.forget(&subjects);
        for ino in distinct_inos(&subjects) {
            if state.tables.end_request(ino)
                && let Some(table) = state.tables.dirs.get_mut(&ino)
            {
                table.attr = changed.iter().find(|attr| attr.ino == ino).copied();
            }
        }
    }
}

impl<N: Net> Drop for Fence<N> {
    fn drop(&mut self) {
        self.end(&[]);
    }
}

fn distinct_inos(subjects: &Subjects) -> Vec<Ino> {
    let mut inos: Vec<Ino> = subjects.all_inos().collect();
    inos.sort_unstable();
    inos.dedup();
    inos
}

impl State {
    fn forget(&mut self, subjects: &Subjects) {
        for ino in &subjects.inos {
            if subjects.reach == Reach::Changes {
                self.tables.forget(*ino)
            } else {
                self.tables.outdate(*ino)
            }
        }
        subjects.names.iter().for_each(|(dir, name)| self.tables.forget_name(*dir, name));
        self.tables.trim();
    }
}

impl<N: Net> Dirs<N> {
    /// Waits for the queued changes that must precede a request. `is_for_data` skips the wait: a queued size may depend on such a request.
    ///
    /// # Errors
    /// `Io` for the first change after queued ones were lost.
    pub(crate) async fn order(
        self: &Arc<Self>,
        op: Op,
        body: &[u8],
        is_for_data: bool,
        until: Until,
    ) -> Result<Fence<N>> {
        let mut fence = Fence(None);
        if !self.may_lease() {
            return Ok(fence);
        }
        if op == Op::SetLock {
            // A lock that clients contend for passes to the next one only after the changes that were made under it.
            self.drain(until).await?;
        }
        let Some(subjects) = Subjects::of(op, body) else { return Ok(fence) };
        let reach = subjects.reach;
        let after = {
            let mut state = self.state.lock();
            let seen = subjects.all_inos().filter_map(|ino| state.queue.last_change(ino)).max();
            if reach != Reach::Reads {
                state.queue.note_user(self.env.now());
                state.forget(&subjects);
                distinct_inos(&subjects).into_iter().for_each(|ino| state.tables.begin_request(ino));
                fence.0 = Some((Arc::clone(self), Box::new(subjects)));
            }
            let after = if reach == Reach::Reads || planted!(ChangeOvertakesQueue) {
                seen
            } else {
                Some(state.queue.last())
            };
            let after = after.filter(|after| !is_for_data && !state.queue.is_resolved(*after));
            // Inodes are staged ahead of their use.
            if let Some(after) = after.filter(|_| !matches!(op, Op::CreateStaged | Op::CreateUnnamed)) {
                self.hurry(&mut state, after);
            }
            after
        };
        if let Some(after) = after {
            // Only a change fails with the earlier ones.
            _ = Box::pin(until.bound(self.outcome(after))).await?;
        }
        if reach == Reach::Changes {
            self.report_to_change(&mut self.state.lock())?;
        }
        Ok(fence)
    }

    /// Refuses to send a batch of changes that has become void.
    pub(crate) fn check_sendable(&self, op: Op) -> Result<()> {
        if op == Op::ApplyChanges && self.state.lock().queue.is_void { Err(Error::Io) } else { Ok(()) }
    }

    /// Waits for the queued changes of an inode, or in a directory.
    pub(crate) async fn settle(&self, ino: Ino, until: Until) -> Result<()> {
        match self.last_change(ino) {
            Some(last) => Box::pin(until.bound(self.apply(last))).await.map(drop),
            None => Ok(()),
        }
    }
}
