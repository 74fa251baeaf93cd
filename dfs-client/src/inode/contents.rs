//! Decides which content IDs of a file are current.
//!
//! Invariant (C3): a content ID is used only under the grant that was held before and after the master named it, and only until
//! this client gets a write location for the chunk or begins a truncation. Other clients' writers recall that grant first.

use std::sync::Arc;

use dfs_proto::ids::{ContentId, GrantId, SizeEpoch};
use dfs_proto::meta::{ChunkPlace, Grant, GrantKind};
use dfs_proto::units::ChunkIndex;

use crate::inode::{Gate, State};

/// The state of an inode when a request for locations or content IDs was sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ContentStamp {
    grant: GrantId,
    size_epoch: SizeEpoch,
    changes: u64,
}

impl State {
    /// Returns `None` while the file may change without this inode's knowledge.
    pub(crate) fn content_stamp(&self) -> Option<ContentStamp> {
        (self.may_cache() && self.grant.gate() == Gate::Open).then(|| ContentStamp {
            grant: self.grant.id(),
            size_epoch: self.size.epoch(),
            changes: self.locations.changes(),
        })
    }

    /// Returns a slot's content ID. It is current while the session's lease is valid.
    pub(crate) fn content(&self, index: ChunkIndex) -> Option<ContentId> {
        let (grant, content) = self.locations.content(index)?;
        (self.content_stamp()?.grant == grant).then_some(content)
    }

    /// Adopts the location in the reply to an open, which came with the grant `granted`.
    pub(crate) fn take_first_place(&mut self, place: ChunkPlace, granted: Grant) {
        // A write of this client may have overtaken the reply.
        let is_current = granted.kind == GrantKind::Read
            && self.grant.current() == granted
            && !self.is_written()
            && self.writeback.writes() == 0;
        let (index, content) = (place.index, place.content);
        if self.take_place(&Arc::new(place)) && is_current {
            self.take_content(self.content_stamp(), index, content);
        }
    }

    /// Adopts a slot's content ID, or its absence, from the reply to a request that was sent at `sent`.
    pub(crate) fn take_content(
        &mut self,
        sent: Option<ContentStamp>,
        index: ChunkIndex,
        content: Option<ContentId>,
    ) {
        match sent.filter(|_| sent == self.content_stamp()) {
            Some(stamp) => self.locations.set_content(index, content.map(|content| (stamp.grant, content))),
            // The reply may be outdated, or the ID that is known.
            None if self.content(index) != content => self.locations.set_content(index, None),
            None => {}
        }
    }
}
