//! The learner's side of a backfill.
//!
//! The learner starts from the existing replica, from a clone of another version of the chunk (its *seed*), or empty.
//! It reports the blocks that it lacks, and receives them
//! and the primary's op table. Until a configuration names it as a member, it serves only the copied blocks of a
//! finalized chunk (R6).

use dfs_proto::chunk::{ForwardKind, ForwardMeta, Range};
use dfs_proto::ids::{ChunkId, ChunkVersion};
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::BLOCK_SIZE;

use super::{FINALIZED, seed_of};
use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, Reply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::pull::{Copied, LearnerState};
use crate::core::replica::seq_window::SeqWindow;
use crate::core::replica::{MemberState, Replica};
use crate::core::work::{AppliedOp, DiskWork, Forwarded};

impl Core {
    /// Returns whether the FORWARD opens or closes a backfill of this server.
    pub(crate) fn begins_learner(&self, meta: &ForwardMeta) -> bool {
        meta.kind == ForwardKind::Zero && self.node.me().is_some_and(|me| meta.create == [me])
    }

    pub(crate) fn begin_learner(&mut self, call: CallToken, meta: &ForwardMeta) -> Result<(), Status> {
        let chunk = meta.chunk;
        if self.replicas.is_fenced_out(chunk, meta.version) {
            return Err(Status::WrongChunkVersion);
        }
        let there = self.replicas.get(&chunk);
        let there = there.as_deref();
        if meta.op.0 != 0 {
            let fits =
                there.is_some_and(|old| old.state == MemberState::Learner && old.version == meta.version);
            if !fits {
                return Err(Status::NoChunk);
            }
            self.record_client_op(chunk, AppliedOp::of(meta), meta.seq);
            self.work.reply(call, Reply::Done);
            return Ok(());
        }
        let member = there.is_some_and(|old| {
            old.version >= meta.version && (old.is_member() || old.state == MemberState::Fenced)
        });
        // This includes a learner of a newer primary: a configuration may include it before this server is notified.
        let newer = there.is_some_and(|old| old.version > meta.version);
        // The next process picks the newer of two files on different disks, so their versions must differ.
        let may_move = |old: &Replica| (old.version, old.config) < (meta.version, meta.config);
        let disk = match there {
            _ if member => Err(Status::Exists),
            _ if newer => Err(Status::WrongChunkVersion),
            Some(old) if old.disk_ops > 0 => Err(Status::Overloaded),
            None if self.replicas.is_trashing(chunk) && !planted!(BegunOnTrash) => Err(Status::Overloaded),
            Some(old)
                if self.disks.takes_new(old.disk) && (!may_move(old) || self.disks.is_healthy(old.disk)) =>
            {
                Ok(old.disk)
            }
            Some(old) if old.has_file && !self.disks.has_failed(old.disk) && !may_move(old) => {
                Err(Status::NoSpace)
            }
            Some(_) | None => self.disk_of_versions(meta).map_or_else(|| self.disks.choose_for_new(), Ok),
        };
        self.start_learner(call, meta, disk?);
        Ok(())
    }

    /// Returns the seed and its disk, if this server has it.
    fn find_seed(&self, meta: &ForwardMeta) -> Option<(ChunkId, DiskIx)> {
        let seed = self.replicas.get(&seed_of(meta).filter(|seed| *seed != meta.chunk)?)?;
        (seed.has_file && seed.state != MemberState::Failed).then_some((seed.chunk, seed.disk))
    }

    /// Returns the disk that has the seed or is receiving another version, if it can take the replica.
    fn disk_of_versions(&self, meta: &ForwardMeta) -> Option<DiskIx> {
        let expected = || seed_of(meta).and(self.versions.disk_of((meta.ino, meta.index)));
        let disk = self.find_seed(meta).map(|(_, disk)| disk).or_else(expected)?;
        (self.disks.takes_new(disk) && self.disks.is_healthy(disk)).then_some(disk)
    }

    fn start_learner(&mut self, call: CallToken, meta: &ForwardMeta, disk: DiskIx) {
        let chunk = meta.chunk;
        let old = self.replicas.get(&chunk).filter(|old| old.has_file);
        let keep = old.is_some_and(|old| old.disk == disk && may_start_from(&old));
        let seed = self.find_seed(meta).filter(|(_, on)| *on == disk).map(|(seed, _)| seed);
        if seed_of(meta).is_some() {
            self.versions.expect((meta.ino, meta.index), disk);
        }

        let mut learner_state = Box::new(LearnerState::new(meta.seq));
        if meta.done == FINALIZED {
            // Readers of a lane continue while the master repeats its request, or asks for the rest.
            let epoch = (meta.version, meta.open_num);
            let old = self.replicas.learner_state(chunk).and_then(|old| old.copied.take());
            let old = old.filter(|old| keep && old.epoch == epoch);
            learner_state.copied = old.or_else(|| Some(Copied::new(epoch, self.node.chunk_size())));
        }
        self.step_down(chunk, Status::WrongChunkVersion);
        self.faults.replica_replaced(chunk);
        self.damage.remove(chunk);
        self.replicas.unindex_sessions(chunk);
        let replica = Replica {
            disk,
            learner: true,
            has_file: keep,
            state: MemberState::Learner,
            applied: SeqWindow::starting_at(meta.seq),
            learner_state: Some(learner_state),
            disk_ops: 1,
            ..Replica::named_by(meta)
        };
        let op = DiskOp::BeginLearner { header: replica.header(), keep, seed };
        self.replicas.insert_learner(replica);
        self.work.disk(disk, DiskWork::Begin { chunk, call }, op);
    }

