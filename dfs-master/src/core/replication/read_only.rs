//! Handles members on read-only or full disks. A writer gets other members if servers are available.
//! Otherwise it gets an error, and the chunk stays readable.
//!
//! This knowledge is not logged. Servers report it for their disks and when they refuse a write, and their
//! next process may find the disk healthy. Until a server changes, only a writer's request causes another
//! attempt.

use std::collections::BTreeMap;

use dfs_proto::admin::ReplicaFault;
use dfs_proto::ids::{BootId, ChunkId, ServerNum};
use dfs_proto::meta::FailedPlace;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::fragments::PieceFault;
use super::remove_members;
use crate::core::cluster::liveness::{Incarnation, LiveServer};
use crate::core::state::chunks::ChunkMeta;
use crate::core::{Core, placement};

/// Most refusals tracked. If one is dropped, the server refuses the next write and it is recorded again.
const REFUSALS_MAX: usize = 65_536;

/// A full member is excluded only if this many remain, so that the next disk failure loses no data.
pub(super) const REPLICAS_KEPT: usize = 2;

/// A writer that waits for space retries far more often than this. Once none does, the replica may stay, because its
/// disk may have space again.
const GROWTH_EXPIRY_MS: u64 = 10_000;

/// The kind of write that a member's disk refuses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Refusal {
    Writes,
    /// Writes that need more space. Holds the time of a writer's latest report.
    Growth(Micros),
}

/// Members whose disks are read-only or full, with the incarnation that refused a write.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOnly {
    refusals: BTreeMap<(ChunkId, ServerNum), (Incarnation, Refusal)>,
}

impl ReadOnly {
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        remove_members(&mut self.refusals, chunk);
    }

    /// Drops the refusal after the server has received a new replica, which is always on a writable disk.
    pub(super) fn replica_replaced(&mut self, chunk: ChunkId, server: ServerNum) {
        self.refusals.remove(&(chunk, server));
    }
}

/// Whether a chunk can be made writable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writable {
    /// All members accept writes, as far as is known.
    Yes,
    /// The read-only members are being replaced.
    Soon,
    /// No member accepts writes, and no other server is available.
    No,
}

