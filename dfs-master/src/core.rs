//! All decisions of the master: a state machine without I/O. It reads no clock, no randomness, no socket
//! and no file; [`Core::step`] turns an input and the time into effects, and the same inputs always give
//! the same effects.
//!
//! Two halves. [`state`] is what the log makes: names, chunks, sessions, servers; it changes only by
//! applying a record. [`soft`] is what this leader knows besides: who is alive, who has what open, what
//! is under way; it is lost with the process. A request is checked against the state, proposed as a
//! [`command`], applied when it is committed, and answered from what applying it gave.
//!
//! Reading order: [`contract`] and [`config`] (the border), [`command`] and [`state`] (the log), `pump`
//! (from a proposal to its effects), `dispatch` (requests), then the concerns, each in its file:
//! [`grants`], [`lease`], [`placement`], [`policy`], `recovery`, `read_only`, `repair`, `leave`, `drain`, `maintenance`, `balance`, `load`, `close`, `holes`, `truncate`, `unshare`, `gc`, `scan`, [`check`]
//! and `fsck`, `damage`, `unknown`, `events`, `paths` and [`rebuild`].

pub mod io;
pub mod config;
pub mod state;
pub mod raft;
pub mod soft;
pub mod placement;
pub mod policy;
pub mod rebuild;

mod dispatch;
mod scan;
mod engine;
mod coherence;
mod cluster;
mod replication;
mod balancing;
mod fs;
mod control;
mod admin;

use self::engine::safe_mode::Hold;
use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::ids::{LogIndex, RequestId, ServerNum, SessionId, Term};
use dfs_proto::units::{MasterMs, Micros};

pub use self::balancing::load::{ChunkSeen, LoadSecond, Rest};
pub use self::engine::safe_mode::Copyable;
pub use self::io::{After, CallNum, ConnId, Effect, Input, Now, Peer, ReqId};
pub use config::{CoreConfig, MetadataSync, Recovered, RecoveredCheckpoint, StartError};

use self::engine::log::{LogProgress, Pending};
use self::engine::reply::Asked;
use raft::RaftNode;
use soft::Soft;
use state::State;

/// The master's core.
#[derive(Debug)]
pub struct Core {
    config: CoreConfig,
    raft: RaftNode,
    state: State,
    log: LogProgress,
    /// Proposed and not applied.
    pending: BTreeMap<LogIndex, Pending>,
    /// Clients' mutations among them.
    inflight: BTreeMap<(SessionId, RequestId), LogIndex>,
    links: BTreeMap<ConnId, Link>,
    /// Calls that are not answered.
    calls: BTreeMap<CallNum, Asked>,
    last_call: CallNum,
    /// Requests that came while this node, which leads without doubt, was still taking over.
    early: Vec<Deferred>,
    /// This node leads, and has applied everything that was committed before.
    leading: bool,
    soft: Soft,
    /// Why nothing may change: a server knows a newer history.
    hold: Hold,
    /// When this process began: the zero of the master's clock.
    started: Micros,
    /// The last tick.
    ticked: Micros,
    now: Now,
    effects: Vec<Effect>,
}

/// A connection, and what its peer turned out to be.
#[derive(Clone, Debug)]
struct Link {
    peer: Peer,
    session: Option<SessionId>,
    server: Option<ServerNum>,
    /// Its client reads on hold, too.
    recover: bool,
    /// Its client answers callbacks.
    promises: bool,
    /// Its last goal request was part of a recursive change.
    in_goal_walk: bool,
}

/// A request as it came, to be served later.
#[derive(Clone, Debug)]
struct Deferred {
    caller: engine::reply::Caller,
    rid: RequestId,
    done: RequestId,
    body: Bytes,
}

/// Early requests kept: more than all servers and mounts of a cluster that come back together.
const EARLY_MAX: usize = 4096;

/// Ticks come many times a second. Without one for so long, nothing was heard or done here either.
const STOOD_STILL_MS: u64 = 1_000;

