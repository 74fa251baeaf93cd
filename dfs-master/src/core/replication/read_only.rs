//! Handles members on read-only or full disks. A writer gets other members if servers are available.
//! Otherwise it gets an error, and the chunk stays readable.
//!
//! This knowledge is not logged. Servers report it for their disks and when they refuse a write, and their
//! next process may find the disk healthy. Until a server changes, only a writer's request causes another
//! attempt.

use std::collections::BTreeMap;

use dfs_proto::ids::{BootId, ChunkId, ServerNum};
use dfs_proto::meta::FailedPlace;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::fragments::PieceFault;
use super::{ReplicaView, context, remove_members};
use crate::core::cluster::liveness::{Incarnation, LiveServer};
use crate::core::state::State;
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
    /// The disk accepts writes, but is being drained, and its server has no other disk with free space.
    Draining,
}

/// A refusal, with the incarnation that reported it.
type Report = (Incarnation, Refusal);

/// Members whose disks are read-only or full.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOnly {
    refusals: BTreeMap<(ChunkId, ServerNum), Report>,
}

impl ReadOnly {
    pub(crate) fn remove_chunk(&mut self, chunk: ChunkId) {
        remove_members(&mut self.refusals, chunk);
    }

    /// Drops the refusal after the server has received a new replica, which is always on a writable disk.
    pub(super) fn replica_replaced(&mut self, chunk: ChunkId, server: ServerNum) {
        self.refusals.remove(&(chunk, server));
    }

    /// Records a refusal. Returns whether it is new.
    fn record(&mut self, state: &State, chunk: ChunkId, server: ServerNum, entry: Report) -> bool {
        if self.refusals.len() >= REFUSALS_MAX {
            let refusals = &mut self.refusals;
            refusals.retain(|&(chunk, server), _| state.is_member(chunk, server));
            // Dropped entries are reported again.
            let most = refusals.keys().nth(REFUSALS_MAX / 2).copied();
            most.into_iter().for_each(|most| drop(refusals.split_off(&most)));
        }
        self.refusals.insert((chunk, server), entry) != Some(entry)
    }
}

/// Whether a chunk can be made writable.
#[derive(Debug)]
enum Writable {
    /// All members accept writes, as far as is known.
    Yes,
    /// The chunk is writable once these members are excluded.
    Without(Vec<ServerNum>),
    /// No member accepts writes. One is the source of a backfill, if a target exists, and these others are excluded.
    AfterBackfill(Vec<ServerNum>),
    /// All replicas have failed.
    No,
}

/// What to do about a primary whose disk is full.
#[derive(Clone, Copy, Debug)]
enum Remedy {
    /// No other server or disk has spare space.
    None,
    Exclude,
    /// Too few replicas would remain, so this incarnation's replica is copied first.
    Move(Incarnation),
    /// It cannot move. A replica that the chunk lacks may still be created.
    Repair,
}

