//! Applies forwarded writes at a secondary or learner.
//!
//! Each is applied once, in arrival order. This is safe because the primary never has two overlapping writes in flight.
//! A write is pending until the primary reports that all members have it.

use dfs_proto::chunk::{ForwardKind, ForwardMeta};
use dfs_proto::ids::{ChunkId, ChunkVersion, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::write::disk_op;
use crate::core::heat::Access;
use crate::core::io::{DiskDone, DiskFault, Reply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::seq_window::Seen;
use crate::core::replica::{Applying, MemberState, Replica};
use crate::core::work::{AppliedOp, DiskWork, Forwarded, WriteId};

impl Core {
    /// Checks a FORWARD at a secondary. It needs no lease: a deposed primary cannot get a write acknowledged, because
    /// the remaining members were fenced, and a write applied here in vain is harmless.
    pub(crate) fn admit_forward(&mut self, meta: &ForwardMeta) -> Result<(), Status> {
        if meta.ranges.last().is_none_or(|range| range.end() > self.node.chunk_size()) {
            return Err(Status::Invalid);
        }
        if self.replicas.is_fenced_out(meta.chunk, meta.version) {
            return Err(Status::WrongChunkVersion);
        }
        if !meta.create.is_empty() && meta.kind != ForwardKind::Pull {
            self.create_replica(Replica::named_by(meta), &meta.create, meta.given, meta.note.as_ref())?;
        }
        let replica = self.replicas.get(&meta.chunk).ok_or(Status::NoChunk)?;
        if replica.version > meta.version {
            return Err(Status::WrongChunkVersion);
        }
        // The replica is fenced or has an older version, so a new configuration is on its way.
        if replica.version < meta.version || replica.state == MemberState::Fenced {
            return Err(Status::Recovering);
        }
        match replica.state {
            MemberState::Failed => Err(Status::DiskFailed),
            MemberState::Removed => Err(Status::WrongChunkVersion),
            _ if !replica.takes_part() => Err(Status::NotServing),
            // A read-only disk serves only fetches.
            _ if meta.kind != ForwardKind::Fetch && self.is_read_only(meta.chunk) => Err(Status::DiskFailed),
            MemberState::Learner if meta.kind == ForwardKind::Mend => Err(Status::WrongRole),
            MemberState::Learner => Ok(()),
            // Learners fetch from any member, including the primary.
            _ if meta.kind == ForwardKind::Fetch => Ok(()),
            _ if is_learner_only(meta.kind) || replica.primary.is_some() => Err(Status::WrongRole),
            _ => Ok(()),
        }
    }

    /// Applies a forwarded write or truncation, once.
    pub(crate) fn take_forward(&mut self, now: Micros, forwarded: Forwarded, durable: bool) {
        let Forwarded { call, meta, payload } = forwarded;
        let chunk = meta.chunk;
        let has_reserve = self.replicas.get(&chunk).is_none_or(|it| self.disks.has_reserve(it.disk));
        if meta.kind == ForwardKind::Write && !has_reserve {
            // The write's disk operation then waits for the move. Without one, it takes what space is left.
            _ = self.make_room(now, chunk);
        }
        self.heat.record(now, chunk, Access::Write, u32::try_from(payload.len()).unwrap_or(u32::MAX));
        let Some(replica) = self.replicas.get_mut(&chunk) else {
            return self.work.refuse(call, Status::NoChunk);
        };
        if replica.is_epoch_ended(meta.open_num) {
            // A replica that awaits its confirmation may be about to receive another write epoch.
            let sure = replica.state == MemberState::Active;
            return self.work.refuse(call, if sure { Status::BadCapability } else { Status::Recovering });
        }
        replica.reopen(meta.open_num);
        assert!(!replica.finalized, "I10: a FORWARD for the finalized chunk {chunk}");
        replica.commit(meta.committed);
        match replica.applied.lookup(meta.seq) {
            Seen::Applied => return self.work.reply(call, Reply::Done),
            Seen::BelowWindow => return self.work.refuse(call, Status::Stale),
            // The primary has ended this write without this member, so all refused it. A delayed attempt must not overwrite later writes.
            Seen::New if meta.seq <= replica.committed && meta.seq < replica.applied.highest() => {
                return self.work.refuse(call, Status::Stale);
            }
            Seen::New => {}
        }
        if let Some(applying) = replica.applying.iter_mut().find(|applying| applying.seq == meta.seq) {
            applying.calls.push(call);
            return;
        }
        let blocks = Blocks::of(&meta.ranges);
        if let Some(learner_state) = replica.learner_state.as_mut() {
            if learner_state.is_writing(&blocks) {
                return learner_state.hold(Forwarded { call, meta, payload });
            }
            learner_state.written(&blocks, meta.seq);
        }
        replica.begun.record(&blocks);
        self.damage.written(chunk, &blocks, (meta.version, meta.seq));
        replica.pending.push((meta.seq, blocks));
        replica.applying.push(Applying { seq: meta.seq, calls: vec![call], durable });
        replica.disk_ops += 1;
        self.disks.charge(replica.disk, &payload);
        let work = DiskWork::Forward { id: WriteId::of(&meta), op: AppliedOp::of(&meta) };
        let op = disk_op(replica.due_header(), meta, payload);
        self.work.disk(replica.disk, work, op);
    }

    /// Handles the disk's result for a FORWARD.
    pub(crate) fn forward_on_disk(&mut self, now: Micros, id: WriteId, op: AppliedOp, done: &DiskDone) {
        let WriteId { chunk, seq, .. } = id;
        let replica = self.replicas.get_mut(&chunk).expect("a replica outlives its disk operations");
        let at = replica.applying.iter().position(|applying| applying.seq == seq);
        let Applying { calls, durable, .. } =
            replica.applying.swap_remove(at.expect("a FORWARD is listed while it is on the disk"));
        let reply = match done {
            DiskDone::Failed(fault @ (DiskFault::BadChecksum | DiskFault::NoSpace)) => {
                // Nothing changed locally. The primary decides the write's outcome.
                replica.pending.retain(|(pending, _)| *pending != seq);
                Reply::Failed(fault.status())
            }
            DiskDone::Failed(fault @ DiskFault::Corrupt { block })
                if replica.state != MemberState::Learner =>
            {
                // The primary resends the write, which succeeds after the block is repaired.
                replica.pending.retain(|(pending, _)| *pending != seq);
                self.damage_found(now, chunk, &[*block], seq);
                Reply::Failed(fault.status())
            }
            DiskDone::Failed(fault) => {
                self.fail_replica(chunk, *fault);
                Reply::Failed(fault.status())
            }
            _ => {
                self.record_applied(id, op);
                if durable {
                    return self.sync_forwarded(id, calls);
                }
                Reply::Done
            }
        };
        self.work.reply_all(calls, &reply);
    }

    /// Applies a primary's commit notice.
    pub(crate) fn committed(&mut self, chunks: &[(ChunkId, ChunkVersion, Seq)]) {
        for &(chunk, version, seq) in chunks {
            if let Some(replica) = self.replicas.get_mut(&chunk).filter(|replica| replica.version == version)
            {
                replica.commit(seq);
            }
        }
    }
}

/// Returns whether only a learner accepts this kind of FORWARD.
fn is_learner_only(kind: ForwardKind) -> bool {
    matches!(kind, ForwardKind::Fill | ForwardKind::Compare | ForwardKind::Pull)
}
