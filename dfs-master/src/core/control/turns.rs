//! Lets a few chunk servers at a time send their inventories.
//!
//! Each has one part in flight. With thousands, one round of parts would delay heartbeats and Raft by seconds. A server
//! serves while it waits, because the leader asks it for the replicas that clients need.

use std::collections::BTreeMap;

use dfs_proto::ids::ServerNum;
use dfs_proto::meta::Done;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::reply::SUPERSEDED;
use crate::core::engine::request::Caller;

/// Enough to keep the leader busy on a LAN.
const TURNS: usize = 4;
/// A server that sends no part for this long no longer counts. It may still continue.
const SILENCE_MAX_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The servers whose turn it is, with the time of their last part.
    active: BTreeMap<ServerNum, Micros>,
    /// Keyed by whether the registration is a continued one. Restarted servers come first, because their start waits.
    waiting: BTreeMap<(bool, ServerNum), Caller>,
}

impl Core {
    /// Replies to a server's request for its turn, once that has come.
    pub(super) fn await_inventory_turn(&mut self, caller: Caller, server: ServerNum) {
        self.cancel_inventory_turn(server);
        let is_continued = self.cluster.servers().get(server).is_some_and(|live| live.continued);
        self.control.turns.waiting.insert((is_continued, server), caller);
        self.pass_inventory_turns();
    }

    pub(super) fn note_inventory_part(&mut self, server: ServerNum, is_last: bool) {
        if is_last {
            self.control.turns.active.remove(&server);
            self.pass_inventory_turns();
        } else if let Some(heard) = self.control.turns.active.get_mut(&server) {
            *heard = self.now.mono;
        }
    }

    /// Ends the turn or the wait of a server that registers again.
    pub(super) fn cancel_inventory_turn(&mut self, server: ServerNum) {
        self.control.turns.active.remove(&server);
        for is_continued in [false, true] {
            if let Some(caller) = self.control.turns.waiting.remove(&(is_continued, server)) {
                self.fail(caller, SUPERSEDED);
            }
        }
    }

    pub(crate) fn pass_inventory_turns(&mut self) {
        let now = self.now.mono;
        self.control.turns.active.retain(|_, heard| now.ms_since(*heard) < SILENCE_MAX_MS);
        // Repairs come first. They ask for the replicas that they need.
        let turns =
            if self.cluster.is_large() && self.replication.backfills().is_repairing() { 1 } else { TURNS };
        while self.control.turns.active.len() < turns
            && let Some(((_, server), caller)) = self.control.turns.waiting.pop_first()
        {
            if self.engine.link(caller.conn).is_some() {
                self.control.turns.active.insert(server, now);
                self.reply(caller, &Done {});
            }
        }
    }
}
