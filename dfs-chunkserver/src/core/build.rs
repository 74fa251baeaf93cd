//! Builds a fragment or a replica from data on other servers, for erasure coding. [`plan`] decides what to fetch.
//!
//! Owns the builds in progress. May use `membership` and the layers below it. A failed build leaves a replica that is marked as
//! a learner and serves nothing, and the master deletes it.

mod plan;

use bytes::Bytes;
use dfs_proto::checksum::LOST;
use dfs_proto::chunk::{ForwardKind, ForwardMeta, Range};
use dfs_proto::coding::table_to_bytes;
use dfs_proto::control::{BuildChunk, BuildTarget, Built};
use dfs_proto::ids::{ChunkId, OpId, Seq};
use dfs_proto::status::Status;
use dfs_proto::units::{BLOCK_SIZE, Micros};

use self::plan::{Action, Fetched, Plan};
use crate::core::Core;
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskIx, DiskOp, PeerReply, Reply};
use crate::core::replica::{MemberState, Replica};
use crate::core::work::jobs::{JobId, Jobs};
use crate::core::work::{DiskWork, PeerWork};

/// Most builds at a time. Each holds up to 32 MiB. The master starts fewer, except for writers.
const BUILDS_MAX: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Builds(Jobs<Build>);

#[derive(Debug)]
struct Build {
    call: CallToken,
    plan: Plan,
    target: Option<Target>,
    /// The disk whose threads run its steps.
    disk: DiskIx,
    digest: Option<u128>,
    is_urgent: bool,
    phase: Phase,
    /// Its operations on the disk. A failure is reported after the last one, so that none outlives the build.
    disk_ops: u32,
}

#[derive(Clone, Copy, Debug)]
struct Target {
    chunk: ChunkId,
    seq: Seq,
    serves: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Creating,
    Fetching,
    Finishing,
    Failed(Status),
}

impl Core {
    pub(crate) fn build_chunk(
        &mut self,
        now: Micros,
        call: CallToken,
        body: BuildChunk,
    ) -> Result<(), Status> {
        self.node.obey_while_serving(now, body.term)?;
        let plan = Plan::new(&body, self.node.chunk_size() / BLOCK_SIZE).ok_or(Status::Invalid)?;
        if self.builds.0.matching(|_| true).len() >= BUILDS_MAX {
            return Err(Status::Overloaded);
        }
        let disk = match &body.to {
            Some(target) => self.disk_for_build(target)?,
            None => self.disks.writable().next().ok_or(Status::DiskFailed)?,
        };
        let BuildChunk { digest, to, is_urgent, .. } = body;
        let target =
            to.as_ref().map(|to| Target { chunk: to.config.chunk, seq: to.config.seq, serves: to.serves });
        let phase = if to.is_some() { Phase::Creating } else { Phase::Fetching };
        let disk_ops = u32::from(to.is_some());
        let job = self.builds.0.add(Build { call, plan, target, disk, digest, is_urgent, phase, disk_ops });
        match to {
            Some(target) => self.create_built_replica(job, target, disk),
            None => self.advance_build(job),
        }
        Ok(())
    }

    /// Returns the disk for the new replica. A stale or incomplete replica of the chunk is replaced on its disk.
    fn disk_for_build(&mut self, target: &BuildTarget) -> Result<DiskIx, Status> {
        let config = &target.config;
        if self.replicas.is_fenced_out(config.chunk, config.version) {
            return Err(Status::WrongChunkVersion);
        }
        if self.replicas.is_trashing(config.chunk) {
            return Err(Status::Overloaded);
        }
        let old = self.replicas.get(&config.chunk);
        let old = old.map(|old| (old.disk, old.disk_ops, old.takes_part(), (old.version, old.config)));
        let new = (config.version, config.config);
        let disk = match old {
            Some((_, 1.., ..)) => return Err(Status::Overloaded),
            Some((_, _, serves, of)) if of > new || (of == new && serves) => return Err(Status::Exists),
            Some((disk, ..)) if self.disks.has_failed(disk) => return Err(Status::DiskFailed),
            Some((disk, ..)) => disk,
            None => self.disks.choose_for_new()?,
        };
        self.disks.check_space(disk).map(|()| disk)
    }

    fn create_built_replica(&mut self, job: JobId, target: BuildTarget, disk: DiskIx) {
        let chunk = target.config.chunk;
        self.step_down(chunk, Status::WrongChunkVersion);
        self.replicas.unindex_sessions(chunk);
        self.faults.replica_replaced(chunk);
        self.damage.remove(chunk);
        let mut replica = Replica::empty(chunk, disk);
        replica.adopt(&target.config, self.node.term());
        // The count of disk operations keeps deletions, fences and other builds away until the build ends.
        (replica.state, replica.learner, replica.disk_ops) = (MemberState::Unconfirmed, true, 1);
        replica.note = target.note.map(Box::new);
        let op = DiskOp::BeginLearner { header: replica.header(), keep: false, seed: None };
        replica.note = None;
        self.replicas.insert(replica);
        self.work.disk(disk, DiskWork::Build { job, step: None }, op);
    }

