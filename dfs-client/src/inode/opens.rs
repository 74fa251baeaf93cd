//! The inode's open handles.
//!
//! Invariants: an idle inode has no handle, and at most one handle has a deferred close.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use dfs_proto::ids::Handle;
use dfs_proto::meta::Access;

use crate::inode::handle::{Descriptor, FileHandle};

#[derive(Debug, Default)]
pub(crate) struct Handles {
    /// The file was published here, and is unlikely to be written again.
    pub(crate) is_published: bool,
    /// The last open created the file.
    pub(crate) is_created: bool,
    /// The handles that the master considers open.
    open: BTreeMap<Handle, Access>,
    /// How many of them are open for writing, and how many are appenders.
    writers: usize,
    appenders: usize,
    /// The handles that the master may count as followers.
    followers: BTreeSet<Handle>,
    /// The handle whose close is deferred. No application holds it.
    deferred: Option<Handle>,
    /// The handles that an application holds. Empty once the session has ended.
    descriptors: BTreeMap<Handle, Weak<Descriptor>>,
    /// The inode's key in the idle list.
    idle: Option<u64>,
    /// Counts the opens of this inode.
    opens: u64,
    /// An appender's open has brought no grant, so appends take the lock until an offer.
    pub(crate) is_turn_refused: bool,
    /// The appends in progress that may wait for something.
    pub(crate) appending: usize,
    /// How many of the appends in progress have just got their turn.
    pub(crate) beginning_turn: usize,
}

impl Handles {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn contains(&self, handle: Handle) -> bool {
        self.open.contains_key(&handle)
    }

    pub(crate) fn has_writer(&self) -> bool {
        self.writers > 0
    }

    pub(crate) fn has_appender(&self) -> bool {
        self.appenders > 0
    }

    pub(crate) fn has_only_appenders(&self) -> bool {
        self.appenders == self.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Handle, &Access)> {
        self.open.iter()
    }

    /// Returns the number of opens so far.
    pub(crate) fn opens(&self) -> u64 {
        self.opens
    }

    /// Adds a handle. Returns the key that the caller must remove from the idle list, if the inode was idle.
    #[must_use]
    pub(crate) fn insert(&mut self, handle: Handle, access: Access) -> Option<u64> {
        let old = self.open.insert(handle, access);
        self.writers =
            self.writers + usize::from(access.write) - usize::from(old.is_some_and(|old| old.write));
        self.appenders += usize::from(old.is_none() && handle.appends());
        self.is_created = false;
        self.idle.take()
    }

    pub(crate) fn remove(&mut self, handle: Handle) -> Option<Access> {
        self.followers.remove(&handle);
        let access = self.open.remove(&handle)?;
        self.writers -= usize::from(access.write);
        self.appenders -= usize::from(handle.appends());
        Some(access)
    }

    pub(crate) fn note_follower(&mut self, handle: Handle) {
        self.followers.extend(self.contains(handle).then_some(handle));
    }

    pub(crate) fn end_follower(&mut self, handle: Handle) {
        self.followers.remove(&handle);
    }

    pub(crate) fn has_followed(&self, handle: Handle) -> bool {
        self.followers.contains(&handle)
    }

    /// Records the inode's key in the idle list.
    pub(crate) fn mark_idle(&mut self, key: u64) {
        assert!(self.open.is_empty(), "an open inode was marked as idle");
        self.idle = Some(key);
    }

    /// Returns whether the inode has not been opened since it became idle under `key`.
    pub(crate) fn is_idle_as(&self, key: u64) -> bool {
        self.idle == Some(key)
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// Defers the close of `handle`.
    pub(crate) fn defer_close(&mut self, handle: Handle) {
        assert!(self.deferred.replace(handle).is_none(), "a second close was deferred");
    }

    pub(crate) fn take_deferred(&mut self) -> Option<Handle> {
        self.deferred.take()
    }

    /// Counts an open by an application and returns its serial number.
    pub(super) fn count_open(&mut self) -> u64 {
        self.opens += 1;
        self.opens
    }

    /// Records which descriptor owns `handle`.
    pub(crate) fn bind(&mut self, handle: Handle, descriptor: &Arc<Descriptor>) {
        self.descriptors.insert(handle, Arc::downgrade(descriptor));
    }

    pub(crate) fn is_bound(&self, handle: Handle) -> bool {
        self.descriptors.contains_key(&handle)
    }

    pub(crate) fn unbind(&mut self, handle: Handle) {
        self.descriptors.remove(&handle);
    }

    /// Unbinds all descriptors and returns those that still exist.
    pub(crate) fn take_descriptors(&mut self) -> impl Iterator<Item = FileHandle> + use<> {
        std::mem::take(&mut self.descriptors).into_values().filter_map(|weak| weak.upgrade().map(FileHandle))
    }
}
