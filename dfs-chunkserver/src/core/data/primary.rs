//! Replicates a primary's writes.
//!
//! A write goes to all members and the local disk in parallel, and completes when all have applied it (I4). Transient
//! failures are retried. After any other failure, the write stays unacknowledged until a FENCE or a new configuration
//! resolves it. Its blocks stay locked, so no reader sees its bytes.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::chunk::{ForwardMeta, Member};
use dfs_proto::ids::{ChunkId, Seq};
use dfs_proto::meta::Suspicion;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::data::durable::{in_flight, is_synced_by_all};
use crate::core::io::{CallToken, DiskDone, DiskFault, DiskOp, Effect, PeerReply, PeerToken, Reply};
use crate::core::replica::blocks::Blocks;
use crate::core::replica::primary_state::{Ack, AckState, InFlightWrite, Local, LocalSync, PrimaryState};
use crate::core::replica::seq_window::Seen;
use crate::core::replica::{MemberState, Replica};
use crate::core::work::timers::Timer;
use crate::core::work::{AppliedOp, DiskWork, PeerWork, WriteId};

/// How long a commit notice may wait for a FORWARD to carry it, or to be batched with those of other chunks. Until it
/// is sent, secondaries redirect reads of the blocks here. One message per new file would cost every server more.
pub(crate) const COMMIT_DELAY_US: u64 = 20_000;
/// The first and the longest pause before a write is resent to a member that did not apply it.
const RESEND_MIN_MS: u64 = 2;
const RESEND_MAX_MS: u64 = 200;
/// Transient refusals after which a member is reported, about half a second's worth. Configurations reach members at
/// slightly different times.
const TRANSIENT_TRIES: u32 = 8;
/// Failed attempts of a write after which a learner is abandoned, unless it was reported as ready.
const LEARNER_TRIES: u32 = 3;

/// A write or truncation that has its sequence number and is about to be sent.
pub(super) struct NewWrite {
    pub(super) meta: ForwardMeta,
    pub(super) payload: Bytes,
    pub(super) blocks: Blocks,
    pub(super) calls: Vec<CallToken>,
    /// Every member is to sync after the write.
    pub(super) durable: bool,
}

/// A member's reply to a forwarded write.
pub(crate) struct AckReport {
    pub(crate) member: Member,
    /// The member refused the write permanently or failed it too often. A learner is then dropped.
    pub(crate) is_failing: bool,
    /// The suspicion to report to the master.
    pub(crate) suspicion: Option<Suspicion>,
}

/// The result of [`Core::try_complete_write`].
#[must_use]
pub(crate) enum WriteOutcome {
    /// No block lock was released for other requests.
    Pending,
    /// The write has ended, and its blocks are unlocked.
    Unlocked,
    /// The primary refused the write, but these learners applied it.
    LearnersDiverged(Vec<Member>),
}

impl Core {
    /// Sends a write to all other members, then to the local disk.
    pub(super) fn send_write(&mut self, write: NewWrite, op: DiskOp) {
        let NewWrite { meta, payload, blocks, calls, durable } = write;
        let me = self.node.me().expect("a primary has registered");
        let replica = self.replicas.get_mut(&meta.chunk).expect("a numbered write has a replica");
        replica.begun.record(&blocks);
        replica.disk_ops += 1;
        let id = WriteId::of(&meta);
        let work = DiskWork::PrimaryWrite { id, op: AppliedOp::of(&meta) };
        let disk = replica.disk;
        let members = std::mem::take(&mut replica.members);
        let primary = replica.primary.as_mut().expect("only a primary numbers writes");
        assert_eq!((id.version, id.seq), (replica.version, primary.last), "{id:?} is not the newest write");
        let learners = primary.learners();
        let others = members.iter().copied().filter(|member| *member != me).chain(learners);
        let mut acks = Vec::with_capacity(members.len());
        // This write already has its sequence number, but no member has applied it.
        let committed = primary.committed().min(Seq(meta.seq.0.saturating_sub(1)));
        for member in others {
            // A learner's disk may be busy with its backfill, and must not delay the write by a sync.
            let syncs = durable && members.contains(&member);
            let forward = forward_to(member, &meta, primary, &members, committed);
            let token =
                self.work.forward(member, PeerWork::Write { id, durable: syncs }, forward, payload.clone());
            acks.push(Ack::new(member, Some(token), AckState::Sent { tries: 1 }));
        }
        primary.sent_commit = committed;
        let sync = if durable { LocalSync::Due } else { LocalSync::None };
        let write = InFlightWrite { blocks, meta, payload, local: Local::Running, sync, acks, calls };
        let replaced = primary.in_flight.insert(id.seq, Box::new(write));
        assert!(replaced.is_none(), "two writes in flight are {id:?}");
        replica.members = members;
        self.work.disk(disk, work, op);
    }

