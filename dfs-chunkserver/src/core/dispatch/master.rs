//! Routes the master's registration replies, heartbeat replies and events (L5).
//!
//! Events are applied in order, exactly once, and before the lease that came with them is used.

use dfs_proto::control::{Apply, COMMAND_BATCH, HeartbeatReply, Registered, ServerEvent};
use dfs_proto::ids::SessionId;
use dfs_proto::planted;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use crate::core::Core;
use crate::core::io::{CallToken, Effect, Reply};
use crate::core::work::timers::Timer;

/// How long ended sessions and removed replicas are remembered. It exceeds the longest session lease (the master's
/// `--session-lease-ms`), after which all earlier capabilities have expired.
const CAPABILITIES_EXPIRED_US: u64 = 120_000_000;
/// Interval at which the durable index is persisted. It changes with every heartbeat.
const HIGH_WATER_MS: u64 = 10_000;

impl Core {
    /// Starts a registration. The master may be a new one, and replica sets may have excluded this server, so every
    /// replica must be confirmed again.
    pub(super) fn registered(&mut self, now: Micros, body: &Registered) {
        if !self.node.register(body) {
            return;
        }
        if !(body.continued && planted!(ContinueSkipsEvent)) {
            self.replicas.require_confirmation();
        }
        self.persist_high_water();
        self.evict_expired(now);
        self.start_scrubs(now);
    }

    pub(super) fn heartbeat_reply(&mut self, now: Micros, body: &HeartbeatReply) {
        if self.node.is_stopped() || self.node.obey(body.term).is_err() {
            return;
        }
        if !self.node.accept_heartbeat(body) {
            self.work.emit(Effect::Reregister);
            return;
        }

        for (number, event) in &body.events {
            self.take_event(now, *number, event);
        }
        // A full batch may leave events for the next reply. The lease must not be used before all are applied.
        if body.events.len() < COMMAND_BATCH {
            self.node.renew_lease(body);
        }
        self.faults.heartbeat_replied(body.t_send);
        if self.node.raise_durable_index(body.durable) {
            self.timers.add(now.plus_ms(HIGH_WATER_MS), Timer::HighWater);
        }
        self.add_budget(now, body.disks.budget_bytes);
        self.replicas.pack_idle();
        self.evict_expired(now);
    }

    /// Applies pushed events. Those after a gap are left to the next heartbeat reply, which carries them all.
    pub(super) fn apply_pushed(&mut self, now: Micros, call: CallToken, body: &Apply) -> Result<(), Status> {
        self.node.obey(body.term)?;
        if self.node.is_stopped() || !self.node.lease().is_registered_at(body.term) {
            return Err(Status::NotServing);
        }
        for (number, event) in &body.events {
            if *number > self.applied_events() + 1 {
                break;
            }
            self.take_event(now, *number, event);
        }
        let applied = self.applied_events();
        self.work.reply(call, Reply::Applied { applied });
        Ok(())
    }

    fn take_event(&mut self, now: Micros, number: u64, event: &ServerEvent) {
        if !self.node.accept_event(number) {
            return;
        }
        match event {
            ServerEvent::Active(config) => {
                if self.become_active(config) {
                    self.members_changed(now, config.chunk);
                }
            }
            ServerEvent::NotMember { chunk, version, config } => {
                self.become_removed(*chunk, *version, *config);
            }
            ServerEvent::SessionEnded { session } => self.end_session(now, *session),
            ServerEvent::SessionsEnded { sessions } => {
                sessions.iter().for_each(|session| self.end_session(now, *session))
            }
        }
    }

    /// Rejects further writes of the session. Those in flight complete in order, and readers wait for them.
    fn end_session(&mut self, now: Micros, session: SessionId) {
        self.node.end_session(now, session);
        self.replicas.end_session(session);
    }

    fn evict_expired(&mut self, now: Micros) {
        let is_recent = |at: Micros| now.0.saturating_sub(at.0) < CAPABILITIES_EXPIRED_US;
        self.node.expire_sessions(is_recent);
        self.replicas.expire_removed(is_recent);
    }
}
