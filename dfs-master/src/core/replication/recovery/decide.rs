//! Carries out a recovery's verdict, and activates the new configuration.

use dfs_proto::admin::ConflictId;
use dfs_proto::chunk::Member;
use dfs_proto::control::{ContentProof, FenceAnswer, Reconcile, Reconciled, ServerEvent, Settle};
use dfs_proto::ids::{ChunkId, ChunkVersion, ConfigNum, LogIndex, ServerNum};
use dfs_proto::status::Status;

use super::verdict::Verdict;
use super::{Phase, Plan, Process, Recovery};
use crate::core::Core;
use crate::core::cluster::calls::COMMAND_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::replication::{Context, ReplicaEvent, Replication, context};
use crate::core::state::chunks::{ChunkMeta, ChunkState};
use crate::core::state::command::{Activation, Command};
use crate::core::state::comparison::ComparisonCommand;
use crate::core::state::durability::DurabilityCommand;

impl Recovery {
    /// Records the reply to a RECONCILE, or its failure. Returns whether the recovery still awaited it.
    fn record_reconciled(
        &mut self,
        process: Process,
        (chunk, version): (ChunkId, ChunkVersion),
        settle: Settle,
        result: Result<Reconciled, Status>,
    ) -> bool {
        let Some(Phase::Reconciling { fencing, base }) = self.jobs.get(&chunk) else { return false };
        if fencing.version != version || *base != process {
            return false;
        }
        let mut fencing = fencing.clone();
        let server = process.server;
        match (result, fencing.replies.get_mut(&server)) {
            (Ok(Reconciled { digest, torn_resolved }), Some((replied, FenceAnswer::Holds(state))))
                if *replied == process =>
            {
                fencing.synced = Some(process);
                state.digest = digest;
                if torn_resolved > 0 {
                    state.proof = ContentProof::default();
                    fencing.contents.invalidate(server);
                }
                if settle != Settle::Keep {
                    let how =
                        if settle == Settle::Zeros { "replaced with zeros" } else { "accepted unchanged" };
                    log::info!("chunk {chunk}: {torn_resolved} bad blocks {how} on {server}");
                    state.bad_blocks = 0;
                }
            }
            // The next fence fetches the replica's current state.
            (Ok(_) | Err(_), _) => _ = fencing.replies.remove(&server),
        }
        self.jobs.insert(chunk, Phase::Fencing(fencing));
        true
    }
}

impl Replication {
    /// Confirms the members of a newly allocated chunk. Its first capability confirms them on the servers.
    pub(crate) fn allocated(&mut self, cx: &Context<'_>, chunk: ChunkId) {
        self.finalizer.note_synced(chunk);
        // There is no entry if another chunk took the slot first.
        let Some(members) = cx.state.chunks.get(chunk).map(|meta| *meta.layout.replicas()) else { return };
        let servers = cx.cluster.servers();
        let incarnation = |server| servers.get(server).map(|live| live.incarnation);
        self.confirmed.set_all(chunk, &members, incarnation);
    }

    /// Ends a recovery whose configuration is now active, drops the reports that led to it, and returns its plan.
    fn end_recovery(&mut self, chunk: ChunkId) -> Option<Plan> {
        let Phase::Activating(plan) = self.recovery.jobs.remove(&chunk)? else { return None };
        self.recovery.excluded.remove(&chunk);
        self.recovery.zeroing.remove(&chunk);
        self.damage.remove_chunk(chunk);
        self.suspicions.remove_chunk(chunk);
        if plan.has_file {
            self.seen.insert(chunk.0, ());
        }
        Some(plan)
    }
}

impl Core {
    /// Advances a recovery if its members' replies allow it.
    pub(super) fn decide(&mut self, chunk: ChunkId) {
        let Some(meta) = self.state.chunks.get(chunk) else {
            return self.replication.recovery.remove_chunk(chunk);
        };
        let Some(Phase::Fencing(fencing)) = self.replication.recovery.jobs.get(&chunk) else { return };
        let (verdict, version) = (self.replicas().verdict(chunk, &meta, fencing), fencing.version);
        if !matches!(verdict, Verdict::Park | Verdict::AwaitVotes) {
            self.replication.recovery.parked.remove(chunk);
        }
        match verdict {
            Verdict::Wait => {}
            Verdict::Park => self.replication.park_recovery(context!(self), chunk, &meta),
            Verdict::AwaitVotes => {
                let remedy = "start its absent server, or accept the remaining version with `dfs server remove --force`";
                self.report_unlogged(chunk, &meta, remedy);
                self.replication.park_recovery(context!(self), chunk, &meta);
            }
            Verdict::Restart => self.replication.recovery.restart(chunk),
            Verdict::Reconcile { base, settle } => self.reconcile(chunk, base, settle),
            Verdict::Dismiss(server) => self.dismiss(chunk, &meta, server),
            Verdict::Contents(step) => self.begin_content_step(ConflictId { chunk, version }, &meta, step),
            Verdict::Activate(plan) => self.propose_activation(chunk, &meta, version, plan),
        }
    }