impl ReplicaView<'_> {
    /// Returns whether a replica should move: its server is being drained, or its disk refuses writes to it.
    pub(crate) fn should_leave(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.cluster.is_being_emptied(self.state, server) || self.disk_refusal(chunk, server).is_some()
    }

    /// Returns whether some member must move because its disk refuses writes. That cannot wait for an upgrade or an operator.
    pub(super) fn has_refusing_disk(&self, chunk: ChunkId, meta: &ChunkMeta) -> bool {
        let mut members = meta.layout.replicas().iter();
        members.any(|server| self.is_read_only(chunk, server) || self.lacks_space(chunk, server))
    }

    /// Returns whether the replica is moving because a write to it ran out of space.
    pub(super) fn lacks_space(&self, chunk: ChunkId, server: ServerNum) -> bool {
        matches!(self.disk_refusal(chunk, server), Some(Refusal::Growth(_)))
    }

    fn disk_refusal(&self, chunk: ChunkId, server: ServerNum) -> Option<Refusal> {
        let (then, refusal) = self.replication.read_only.refusals.get(&(chunk, server))?;
        let live = self.cluster.servers().get(server)?;
        let is_over = match refusal {
            Refusal::Writes => false,
            Refusal::Growth(at) => self.now.mono.ms_since(*at) > GROWTH_EXPIRY_MS,
            Refusal::Draining => !live.is_draining_a_disk(),
        };
        (live.is_of_boot(*then) && !is_over).then_some(*refusal)
    }

    /// Returns whether the server has reported the replica's disk, or all of its disks, as read-only.
    fn is_read_only(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.cluster.servers().get(server).is_some_and(LiveServer::is_read_only)
            || self.disk_refusal(chunk, server) == Some(Refusal::Writes)
    }

    /// Chooses the members to exclude because they accept no writes.
    fn writability(&self, chunk: ChunkId, meta: &ChunkMeta) -> Writable {
        let has_failed = |server: ServerNum| self.has_failed(chunk, meta, server);
        let members = meta.layout.replicas();
        let is_stuck = |server: &ServerNum| self.is_read_only(chunk, *server) || has_failed(*server);
        let mut stuck: Vec<ServerNum> = members.iter().filter(is_stuck).collect();
        if stuck.is_empty() {
            return Writable::Yes;
        }
        if stuck.len() < members.len() {
            return Writable::Without(stuck);
        }
        let Some(source) = stuck.iter().position(|server| !has_failed(*server)) else { return Writable::No };
        stuck.remove(source);
        Writable::AfterBackfill(stuck)
    }

    /// Chooses what to do about the full primary of a replicated chunk.
    fn full_primary_remedy(&self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> Remedy {
        let others: Vec<ServerNum> =
            meta.layout.replicas().iter().filter(|member| *member != server).collect();
        let with_spare_space = placement::with_spare_space(self.cluster.candidates());
        let is_replaced = with_spare_space.iter().any(|server| !others.contains(server));
        if !is_replaced && !others.iter().all(|other| with_spare_space.contains(other)) {
            return Remedy::None;
        }
        if others.len() >= REPLICAS_KEPT.min(self.state.goal_of(meta)) {
            return Remedy::Exclude;
        }
        let can_move = with_spare_space.iter().any(|server| !meta.layout.is_held_by(*server))
            && !self.is_read_only(chunk, server);
        let live = self.cluster.servers().get(server).filter(|_| can_move);
        live.map_or(Remedy::Repair, |live| Remedy::Move(live.incarnation))
    }
}

impl Core {
    /// Handles a write that a server refused because its disk is read-only. Ignores reports about an earlier process.
    pub(super) fn refused_by_disk(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        let Some(live) = self.cluster.servers().get(server).filter(|live| live.boot == Some(boot)) else {
            return;
        };
        let Some(meta) = self.state.chunks.get(chunk).filter(|meta| !meta.is_coded()) else { return };
        if meta.learners.contains(&server) {
            self.drop_learner(chunk, server);
        } else if meta.layout.is_held_by(server) {
            let report = (live.incarnation, Refusal::Writes);
            if self.replication.read_only.record(&self.state, chunk, server, report) {
                log::warn!(chunk:%, server:%; "moving a replica off a read-only disk");
            }
            _ = self.leave_read_only(chunk, &meta);
        }
    }