    /// Records the local disk's result for a write. Returns the fault, if there was one.
    pub(crate) fn record_local_result(
        &mut self,
        now: Micros,
        id: WriteId,
        op: AppliedOp,
        done: &DiskDone,
    ) -> Option<DiskFault> {
        let chunk = id.chunk;
        let fault = if let DiskDone::Failed(fault) = done { Some(*fault) } else { None };
        if fault.is_none() {
            self.record_applied(id, op);
        }
        let write = self.replicas.get_mut(&chunk).and_then(|replica| in_flight(replica, id));
        match (fault, write) {
            (None, Some(write)) => write.local = Local::Applied,
            // Nothing changed locally. The members' replies decide the outcome.
            (Some(fault @ (DiskFault::BadChecksum | DiskFault::NoSpace)), Some(write)) => {
                write.local = Local::Refused(fault);
            }
            // Nothing changed locally, but others may have applied it. It is retried after the block is repaired.
            (Some(DiskFault::Corrupt { .. }), Some(write)) => write.local = Local::Damaged,
            (Some(DiskFault::BadChecksum | DiskFault::NoSpace | DiskFault::Corrupt { .. }) | None, None) => {}
            (Some(fault), _) => self.fail_replica(chunk, fault),
        }
        if let Some(fault) = fault {
            self.fault_found(now, chunk, fault);
        }
        fault
    }

    /// Records a member's reply or timeout, and schedules a resend if that may help.
    ///
    /// Returns `None` for a stale reply: the write has ended, this server has stepped down, or the member has left.
    pub(crate) fn record_ack(
        &mut self,
        now: Micros,
        id: WriteId,
        token: PeerToken,
        reply: &PeerReply,
    ) -> Option<AckReport> {
        let WriteId { chunk, version, seq } = id;
        let replica = self.replicas.get_mut(&chunk)?;
        let primary = replica.primary.as_mut()?;
        let ack = primary.in_flight.get_mut(&seq)?.acks.iter_mut().find(|ack| ack.token == Some(token))?;
        assert_eq!(replica.version, version, "I4: {id:?} stayed in flight through a recovery");
        let AckState::Sent { tries } = ack.state else {
            panic!("I4: two replies to one FORWARD of {id:?}: {ack:?}")
        };
        ack.synced = *reply == PeerReply::Durable;
        ack.is_in_doubt |= *reply == PeerReply::Unresponsive;
        ack.state = match reply {
            PeerReply::Ok
            | PeerReply::Durable
            | PeerReply::Compared(_)
            | PeerReply::RepairData { .. }
            | PeerReply::Synced { .. } => {
                primary.uncreated.remove(&ack.member.server);
                AckState::Acked
            }
            PeerReply::Unresponsive | PeerReply::Dead => retry_later(now, tries, None),
            PeerReply::Refused(status) if is_transient(*status) => retry_later(now, tries, Some(*status)),
            PeerReply::Refused(status) => AckState::Refused(*status),
        };
        let (member, state) = (ack.member, ack.state);
        if let AckState::Retry { at, .. } = state {
            self.timers.add(at, Timer::Resend { chunk, seq });
        }
        let is_exhausted = tries >= LEARNER_TRIES || matches!(state, AckState::Refused(_));
        let is_failing = state != AckState::Acked && is_exhausted;
        Some(AckReport { member, is_failing, suspicion: suspicion(reply, tries) })
    }

    /// Resends a write to the members whose retry pause has ended.
    pub(crate) fn resend(&mut self, now: Micros, chunk: ChunkId, seq: Seq) {
        let Some(replica) = self.replicas.get_mut(&chunk).filter(|replica| replica.takes_part()) else {
            return;
        };
        let members = replica.members.clone();
        let Some(primary) = replica.primary.as_mut() else { return };
        let committed = primary.committed();
        let Some(mut write) = primary.in_flight.remove(&seq) else { return };
        let refused_here = write.refused_here().map(DiskFault::status);
        for ack in &mut write.acks {
            // A member that gave the same refusal as the local disk must not apply the write now, because it is to
            // fail.
            let alike = refused_here.is_some() && ack.refused() == refused_here;
            if let AckState::Retry { tries, at, .. } = ack.state
                && at <= now
                && !alike
            {
                ack.state = AckState::Sent { tries: tries.saturating_add(1) };
                let forward = forward_to(ack.member, &write.meta, primary, &members, committed);
                let work = PeerWork::Write { id: WriteId::of(&write.meta), durable: false };
                ack.token = Some(self.work.forward(ack.member, work, forward, write.payload.clone()));
            }
        }
        primary.in_flight.insert(seq, write);
    }

