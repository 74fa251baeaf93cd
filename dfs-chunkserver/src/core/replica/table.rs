//! The table of this server's replicas, with their fences, stale files, recent removals and session index.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::ids::{ChunkId, ChunkVersion, Seq, SessionId};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{DiskIx, DiskSetup, Effect, FoundReplica, Reply};
use crate::core::replica::dedup::Done;
use crate::core::replica::map::{ReplicaMap, ReplicaRef};
use crate::core::replica::primary_state::{PrimaryState, Waiting};
use crate::core::replica::pull::LearnerState;
use crate::core::replica::recently_removed::RecentlyRemoved;
use crate::core::replica::{MemberState, Replica};
use crate::core::work::AppliedOp;

/// Most replicas that stay unpacked only because they were changed since the last heartbeat.
pub const RECENT_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Replicas {
    replicas: ReplicaMap,
    /// See [`RECENT_MAX`].
    recent_max: usize,
    /// Stale files of chunks that have a newer replica on another disk. They are deleted with that replica at the
    /// latest.
    older: BTreeSet<(ChunkId, DiskIx)>,
    /// Files that an interrupted move has left beside an equal or newer replica on another disk.
    duplicates: BTreeMap<ChunkId, DiskIx>,
    /// A disk is missing, so there may be replicas that this process cannot see.
    incomplete: bool,
    /// Versions below which a chunk is refused, whether or not it has a replica here.
    fences: BTreeMap<ChunkId, ChunkVersion>,
    /// Recently deleted replicas. A request with an older capability must not get the reply that their chunks were never written.
    removed: RecentlyRemoved,
    /// Chunks whose files are being deleted. No new replica may replace them until that is done.
    trashing: BTreeSet<ChunkId>,
}

impl Replicas {
    pub(crate) fn new(disks: &[DiskSetup], found: impl IntoIterator<Item = FoundReplica>) -> Replicas {
        let mut table = Replicas { recent_max: RECENT_MAX, ..Replicas::default() };
        found.into_iter().for_each(|found| table.add_found(Replica::found(&found)));
        for (disk, setup) in disks.iter().enumerate() {
            let replicas = table.older.iter().filter(|(_, on)| usize::from(on.0) == disk).count();
            if replicas > 0 {
                log::warn!(
                    disk:% = setup.id, replicas;
                    "ignoring stale replicas: another disk of this server has newer versions"
                );
            }
        }
        table
    }

    /// Keeps the newest replica of a chunk, and lists the stale files. A disk that failed and came back has stale files
    /// if another disk took its place. A failed replica still wins over an older one, which lacks the writes synced since.
    ///
    /// A move changes neither the version nor the configuration, so the writes since then decide between its two files.
    fn add_found(&mut self, found: Replica) {
        let age = |it: &Replica| {
            let writes = (it.open_num, it.size_epoch, it.applied.highest());
            ((it.version, it.config, !it.learner), writes, it.state != MemberState::Failed)
        };
        let chunk = found.chunk;
        let Some(existing) = self.replicas.get(chunk).map(|existing| (existing.disk, age(&existing))) else {
            return self.replicas.insert_packed(&found);
        };
        if existing.0 == found.disk {
            return;
        }
        let is_duplicate = age(&found).0 == existing.1.0 && !self.duplicates.contains_key(&chunk);
        let mut stale = found.disk;
        if age(&found) > existing.1 {
            stale = existing.0;
            self.replicas.insert(found);
            self.replicas.pack_queued(0);
        }
        if is_duplicate {
            self.duplicates.insert(chunk, stale);
        } else {
            self.add_older(chunk, stale);
        }
    }

    /// Returns the duplicates that the start has found. The caller must remove them before their replicas change.
    pub(crate) fn take_duplicates(&mut self) -> BTreeMap<ChunkId, DiskIx> {
        std::mem::take(&mut self.duplicates)
    }

    pub(crate) fn add_older(&mut self, chunk: ChunkId, disk: DiskIx) {
        self.older.insert((chunk, disk));
    }

    pub(crate) fn remove_older(&mut self, chunk: ChunkId, disk: DiskIx) {
        self.older.remove(&(chunk, disk));
    }

    /// Returns whether the disk has a stale file that may be the last copy of some data.
    pub(crate) fn keeps_older_on(&self, disk: DiskIx) -> bool {
        self.older.iter().any(|(chunk, on)| *on == disk && self.get(chunk).is_some_and(|it| it.learner))
    }

    pub(crate) fn has_older(&self, chunk: ChunkId) -> bool {
        self.older.range((chunk, DiskIx(0))..=(chunk, DiskIx(u16::MAX))).next().is_some()
    }