    /// Moves a replica off a read-only or draining disk although the chunk has no writer.
    pub(super) fn stranded(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        let Some(live) = self.cluster.servers().get(server).filter(|live| live.boot == Some(boot)) else {
            return;
        };
        let has_failed = live.disks.iter().any(|disk| disk.failed.is_some());
        let refusal =
            if live.is_draining_a_disk() && !has_failed { Refusal::Draining } else { Refusal::Writes };
        let incarnation = live.incarnation;
        if refusal == Refusal::Draining {
            // The drain also waits for stale replicas, and the disk is about to go with them.
            self.replication.gc.surplus(server, chunk);
        }
        if self.piece_failed(chunk, server, PieceFault::Stranded) {
            return;
        }
        if self.state.is_member(chunk, server)
            && self.replication.read_only.record(&self.state, chunk, server, (incarnation, refusal))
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

    /// Replaces the members that accept no writes. Returns the errors of [`Self::check_disks`].
    fn leave_read_only(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), Status> {
        let stuck = match self.replicas().writability(chunk, meta) {
            Writable::Yes => return Ok(()),
            Writable::No => return Err(Status::DiskFailed),
            Writable::Without(stuck) => stuck,
            Writable::AfterBackfill(others) => {
                let holders: Vec<ServerNum> = meta.layout.holders().collect();
                self.cluster.choose(&holders, 1, 1).map_err(|_| Status::DiskFailed)?;
                if others.is_empty() {
                    self.replication.backfills.want(chunk, 1, true);
                }
                others
            }
        };
        stuck.into_iter().for_each(|server| self.exclude(chunk, server));
        Err(Status::Recovering)
    }

    /// Handles a write that a chunk's primary refused for lack of space. Pending deletions come first, then other servers.
    ///
    /// # Errors
    /// `Recovering` while the writer should wait, `NoSpace` if nothing can help.
    pub(crate) fn leave_full(&mut self, failed: &FailedPlace) -> Result<(), Status> {
        let FailedPlace { chunk, version, server, .. } = *failed;
        let is_current = |meta: &ChunkMeta| meta.is_active() && !meta.is_coded() && meta.version == version;
        let meta = self.state.chunks.get(chunk).filter(is_current);
        // Otherwise the chunk has been reconfigured, or soon will be.
        let Some(meta) = meta.filter(|meta| meta.layout.replicas().primary() == Some(server)) else {
            return Ok(());
        };
        if !self.replicas().all_serve(chunk, &meta, Some(server))
            || self.replication.reclaim_for_write(context!(self), chunk, &meta, server)?
        {
            return Ok(());
        }
        match self.replace_full_primary(chunk, &meta, server) {
            // The move may never finish, and the disk has space again.
            Status::Recovering
                if self.replicas().lacks_space(chunk, server)
                    && self.replication.backfills.keeps_failing(chunk)
                    && self.replicas().disk_deficit(server).is_none() =>
            {
                Ok(())
            }
            Status::NoSpace if self.replication.gc.awaits_space_for_takeover(context!(self), server) => {
                Err(Status::Recovering)
            }
            status => Err(status),
        }
    }

    /// Replaces a full primary if other servers or disks have spare space, and returns the writer's status.
    fn replace_full_primary(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> Status {
        match self.replicas().full_primary_remedy(chunk, meta, server) {
            Remedy::None => return Status::NoSpace,
            Remedy::Exclude => {
                log::info!(chunk:%, server:%; "the primary's disk is full; excluding its replica");
                self.exclude_full(chunk, server);
                return Status::Recovering;
            }
            Remedy::Move(incarnation) => {
                if !self.replicas().lacks_space(chunk, server) {
                    log::info!(chunk:%, server:%; "the primary's disk is full; moving its replica");
                }
                let report = (incarnation, Refusal::Growth(self.now.mono));
                self.replication.read_only.record(&self.state, chunk, server, report);
            }
            Remedy::Repair => {}
        }
        // A replica that is expected back from maintenance is not re-replicated, so the writer would wait in vain.
        let lacks_one = self.replicas().effective_replicas(chunk, meta) < self.state.goal_of(meta);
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
        let read_only =
            meta.layout.replicas().iter().any(|server| self.replicas().is_read_only(chunk, server));
        if meta.is_coded() || (!read_only && self.replication.damage.is_empty() && meta.is_active()) {
            return Ok(());
        }
        self.leave_read_only(chunk, meta)
    }
}