impl Core {
    /// Handles a write that a server refused because its disk is read-only. Ignores reports about an earlier process.
    pub(super) fn refused_by_disk(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        if self.cluster.servers().get(server).is_none_or(|live| live.boot != Some(boot)) {
            return;
        }
        let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.is_coded()) else { return };
        if meta.learners.contains(&server) {
            return self.drop_learner(chunk, server);
        }
        let Some(live) =
            self.cluster.servers().get(server).filter(|_| meta.layout.replicas().contains(server))
        else {
            return;
        };
        let incarnation = live.incarnation;
        if self.record_refusal(chunk, server, (incarnation, Refusal::Writes)) {
            log::warn!(chunk:%, server:%; "moving a replica off a read-only disk");
        }
        self.leave_read_only(chunk, &meta);
    }

    /// Moves a replica off a read-only disk although the chunk has no writer.
    pub(super) fn stranded(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        let Some(live) = self.cluster.servers().get(server).filter(|live| live.boot == Some(boot)) else {
            return;
        };
        let incarnation = live.incarnation;
        if self.piece_failed(chunk, server, PieceFault::Stranded) {
            return;
        }
        if self.is_member(chunk, server) && self.record_refusal(chunk, server, (incarnation, Refusal::Writes))
        {
            self.cluster.request_scan();
            // The copy does not wait for the scan to reach the chunk.
            if let Some(meta) = self.state.chunks.get(chunk)
                && self.cluster.candidates().iter().any(|candidate| !meta.layout.is_held_by(candidate.server))
            {
                self.replication.request_repair(chunk, meta.layout.replicas().len(), false);
            }
        }
    }

    /// Records a refusal. Returns whether it is new.
    fn record_refusal(&mut self, chunk: ChunkId, server: ServerNum, entry: (Incarnation, Refusal)) -> bool {
        if self.replication.read_only.refusals.len() >= REFUSALS_MAX {
            let mut refusals = std::mem::take(&mut self.replication.read_only.refusals);
            refusals.retain(|&(chunk, server), _| self.is_member(chunk, server));
            // Dropped entries are reported again.
            let most = refusals.keys().nth(REFUSALS_MAX / 2).copied();
            most.into_iter().for_each(|most| drop(refusals.split_off(&most)));
            self.replication.read_only.refusals = refusals;
        }
        self.replication.read_only.refusals.insert((chunk, server), entry) != Some(entry)
    }

    /// Returns whether a replica should move: its server is being drained, or its disk refuses writes to it.
    pub(crate) fn should_leave(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.is_being_emptied(server) || self.disk_refusal(chunk, server).is_some()
    }

    /// Returns whether some member must move because its disk refuses writes. That cannot wait for an upgrade or an operator.
    pub(super) fn has_refusing_disk(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        meta.layout
            .replicas()
            .iter()
            .any(|server| self.is_read_only(chunk, server) || self.lacks_space(chunk, server))
    }

    /// Returns whether the replica is moving because a write to it ran out of space.
    pub(super) fn lacks_space(&self, chunk: ChunkId, server: ServerNum) -> bool {
        matches!(self.disk_refusal(chunk, server), Some(Refusal::Growth(_)))
    }

    fn disk_refusal(&self, chunk: ChunkId, server: ServerNum) -> Option<Refusal> {
        let (then, refusal) = self.replication.read_only.refusals.get(&(chunk, server))?;
        let is_over =
            matches!(refusal, Refusal::Growth(at) if self.now.mono.ms_since(*at) > GROWTH_EXPIRY_MS);
        (self.cluster.servers().get(server)?.is_of_boot(*then) && !is_over).then_some(*refusal)
    }

    /// Returns whether the server has reported the replica's disk, or all of its disks, as read-only.
    fn is_read_only(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.cluster.servers().get(server).is_some_and(LiveServer::is_read_only)
            || self.disk_refusal(chunk, server) == Some(Refusal::Writes)
    }

    /// Excludes the members that accept no writes. If that is all of them, keeps one as the source of a backfill,
    /// provided that a target exists.
    fn leave_read_only(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Writable {
        let can_be_read = |server: &ServerNum| !self.has_failed(chunk, meta, *server);
        let (stuck, rest): (Vec<ServerNum>, Vec<ServerNum>) =
            meta.layout.replicas().iter().partition(|server| {
                self.is_read_only(chunk, *server) || self.has_failed(chunk, meta, *server)
            });
        let Some(source) = stuck.iter().copied().find(can_be_read).or(stuck.first().copied()) else {
            return Writable::Yes;
        };
        if rest.is_empty() {
            let holders: Vec<ServerNum> = meta.layout.holders().collect();
            if self.has_failed(chunk, meta, source) || self.cluster.choose(&holders, 1, 1).is_err() {
                return Writable::No;
            }
        }
        let others = stuck.into_iter().filter(|server| !rest.is_empty() || *server != source);
        others.collect::<Vec<_>>().into_iter().for_each(|server| self.exclude(chunk, server));
        if rest.is_empty() && meta.layout.replicas().len() == 1 {
            self.replication.backfills.want(chunk, 1, true);
        }
        Writable::Soon
    }

    /// Handles a write that a chunk's primary refused for lack of space. Pending deletions come first, then other servers.
    ///
    /// # Errors
    /// `Recovering` while the writer should wait, `NoSpace` if nothing can help.
    pub(crate) fn leave_full(&mut self, failed: &FailedPlace) -> Result<(), Status> {
        let FailedPlace { chunk, version, server, .. } = *failed;
        let meta = self
            .state
            .chunks
            .get(chunk)
            .filter(|meta| meta.is_active() && !meta.is_coded() && meta.version == version);
        // Otherwise the chunk has been reconfigured, or soon will be.
        let Some(meta) = meta.filter(|meta| meta.layout.replicas().primary() == Some(server)) else {
            return Ok(());
        };
        if !self.all_serve(chunk, &meta, Some(server)) || self.reclaim_for_write(chunk, &meta, server)? {
            return Ok(());
        }
        match self.replace_full_primary(chunk, &meta, server) {
            // The move may never finish, and the disk has space again.
            Status::Recovering
                if self.lacks_space(chunk, server)
                    && self.replication.backfills.keeps_failing(chunk)
                    && self.disk_deficit(server).is_none() =>
            {
                Ok(())
            }
            Status::NoSpace if self.awaits_space_for_takeover(server) => Err(Status::Recovering),
            status => Err(status),
        }
    }

    /// Excludes a full primary if other servers or disks have spare space, and returns the writer's status.
    /// If fewer than two replicas would remain, the replica is copied first.
    fn replace_full_primary(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> Status {
        let others: Vec<ServerNum> =
            meta.layout.replicas().iter().filter(|member| *member != server).collect();
        let with_spare_space = placement::with_spare_space(self.cluster.candidates());
        let is_replaced = with_spare_space.iter().any(|server| !others.contains(server));
        if !is_replaced && !others.iter().all(|other| with_spare_space.contains(other)) {
            return Status::NoSpace;
        }
        if others.len() >= REPLICAS_KEPT.min(self.state.goal_of(meta)) {
            log::info!(chunk:%, server:%; "the primary's disk is full; excluding its replica");
            self.exclude_full(chunk, server);
            return Status::Recovering;
        }
        if with_spare_space.iter().any(|server| !meta.layout.replicas().contains(*server))
            && !self.is_read_only(chunk, server)
            && let Some(incarnation) = self.cluster.servers().get(server).map(|live| live.incarnation)
        {
            if !self.lacks_space(chunk, server) {
                log::info!(chunk:%, server:%; "the primary's disk is full; moving its replica");
            }
            self.record_refusal(chunk, server, (incarnation, Refusal::Growth(self.now.mono)));
        }
        // A replica that is expected back from maintenance is not re-replicated, so the writer would wait in vain.
        let lacks_one = self.effective_replicas(chunk, meta) < self.state.goal_of(meta);
        if lacks_one && self.repair_on_demand(chunk, meta) == Status::Recovering {
            return Status::Recovering;
        }
        Status::NoSpace
    }

    /// Checks that the members accept writes. Call it before issuing a location for writing, or logging a record that a
    /// write must follow.
    ///
    /// # Errors
    /// `Recovering` while read-only members are being replaced, `DiskFailed` if there is no replacement.
    pub(crate) fn check_disks(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), Status> {
        let read_only = meta.layout.replicas().iter().any(|server| self.is_read_only(chunk, server));
        if meta.is_coded() || (!read_only && self.replication.damage.is_empty() && meta.is_active()) {
            return Ok(());
        }
        match self.leave_read_only(chunk, meta) {
            Writable::Yes => Ok(()),
            Writable::Soon => Err(Status::Recovering),
            Writable::No => Err(Status::DiskFailed),
        }
    }

    /// Returns whether all members are present and all their replicas have failed, so that waiting is useless.
    pub(crate) fn is_failed_everywhere(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let known = !self.replication.damage.is_empty() || !meta.is_active();
        known
            && !meta.layout.replicas().is_empty()
            && meta.layout.replicas().iter().all(|server| self.has_failed(chunk, meta, server))
    }

    pub(crate) fn has_failed(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> bool {
        let Some(at) = meta.layout.replicas().iter().position(|member| member == server) else {
            return false;
        };
        self.fault(chunk, meta, at, server) == Some(ReplicaFault::Failed)
    }
}
