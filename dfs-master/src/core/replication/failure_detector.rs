//! Acts on failure reports from clients and chunk servers.
//!
//! - Proof that a process has exited ends its lease.
//! - A lost replica is excluded.
//! - A member whose server sends heartbeats but does not respond to its peers is excluded after a delay.

use std::collections::BTreeMap;

use dfs_proto::ids::{ChunkId, ServerNum};
use dfs_proto::meta::{FailedPlace, SuspectReport, Suspicion};
use dfs_proto::units::Micros;

use super::forget_members;
use super::gc::Need;
use crate::core::Core;

/// How long a member that lives must have been silent to its chunk's primary, or the primary to a
/// client, before it is excluded: longer than a retry, shorter than a user's patience.
const SILENT_TO_PRIMARY_MS: u64 = 2_000;
const SILENT_TO_CLIENT_MS: u64 = 6_000;
/// A doubt that nobody repeated for so long is over.
const DOUBT_FADES_MS: u64 = 8_000;
/// Doubts kept; more would be a network in pieces, where excluding one by one helps nobody.
const DOUBTS_MAX: usize = 65_536;

/// One member that is doubted.
#[derive(Clone, Copy, Debug)]
struct Doubt {
    first: Micros,
    last: Micros,
}

/// All doubts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Doubts {
    table: BTreeMap<(ChunkId, ServerNum), Doubt>,
    /// When one of two servers, the lower first, was last excluded on the other's word. A write over several of their chunks
    /// would wait for the same finding anew at each.
    apart: BTreeMap<(ServerNum, ServerNum), Micros>,
}

impl Doubts {
    /// How long the member has been doubted, this report included.
    fn add(&mut self, chunk: ChunkId, server: ServerNum, now: Micros) -> u64 {
        if self.table.len() >= DOUBTS_MAX {
            self.table.clear();
        }
        let doubt = self.table.entry((chunk, server)).or_insert(Doubt { first: now, last: now });
        if now.ms_since(doubt.last) > DOUBT_FADES_MS {
            doubt.first = now;
        }
        doubt.last = now;
        now.ms_since(doubt.first)
    }

    /// Whether another member of the chunk is doubted as well.
    fn other(&self, chunk: ChunkId, server: ServerNum, now: Micros) -> bool {
        let of_chunk = self.table.range((chunk, ServerNum(0))..=(chunk, ServerNum(u16::MAX)));
        of_chunk
            .into_iter()
            .any(|((_, other), doubt)| *other != server && now.ms_since(doubt.last) <= DOUBT_FADES_MS)
    }

    fn are_apart(&self, one: ServerNum, other: ServerNum, now: Micros) -> bool {
        self.apart
            .get(&(one.min(other), one.max(other)))
            .is_some_and(|at| now.ms_since(*at) <= DOUBT_FADES_MS)
    }

    fn found_apart(&mut self, one: ServerNum, other: ServerNum, now: Micros) {
        self.apart.retain(|_, at| now.ms_since(*at) <= DOUBT_FADES_MS);
        self.apart.insert((one.min(other), one.max(other)), now);
    }

    /// The chunk has other members now.
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        forget_members(&mut self.table, chunk);
    }
}

impl Core {
    /// Takes reports of clients, and of the server `by`.
    pub(crate) fn suspected(&mut self, by: Option<ServerNum>, reports: &[SuspectReport]) {
        for report in reports {
            match report.what {
                Suspicion::RefusedUnix => self.proven_dead(report),
                // The servers mend it among themselves, and heartbeats tell how that goes.
                Suspicion::Corrupt { block } => {
                    let chunk = report.chunk.unwrap_or_default();
                    log::warn!(
                        chunk:%, block, server:% = report.server;
                        "corrupt block reported; repairing it from another replica"
                    );
                    // A client also reports data that was damaged in transit.
                    if by == Some(report.server) {
                        self.replication.failures.note_corrupt(chunk, report.server);
                    }
                }
                Suspicion::Diverged => {
                    if let Some(chunk) = report.chunk {
                        log::error!(
                            chunk:%, server:% = report.server;
                            "a replica differs from the others and will be rebuilt"
                        );
                        self.exclude(chunk, report.server);
                    }
                }
                Suspicion::ReadOnly => {
                    if let Some(chunk) = report.chunk {
                        self.refused_by_disk(chunk, report.server, report.boot);
                    }
                }
                Suspicion::Stranded => {
                    if let Some(chunk) = report.chunk {
                        self.stranded(chunk, report.server, report.boot);
                    }
                }
                // What a primary left pending only a recovery settles, and no writer may ever ask for one.
                Suspicion::Pending => {
                    if let Some(chunk) = report.chunk
                        && let Some(meta) = self.state.chunks.get(chunk)
                    {
                        self.recover_on_demand(chunk, &meta);
                    }
                }
                Suspicion::Missing => {
                    if let Some(chunk) = report.chunk {
                        // A server says this of its own replica when that is readable again.
                        if by == Some(report.server) {
                            self.replication.recovery.ask_again(chunk, report.server);
                        }
                        self.missing(chunk, report.server);
                    }
                }
                Suspicion::Silent => {
                    // Who has led the chunk and was left out may not have heard that yet.
                    let counts = |chunk: &ChunkId| by.is_none_or(|by| self.is_member(*chunk, by));
                    if let Some(chunk) = report.chunk.filter(counts) {
                        self.silent_to_peer(chunk, report.server, by);
                    }
                }
            }
        }
    }