    fn advance_build(&mut self, job: JobId) {
        let is_stopped = self.node.is_stopped();
        let Some(build) = self.builds.0.get_mut(job) else { return };
        while build.phase == Phase::Fetching {
            match build.plan.next_action() {
                _ if is_stopped => build.phase = Phase::Failed(Status::NotServing),
                Action::Wait => return,
                Action::Fail(status) => build.phase = Phase::Failed(status),
                Action::Fetch { step, source, from, first, count } => {
                    let replica = Replica { chunk: from.chunk, version: from.version, ..Replica::default() };
                    let meta = ForwardMeta {
                        op: if build.is_urgent { OpId(0) } else { OpId::BACKGROUND_FETCH },
                        ranges: vec![Range { offset: first * BLOCK_SIZE, len: count * BLOCK_SIZE }],
                        ..replica.forward_meta(ForwardKind::Fetch, Seq(0))
                    };
                    self.work.forward(from.member, PeerWork::Build { job, step, source }, meta, Bytes::new());
                }
                Action::Combine(step, mut combine) => {
                    combine.to = build.target.map(|target| target.chunk);
                    if let Some(piece) = combine.pieces.first().filter(|_| combine.to.is_some()) {
                        self.disks.charge(build.disk, &piece.data);
                    }
                    build.disk_ops += 1;
                    let work = DiskWork::Build { job, step: Some(step) };
                    self.work.disk_as(!build.is_urgent, build.disk, work, DiskOp::Combine(combine));
                }
                Action::Finish { digest, table } => {
                    let Some(Target { chunk, seq, .. }) = build.target else {
                        let is_right = build.digest.is_none_or(|expected| expected == digest);
                        return self.end_build(job, if is_right { Ok(digest) } else { Err(Status::Corrupt) });
                    };
                    let table = table.map(|(at, entries)| (at, table_to_bytes(&entries).into()));
                    (build.phase, build.disk_ops) = (Phase::Finishing, 1);
                    let op = DiskOp::FinishBuild { chunk, seq, table, expected: build.digest };
                    self.work.disk(build.disk, DiskWork::Build { job, step: None }, op);
                }
            }
        }
        if let (Phase::Failed(status), 0) = (build.phase, build.disk_ops) {
            self.end_build(job, Err(status));
        }
    }

    pub(crate) fn build_fetched(&mut self, job: JobId, step: Option<u32>, source: u8, reply: PeerReply) {
        let Some(build) = self.builds.0.get_mut(job) else { return };
        let fetched = match reply {
            PeerReply::RepairData { entries, .. } if entries.contains(&LOST) => Fetched::Corrupt,
            PeerReply::RepairData { entries, data } => Fetched::Blocks(entries, data),
            _ => Fetched::Unavailable,
        };
        build.plan.fetched(step, source, fetched);
        self.advance_build(job);
    }

    pub(crate) fn build_on_disk(&mut self, job: JobId, step: Option<u32>, done: &DiskDone) {
        let Some(build) = self.builds.0.get_mut(job) else { return };
        build.disk_ops -= 1;
        match (build.phase, step, done) {
            (Phase::Failed(_), ..) => {}
            (Phase::Creating, _, DiskDone::Done) => build.phase = Phase::Fetching,
            (Phase::Fetching, Some(step), DiskDone::Table(entries)) => build.plan.combined(step, entries),
            (Phase::Finishing, _, DiskDone::Digest(digest)) => return self.end_build(job, Ok(*digest)),
            (.., DiskDone::Failed(DiskFault::BadChecksum)) => build.phase = Phase::Failed(Status::Corrupt),
            (.., DiskDone::Failed(fault)) => build.phase = Phase::Failed(fault.status()),
            _ => build.phase = Phase::Failed(Status::Io),
        }
        self.advance_build(job);
    }

    fn end_build(&mut self, job: JobId, result: Result<u128, Status>) {
        let Some(Build { call, target, .. }) = self.builds.0.remove(job) else { return };
        if let Some(Target { chunk, serves, .. }) = target
            && let Some(replica) = self.replicas.get_mut(&chunk)
        {
            // After a failure the file may exist, so an inventory must list it for deletion.
            replica.mark_on_disk();
            if let Ok(digest) = result {
                (replica.learner, replica.digest) = (false, Some(digest));
                if serves && replica.state == MemberState::Unconfirmed {
                    replica.state = MemberState::Active;
                }
            }
            self.replicas.finish_disk_op(chunk);
            self.drained(chunk);
        }
        match result {
            Ok(digest) => self.work.reply(call, Reply::Built(Built { digest })),
            Err(status) => self.work.refuse(call, status),
        }
    }
}
