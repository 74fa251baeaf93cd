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

    fn show(&self, attr: &mut Attr) {
        let time = |set: Option<SetTime>, old: Timespec| match set {
            Some(SetTime::At(time)) => time,
            Some(SetTime::Now) | None => old,
        };
        attr.mode = self.set.mode.unwrap_or(attr.mode);
        attr.uid = self.set.uid.unwrap_or(attr.uid);
        attr.gid = self.set.gid.unwrap_or(attr.gid);
        attr.atime = time(self.set.atime, attr.atime);
        attr.mtime = time(self.set.mtime, attr.mtime);
    }
}

#[derive(Debug, Default)]
pub(crate) struct AttrState {
    cached: Option<CachedAttr>,
    /// The log index of the newest size that the master has reported or confirmed.
    as_of: LogIndex,
    /// The file was written since the master last set its mtime.
    touched: bool,
    /// This client has set the mtime, so the master would keep that after its death.
    has_set_mtime: bool,
    /// An application created the file through this client and has not closed it.
    newly_created: bool,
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

    pub(super) fn is_touched(&self) -> bool {
        self.touched
    }

    pub(crate) fn is_newly_created(&self) -> bool {
        self.newly_created
    }

    /// Returns whether the master has yet to set an mtime or to receive a deferred change.
    pub(crate) fn need_commit(&self) -> bool {
        self.touched || self.pending.is_some()
    }

    pub(crate) fn as_of(&self) -> LogIndex {
        self.as_of
    }

    pub(super) fn store(&mut self, attr: CachedAttr, as_of: LogIndex) {
        (self.cached, self.as_of) = (Some(attr), as_of);
    }

    /// Makes attributes from before the log record at `index` stale.
    pub(super) fn outdate_before(&mut self, index: LogIndex) {
        self.as_of = self.as_of.max(index);
    }

    pub(super) fn reset_index(&mut self) {
        self.as_of = LogIndex(0);
    }

    pub(crate) fn drop_cached(&mut self) {
        self.cached = None;
    }

    pub(crate) fn note_write(&mut self) {
        self.touched = true;
        self.drop_pending_mtime();
    }

    /// Returns whether a new mtime must be committed before the file is written.
    pub(crate) fn has_set_mtime(&self) -> bool {
        self.has_set_mtime
    }

    /// Records an mtime that was queued or applied.
    pub(crate) fn note_mtime(&mut self, mtime: Option<SetTime>) {
        self.has_set_mtime = mtime.map_or(self.has_set_mtime, |mtime| mtime != SetTime::Now);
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

    /// Starts or ends the period in which changes may be deferred.
    pub(crate) fn set_newly_created(&mut self, newly_created: bool) {
        self.newly_created = newly_created;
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
        if let Some(pending) = &self.pending {
            pending.show(attr);
        }
    }
}
