//! Acts on failure reports from clients and chunk servers.
//!
//! - Proof that a process has exited ends its lease.
//! - A lost replica is excluded.
//! - A member whose server sends heartbeats but does not respond to its peers is excluded after a delay.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::{FailedPlace, SuspectReport, Suspicion};
use dfs_proto::units::Micros;

use super::fragments::PieceFault;
use super::{context, keys_of_chunk, remove_members};
use crate::core::Core;
use crate::core::state::chunks::ChunkMeta;

/// How long a live member must be unresponsive to its primary, or a primary to a client, before it is excluded. Both
/// are longer than a retry and shorter than a user would wait.
const UNRESPONSIVE_TO_PRIMARY_MS: u64 = 2_000;
const UNRESPONSIVE_TO_CLIENT_MS: u64 = 6_000;
/// A suspicion expires if it is not repeated for this long.
const SUSPICION_EXPIRY_MS: u64 = 8_000;
/// Most suspicions tracked. More would mean a badly partitioned network, where excluding single members does not help.
const SUSPICIONS_MAX: usize = 65_536;

/// The first and the latest report about one member.
#[derive(Clone, Copy, Debug)]
struct Suspect {
    first: Micros,
    last: Micros,
}

/// Unconfirmed reports of unresponsive members.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspicions {
    table: BTreeMap<(ChunkId, ServerNum), Suspect>,
    /// For a pair of servers, lower number first: when one was last excluded on the other's report. Otherwise a write
    /// to several chunks that they share would wait out the delay for each.
    partitioned: BTreeMap<(ServerNum, ServerNum), Micros>,
}

impl Suspicions {
    /// Records a report, and returns how long the member has been suspected.
    fn add(&mut self, chunk: ChunkId, server: ServerNum, now: Micros) -> u64 {
        if self.table.len() >= SUSPICIONS_MAX {
            self.table.clear();
        }
        let suspect = self.table.entry((chunk, server)).or_insert(Suspect { first: now, last: now });
        if now.ms_since(suspect.last) > SUSPICION_EXPIRY_MS {
            suspect.first = now;
        }
        suspect.last = now;
        now.ms_since(suspect.first)
    }

    /// Returns whether another member of the chunk is also suspected.
    fn other(&self, chunk: ChunkId, server: ServerNum, now: Micros) -> bool {
        let mut others = self.table.range(keys_of_chunk(chunk)).filter(|((_, other), _)| *other != server);
        others.any(|(_, suspect)| now.ms_since(suspect.last) <= SUSPICION_EXPIRY_MS)
    }

    fn are_partitioned(&self, one: ServerNum, other: ServerNum, now: Micros) -> bool {
        let since = self.partitioned.get(&(one.min(other), one.max(other)));
        since.is_some_and(|at| now.ms_since(*at) <= SUSPICION_EXPIRY_MS)
    }

    fn mark_partitioned(&mut self, one: ServerNum, other: ServerNum, now: Micros) {
        self.partitioned.retain(|_, at| now.ms_since(*at) <= SUSPICION_EXPIRY_MS);
        self.partitioned.insert((one.min(other), one.max(other)), now);
    }

    /// Drops the suspicions about a chunk's members.
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        remove_members(&mut self.table, chunk);
    }
}

impl Core {
    /// Handles failure reports from the server `by`, or from a client if it is `None`.
    pub(crate) fn suspected(&mut self, by: Option<ServerNum>, reports: &[SuspectReport]) {
        for report in reports {
            let (server, is_own) = (report.server, by == Some(report.server));
            match (report.what, report.chunk) {
                (Suspicion::RefusedUnix, _) => self.proven_dead(report),
                (Suspicion::Corrupt { block }, chunk) => {
                    self.corrupt(chunk.unwrap_or_default(), block, server, is_own)
                }
                (_, None) => {}
                (Suspicion::ReadOnly, Some(chunk)) => self.refused_by_disk(chunk, server, report.boot),
                (Suspicion::Stranded, Some(chunk)) => self.stranded(chunk, server, report.boot),
                // Only a recovery completes the writes that a primary left pending, and no writer may ever request one.
                (Suspicion::Pending, Some(chunk)) => {
                    if let Some(meta) = self.state.chunks.get(chunk) {
                        self.recover_on_demand(chunk, &meta);
                    }
                }
                (Suspicion::Missing, Some(chunk)) => {
                    // A server says this of its own replica when that is readable again.
                    if is_own {
                        self.replication.recovery.retry_fence(chunk, server);
                        self.replication.piece_offered(&self.state, chunk, server);
                    }
                    self.missing(chunk, server);
                }
                (Suspicion::Silent, Some(chunk)) => {
                    // A former primary may not know yet that it was excluded.
                    if by.is_none_or(|by| self.state.is_member(chunk, by)) {
                        self.unresponsive_to_peer(chunk, server, by);
                    }
                }
            }
        }
    }