    pub(crate) fn learner_begun(&mut self, call: CallToken, chunk: ChunkId, done: &DiskDone) {
        if let DiskDone::Failed(fault) = done {
            self.fail_replica(chunk, *fault);
            return self.work.refuse(call, fault.status());
        }
        if let Some(replica) = self.replicas.get_mut(&chunk).filter(|_| *done == DiskDone::Seeded) {
            replica.has_file = true;
        }
        self.work.reply(call, Reply::Done);
    }

    /// Stores a piece of the primary's existing data.
    pub(crate) fn take_fill(&mut self, Forwarded { call, meta, payload }: Forwarded) -> Result<(), Status> {
        let ForwardMeta { chunk, version, seq, ranges, crcs, .. } = meta;
        let replica = self.replicas.get_mut(&chunk).ok_or(Status::NoChunk)?;
        if replica.state != MemberState::Learner {
            return Err(Status::WrongRole);
        }
        if replica.learner_state.as_ref().is_some_and(|state| state.is_outdated(&Blocks::of(&ranges), seq)) {
            return Err(Status::Stale);
        }
        replica.disk_ops += 1;
        self.disks.charge(replica.disk, &payload);
        let work = DiskWork::Backfill { chunk, version, call, ranges: ranges.clone() };
        let create = (!replica.has_file).then(|| replica.header());
        let op = DiskOp::Write { chunk, create, ranges, crcs, payload };
        self.work.disk(replica.disk, work, op);
        Ok(())
    }

    /// Compares the primary's checksums of a part with the local blocks. The reply has the hashes of those that match.
    pub(crate) fn take_compare(&mut self, call: CallToken, meta: ForwardMeta) -> Result<(), Status> {
        let chunk = meta.chunk;
        let (Some(replica), [range]) = (self.replicas.get_mut(&chunk), meta.ranges.as_slice()) else {
            return Err(Status::Invalid);
        };
        if replica.state != MemberState::Learner {
            return Err(Status::WrongRole);
        }
        if let Some(learner_state) = replica.learner_state.as_mut() {
            learner_state.compared(*range);
        }
        replica.disk_ops += 1;
        let op = DiskOp::Compare { chunk, offset: range.offset, entries: meta.crcs };
        let work = DiskWork::Compare { chunk, call, first_block: range.offset / BLOCK_SIZE };
        self.work.disk(replica.disk, work, op);
        Ok(())
    }

    pub(crate) fn compared_on_disk(
        &mut self,
        chunk: ChunkId,
        first_block: u32,
        call: CallToken,
        done: &DiskDone,
    ) {
        match done {
            DiskDone::Hashes(hashes) => {
                let learner = self.replicas.get_mut(&chunk);
                if let Some(learner) = learner.filter(|replica| replica.state == MemberState::Learner) {
                    learner.has_file = true;
                }
                match self.replicas.learner_state(chunk).map(|state| state.compare(first_block, hashes)) {
                    Some(reply) => self.work.reply(call, Reply::Compared(reply.to_bytes())),
                    None => self.work.refuse(call, Status::WrongRole),
                }
            }
            DiskDone::Failed(fault) => {
                if let Some(replica) = self.replicas.get_mut(&chunk) {
                    replica.suspect_base = true;
                }
                if *fault == DiskFault::Io {
                    self.fail_replica(chunk, *fault);
                }
                self.work.refuse(call, fault.status());
            }
            _ => self.work.refuse(call, Status::Invalid),
        }
    }

    pub(crate) fn backfill_on_disk(
        &mut self,
        (chunk, ranges): (ChunkId, &[Range]),
        version: ChunkVersion,
        call: CallToken,
        done: &DiskDone,
    ) {
        if let DiskDone::Failed(fault) = done {
            // A bad checksum or a full disk changed nothing, so it is only reported to the primary.
            if !matches!(fault, DiskFault::BadChecksum | DiskFault::NoSpace) {
                self.fail_replica(chunk, *fault);
            }
            return self.work.refuse(call, fault.status());
        }
        if let Some(replica) = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version) {
            replica.has_file = true;
            if let Some(state) = &mut replica.learner_state {
                state.mark_copied(Blocks::of(ranges).each());
            }
        }
        self.work.reply(call, Reply::Done);
    }
}

/// Returns whether a backfill may keep the blocks of `old` that match the primary's. This is how an interrupted backfill
/// resumes. A file that may have caused the previous failure is discarded, or every attempt would fail.
fn may_start_from(old: &Replica) -> bool {
    old.has_file && !(old.learner && old.suspect_base) && old.state != MemberState::Failed
}