    /// A size that was committed covers a chunk that no member has: what was written was lost with the log's tail and
    /// every kernel. A recovery finds out, and the chunk begins empty; or goes on with those that have it.
    pub(super) fn missing(&mut self, chunk: ChunkId, server: ServerNum) {
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        if meta.is_active() && meta.layout.replicas().contains(server) {
            self.recover_anyway(chunk, &meta);
        }
    }

    /// A client could not write at a place.
    pub(crate) fn place_failed(&mut self, failed: &FailedPlace) {
        let current = self.state.chunks.get(failed.chunk).is_some_and(|meta| meta.version == failed.version);
        if current {
            self.doubt(failed.chunk, failed.server, SILENT_TO_CLIENT_MS, true);
        }
    }

    fn silent_to_peer(&mut self, chunk: ChunkId, server: ServerNum, by: Option<ServerNum>) {
        let now = self.now.mono;
        let is_known = by.is_some_and(|by| self.replication.suspicions.are_apart(by, server, now));
        let is_excluded = self.doubt(chunk, server, if is_known { 0 } else { SILENT_TO_PRIMARY_MS }, false);
        // Who has no room has answered.
        if let Some(by) = by.filter(|_| is_excluded && !self.is_full(server)) {
            self.replication.suspicions.found_apart(by, server, now);
        }
    }

    /// Whether the member is excluded for it.
    fn doubt(&mut self, chunk: ChunkId, server: ServerNum, enough_ms: u64, yields: bool) -> bool {
        let Some(meta) = self.state.chunks.get(chunk) else { return false };
        let now = self.now.mono;
        // Who leaves refuses what comes to it.
        if !meta.layout.replicas().contains(server) || meta.leaving == Some(server) {
            return false;
        }
        let all_up = meta.layout.replicas().iter().all(|member| self.cluster.servers().is_up(member, now));
        if !all_up {
            // A member's lease is running out, and recovery follows by itself.
            self.recover_on_demand(chunk, &meta);
            return false;
        }
        // A primary reports a full secondary as unresponsive. Excluding it would cost a replica for no reason.
        if self.is_full(server)
            && self.awaits_space(Need::Write, |other| other == server)
            && !self.gives_up_on_full(&meta, server)
        {
            self.replication.suspicions.forget(chunk);
            return false;
        }
        let doubted_ms = self.replication.suspicions.add(chunk, server, now);
        // A primary waits for its secondaries, so its own word about one of them counts for more.
        let blame_elsewhere = yields && self.replication.suspicions.other(chunk, server, now);
        let excludes = doubted_ms >= enough_ms && !blame_elsewhere && meta.layout.replicas().len() > 1;
        if excludes {
            let is_full = self.is_full(server);
            let why = if is_full { "out of space" } else { "unresponsive" };
            log::warn!(chunk:%, server:%; "excluding a replica: its server sends heartbeats but was reported {why} (first report \
             {doubted_ms} ms ago)");
            self.replication.suspicions.forget(chunk);
            if is_full && meta.layout.is_above(self.state.min_write(&meta)) {
                self.exclude_full(chunk, server);
            } else {
                self.exclude(chunk, server);
            }
        }
        excludes
    }

    /// Handles a refused connection to a server's Unix socket, which proves that the process has exited (L6).
    fn proven_dead(&mut self, report: &SuspectReport) {
        if self.server_exited(report.server, report.boot)
            && let Some(chunk) = report.chunk
            && let Some(meta) = self.state.chunks.get(chunk)
        {
            self.recover_on_demand(chunk, &meta);
        }
    }
}
