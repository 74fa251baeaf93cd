//! The inode's cached attributes, and the attribute changes that wait for the next commit.
//!
//! Invariant: a change is deferred only while the file is newly created.

use dfs_proto::ids::LogIndex;
use dfs_proto::meta::{Attr, CommitSet, Creds, SetTime};
use dfs_proto::units::Timespec;

use crate::config::{Caller, SetAttrs};
use crate::lease::CachedAttr;

/// A deferred change, with the uid and gid of its caller.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Pending {
    set: SetAttrs,
    uid: u32,
    gid: u32,
}

impl Pending {
    /// Returns the change in the form that a commit carries.
    pub(super) fn to_commit(self) -> CommitSet {
        let SetAttrs { mode, uid, gid, atime, mtime, size: _ } = self.set;
        let creds = Creds { uid: self.uid, gid: self.gid, groups: None };
        CommitSet { mode, uid, gid, atime, mtime, creds }
    }
}

#[derive(Debug, Default)]
pub(crate) struct AttrState {
    pub(super) cached: Option<CachedAttr>,
    /// The log index of the newest size that the master has reported or confirmed.
    pub(super) as_of: LogIndex,
    /// The file was written since the master last set its mtime.
    pub(super) touched: bool,
    /// The mtime that this client has set. The master would keep it after the client's death, so a write must first commit a new one.
    pub(crate) set_mtime: Option<SetTime>,
    /// An application created the file through this client and has not closed it. Only then may changes be deferred.
    pub(crate) newly_created: bool,
    /// Changes that wait for that close.
    pending: Option<Pending>,
}

impl AttrState {
    pub(crate) fn cached(&self) -> Option<CachedAttr> {
        self.cached
    }

    pub(crate) fn pending(&self) -> Option<Pending> {
        self.pending
    }

    /// Returns whether the master has yet to set an mtime or to receive a deferred change.
    pub(crate) fn need_commit(&self) -> bool {
        self.touched || self.pending.is_some()
    }

    pub(crate) fn as_of(&self) -> LogIndex {
        self.as_of
    }

    /// Makes attributes from before the log record at `index` stale.
    pub(super) fn outdate_before(&mut self, index: LogIndex) {
        self.as_of = self.as_of.max(index);
    }

    pub(crate) fn drop_cached(&mut self) {
        self.cached = None;
    }

    pub(crate) fn note_write(&mut self) {
        self.touched = true;
        self.drop_pending_mtime();
    }

    /// Records an mtime that was queued or applied.
    pub(crate) fn note_mtime(&mut self, mtime: Option<SetTime>) {
        self.set_mtime = mtime.or(self.set_mtime).filter(|mtime| *mtime != SetTime::Now);
    }

    /// Cancels the mtime update that earlier writes asked for.
    pub(crate) fn clear_touched(&mut self) {
        self.touched = false;
    }

    /// Cancels a deferred mtime, because the file was modified after it was set.
    pub(crate) fn drop_pending_mtime(&mut self) {
        if let Some(pending) = &mut self.pending {
            pending.set.mtime = None;
        }
    }

    /// Merges `set` into the deferred change. Returns false, and changes nothing, if another user made that change.
    pub(crate) fn defer(&mut self, set: &SetAttrs, caller: Caller) -> bool {
        assert!(self.newly_created && set.size.is_none(), "this change may not be deferred: {set:?}");
        let before =
            self.pending.unwrap_or(Pending { set: SetAttrs::default(), uid: caller.uid, gid: caller.gid });
        if before.uid != caller.uid {
            return false;
        }
        let merged = SetAttrs {
            mode: set.mode.or(before.set.mode),
            uid: set.uid.or(before.set.uid),
            gid: set.gid.or(before.set.gid),
            size: None,
            atime: set.atime.or(before.set.atime),
            mtime: set.mtime.or(before.set.mtime),
        };
        self.pending = Some(Pending { set: merged, ..before });
        true
    }

    /// Drops the deferred change if it still equals `sent`. Returns whether there was one to drop.
    pub(crate) fn resolve_pending(&mut self, sent: Option<Pending>) -> bool {
        self.note_mtime(sent.and_then(|sent| sent.set.mtime));
        self.pending.take_if(|pending| Some(*pending) == sent).is_some()
    }

    pub(super) fn discard_uncommitted(&mut self) {
        (self.touched, self.pending) = (false, None);
    }

    /// Applies the deferred change to `attr`.
    pub(super) fn overlay(&self, attr: &mut Attr) {
        let Some(Pending { set, .. }) = &self.pending else { return };
        let time =
            |set: Option<SetTime>, old: Timespec| if let Some(SetTime::At(time)) = set { time } else { old };
        attr.mode = set.mode.unwrap_or(attr.mode);
        attr.uid = set.uid.unwrap_or(attr.uid);
        attr.gid = set.gid.unwrap_or(attr.gid);
        attr.atime = time(set.atime, attr.atime);
        attr.mtime = time(set.mtime, attr.mtime);
    }
}