    pub(crate) fn get(&self, chunk: &ChunkId) -> Option<ReplicaRef<'_>> {
        self.replicas.get(*chunk)
    }

    pub(crate) fn get_mut(&mut self, chunk: &ChunkId) -> Option<&mut Replica> {
        self.replicas.get_mut(*chunk)
    }

    /// Packs all idle replicas.
    pub(crate) fn pack_idle(&mut self) {
        self.replicas.pack_queued(0);
    }

    /// Packs the idle replicas beyond [`RECENT_MAX`].
    pub(crate) fn pack_excess(&mut self) {
        self.replicas.pack_queued(self.recent_max);
    }

    /// Returns a primary's state.
    pub(crate) fn primary(&mut self, chunk: ChunkId) -> Option<&mut PrimaryState> {
        self.get_mut(&chunk)?.primary.as_deref_mut()
    }

    /// Returns a learner's pull state.
    pub(crate) fn learner_state(&mut self, chunk: ChunkId) -> Option<&mut LearnerState> {
        self.get_mut(&chunk)?.learner_state.as_deref_mut()
    }

    /// Returns the replicas from `first` on, by ascending id.
    pub(crate) fn ascending(&self, first: ChunkId) -> impl Iterator<Item = ReplicaRef<'_>> {
        self.replicas.ascending(first)
    }

    /// Returns the replicas up to `last`, by descending id.
    pub(crate) fn descending(&self, last: ChunkId) -> impl Iterator<Item = ReplicaRef<'_>> {
        self.replicas.descending(last)
    }

    /// Returns the chunks that may have work in progress.
    pub(crate) fn in_use(&self) -> Vec<ChunkId> {
        self.replicas.unpacked().map(|replica| replica.chunk).collect()
    }

    /// Returns the chunk's replica. If there is none, adds one without a file on `disk`.
    pub(crate) fn get_or_insert_empty(&mut self, chunk: ChunkId, disk: DiskIx) -> &mut Replica {
        if self.get_mut(&chunk).is_none() {
            self.insert(Replica::empty(chunk, disk));
        }
        self.get_mut(&chunk).expect("it was there or has just been added")
    }

    pub(crate) fn insert(&mut self, replica: Replica) {
        self.replicas.insert(replica);
    }

    /// Replaces the chunk's replica with a learner. A file on another disk stays until the learner is a member, because
    /// it may be the last copy of some data.
    pub(crate) fn insert_learner(&mut self, learner: Replica) {
        let (chunk, disk) = (learner.chunk, learner.disk);
        let old = self.replicas.insert(learner);
        self.older.extend(old.filter(|old| old.has_file).map(|old| (chunk, old.disk)));
        self.older.remove(&(chunk, disk));
    }

    /// Removes a replica. The caller must delete its file and then call [`Replicas::file_deleted`].
    pub(crate) fn remove(&mut self, now: Micros, chunk: ChunkId) -> Option<Replica> {
        let replica = self.replicas.remove(chunk)?;
        self.removed.add(chunk, now);
        self.trashing.insert(chunk);
        Some(replica)
    }

    pub(crate) fn file_deleted(&mut self, chunk: ChunkId) {
        self.trashing.remove(&chunk);
    }

    pub(crate) fn is_trashing(&self, chunk: ChunkId) -> bool {
        self.trashing.contains(&chunk)
    }

    pub(crate) fn removed(&self) -> &RecentlyRemoved {
        &self.removed
    }

    /// Evicts the removals whose time fails `is_recent`.
    pub(crate) fn expire_removed(&mut self, is_recent: impl Fn(Micros) -> bool) {
        self.removed.expire(is_recent);
    }

    /// Returns the disks that hold stale files of the chunk. The caller must delete those files.
    pub(crate) fn take_older(&mut self, chunk: ChunkId) -> Vec<DiskIx> {
        let older = self.older.extract_if((chunk, DiskIx(0))..=(chunk, DiskIx(u16::MAX)), |_| true);
        older.map(|(_, disk)| disk).collect()
    }

    pub(crate) fn fence(&self, chunk: ChunkId) -> Option<ChunkVersion> {
        self.fences.get(&chunk).copied()
    }

    /// Returns whether a fence excludes this version of the chunk.
    pub(crate) fn is_fenced_out(&self, chunk: ChunkId, version: ChunkVersion) -> bool {
        self.fence(chunk).is_some_and(|fence| fence > version)
    }

    pub(crate) fn raise_fence(&mut self, chunk: ChunkId, version: ChunkVersion) {
        let fence = self.fences.entry(chunk).or_insert(version);
        *fence = version.max(*fence);
    }

    pub(crate) fn clear_fence(&mut self, chunk: ChunkId) {
        self.fences.remove(&chunk);
    }

    /// Stops all replicas from serving until the master confirms them again.
    pub(crate) fn require_confirmation(&mut self) {
        self.replicas.require_confirmation();
    }

    pub(crate) fn finish_disk_op(&mut self, chunk: ChunkId) {
        let replica = self.get_mut(&chunk).expect("a replica outlives its disk operations");
        replica.disk_ops =
            replica.disk_ops.checked_sub(1).expect("each disk operation is counted, and ends once");
    }

    /// Records an applied write in the replica's op table.
    pub(crate) fn record_op(&mut self, chunk: ChunkId, op: AppliedOp, seq: Seq) {
        let Some(replica) = self.get_mut(&chunk) else { return };
        let done = Done { seq, size_epoch: op.size_epoch };
        if replica.ops.insert(op.session, op.op, op.done, done) {
            self.index_sessions(chunk);
        }
    }

    /// Adds the replica's op table to the session index.
    pub(crate) fn index_sessions(&mut self, chunk: ChunkId) {
        self.replicas.index_sessions(chunk);
    }

    /// Removes the replica's op table from the session index, before the table is dropped or replaced.
    pub(crate) fn unindex_sessions(&mut self, chunk: ChunkId) {
        self.replicas.unindex_sessions(chunk);
    }

    /// Removes a session from all op tables.
    pub(crate) fn end_session(&mut self, session: SessionId) {
        self.replicas.end_session(session);
    }

    #[cfg(test)]
    pub(crate) fn session_chunks(&self) -> &BTreeMap<SessionId, BTreeSet<ChunkId>> {
        self.replicas.session_chunks()
    }

    #[cfg(test)]
    pub(crate) fn packed_bytes(&self) -> usize {
        self.replicas.packed_bytes()
    }
}

