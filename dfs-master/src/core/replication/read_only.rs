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

use super::forget_members;
use crate::core::cluster::liveness::{Incarnation, LiveServer};
use crate::core::state::chunks::ChunkMeta;
use crate::core::{Core, placement};

/// Notes kept; a server whose note was dropped refuses the next write, and is noted again.
const NOTES_MAX: usize = 65_536;

/// Members that stay when one leaves for want of room: nothing is lost with the next disk.
const REPLICAS_KEPT: usize = 2;

/// A writer that waits for room asks far more often. Once none does, the replica may stay: its disk may have room again.
const GROWTH_FADES_MS: u64 = 10_000;

/// What a member's disk refuses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Refuses {
    Writes,
    /// Those that need room, as a writer said last at this time.
    Growth(Micros),
}

/// Which members' disks are read-only or full, as the incarnation said that refused a write.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadOnly {
    noted: BTreeMap<(ChunkId, ServerNum), (Incarnation, Refuses)>,
}

impl ReadOnly {
    pub(crate) fn forget(&mut self, chunk: ChunkId) {
        forget_members(&mut self.noted, chunk);
    }

    /// The server has a new replica of the chunk. Those are on disks that take writes.
    pub(super) fn made_anew(&mut self, chunk: ChunkId, server: ServerNum) {
        self.noted.remove(&(chunk, server));
    }
}

/// What can be done for who wants to write to a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Writable {
    /// Every member takes writes, as far as is known.
    Yes,
    /// It goes on without those that don't.
    Soon,
    /// No member does, and there is no other server.
    No,
}

impl Core {
    /// A server refused a write, because its disk takes none. Of the disk of its next process that says nothing.
    pub(super) fn refused_by_disk(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        if self.cluster.servers().get(server).is_none_or(|live| live.boot != Some(boot)) {
            return;
        }
        let Some(meta) = self.state.chunks.get(chunk) else { return };
        if meta.learners.contains(&server) {
            return self.drop_learner(chunk, server);
        }
        let Some(live) =
            self.cluster.servers().get(server).filter(|_| meta.layout.replicas().contains(server))
        else {
            return;
        };
        let incarnation = live.incarnation;
        if self.note(chunk, server, (incarnation, Refuses::Writes)) {
            log::warn!(chunk:%, server:%; "moving a replica off a read-only disk");
        }
        self.leave_read_only(chunk, &meta);
    }

    /// A server has a replica on a disk that takes no writes, and nobody writes to it: it is copied elsewhere, and leaves.
    pub(super) fn stranded(&mut self, chunk: ChunkId, server: ServerNum, boot: BootId) {
        let Some(live) = self.cluster.servers().get(server).filter(|live| live.boot == Some(boot)) else {
            return;
        };
        let incarnation = live.incarnation;
        if self.is_member(chunk, server) && self.note(chunk, server, (incarnation, Refuses::Writes)) {
            self.cluster.request_scan();
            // The copy does not wait for the scan to reach the chunk.
            if let Some(meta) = self.state.chunks.get(chunk)
                && self.cluster.candidates().iter().any(|candidate| !meta.layout.is_held_by(candidate.server))
            {
                self.replication.request_repair(chunk, meta.layout.replicas().len(), false);
            }
        }
    }

    /// Whether that is news.
    fn note(&mut self, chunk: ChunkId, server: ServerNum, what: (Incarnation, Refuses)) -> bool {
        if self.replication.read_only.noted.len() >= NOTES_MAX {
            let mut noted = std::mem::take(&mut self.replication.read_only.noted);
            noted.retain(|&(chunk, server), _| self.is_member(chunk, server));
            // Those that are dropped are told again.
            let most = noted.keys().nth(NOTES_MAX / 2).copied();
            most.into_iter().for_each(|most| drop(noted.split_off(&most)));
            self.replication.read_only.noted = noted;
        }
        self.replication.read_only.noted.insert((chunk, server), what) != Some(what)
    }

    /// Whether the server's replica is to go elsewhere: an operator drains it, or its disk refuses writes to it.
    pub(crate) fn should_leave(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.is_emptied(server) || self.noted(chunk, server).is_some()
    }

