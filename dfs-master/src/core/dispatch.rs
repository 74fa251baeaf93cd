//! The dispatcher: routes each input to the folder that handles it, and fixes the order of the periodic work.
//!
//! It may use every folder, and holds no feature logic. A folder reaches one above it only through here: with
//! a continuation ([`continuations`]), a [`ReplicaEvent`], or a deferred request that it submits again.

mod tools;
mod tool_recalls;
mod start;
mod role;
mod migrate;
pub(crate) mod continuations;
mod router;
mod schedule;
pub(crate) mod apply;

use dfs_proto::actor::Sender;
use dfs_proto::ids::{ChunkId, LogIndex, Term};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::engine::request::{Caller, Deferred};
use crate::core::engine::waiting::{Reason, Wait, Waiter};
use crate::core::io::{ConnId, Effect, Input, Now};
use crate::core::replication::ReplicaEvent;

/// Ticks arrive many times a second. A gap this long means that the whole master was stalled.
const STALL_MS: u64 = 1_000;
const REVIEW_MS: u64 = 250;

/// The dispatcher's own state.
#[derive(Debug, Default)]
pub(super) struct Dispatcher {
    /// The term in which Raft made this node the leader, while it is.
    elected_in: Option<Term>,
    /// Whether this node leads and has applied all records of earlier leaders.
    leading: bool,
    /// The last record of the migration that this leader has proposed.
    migration_proposed: LogIndex,
    last_tick: Micros,
}

