//! Defers attribute changes to a file that an application created through this client and has not closed.
//!
//! tar and cp set a file's owner, mode and times between the last write and the close. Until that close, nothing about
//! the file is guaranteed, its data is buffered, and the write grant excludes other clients. The changes therefore wait
//! with the data, and one commit carries both. A stat commits them first.
//!
//! Only changes that the master is certain to allow are deferred. Any other change is sent at once, after the deferred
//! ones.

use std::sync::Arc;

use dfs_proto::acl::{self, Acl};
use dfs_proto::actor::Via;
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, SetTime};

use crate::config::{Caller, SetAttrs};
use crate::deadline::Until;
use crate::error::Result;
use crate::inode::Inode;
use crate::io::Io;
use crate::io::writeback::Extra;
use crate::net::Net;
use crate::permission::SPECIAL;

/// Returns whether the master is certain to allow the change. `attr` includes the changes that are already deferred.
fn surely_granted(attr: &Attr, set: &SetAttrs, caller: Caller) -> bool {
    let root = caller.uid == 0;
    let owns = root || caller.uid == attr.uid;
    let changes_owner_or_group = set.uid.is_some() || set.gid.is_some();
    // A change of owner clears these bits and a mode can restore them, so the order matters.
    let special = (attr.mode | set.mode.unwrap_or(0)) & SPECIAL != 0;
    let bad_id = set.uid == Some(u32::MAX) || set.gid == Some(u32::MAX);
    // A revoked permission must take effect at once.
    let narrows = set.mode.is_some_and(|mode| attr.mode & !mode & 0o777 != 0);
    let by_clock = [set.atime, set.mtime].contains(&Some(SetTime::Now));
    let old = |time: Option<SetTime>| matches!(time, Some(SetTime::At(at)) if at.sec < 0);
    // An inode with extended attributes may have flags that forbid the change.
    owns && !attr.xattrs
        && (root || !changes_owner_or_group)
        && !(special || bad_id || narrows || by_clock)
        && !old(set.atime)
        && !old(set.mtime)
}

impl<N: Net> Io<N> {
    /// Commits the deferred changes, on which the master's permission checks depend.
    pub(crate) async fn commit_deferred(&self, ino: Ino, until: Until) -> Result<()> {
        let Some(inode) = self.inodes.get(ino) else { return Ok(()) };
        let waits = inode.lock().attrs.pending().is_some();
        if waits { Box::pin(self.commit(&inode, Extra::default(), until)).await } else { Ok(()) }
    }

    /// Queues or defers an access ACL as a mode change, if it is equivalent to a mode and the file has no other ACL. `cp -p` and
    /// similar tools set one on each file. Returns whether it was deferred.
    pub(crate) fn defer_acl(self: &Arc<Self>, ino: Ino, value: &[u8], caller: Caller) -> bool {
        let Some(acl) = Acl::read(value).ok().filter(Acl::is_mode) else { return false };
        let known = self.dirs.attr(ino).filter(|attr| attr.mode & SPECIAL == 0 && !attr.xattrs);
        let set = SetAttrs { mode: Some(acl.mode()), ..SetAttrs::default() };
        if known.is_some() && self.queue_setattr(ino, &set, caller).is_some() {
            return true;
        }
        let Some(inode) = self.inodes.get(ino) else { return false };
        let Some(attr) = inode.lock().attrs.cached().filter(|attr| !attr.xattrs) else { return false };
        if self.cache.trust(ino, attr.told).is_zero() {
            // Another client may have added an ACL.
            return false;
        }
        // Special bits are preserved, and a mode with them is not deferred. Only an mtime starts a write, so no future
        // is dropped here.
        let mode = Some(attr.mode & !acl::MODE | acl.mode());
        self.defer_setattr(&inode, &SetAttrs { mode, ..SetAttrs::default() }, caller).is_some()
    }

    /// Defers an attribute change until the file's close, if possible. Returns the resulting attributes. If the change
    /// starts a write of buffered data, also returns its future, which must run to completion.
    pub(crate) fn defer_setattr(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        set: &SetAttrs,
        caller: Caller,
    ) -> Option<(Attr, Option<impl Future<Output = ()> + Send + use<N>>)> {
        let now = self.env.now();
        // The commit could belong to another request of a gateway, and the audit log would name that one's key.
        let is_attributed =
            Via::current().name().is_some() && (set.mode, set.uid, set.gid) != (None, None, None);
        if set.size.is_some() || is_attributed || !self.session.lease_is_valid(self.env.now()) {
            return None;
        }
        let caller = self.env.mapped(caller);
        let mut state = inode.lock();
        let may_defer = state.attrs.newly_created && state.may_buffer() && state.gate.is_open();
        if !may_defer || self.pauses.is_paused(inode, &state) {
            return None;
        }
        let attr = state.attrs.cached()?.attr;
        let shown = state.show(attr);
        let changes_owner =
            set.uid.is_some_and(|uid| uid != shown.uid) || set.gid.is_some_and(|gid| gid != shown.gid);
        let may_exceed_quota = changes_owner && state.budget.has_owner_quotas();
        if !surely_granted(&shown, set, caller) || may_exceed_quota || !state.attrs.defer(set, caller) {
            return None;
        }
        let mut batch = None;
        if set.mtime.is_some() {
            // This mtime wins, even if earlier buffered writes are sent after it.
            state.attrs.clear_touched();
            // An application sets the mtime after its last write. Sending the data now shortens the close that follows.
            batch = state.next_batch(true);
            self.pump_all(inode, &mut state);
        }

        let shown = state.show(attr);
        let first = state.writeback.start_timer(|| now);
        drop(state);
        if first {
            self.dirty.lock().insert(inode.ino, Arc::clone(inode));
        }
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        Some((shown, batch.map(|batch| async move { io.write_batch(&inode, batch, None).await })))
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::meta::FileKind;
    use dfs_proto::units::Timespec;

    use super::*;

    fn attr(mode: u16, uid: u32) -> Attr {
        Attr { mode, uid, gid: uid, ..Attr::new(Ino(9), FileKind::File) }
    }

    #[test]
    fn only_changes_certain_to_be_allowed_are_deferred() {
        let (root, owner, other) = (
            Caller { uid: 0, gid: 0, pid: 1 },
            Caller { uid: 5, gid: 5, pid: 1 },
            Caller { uid: 6, gid: 6, pid: 1 },
        );
        let mode = |mode| SetAttrs { mode: Some(mode), ..SetAttrs::default() };
        let file = attr(0o600, 5);
        assert!(surely_granted(&file, &mode(0o644), root));
        assert!(surely_granted(&file, &mode(0o644), owner));
        assert!(!surely_granted(&file, &mode(0o644), other));
        assert!(!surely_granted(&attr(0o644, 5), &mode(0o640), owner), "narrower");
        assert!(!surely_granted(&file, &mode(0o4755), root), "special bits");
        let chown = SetAttrs { uid: Some(7), gid: Some(7), ..SetAttrs::default() };
        assert!(surely_granted(&file, &chown, root));
        assert!(!surely_granted(&file, &chown, owner));
        let at = |sec| Some(SetTime::At(Timespec { sec, nsec: 1 }));
        let times = SetAttrs { atime: at(1), mtime: at(2), ..SetAttrs::default() };
        assert!(surely_granted(&file, &times, owner));
        assert!(!surely_granted(&file, &SetAttrs { mtime: Some(SetTime::Now), ..times }, owner));
    }
}