    /// Whether the replica moves because a writer found no room there.
    pub(super) fn lacks_room(&self, chunk: ChunkId, server: ServerNum) -> bool {
        matches!(self.noted(chunk, server), Some(Refuses::Growth(_)))
    }

    fn noted(&self, chunk: ChunkId, server: ServerNum) -> Option<Refuses> {
        let (then, refuses) = self.replication.read_only.noted.get(&(chunk, server))?;
        let is_over = matches!(refuses, Refuses::Growth(at) if self.now.mono.ms_since(*at) > GROWTH_FADES_MS);
        (self.cluster.servers().get(server)?.is_of_boot(*then) && !is_over).then_some(*refuses)
    }

    /// Whether the disk of the server's replica takes no writes, by its word; or none of its disks does.
    fn is_read_only(&self, chunk: ChunkId, server: ServerNum) -> bool {
        self.cluster.servers().get(server).is_some_and(LiveServer::is_read_only)
            || self.noted(chunk, server) == Some(Refuses::Writes)
    }

    /// Has a chunk go on without members that take no writes. Where none takes any, one of them is left to be copied
    /// from, if there is a server to copy to.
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
        let meta = self.state.chunks.get(chunk).filter(|meta| meta.is_active() && meta.version == version);
        // Else it has other members by now, or soon.
        let Some(meta) = meta.filter(|meta| meta.layout.replicas().primary() == Some(server)) else {
            return Ok(());
        };
        if !self.all_serve(chunk, &meta, Some(server)) || self.reclaim_for_write(&meta, server)? {
            return Ok(());
        }
        match self.replace_full_primary(chunk, &meta, server) {
            Status::NoSpace if self.awaits_space_for_takeover(server) => Err(Status::Recovering),
            status => Err(status),
        }
    }

    /// Excludes a full primary if other servers or disks have spare space, and returns the writer's status.
    /// If fewer than two replicas would remain, the replica is copied first.
    fn replace_full_primary(&mut self, chunk: ChunkId, meta: &ChunkMeta, server: ServerNum) -> Status {
        let others: Vec<ServerNum> =
            meta.layout.replicas().iter().filter(|member| *member != server).collect();
        let roomy = placement::roomy(self.cluster.candidates());
        let is_replaced = roomy.iter().any(|server| !others.contains(server));
        if !is_replaced && !others.iter().all(|other| roomy.contains(other)) {
            return Status::NoSpace;
        }
        if others.len() >= REPLICAS_KEPT.min(self.state.goal_of(meta)) {
            log::info!(chunk:%, server:%; "the primary's disk is full; excluding its replica");
            self.exclude_full(chunk, server);
            return Status::Recovering;
        }
        if roomy.iter().any(|server| !meta.layout.replicas().contains(*server))
            && !self.is_read_only(chunk, server)
            && let Some(incarnation) = self.cluster.servers().get(server).map(|live| live.incarnation)
        {
            if !self.lacks_room(chunk, server) {
                log::info!(chunk:%, server:%; "the primary's disk is full; moving its replica");
            }
            self.note(chunk, server, (incarnation, Refuses::Growth(self.now.mono)));
        }
        // One that a server in maintenance will have again is not made anew, and would be waited for in vain.
        let lacks_one = self.counting(chunk, meta) < self.state.goal_of(meta);
        if lacks_one && self.repair_on_demand(chunk, meta) == Status::Recovering {
            return Status::Recovering;
        }
        Status::NoSpace
    }

    /// Before a place to write to is given out, or a record logged that a write must follow.
    ///
    /// # Errors
    /// `Recovering` while members that take writes are sought, `DiskFailed` when there are none to be found.
    pub(crate) fn check_disks(&mut self, chunk: ChunkId, meta: &ChunkMeta) -> Result<(), Status> {
        let read_only = meta.layout.replicas().iter().any(|server| self.is_read_only(chunk, server));
        if !read_only && self.replication.damage.is_empty() && meta.is_active() {
            return Ok(());
        }
        match self.leave_read_only(chunk, meta) {
            Writable::Yes => Ok(()),
            Writable::Soon => Err(Status::Recovering),
            Writable::No => Err(Status::DiskFailed),
        }
    }

    /// Whether every member is there, and none has a replica that its disk did not fail: to wait is of no use.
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