impl Core {
    /// Ends this server's role as primary or learner, and fails all waiting requests with `status`. Disk operations may
    /// still be in flight. The reply to FENCE includes their effects.
    pub(crate) fn step_down(&mut self, chunk: ChunkId, status: Status) {
        self.stop_pulling(chunk, status);
        let Some(primary) = self.replicas.get_mut(&chunk).and_then(|replica| replica.primary.take()) else {
            return;
        };
        let PrimaryState { in_flight, queue, parked, .. } = *primary;
        for write in in_flight.into_values() {
            let reply = Reply::Failed(write.status_in_doubt(status));
            self.work.reply_all(write.calls, &reply);
        }
        for waiting in queue {
            match waiting {
                Waiting::Write { calls, .. } => self.work.reply_all(calls, &Reply::Failed(status)),
                Waiting::Zero(truncation) => self.work.refuse(truncation.call, status),
                Waiting::Backfill { .. } => {}
            }
        }
        parked.into_iter().for_each(|(call, _)| self.work.emit(Effect::RetryRead { call }));
    }

    /// Ends a learner's pulls, and fails its waiting requests with `status`. Late fetch replies are ignored.
    pub(crate) fn stop_pulling(&mut self, chunk: ChunkId, status: Status) {
        if let Some(state) = self.replicas.get_mut(&chunk).and_then(|replica| replica.learner_state.take()) {
            self.work.reply_all(state.into_calls(), &Reply::Failed(status));
        }
    }

    /// Returns the version at which a chunk is served while the lease is valid. For test oracles.
    #[must_use]
    pub fn serves(&self, chunk: ChunkId) -> Option<ChunkVersion> {
        let replica = self.replicas.get(&chunk).filter(|_| !self.node.is_stopped())?;
        (replica.state == MemberState::Active).then_some(replica.version)
    }

    /// Returns the disk that has a replica.
    #[must_use]
    pub fn disk_of(&self, chunk: ChunkId) -> Option<DiskIx> {
        self.replicas.get(&chunk).map(|replica| replica.disk)
    }

    /// Returns whether the replica is the learner of a finalized chunk, so that no write waits for its backfill.
    pub(crate) fn is_idle_backfill(&self, chunk: ChunkId) -> bool {
        let replica = self.replicas.get(&chunk);
        replica
            .is_some_and(|replica| replica.learner_state.as_ref().is_some_and(|state| state.copied.is_some()))
    }

    /// Records that a disk, or part of one, was missing at startup. An unknown chunk may then have had a replica here.
    pub fn mark_incomplete(&mut self) {
        self.replicas.incomplete = true;
    }

    /// Returns whether a disk was missing at startup, so that replicas may be unaccounted for. See [`Core::mark_incomplete`].
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        self.replicas.incomplete
    }

    /// Returns the number of replicas on each disk.
    #[must_use]
    pub fn count_replicas(&self) -> Vec<usize> {
        self.disks.all().map(|disk| self.replicas_on(disk)).collect()
    }

    /// Counts the replicas on a disk.
    #[must_use]
    pub fn replicas_on(&self, disk: DiskIx) -> usize {
        self.replicas.replicas.count_on(disk)
    }

    /// Replaces [`RECENT_MAX`]. With 0, tests pack every idle replica after every step.
    pub fn set_recent_max(&mut self, replicas: usize) {
        self.replicas.recent_max = replicas;
    }

    /// Returns how often a packed replica was unpacked for a change. For test oracles.
    #[must_use]
    pub fn unpackings(&self) -> u64 {
        self.replicas.replicas.unpackings()
    }
}
