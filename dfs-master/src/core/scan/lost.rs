//! Searches the chunk map for the replicas of a server that died or lost a disk, and starts their recoveries. Each
//! recovery then requests the repair. Coded chunks go to the coding folder instead.
//!
//! An index by server would cost memory for every replica. The search instead compares the members of the packed entries,
//! which is far cheaper than the full pass, and examines only the matches. It decides nothing that the full pass would not.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::units::Micros;

use super::PAUSE_MS;
use crate::core::Core;
use crate::core::cluster::liveness::{Incarnation, Inventory, LiveServer, Liveness};

/// Entries compared in one tick, as a multiple of the full pass's slice.
pub(super) const COMPARED_SLICES: usize = 64;

/// The completed laps over the chunk map, and the next chunk.
type Position = (u64, ChunkId);

/// Why a server's replicas may be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    Dead,
    /// The inventory of this registration is complete, so a replica that it did not confirm is missing or stale.
    Listed(Incarnation),
}

#[derive(Clone, Copy, Debug)]
struct Search {
    cause: Cause,
    began: Micros,
    /// The position at which a running search has seen every chunk.
    end: Option<Position>,
    /// When a finished search begins again.
    again: Option<Micros>,
}

/// The latest search for each server.
#[derive(Clone, Debug, Default)]
pub(super) struct Searches {
    by_server: BTreeMap<ServerNum, Search>,
    /// All searches share one circular pass, so a rack takes no longer than a server.
    position: Position,
}

impl Core {
    pub(super) fn scan_lost_slice(&mut self) {
        let Searches { by_server, position: (lap, from) } = &self.scan.lost;
        let (lap, from) = (*lap, *from);
        // Indexed by server number.
        let mut is_sought = Vec::new();
        for (server, _) in by_server.iter().filter(|(_, search)| search.end.is_some()) {
            is_sought.resize(server.0.into(), false);
            is_sought.push(true);
        }
        let next = if is_sought.is_empty() { None } else { self.recover_replicas_of(&is_sought, from) };
        let (now, position) = (self.now.mono, next.map_or((lap + 1, ChunkId(0)), |next| (lap, next)));
        self.scan.lost.position = position;
        for search in self.scan.lost.by_server.values_mut() {
            // Some chunks of a dead server can be recovered only once another member is back.
            if search.end.take_if(|end| *end <= position).is_some() && search.cause == Cause::Dead {
                search.again = Some(now.plus_ms(PAUSE_MS.max(2 * now.ms_since(search.began))));
            }
        }
    }

    pub(crate) fn update_searches(&mut self) {
        let now = self.now.mono;
        for (server, live) in self.cluster.servers().iter() {
            let Some(cause) = self.loss_cause(server, live) else {
                self.scan.lost.by_server.remove(&server);
                continue;
            };
            let known = self.scan.lost.by_server.get(&server).filter(|search| search.cause == cause);
            if known.is_some_and(|search| search.again.is_none_or(|again| now < again)) {
                continue;
            }
            if known.is_none() {
                // A restarted server's open chunks need a recovery even if no file is missing.
                self.scan.open.restart();
            }
            let replicas: u64 = live.working_disks().map(|disk| disk.replicas).sum();
            let is_short = replicas < self.state.chunks.replicas_on(server);
            let is_needed =
                cause == Cause::Dead || is_short || live.disks.iter().any(|disk| disk.failed.is_some());
            let (lap, chunk) = self.scan.lost.position;
            let search =
                Search { cause, began: now, end: is_needed.then_some((lap + 1, chunk)), again: None };
            self.scan.lost.by_server.insert(server, search);
        }
    }

    fn loss_cause(&self, server: ServerNum, live: &LiveServer) -> Option<Cause> {
        match live.liveness(self.now.mono) {
            Liveness::Up => {
                (live.inventory == Inventory::Complete).then_some(Cause::Listed(live.incarnation))
            }
            Liveness::Unresponsive => None,
            Liveness::Gone => {
                let is_lost = self.is_past_repair_delay(server) && !self.state.is_in_maintenance(server);
                (is_lost && self.state.chunks.replicas_on(server) > 0).then_some(Cause::Dead)
            }
        }
    }

    /// Searches one slice. Returns where to continue, which is the same chunk while too many recoveries are running.
    fn recover_replicas_of(&mut self, is_sought: &[bool], from: ChunkId) -> Option<ChunkId> {
        let is_sought = |server: ServerNum| is_sought.get(usize::from(server.0)) == Some(&true);
        let most = self.config.scan_slice.min(self.replication.recovery().background_capacity());
        let (chunks, next) =
            self.state.chunks.find_member(is_sought, from, COMPARED_SLICES * self.config.scan_slice, most);
        for chunk in chunks {
            let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.index.is_spare()) else {
                continue;
            };
            if meta.is_coded() {
                // The other servers may still wait for their turns to send inventories.
                self.request_reports(chunk, &meta);
                if !self.replication.mark_for_coding(chunk) {
                    return Some(chunk);
                }
            } else if self.attendance(chunk, &meta).needs_recovery {
                self.recover_in_background(chunk, &meta);
            }
        }
        next
    }
}