impl Core {
    /// Takes one input and appends what has to be done to `out`.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Effect>) {
        // Inputs are stamped by several threads; time still never goes back in here.
        self.now = Now { mono: now.mono.max(self.now.mono), wall: now.wall };
        if !self.raft.leads() && self.raft.conf().is_sole_voter(self.config.node) {
            // Nobody else could; the others' votes need not be waited for.
            self.raft.campaign();
        }
        match input {
            Input::Connected { conn, peer } => {
                self.links.insert(
                    conn,
                    Link {
                        peer,
                        session: None,
                        server: None,
                        recover: false,
                        promises: false,
                        in_goal_walk: false,
                    },
                );
            }
            Input::Disconnected { conn } => self.disconnected(conn),
            Input::Request { conn, req, op, rid, done, body } => {
                let caller = engine::reply::Caller::new(conn, req, op, rid);
                if !self.leading && self.raft.leads() && self.early.len() < EARLY_MAX {
                    self.early.push(Deferred { caller, rid, done, body });
                } else {
                    self.request(caller, rid, done, &body);
                }
            }
            Input::Answer { call, result } => self.answered(call, result),
            Input::Persisted { number } => self.persisted(number),
            Input::Durable { index } => self.durable(index),
            Input::CheckpointDone { index, term } => self.checkpoint_done(index, term),
            Input::CheckpointFailed { index } => self.checkpoint_failed(index),
            Input::Tick => self.tick(),
        }
        self.pump();
        out.append(&mut self.effects);
    }

    /// The logged state, for tests and tools.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether this node leads and serves.
    #[must_use]
    pub fn is_leading(&self) -> bool {
        self.leading
    }

    /// Why the core is on hold, if it is.
    #[must_use]
    pub fn hold(&self) -> Option<&str> {
        self.hold.why()
    }

    /// Whether this leader takes it that the server's last process serves nothing any more, for oracles.
    #[must_use]
    pub fn is_lease_over(&self, server: ServerNum) -> bool {
        self.leading && self.soft.servers.get(server).is_some_and(|live| live.lease.is_over(self.now.mono))
    }

    fn term(&self) -> Term {
        self.raft.term()
    }

    /// The master's clock.
    fn clock(&self) -> MasterMs {
        MasterMs(self.now.mono.ms_since(self.started))
    }

    fn tick(&mut self) {
        self.raft.tick();
        let still_ms = self.now.mono.ms_since(std::mem::replace(&mut self.ticked, self.now.mono));
        if !self.leading {
            return;
        }
        if still_ms > STOOD_STILL_MS {
            // The machine slept, or the process was stopped: what clients sent meanwhile is still to be read.
            log::warn!("the master stalled for {still_ms} ms; extending session leases by that time");
            self.soft.sessions.stood_still(still_ms);
        }
        self.expire_sessions();
        self.soft.grants.expire_waiters(self.now.mono);
        self.promises_tick();
        self.writers_tick();
        self.closing_locks_tick();
        self.refresh_candidates();
        self.settle_lost_servers();
        self.observe_outages();
        self.update_removals();
        self.maintenance_tick();
        self.scan_slice();
        self.recovery_tick();
        self.load_tick();
        self.repair_tick();
        self.balance_tick();
        self.leave_tick();
        self.close_tick();
        self.truncate_tick();
        self.scrub_tick();
        self.gc_tick();
        self.flush_events();
        self.checkpoint_tick();
    }

    fn disconnected(&mut self, conn: ConnId) {
        let Some(link) = self.links.remove(&conn) else { return };
        for (dir, session) in self.soft.watched.end_conn(conn) {
            self.still_believes(session, dir);
        }
        self.soft.checks.end_conn(conn);
        if let Some(session) = link.session
            && let Some(live) = self.soft.sessions.get_mut(session)
            && live.conn == Some(conn)
        {
            live.conn = None;
        }
        if let Some(server) = link.server
            && let Some(live) = self.soft.servers.get_mut(server)
            && live.conn == Some(conn)
        {
            live.conn = None;
            self.soft.scan.wake();
            self.refresh_candidates();
        }
    }
}