    /// Handles a report of a corrupt block. The servers repair it among themselves, and report the result in heartbeats.
    fn corrupt(&mut self, chunk: ChunkId, block: u32, server: ServerNum, is_own_report: bool) {
        // The server repeats the report for a fragment until that is replaced.
        if matches!(self.replicas().piece_fault(chunk, server), Some(PieceFault::Corrupt { .. })) {
            return;
        }
        log::warn!(chunk:%, block, server:%; "corrupt block reported; repairing it from other servers");
        // A client also reports data that was damaged in transit.
        if is_own_report {
            self.replication.failures.note_corrupt(chunk, server);
            self.piece_failed(chunk, server, PieceFault::Corrupt { block });
        }
    }

    /// Starts a recovery for a chunk whose file is missing on a member.
    ///
    /// A committed size can cover a chunk that no member has, if the writes were lost with the log's tail and every
    /// page cache. The recovery then makes the chunk empty. Otherwise it continues with the members that have it.
    pub(super) fn missing(&mut self, chunk: ChunkId, server: ServerNum) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        if meta.is_active() && meta.layout.replicas().contains(server) {
            self.recover_anyway(chunk, &meta);
        }
    }

    /// Handles a client's report that a write to a server failed.
    pub(crate) fn location_failed(&mut self, failed: &FailedPlace) {
        let current = self.state.chunks.get(failed.chunk).is_some_and(|meta| meta.version == failed.version);
        if current {
            self.suspect(failed.chunk, failed.server, UNRESPONSIVE_TO_CLIENT_MS, true);
        }
    }

    fn unresponsive_to_peer(&mut self, chunk: ChunkId, server: ServerNum, by: Option<ServerNum>) {
        let now = self.now.mono;
        let is_known = by.is_some_and(|by| self.replication.suspicions.are_partitioned(by, server, now));
        let is_excluded =
            self.suspect(chunk, server, if is_known { 0 } else { UNRESPONSIVE_TO_PRIMARY_MS }, false);
        // A full server did respond, so it is not partitioned.
        if let Some(by) = by.filter(|_| is_excluded && !self.cluster.is_full(server)) {
            self.replication.suspicions.mark_partitioned(by, server, now);
        }
    }

    /// Records a suspicion, and excludes the member once it has lasted `enough_ms`. Returns whether it was excluded.
    fn suspect(&mut self, chunk: ChunkId, server: ServerNum, enough_ms: u64, is_from_client: bool) -> bool {
        let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.is_coded()) else { return false };
        let now = self.now.mono;
        // A member that is being removed refuses requests by design.
        if !meta.layout.replicas().contains(server) || meta.leaving == Some(server) {
            return false;
        }
        let all_up = meta.layout.replicas().iter().all(|member| self.cluster.servers().is_up(member, now));
        if !all_up {
            // A member's lease is expiring, which leads to a recovery anyway.
            self.recover_after_report(chunk, &meta);
            return false;
        }
        // A primary reports a full secondary as unresponsive. Excluding it would cost a replica for no reason.
        if self.cluster.is_full(server)
            && self.replication.awaits_full_member(context!(self), chunk, &meta, server)
        {
            self.replication.suspicions.remove_chunk(chunk);
            return false;
        }
        let suspicions = &mut self.replication.suspicions;
        let suspected_ms = suspicions.add(chunk, server, now);
        // A primary waits for its secondaries, so its report about one of them outweighs a client's about the primary.
        let blame_elsewhere = is_from_client && suspicions.other(chunk, server, now);
        if suspected_ms < enough_ms || blame_elsewhere || meta.layout.replicas().len() <= 1 {
            return false;
        }
        let is_full = self.cluster.is_full(server);
        let why = if is_full { "out of space" } else { "unresponsive" };
        log::warn!(chunk:%, server:%; "excluding a replica: its server sends heartbeats but was reported {why} (first report \
         {suspected_ms} ms ago)");
        self.replication.suspicions.remove_chunk(chunk);
        if is_full && meta.layout.is_above(self.state.min_write(&meta)) {
            self.exclude_full(chunk, server);
        } else {
            self.exclude(chunk, server);
        }
        true
    }

    /// Handles a refused connection to a server's Unix socket, which proves that the process has exited (L6).
    fn proven_dead(&mut self, report: &SuspectReport) {
        if self.server_exited(report.server, report.boot)
            && let Some(chunk) = report.chunk
            && let Some(meta) = self.state.chunks.get(chunk)
        {
            self.recover_after_report(chunk, &meta);
        }
    }

    /// Readers of a finalized chunk need no recovery, which would have the absent replica overwritten before its first comparison.
    fn recover_after_report(&mut self, chunk: ChunkId, meta: &ChunkMeta) {
        if meta.open || !self.state.is_uncompared(chunk, meta) {
            self.recover_on_demand(chunk, meta);
        }
    }
}
