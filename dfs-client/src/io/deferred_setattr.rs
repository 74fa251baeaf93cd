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
use dfs_proto::ids::Ino;
use dfs_proto::meta::{Attr, SetTime};

use crate::config::Caller;
use crate::deadline::Until;
use crate::error::Result;
use crate::inode::{Gate, Inode, SetAttrs};
use crate::io::Io;
use crate::io::writeback::Extra;
use crate::mutex::lock;
use crate::net::Net;

/// Set-user-id, set-group-id and sticky: who may give them depends on more than is known here.
const SPECIAL: u16 = 0o7000;

/// Whether the master would grant the change to the caller, going by the attributes as they will be then.
fn surely_granted(attr: &Attr, set: &SetAttrs, caller: Caller) -> bool {
    let root = caller.uid == 0;
    let owns = root || caller.uid == attr.uid;
    let gives_away = set.uid.is_some() || set.gid.is_some();
    // A change of owner takes these bits away, and a mode may bring them back: their order counts.
    let special = (attr.mode | set.mode.unwrap_or(0)) & SPECIAL != 0;
    let bad_id = set.uid == Some(u32::MAX) || set.gid == Some(u32::MAX);
    // Who is being kept out must be kept out at once.
    let narrows = set.mode.is_some_and(|mode| attr.mode & !mode & 0o777 != 0);
    let by_clock = [set.atime, set.mtime].contains(&Some(SetTime::Now));
    let old = |time: Option<SetTime>| matches!(time, Some(SetTime::At(at)) if at.sec < 0);
    // An inode with extended attributes may have flags that forbid the change.
    owns && !attr.xattrs
        && (root || !gives_away)
        && !(special || bad_id || narrows || by_clock)
        && !old(set.atime)
        && !old(set.mtime)
}

impl<N: Net> Io<N> {
    /// Has the master know what was set: it judges by that who may open the file.
    pub(crate) async fn settle_pending(&self, ino: Ino, until: Until) -> Result<()> {
        let Some(inode) = self.inodes.get(ino) else { return Ok(()) };
        let waits = inode.lock().attrs.pending().is_some();
        if waits { Box::pin(self.commit(&inode, Extra::default(), until)).await } else { Ok(()) }
    }

    /// An access ACL that says no more than a mode is one, if the file has no other: `cp -p` and its like set such a one
    /// on each file. Whether it waits as such.
    pub(crate) fn set_acl_while_making(self: &Arc<Self>, ino: Ino, value: &[u8], caller: Caller) -> bool {
        let Some(acl) = Acl::read(value).ok().filter(Acl::is_mode) else { return false };
        let Some(inode) = self.inodes.get(ino) else { return false };
        let Some(attr) = inode.lock().attrs.cached().filter(|attr| !attr.xattrs) else { return false };
        if self.cache.trust(ino, attr.told).is_zero() {
            // Another mount may have given it one.
            return false;
        }
        // Special bits stay, and a mode that has them does not wait. Only a time has bytes leave.
        let mode = Some(attr.mode & !acl::MODE | acl.mode());
        self.set_while_making(&inode, &SetAttrs { mode, ..SetAttrs::default() }, caller).is_some()
    }

    /// Lets a change of attributes wait for the file's close, if it may. The attributes as they are then; and where its bytes
    /// leave now, what takes them to the servers, which has to be run to its end.
    pub(crate) fn set_while_making(
        self: &Arc<Self>,
        inode: &Arc<Inode>,
        set: &SetAttrs,
        caller: Caller,
    ) -> Option<(Attr, Option<impl Future<Output = ()> + Send + use<N>>)> {
        let now = self.env.now();
        if set.size.is_some() || !self.session.lease_stands(self.env.now()) {
            return None;
        }
        let caller = self.env.mapped(caller);
        let mut state = inode.lock();
        let may_defer =
            state.attrs.is_newly_created() && state.may_buffer() && state.grant.gate() == Gate::Open;
        if !may_defer || self.pauses.is_paused(inode, &state) {
            return None;
        }
        let attr = state.attrs.cached()?.attr;
        let shown = state.show(attr);
        let changes_owner =
            set.uid.is_some_and(|uid| uid != shown.uid) || set.gid.is_some_and(|gid| gid != shown.gid);
        if !surely_granted(&shown, set, caller) || (changes_owner && state.budget.has_owner_quotas()) {
            return None;
        }
        if !state.attrs.defer(set, caller) {
            return None;
        }
        let mut batch = None;
        if set.mtime.is_some() {
            // This time stands, also when bytes that were buffered before it go out after it.
            state.attrs.clear_touched();
            // Who sets a time has written all: the close that comes next finds its bytes on their way.
            batch = state.next_batch(true);
            self.pump_all(inode, &mut state);
        }

        let shown = state.show(attr);
        let first = state.writeback.start_timer(|| now);
        drop(state);
        if first {
            lock(&self.dirty).insert(inode.ino, Arc::clone(inode));
        }
        let (io, inode) = (Arc::clone(self), Arc::clone(inode));
        Some((shown, batch.map(|batch| async move { io.fly(&inode, batch).await })))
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
    fn only_what_is_surely_granted_waits() {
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
