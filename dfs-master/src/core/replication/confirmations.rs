//! Records which members are confirmed for the current incarnation of their server (L5). A new leader learns
//! this from inventories, recoveries and allocations.
//!
//! An incarnation is a small number that changes with every boot of a server. A restart therefore revokes all
//! of the server's confirmations without a pass over its chunks.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};

use crate::core::cluster::liveness::Incarnation;
use crate::core::state::chunks::Members;
use crate::core::state::table::CowTable;

/// Slots stored in the table entry. Further members go into a separate map.
const INLINE: usize = 4;

/// Member `n` of the configuration is confirmed for incarnation `slots[n]` of its server. Takes eight bytes per chunk.
#[derive(Clone, Copy, Debug, Default)]
struct Slots([Incarnation; INLINE]);

/// The incarnation for which each member is confirmed, by chunk and position.
#[derive(Debug, Default)]
pub(crate) struct Confirmed {
    near: CowTable<Slots>,
    far: BTreeMap<(ChunkId, usize), Incarnation>,
}

impl Confirmed {
    /// Returns the incarnation for which the member at position `at` was last confirmed.
    #[must_use]
    pub(crate) fn get(&self, chunk: ChunkId, at: usize) -> Option<Incarnation> {
        let slot = match at {
            0..INLINE => self.near.get(chunk.0)?.0[at],
            _ => self.far.get(&(chunk, at)).copied()?,
        };
        (slot != Incarnation(0)).then_some(slot)
    }

    /// Confirms one member.
    pub(crate) fn set(&mut self, chunk: ChunkId, at: usize, incarnation: Incarnation) {
        if at >= INLINE {
            self.far.insert((chunk, at), incarnation);
        } else if let Some(slots) = self.near.get_mut(chunk.0) {
            slots.0[at] = incarnation;
        } else {
            let mut slots = Slots::default();
            slots.0[at] = incarnation;
            self.near.insert(chunk.0, slots);
        }
    }

    /// Confirms the members of a new configuration. A member for which `incarnation` returns `None` stays unconfirmed.
    pub(super) fn set_all(
        &mut self,
        chunk: ChunkId,
        members: &Members,
        incarnation: impl Fn(ServerNum) -> Option<Incarnation>,
    ) {
        self.remove_chunk(chunk);
        for (at, server) in members.iter().enumerate() {
            if let Some(incarnation) = incarnation(server) {
                self.set(chunk, at, incarnation);
            }
        }
    }

    /// Shifts the confirmations after the member at position `at` has left. `members` are those that remain.
    pub(super) fn leave(&mut self, chunk: ChunkId, members: &Members, at: usize) {
        let then = |n: usize| self.get(chunk, n + usize::from(n >= at));
        let kept: Vec<_> = members.iter().enumerate().map(|(n, server)| (server, then(n))).collect();
        let of = |server| kept.iter().find(|(kept, _)| *kept == server).and_then(|(_, then)| *then);
        self.set_all(chunk, members, of);
    }

    /// Revokes all confirmations of a chunk.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        self.near.remove(chunk.0);
        self.far.extract_if((chunk, 0)..=(chunk, usize::MAX), |_, _| true).for_each(drop);
    }

    /// Carries the confirmations over from the `old` members to the `new` ones, and confirms those in `built`.
    pub(super) fn replace(
        &mut self,
        chunk: ChunkId,
        (old, new): (&Members, &Members),
        built: &[(ServerNum, Incarnation)],
    ) {
        let kept = old.iter().enumerate().filter_map(|(at, server)| Some((server, self.get(chunk, at)?)));
        let incarnations: BTreeMap<ServerNum, Incarnation> = kept.chain(built.iter().copied()).collect();
        self.set_all(chunk, new, |server| incarnations.get(&server).copied());
    }
}