    /// Logs the plan of a recovery that has fenced `version`. Without repaired blocks, it joins the next batch.
    fn propose_activation(&mut self, chunk: ChunkId, meta: &ChunkMeta, version: ChunkVersion, plan: Plan) {
        let members: Vec<ServerNum> = plan.members.iter().map(|process| process.server).collect();
        assert_eq!(plan.version, version, "I7: {chunk} is activated at a version that was not fenced");
        // Once logged, a wrong plan would stop every master. Applying skips an outdated one.
        if meta.state == ChunkState::Recovering(version) {
            let were_members = members.iter().all(|server| meta.layout.replicas().contains(*server));
            assert!(were_members && !members.is_empty(), "I14: {chunk} gets {members:?} out of {meta:?}");
        }
        self.replication.await_returns(&self.state, chunk, &members);
        let config = ConfigNum(meta.config.0 + 1);
        let activation = Activation { chunk, version, config, members, lossy: plan.lossy };
        if plan.repaired.is_empty() {
            self.replication.recovery.decided.insert(chunk, activation);
        } else {
            let repair = ComparisonCommand::Repair(activation, plan.repaired.clone());
            if !self.propose_own(Command::Comparison(repair)) {
                return;
            }
        }
        self.replication.recovery.jobs.insert(chunk, Phase::Activating(plan));
    }

    fn reconcile(&mut self, chunk: ChunkId, process: Process, settle: Settle) {
        let Some(Phase::Fencing(fencing)) = self.replication.recovery.jobs.get(&chunk) else {
            panic!("I7: {chunk} is reconciled without a fence")
        };
        let fencing = fencing.clone();
        let (version, mut index) = (fencing.version, fencing.index);
        let is_reported = self.state.durability.loss(chunk).is_some_and(|loss| loss.is_torn);
        if settle == Settle::AsTheyAre && !is_reported {
            // The blocks may be corrupt instead. The report comes first, because they get valid checksums.
            let Some(reported) = self.propose_durability(DurabilityCommand::ReportTorn(chunk)) else {
                return;
            };
            index = reported;
        }
        let request = Reconcile { term: self.term(), chunk, version, settle };
        let pending_call = PendingCall::Reconcile { process, chunk, version, settle };
        if self.call(process.server, &request, pending_call, COMMAND_DEADLINE_MS, index) {
            self.replication.recovery.jobs.insert(chunk, Phase::Reconciling { fencing, base: process });
        }
    }

    /// Handles the reply to a RECONCILE, or its failure.
    pub(crate) fn reconciled(
        &mut self,
        process: Process,
        (chunk, version): (ChunkId, ChunkVersion),
        settle: Settle,
        result: Result<Reconciled, Status>,
    ) {
        if self.replication.recovery.record_reconciled(process, (chunk, version), settle, result) {
            self.decide(chunk);
        }
    }

    /// Handles an applied `Activate` record. Notifies the new members and the excluded ones.
    pub(crate) fn activate_applied(&mut self, index: LogIndex, chunks: &[Activation]) {
        for activation in chunks {
            let chunk = activation.chunk;
            let Some(meta) = self.state.chunks.get(chunk) else { continue };
            if !meta.is_active() || meta.version != activation.version {
                continue;
            }
            let Some(plan) = self.replication.end_recovery(chunk) else { continue };
            self.coherence.resolve_abandoned_writes(chunk);
            if plan.lossy {
                self.replication.announce_crash_loss(&self.state, chunk);
            }
            self.notify_activated(index, chunk, &meta, &plan);
            if !plan.has_file {
                // Only a finalization logs that the chunk is empty. The members must have their event first.
                let due = self.now.mono.plus_ms(self.config.heartbeat_ms.min(self.config.close_after_ms));
                self.replication.finalizer.schedule(chunk, due);
            }
            if plan.is_compared {
                self.replication.note_compared(context!(self), chunk, &meta);
            } else if plan.is_contested {
                self.replication.comparisons.repair(chunk);
            }
            self.replica_event(chunk, ReplicaEvent::Recovered { meta: &meta, excluded: &plan.left });
            self.replication.backfills.want_if_below_goal(&self.state, chunk, &meta);
        }
    }

    fn notify_activated(&mut self, index: LogIndex, chunk: ChunkId, meta: &ChunkMeta, plan: &Plan) {
        let incarnation = |server| Some(plan.members.iter().find(|it| it.server == server)?.incarnation);
        self.replication.confirmed.set_all(chunk, meta.layout.replicas(), incarnation);
        let mut config = self.replicas().active_config(chunk, meta, plan.ops.clone(), plan.seq);
        // Name the processes that replied, even if one has exited since.
        config.members = plan.members.iter().map(|it| Member { server: it.server, boot: it.boot }).collect();
        for process in &plan.members {
            if self.cluster.servers().get(process.server).and_then(|live| live.boot) == Some(process.boot) {
                self.cluster.queue_event(process.server, index, ServerEvent::Active(config.clone()));
            }
        }
        for server in &plan.left {
            if self.cluster.servers().get(*server).is_none_or(|live| live.conn.is_none()) {
                // A disconnected server is notified after its next inventory. One that was only paused may never send
                // another.
                continue;
            }
            self.retire_replica(index, chunk, meta, *server);
            self.replication.gc.set_stale_size(*server, chunk, self.state.replica_bytes(meta));
        }
    }
}
