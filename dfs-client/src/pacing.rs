//! Charges reads, writes and queued changes to the current actor, as the master sees it.

use std::sync::Arc;

use dfs_proto::actor::Actor;
use dfs_proto::ids::Ino;

use crate::activity::Resource;
use crate::config::Caller;
use crate::env::Env;
use crate::net::Net;

/// The direction of a transfer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Moved {
    Read(u64),
    Written(u64),
}

impl<N: Net> Env<N> {
    fn mapped_actor(&self) -> Actor {
        let actor = Actor::current();
        Actor { uid: actor.uid.map(|uid| self.mapped(Caller { uid, ..Caller::default() }).uid), ..actor }
    }

    /// Waits until the actor's rate limits allow a call on `ino`. Charges `amount` in advance, and returns what it has charged.
    pub(crate) async fn pace(&self, resource: Resource, ino: Ino, amount: u64) -> u64 {
        if !self.activity.has_limits() {
            return 0;
        }
        let paused =
            (resource == Resource::Bytes && !self.may_move_data()).then(|| Arc::clone(&self.activity.paused));
        paused.iter().for_each(|paused| self.upcalls.transfers_paused(Arc::strong_count(paused) - 1));
        Box::pin(self.activity.admit(self.mapped_actor(), resource, ino, amount)).await;
        amount
    }

    /// Returns whether [`Env::pace`] would let a transfer start at once.
    pub(crate) fn may_move_data(&self) -> bool {
        !self.activity.has_limits() || self.mapped_actor().uid.is_none_or(|uid| self.activity.is_open(uid))
    }

    /// Counts a finished transfer, and charges what exceeds the `prepaid` bytes.
    pub(crate) fn count(&self, moved: Moved, prepaid: u64) {
        let actor = self.mapped_actor();
        let (read, written) = match moved {
            Moved::Read(bytes) => (bytes, 0),
            Moved::Written(bytes) => (0, bytes),
        };
        self.activity.count(actor, read, written);
        if let Some(uid) = actor.uid.filter(|_| self.activity.has_limits() && read + written > prepaid) {
            self.activity.charge(uid, Resource::Bytes, read + written - prepaid);
        }
    }
}