    /// Ends a write if all members have applied it, or if all refused it for the same reason.
    pub(crate) fn try_complete_write(&mut self, now: Micros, chunk: ChunkId, seq: Seq) -> WriteOutcome {
        let Some(replica) = self.replicas.get_mut(&chunk) else { return WriteOutcome::Pending };
        let Some(primary) = replica.primary.as_mut() else { return WriteOutcome::Pending };
        let Some(write) = primary.in_flight.get(&seq) else { return WriteOutcome::Pending };
        if let Some(status) = write.refused_by_all() {
            // The write took effect nowhere.
            for call in primary.in_flight.remove(&seq).into_iter().flat_map(|write| write.calls) {
                self.work.refuse(call, status);
            }
            return WriteOutcome::Unlocked;
        }
        if let Some(fault) = write.refused_here() {
            if replica.members.iter().any(|member| write.is_acked_by(member.server)) {
                // Other members have a write that this replica lacks, so they continue without it.
                self.fail_replica(chunk, fault);
                return WriteOutcome::Pending;
            }
            // A learner cannot continue alone, and this may be the only replica. The learner is dropped or, if it was
            // reported as ready, the master decides.
            let acked = write.acks.iter().filter(|ack| ack.state == AckState::Acked);
            return WriteOutcome::LearnersDiverged(acked.map(|ack| ack.member).collect());
        }
        if !write.is_done() {
            return WriteOutcome::Pending;
        }
        let write = primary.in_flight.remove(&seq).expect("the write is in flight");
        assert_ne!(replica.applied.lookup(seq), Seen::New, "I4: the primary lacks write {seq} of {chunk}");
        let committed = primary.committed();
        let needs_notice = committed > primary.sent_commit;
        replica.commit(committed);
        let zeroed = write.meta.kind == dfs_proto::chunk::ForwardKind::Zero;
        // Without a lease or confirmation, this server may have been excluded. The client's retry finds the op.
        let serving = self.node.is_serving(now) && replica.state == MemberState::Active;
        if serving {
            // Check the current members, not those at the start of the write.
            let missing = replica.members.iter().skip(1).find(|member| !write.is_acked_by(member.server));
            assert!(missing.is_none(), "I4: {missing:?} lacks write {seq} of {chunk}, which is acknowledged");
        }
        let synced = is_synced_by_all(replica, &write);
        let reply = match (serving, zeroed) {
            (true, true) => Reply::Done,
            (true, false) if synced => Reply::WrittenDurably { chunk, seq },
            (true, false) => Reply::Written { chunk, seq, truncated: None },
            (false, _) => Reply::Failed(write.status_in_doubt(Status::NotServing)),
        };
        if needs_notice && replica.members.len() > 1 {
            if synced {
                // As after a SYNC, the secondaries can serve the data even if this server fails next.
                self.data.pending_commits.insert(chunk);
                self.send_commit_notices();
            } else {
                self.schedule_commit_notice(now, chunk);
            }
        }
        self.work.reply_all(write.calls, &reply);
        WriteOutcome::Unlocked
    }

    /// Schedules a commit notice to the secondaries.
    pub(crate) fn schedule_commit_notice(&mut self, now: Micros, chunk: ChunkId) {
        if self.data.pending_commits.is_empty() {
            self.timers.add(Micros(now.0 + COMMIT_DELAY_US), Timer::Committed);
        }
        self.data.pending_commits.insert(chunk);
    }

