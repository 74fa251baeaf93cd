//! Admits a client's WRITE at the primary: validation, deduplication and sequencing. `primary` replicates it.

use bytes::Bytes;
use dfs_proto::chunk::{Capability, ForwardKind, ForwardMeta, Given, Member, WriteMeta};
use dfs_proto::ids::{ChunkVersion, Seq};
use dfs_proto::note::FileNote;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::primary::NewWrite;
use crate::core::heat::Access;
use crate::core::io::{CallToken, DiskDone, DiskOp, Input, ReplicaHeader, Reply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::dedup::{Done, OpSeen};
use crate::core::replica::primary_state::{IN_FLIGHT_MAX, PrimaryState, Waiting};
use crate::core::replica::seq_window::WINDOW;
use crate::core::replica::{MemberState, Replica, check_primary};
use crate::core::work::{ClientWrite, DiskWork};

/// Largest span of sequence numbers in flight. It is half the window, so that a member never drops a number that may
/// still arrive.
const SPAN_MAX: u64 = WINDOW / 2;

/// A write whose blocks are unlocked, so it can start.
pub(crate) struct ReadyWrite {
    pub(crate) meta: WriteMeta,
    pub(crate) payload: Bytes,
    pub(crate) blocks: Blocks,
    pub(crate) calls: Vec<CallToken>,
    /// Every member is to sync after the write.
    pub(crate) durable: bool,
}

impl Core {
    /// Validates and deduplicates a write, then starts or queues it. `fits` means that the local disk is known to have
    /// space for it.
    pub(crate) fn take_write(
        &mut self,
        now: Micros,
        write: ClientWrite,
        durable: Option<ChunkVersion>,
        fits: bool,
    ) {
        let ClientWrite { call, meta, payload } = write;
        if let Err(status) = self.admit_write(now, &meta) {
            return self.refuse_write(now, call, meta.capability.chunk, status);
        }
        let chunk = meta.capability.chunk;
        let replica = self.replicas.get_mut(&chunk).expect("an admitted write has a replica");
        let seq = replica.applied.highest();
        let primary = replica.primary.get_or_insert_with(|| Box::new(PrimaryState::starting_at(seq)));
        if let Some(calls) = primary.calls_of(meta.capability.session, meta.op) {
            calls.push(call);
            return;
        }
        match replica.ops.lookup(meta.capability.session, meta.op, meta.done) {
            OpSeen::New => {}
            OpSeen::Applied(Done { seq, size_epoch }) => {
                let truncated = (size_epoch < replica.size_epoch).then_some(size_epoch);
                return self.work.reply(call, Reply::Written { chunk, seq, truncated });
            }
            OpSeen::Refused => return self.work.refuse(call, Status::Invalid),
        }
        if !fits && let Err(status) = self.disks.check_space(replica.disk) {
            if !self.disks.has_reserve(replica.disk) {
                return self.move_or_refuse(now, ClientWrite { call, meta, payload }, status);
            }
            // `Overloaded` rests on an estimate that also counts overwrites and preallocated blocks. Without a fresh
            // measurement, a disk just above its limit would admit only one write per periodic measurement.
            let limit = self.disks.write_limit(replica.disk).filter(|_| status == Status::Overloaded);
            let min_free = limit.map(|limit| limit + self.data.checking_bytes);
            self.data.checking_bytes += payload.len() as u64;
            let op = DiskOp::Fits { chunk, ranges: meta.ranges.clone(), min_free };
            let work = DiskWork::SpaceCheck { write: Box::new(ClientWrite { call, meta, payload }), status };
            return self.work.disk(replica.disk, work, op);
        }
        let bytes = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        self.heat.record(now, chunk, Access::Write, bytes);
        let blocks = Blocks::of(&meta.ranges);
        let calls = vec![call];
        if primary.must_wait(&blocks) {
            if primary.queue.len() >= IN_FLIGHT_MAX {
                return self.work.refuse(call, Status::Overloaded);
            }
            primary.queue.push_back(Waiting::Write { calls, meta: Box::new(meta), payload, blocks });
        } else {
            // If earlier writes may have been lost, the client's SYNC must report that (F2).
            let durable = durable.is_some_and(|since| replica.lossy <= since);
            self.begin_write(now, ReadyWrite { meta, payload, blocks, calls, durable });
        }
    }

    /// Continues a write after a nearly full disk has checked it. `status` is the refusal if it does not fit.
    pub(crate) fn space_checked(&mut self, now: Micros, write: ClientWrite, status: Status, done: &DiskDone) {
        self.data.checking_bytes -= write.payload.len() as u64;
        match done {
            DiskDone::Done => self.take_write(now, write, None, true),
            _ => self.move_or_refuse(now, write, status),
        }
    }

    /// Handles a write that does not fit on its replica's disk. It waits if the replica can move to another.
    fn move_or_refuse(&mut self, now: Micros, write: ClientWrite, status: Status) {
        let ClientWrite { call, meta, payload } = write;
        let chunk = meta.capability.chunk;
        let is_moving = self.make_room(now, chunk);
        // The replica may have changed its disk just now, or while the old one checked the write.
        let has_space = self.replicas.get(&chunk).is_some_and(|it| self.disks.check_space(it.disk).is_ok());
        match is_moving {
            Ok(true) => self.park_for_move(chunk, Input::Write { call, meta, payload, durable: None }),
            Ok(false) => self.work.refuse(call, if has_space { Status::Overloaded } else { status }),
            Err(status) => self.work.refuse(call, status),
        }
    }

    /// Checks that the client may write here (I6, L5), and creates the replica of a new chunk.
    fn admit_write(&mut self, now: Micros, meta: &WriteMeta) -> Result<(), Status> {
        let cap = &meta.capability;
        if !self.node.lease().is_valid(now) {
            return Err(Status::NotServing);
        }
        self.node.check_capability(now, cap)?;
        if !cap.rights.write {
            return Err(Status::BadCapability);
        }
        if meta.ranges.last().is_none_or(|range| range.end() > self.node.chunk_size()) {
            return Err(Status::Invalid);
        }
        let me = self.node.me().ok_or(Status::NotServing)?;
        if !meta.create.is_empty() {
            // The first write's capability is L5's confirmation. It names the members and their boot ids, so another
            // incarnation creates nothing.
            let Capability { chunk, version, config, open_num, size_epoch, ino, index, .. } = *cap;
            let new =
                Replica { chunk, version, config, open_num, size_epoch, ino, index, ..Replica::default() };
            self.create_replica(new, &meta.create, cap.given(), meta.note.as_ref())?;
        }
        let replica = self.replicas.get(&cap.chunk).ok_or(Status::NoChunk)?;
        check_primary(&replica, me.server, cap.version, cap.config)?;
        check_epoch(&replica, cap)?;
        self.restrictions.check_write(now, cap.chunk, cap.version, &meta.ranges)?;
        self.check_writable(cap.chunk)
    }

    /// Adds the replica as a member of a new chunk's first configuration, unless it exists.
    pub(super) fn create_replica(
        &mut self,
        mut new: Replica,
        members: &[Member],
        given: Given,
        note: Option<&FileNote>,
    ) -> Result<(), Status> {
        let me = self.node.me().ok_or(Status::NotServing)?;
        if self.replicas.is_fenced_out(new.chunk, new.version) {
            return Err(Status::WrongChunkVersion);
        }
        // A replica without a file may be a clone or a build in progress.
        if let Some(there) = self.replicas.get(&new.chunk)
            && (there.state != MemberState::Unconfirmed || there.has_file || there.disk_ops > 0)
        {
            return Ok(());
        }
        if self.replicas.is_trashing(new.chunk) {
            return Err(Status::Overloaded);
        }
        // An older capability may name this server although it was excluded from the replica set before it registered. The master reports
        // exclusions only for chunks that a server holds.
        if !self.node.lease().was_issued_since(given) {
            return Err(Status::BadCapability);
        }
        if !members.contains(&me) {
            return Err(Status::NotServing);
        }
        if members.iter().filter(|member| member.server == me.server).count() > 1 {
            return Err(Status::Invalid);
        }
        new.disk = self.disks.choose_for_new()?;
        new.note = note.cloned().map(Box::new);
        new.members = members.to_vec();
        new.state = MemberState::Active;
        if new.is_primary(me.server) {
            let uncreated = members.iter().skip(1).map(|member| member.server).collect();
            new.primary = Some(Box::new(PrimaryState { uncreated, ..PrimaryState::default() }));
        }
        self.replicas.insert(new);
        Ok(())
    }

    /// Assigns a write its sequence number and sends it. First repeats the checks whose results can change while it
    /// waits.
    pub(crate) fn begin_write(&mut self, now: Micros, write: ReadyWrite) {
        let ReadyWrite { meta, payload, blocks, calls, durable } = write;
        let cap = meta.capability;
        let ready = self.node.check_capability(now, &cap).and_then(|()| self.check_capacity(&meta));
        if let Err(status) = ready {
            return self.work.reply_all(calls, &Reply::Failed(status));
        }
        let replica = self.replicas.get_mut(&cap.chunk).expect("a checked write has a replica");
        replica.reopen(cap.open_num);
        assert!(!replica.finalized, "I10: a write to the finalized chunk {}", cap.chunk);
        assert_eq!(replica.open_num, cap.open_num, "I10: a write to {} in another write epoch", cap.chunk);
        assert_eq!(replica.version, cap.version, "I6: a write to {} waited through a recovery", cap.chunk);
        let create = replica.due_header();
        self.disks.charge(replica.disk, &payload);
        let primary = replica.primary.as_mut().expect("a checked write is at its primary");
        primary.last = Seq(primary.last.0 + 1);
        let seq = primary.last;
        let forward = forward_of(meta, seq, replica);
        let op = disk_op(create, forward.clone(), payload.clone());
        self.send_write(NewWrite { meta: forward, payload, blocks, calls, durable }, op);
    }

    /// Checks that the chunk still accepts the write, and has capacity for another one in flight.
    fn check_capacity(&self, meta: &WriteMeta) -> Result<(), Status> {
        let cap = &meta.capability;
        let replica = self.replicas.get(&cap.chunk).ok_or(Status::NoChunk)?;
        // An abandoned write can arrive behind its successor, which took another connection, and must not overwrite it.
        if matches!(replica.ops.lookup(cap.session, meta.op, meta.done), OpSeen::Refused) {
            return Err(Status::Invalid);
        }
        check_epoch(&replica, cap)?;
        self.check_writable(cap.chunk)?;
        let primary = replica.primary.as_ref().ok_or(Status::NotServing)?;
        let span = primary.in_flight.first_key_value().map_or(0, |(first, _)| primary.last.0 - first.0);
        if primary.in_flight.len() >= IN_FLIGHT_MAX || span >= SPAN_MAX {
            Err(Status::Overloaded)
        } else {
            Ok(())
        }
    }
}

/// Refuses a write that was issued before the last truncation or finalization.
fn check_epoch(replica: &Replica, cap: &Capability) -> Result<(), Status> {
    if cap.size_epoch < replica.size_epoch && !planted!(OldEpochWrite) {
        return Err(Status::OldEpoch);
    }
    if replica.is_epoch_ended(cap.open_num) {
        return Err(Status::BadCapability);
    }
    Ok(())
}

/// Builds a write's FORWARD. `to`, `committed` and `create` are set later for each member.
fn forward_of(meta: WriteMeta, seq: Seq, replica: &Replica) -> ForwardMeta {
    let cap = meta.capability;
    let kind = if meta.zeros { ForwardKind::Punch } else { ForwardKind::Write };
    ForwardMeta {
        session: cap.session,
        op: meta.op,
        done: meta.done,
        ranges: meta.ranges,
        crcs: meta.crcs,
        note: meta.note,
        given: cap.given(),
        ..replica.forward_meta(kind, seq)
    }
}

/// Returns the disk operation that applies a write or truncation at a member.
pub(crate) fn disk_op(create: Option<ReplicaHeader>, meta: ForwardMeta, payload: Bytes) -> DiskOp {
    let ForwardMeta { kind, chunk, size_epoch, ranges, crcs, .. } = meta;
    match (kind, ranges.first()) {
        (ForwardKind::Zero, Some(&range)) => DiskOp::Zero { chunk, create, range, size_epoch },
        (ForwardKind::Punch, _) => DiskOp::Punch { chunk, create, ranges },
        _ => DiskOp::Write { chunk, create, ranges, crcs, payload },
    }
}