impl Core {
    /// Processes one input and appends the resulting effects to `out`.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Effect>) {
        // Several threads stamp inputs, so their times can be out of order. The core's time must never go back.
        self.now = Now { mono: now.mono.max(self.now.mono), wall: now.wall };
        self.campaign_if_sole_voter();
        match input {
            Input::Connected { conn, peer } => self.engine.add_link(conn, peer),
            Input::Disconnected { conn } => self.disconnected(conn),
            Input::Request { conn, req, op, rid, done, sender, via, body } => {
                let caller = Caller { via, ..Caller::new(conn, req, op, rid) };
                self.admit(Deferred { caller, rid, done, body }, sender);
            }
            Input::CallResult { call, result } => self.call_completed(call, result),
            Input::Persisted { number } => self.persisted(number),
            Input::Durable { index } => self.durable(index),
            Input::CheckpointDone { index, term } => self.checkpoint_done(index, term),
            Input::CheckpointFailed { index } => self.checkpoint_failed(index),
            Input::Peer { envelope } => self.peer_message(*envelope),
            Input::CheckpointFetched { result } => {
                if let Some((id, image)) = self.checkpoint_fetched(result) {
                    self.install(id, image);
                }
            }
            Input::Bootstrap(bootstrap) => self.guard.set_bootstrap(*bootstrap),
            Input::RevocationKey(key) => self.guard.set_revocation_key(key),
            Input::OwnIdentity(identity) => {
                self.guard.set_own(identity);
                self.group.note_credential(identity.principal);
            }
            Input::Memory(memory) => self.memory_measured(memory),
            Input::Disk(disk) => self.disk_measured(disk),
            Input::Audit(health) => self.engine.audit_measured(health),
            Input::NextTurn => self.begin_turn(),
            Input::Resign => self.resign(),
            Input::Tick => self.tick(),
        }
        self.pump();
        self.release_checkpoint();
        self.observe_leader();
        self.publish_group_view();
        self.engine.take_effects(out);
    }

    /// Serves a request, defers it until this leader can serve, or refuses it on a follower.
    fn admit(&mut self, request: Deferred, sender: Sender) {
        let caller = request.caller;
        self.note_reached_by(caller.conn);
        match caller.op {
            Op::FindLeader => return self.find_leader(caller),
            Op::ListMasters => return self.reply(caller, &self.group_report()),
            _ if !self.engine.raft().leads() => {
                return self.fail_with(caller, Status::NotLeader, self.leader_hint());
            }
            _ => self.engine.mark_served(caller.conn),
        }
        if self.is_serving() {
            self.schedule(request, sender);
        } else {
            self.park(request, Wait::Leader(sender));
        }
    }

    fn serve_deferred(&mut self) {
        if self.engine.waiting().has(Reason::Leader) && self.is_serving() {
            for Waiter { request, wait, .. } in self.engine.waiting().take(Reason::Leader, |_| true) {
                let Wait::Leader(sender) = wait else {
                    unreachable!("{wait:?} does not wait for the leader")
                };
                self.admit(request, sender);
            }
        }
    }

    /// Runs the periodic work of all folders.
    fn tick(&mut self) {
        self.group_tick();
        self.follow_role();
        let stall_ms =
            self.now.mono.ms_since(std::mem::replace(&mut self.dispatcher.last_tick, self.now.mono));
        if !self.is_serving() {
            self.replication.age_records(self.now.mono, self.state.applied, self.config.gc_delay_ms);
            return self.checkpoint_tick(false);
        }
        if stall_ms > STALL_MS {
            // The machine slept, or the process was stopped. The clients' messages from that time are still unread.
            log::warn!("the master stalled for {stall_ms} ms; extending session leases by that time");
            self.coherence.extend_leases(stall_ms);
        }
        self.expire_sessions();
        self.touch_files_of_dead_writers();
        self.cluster.queue_session_ends(self.now.mono);
        self.coherence.expire_grant_waits(self.now.mono);
        self.metadata_leases_tick();
        self.claims_tick();
        self.dir_recalls_tick();
        self.fs_decide(|fs, cx| fs.pending_sizes_tick(cx));
        self.size_queries_tick();
        self.append_turns_tick();
        self.closing_locks_tick();
        self.review_servers(stall_ms);
        self.pass_inventory_turns();
        self.maintenance_tick();
        self.log_mirrors_tick();
        self.scan_slice();
        self.recovery_tick();
        self.comparison_tick();
        self.crash_losses_tick();
        self.log_outdated_connections();
        self.load_tick();
        self.coding_tick();
        self.repair_tick();
        self.start_queued(usize::MAX);
        self.balance_tick();
        self.removal_tick();
        self.finalize_tick();
        self.truncate_tick();
        self.unshare_tick();
        self.fs_decide(|fs, cx| fs.allowances().tick(cx));
        self.fs_decide(|fs, cx| fs.staging().tick(cx));
        self.recounts_tick();
        self.stalls_tick();
        self.scrub_tick();
        self.protect_tick();
        self.gc_tick(&self.balancing.load().raising());
        self.reconcile_group();
        self.security_tick();
        self.sharing_tick();
        self.flush_events();
        self.checkpoint_tick(self.replication.gc().is_urgent(self.now.mono));
    }

    /// Does the part of a tick that visits every server. A large cluster has it only once in each period of [`REVIEW_MS`].
    fn review_servers(&mut self, since_tick_ms: u64) {
        if !self.cluster.is_large() || self.now.mono.as_ms() % REVIEW_MS <= since_tick_ms {
            self.refresh_candidates();
            self.reset_lost_servers();
            self.observe_outages();
            self.update_removals(None);
            self.update_searches();
        } else {
            self.cluster.note_path(super::cluster::LargePath::SkippedReview);
        }
    }

    fn disconnected(&mut self, conn: ConnId) {
        let Some(link) = self.engine.remove_link(conn) else { return };
        self.client_disconnected(conn, link.session);
        self.admin.end_checks(conn);
        if let Some(server) = link.server {
            self.server_disconnected(conn, server);
        }
    }

    /// Makes all servers register again in a new generation. They would otherwise attribute its records to the
    /// previous one, and miss a loss of those records.
    fn reregister_servers(&mut self) {
        self.end_recovery_sessions();
        self.close_conns(self.cluster.servers().iter().filter_map(|(_, live)| live.conn).collect());
    }

    /// Makes the clients resume, so that they learn the cache lease.
    fn reconnect_clients(&mut self) {
        let clients = self.engine.links().filter(|(_, link)| link.session.is_some());
        self.close_conns(clients.map(|(conn, _)| conn).collect());
    }

    fn close_conns(&mut self, conns: Vec<ConnId>) {
        for conn in conns {
            self.disconnected(conn);
            self.engine.emit(Effect::CloseConn { conn });
        }
    }

    /// Returns whether this node leads and has applied all records of earlier leaders.
    #[must_use]
    pub fn is_leading(&self) -> bool {
        self.dispatcher.leading
    }

    /// Returns whether this node may answer requests and grant leases now.
    pub(crate) fn is_serving(&self) -> bool {
        self.dispatcher.leading
            && self.has_leader_lease()
            && self.are_leases_logged()
            && !self.awaits_migration()
    }

    /// Routes a replica change to the balancing folder, before replication continues.
    pub(crate) fn replica_event(&mut self, chunk: ChunkId, event: ReplicaEvent<'_>) {
        match event {
            ReplicaEvent::Added { meta, server } => self.raised(chunk, meta, server),
            ReplicaEvent::BackfillFailed { server } => self.raise_copy_failed(chunk, server),
            ReplicaEvent::Removed { meta, server } => self.lowered(chunk, meta, server),
            ReplicaEvent::Recovered { meta, excluded } => self.shed_by_recovery(chunk, meta, excluded),
            ReplicaEvent::Converted { meta } => self.push_location(chunk, meta),
        }
    }

    /// Takes bytes from the replication budget for a conversion. Returns false if it has too few.
    pub(crate) fn spend_budget(&mut self, bytes: u64) -> bool {
        self.balancing.try_spend(bytes)
    }

    /// Adds an entry to the history that `dfs chunk explain` shows.
    pub(crate) fn note_history(&mut self, chunk: ChunkId, what: String) {
        self.balancing.note(chunk, self.now.wall, what);
    }
}