    /// Sends secondaries the commit notices that no FORWARD has carried.
    pub(crate) fn send_commit_notices(&mut self) {
        let Some(me) = self.node.me() else { return };
        let mut notices: BTreeMap<Member, Vec<_>> = BTreeMap::new();
        for chunk in std::mem::take(&mut self.data.pending_commits) {
            let Some(replica) = self.replicas.get_mut(&chunk).filter(|replica| replica.takes_part()) else {
                continue;
            };
            let entry = (chunk, replica.version, replica.committed);
            let Some(primary) = replica.primary.as_mut().filter(|primary| primary.sent_commit < entry.2)
            else {
                continue;
            };
            primary.sent_commit = entry.2;
            for &member in replica.members.iter().filter(|member| **member != me) {
                notices.entry(member).or_default().push(entry);
            }
        }
        notices.into_iter().for_each(|(to, chunks)| self.work.emit(Effect::Committed { to, chunks }));
    }

    /// Repeats the report of a member that stalls the chunk's writes.
    pub(crate) fn report_stalled_write(&mut self, now: Micros, chunk: ChunkId) {
        let Some(replica) = self.replicas.get(&chunk) else { return };
        let Some(primary) = replica.primary.as_ref() else { return };
        let stuck =
            primary.in_flight.values().flat_map(|write| write.acks.iter()).find(|ack| match ack.state {
                AckState::Retry { tries, .. } | AckState::Sent { tries } => tries > 1,
                AckState::Refused(_) => true,
                AckState::Acked => false,
            });
        if let Some(member) = stuck.map(|ack| ack.member) {
            self.suspect(now, chunk, member, Suspicion::Silent);
        }
    }

    /// Stops writes from waiting for members that have left under the same version. Returns the writes in flight, or
    /// `None` if there is no primary state.
    ///
    /// Members are matched by server. One that has restarted has not left, and writes wait for it until a recovery
    /// (I4).
    pub(crate) fn prune_acks(&mut self, chunk: ChunkId) -> Option<Vec<Seq>> {
        let Replica { members, primary, .. } = self.replicas.get_mut(&chunk)?;
        let primary = primary.as_mut()?;
        let learners = primary.learners();
        // A new member has not been sent the last commit.
        primary.sent_commit = Seq(0);
        for write in primary.in_flight.values_mut() {
            write.acks.retain_mut(|ack| {
                let member = members.iter().find(|member| member.server == ack.member.server);
                if let Some(member) = member {
                    ack.member = *member;
                }
                member.is_some() || learners.contains(&ack.member)
            });
            // The client that created the chunk can have omitted a member. The write then waits for a recovery.
            for &member in members.iter().skip(1) {
                if write.acks.iter().all(|ack| ack.member.server != member.server) {
                    write.acks.push(Ack::new(member, None, AckState::Refused(Status::NoChunk)));
                }
            }
        }
        Some(primary.in_flight.keys().copied().collect())
    }
}

fn retry_later(now: Micros, tries: u32, why: Option<Status>) -> AckState {
    let pause = RESEND_MIN_MS.saturating_mul(1 << tries.min(16)).min(RESEND_MAX_MS);
    AckState::Retry { tries, at: now.plus_ms(pause), why }
}

/// Returns whether a short wait may end the refusal. The member may lack the configuration, be overloaded, have a full
/// disk or await a block repair, or the data was corrupted in transit.
fn is_transient(status: Status) -> bool {
    matches!(
        status,
        Status::NotServing
            | Status::Recovering
            | Status::Overloaded
            | Status::NoSpace
            | Status::BadChecksum
            | Status::Corrupt
            | Status::Deadline
    )
}

/// Returns the suspicion that a reply raises. An unresponsive member is reported at once, because the master decides by
/// its own lease. A transient refusal is reported only if it lasts. A member whose replica failed reports that itself.
fn suspicion(reply: &PeerReply, tries: u32) -> Option<Suspicion> {
    match reply {
        PeerReply::Refused(status) if is_transient(*status) && tries < TRANSIENT_TRIES => None,
        // The member knows a newer version, which is on its way to this server too.
        PeerReply::Refused(Status::WrongChunkVersion) => None,
        PeerReply::Refused(_) => Some(Suspicion::Silent),
        other => other.unresponsiveness(),
    }
}

/// Returns a write's FORWARD for one member. Until that has acknowledged a write, it says how to create the replica.
fn forward_to(
    to: Member,
    meta: &ForwardMeta,
    primary: &PrimaryState,
    members: &[Member],
    committed: Seq,
) -> ForwardMeta {
    let uncreated = primary.uncreated.contains(&to.server);
    let create = if uncreated { members.to_vec() } else { Vec::new() };
    let note = meta.note.as_ref().filter(|_| uncreated).cloned();
    ForwardMeta { committed, create, note, ..meta.clone() }
}
