//! The inode's grant, and what is cached under it.
//!
//! Invariant (R8): the size, the locations and the read-ahead in a [`Granted`] arrive with its grant or after it, and end with it.

use dfs_proto::ids::{ContentId, GrantId, LogIndex};
use dfs_proto::meta::{Grant, GrantKind};
use dfs_proto::units::ChunkIndex;

use crate::inode::locations::Locations;
use crate::inode::readahead::ReadAhead;
use crate::inode::{Slot, State};
use crate::lease::CachedAttr;

#[derive(Debug)]
pub(super) struct Granted {
    pub(super) grant: Grant,
    /// The log index of the reply that brought it.
    pub(super) since: LogIndex,
    /// The file's size, including buffered writes.
    pub(super) size: u64,
    locations: Locations,
    ahead: ReadAhead,
    /// The kernel has seen an open under this grant, and so has dropped the pages of earlier grants.
    pub(super) in_kernel: bool,
}

impl Granted {
    pub(super) fn new(grant: Grant, since: LogIndex, size: u64) -> Granted {
        assert_ne!(grant.kind, GrantKind::None, "the absence of a grant was adopted");
        let (locations, ahead) = (Locations::default(), ReadAhead::default());
        Granted { grant, since, size, locations, ahead, in_kernel: false }
    }
}

impl State {
    /// Returns the grant, whose kind and ID are zero without one.
    pub(crate) fn grant(&self) -> Grant {
        self.granted.as_ref().map_or(Grant { id: GrantId(0), kind: GrantKind::None }, |granted| granted.grant)
    }

    /// Returns whether a grant allows reads from cached state.
    pub(crate) fn may_cache(&self) -> bool {
        self.granted.is_some()
    }

    /// Returns whether the grant allows buffered writes.
    pub(crate) fn may_buffer(&self) -> bool {
        self.grant().kind == GrantKind::Write
    }

    /// Returns whether an appender should ask for the write grant.
    pub(crate) fn needs_turn(&self) -> bool {
        !self.may_buffer() && !self.handles.is_turn_refused
    }

    /// Returns whether a grant is held and is not being returned.
    pub(crate) fn is_granted(&self) -> bool {
        self.may_cache() && !self.gate.has_drains()
    }

    /// Returns the size including buffered writes. Without a grant, it is the last one that the master reported.
    pub(crate) fn visible_size(&self) -> u64 {
        let size = self.granted.as_ref().map_or(self.size.committed(), |granted| granted.size);
        assert!(size >= self.size.committed(), "the size {size} under a grant is behind {:?}", self.size);
        size
    }

    /// Recomputes the size under the grant from the master's, and from this client's writes.
    pub(crate) fn update_size(&mut self) {
        let written =
            if self.may_buffer() { self.size.acknowledged().max(self.buffer.end().unwrap_or(0)) } else { 0 };
        self.granted.iter_mut().for_each(|granted| granted.size = written.max(self.size.committed()));
    }

    /// Returns the locations under the grant, or else those for writing through.
    pub(crate) fn locations(&self) -> &Locations {
        self.granted.as_ref().map_or(&self.ungranted, |granted| &granted.locations)
    }

    pub(crate) fn locations_mut(&mut self) -> &mut Locations {
        self.granted.as_mut().map_or(&mut self.ungranted, |granted| &mut granted.locations)
    }

    /// Returns a slot's content ID (C3). It is current while the session's lease is valid.
    pub(crate) fn content(&self, index: ChunkIndex) -> Option<ContentId> {
        self.granted.as_ref().filter(|_| self.gate.is_open())?.locations.content(index)
    }

    /// Returns the read-ahead windows. The caller has checked [`State::may_cache`].
    pub(crate) fn ahead(&mut self) -> &mut ReadAhead {
        &mut self.granted.as_mut().expect("read-ahead needs a grant").ahead
    }

    /// Evicts the read-ahead windows that `is_unwanted` selects. Returns the bytes freed.
    #[must_use]
    pub(crate) fn evict_ahead(&mut self, is_unwanted: impl Fn(u64, &Slot) -> bool) -> u64 {
        self.granted.as_mut().map_or(0, |granted| granted.ahead.evict(is_unwanted))
    }

    /// Adopts a grant, together with the attributes that the master read at `index` when it issued that grant.
    pub(crate) fn take_grant(&mut self, grant: Grant, attr: &CachedAttr, index: LogIndex) {
        assert!(!self.is_dead(), "inode {} took a grant after its end", attr.ino);
        self.take_attr(attr, index);
        if self.may_cache() {
            return self.continue_grant(grant);
        }
        self.ungranted.clear();
        self.granted = Some(Granted::new(grant, index, self.size.committed()));
        self.update_size();
    }

    /// Replaces the grant by one that follows it without a gap, so that everything cached stays valid.
    pub(crate) fn continue_grant(&mut self, grant: Grant) {
        let granted = self.granted.as_mut().expect("only a held grant can continue");
        assert!(grant.kind >= granted.grant.kind, "{:?} was weakened to {grant:?}", granted.grant);
        granted.grant = grant;
    }

    /// Drops the grant with everything that was cached under it. Returns the bytes freed.
    #[must_use]
    pub(crate) fn drop_grant(&mut self) -> u64 {
        let freed = self.drop_ahead();
        self.granted = None;
        self.budget.clear_dense();
        self.attrs.drop_cached();
        freed
    }

    /// Ends a drain, and drops the grant unless it is newer than the `recalled` one. Returns the bytes freed.
    #[must_use]
    pub(crate) fn end_drain(&mut self, recalled: Option<GrantId>) -> u64 {
        assert!(self.is_dead() || self.buffer.is_clean(), "a drain left buffered data behind");
        self.gate.end_drain();
        self.locations_mut().clear();
        if recalled >= Some(self.grant().id) { self.drop_grant() } else { 0 }
    }
}
