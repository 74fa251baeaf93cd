//! Applies session changes to all open files: the claims sent with a resume, the master's reply, and the end of the
//! session.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::ids::{Ino, LogIndex};
use dfs_proto::meta::{Grant, LockClaim, OpenClaim, SessionResumed};
use dfs_proto::planted;

use crate::config::Ack;
use crate::file::Files;
use crate::file::recall::Returns;
use crate::net::Net;

impl<N: Net> Files<N> {
    /// Returns the session's open handles and locks, for a resume.
    pub(crate) fn claims(&self) -> (Vec<OpenClaim>, Vec<LockClaim>) {
        let inodes = self.inodes.all();
        let (mut claims, mut locks) = (self.loose_claims(), Vec::new());
        for inode in inodes {
            let mut state = inode.lock();
            // No request reaches a master before these claims do.
            state.locks.note_reported();
            claims.extend(state.handles.iter().map(|(handle, access)| OpenClaim {
                ino: inode.ino,
                handle: *handle,
                write: access.write,
                write_only: !access.read,
                follows: state.handles.has_followed(*handle),
                mtime: state.attrs.set_mtime,
                grant: state.grant().kind,
            }));
            if !planted!(LockNotClaimed) {
                locks.extend(state.locks.claims(inode.ino));
            }
        }
        (claims, locks)
    }

    /// Applies the reply to a resume to every inode. `durable` is the last record that was known to be on the master's
    /// disk.
    pub(crate) fn apply_resume(
        self: &Arc<Self>,
        resumed: &SessionResumed,
        durable: LogIndex,
        new_term: bool,
    ) {
        let grants: BTreeMap<Ino, Grant> = resumed.grants.iter().copied().collect();
        if new_term || resumed.tail_lost {
            *self.returns.lock() = Returns::default();
        }
        for inode in self.inodes.all() {
            let mut state = inode.lock();
            if new_term || resumed.tail_lost {
                state.change_master();
            }
            if resumed.tail_lost {
                self.env.memory.free(state.lose_tail(durable));
            }
            // The reply has no sizes, so it only confirms grants. One whose open lost its reply is returned.
            let listed = grants.get(&inode.ino).copied();
            if let Some(grant) = listed.filter(|grant| state.may_cache() && grant.kind >= state.grant().kind)
            {
                state.continue_grant(grant);
                continue;
            }
            if state.may_cache() {
                self.env.memory.free(state.drop_grant());
                // During a truncation, buffered data is either truncated or sent afterwards.
                self.drain_grant(&inode, &mut state, None);
            }
            listed.into_iter().for_each(|grant| self.give_back(&inode, &mut state, grant.id));
        }
    }

    /// Drops all inodes of a session that the master has ended. The next session learns whether their last changes survived.
    pub(crate) fn drop_session(self: &Arc<Self>) {
        self.sweep_staged(true);
        self.loose.lock().clear();
        let inodes = self.inodes.take_all();
        self.io.clear_dirty();
        self.idle.lock().clear();
        let durable = self.session.log_seen().1;
        *self.returns.lock() = Returns::default();
        for inode in inodes.values() {
            let mut state = inode.lock();
            state.drop_flushed_mtime();
            let has_failed_writer = self.suspend_handles(inode.ino, &mut state);
            let freed = state.end_session(self.session.capabilities_expire());
            if has_failed_writer {
                state.errors.leave_to_open_handles();
            }
            self.io.keep_unsynced(inode.ino, &mut state, durable);
            drop(state);
            self.env.memory.free(freed);
            inode.changed.notify_waiters();
            let (ack, _) = Ack::new();
            self.env.upcalls.invalidate(inode.ino, ack);
        }
    }
}
