//! Safe mode ("on hold"): the master refuses all changes and serves only reads.
//!
//! It begins in three cases:
//! - A chunk server has seen a newer history than this log (I20). The log was then lost or rolled back, and
//!   any change could do permanent harm: ids would be reused, and files deleted that a lost record had kept.
//! - The state does not match the hash that the log records (I25).
//! - The log was taken out of a group by a restore or by `force-new-cluster`, and keeps its CA.
//!
//! It lasts until the log is restored or an operator accepts the loss.

use std::collections::BTreeMap;

use dfs_proto::admin::{RecoverReport, ServerAhead, Severity};
use dfs_proto::control::Register;
use dfs_proto::ids::{Generation, LogIndex, ServerId, ServerNum};
use dfs_proto::request::columns;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::Engine;
use super::request::Caller;
use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::state::command::Command;
use crate::core::state::sessions::session_base;

/// The state of safe mode.
#[derive(Clone, Debug, Default)]
pub(crate) struct Hold {
    why: Option<String>,
    ahead: BTreeMap<ServerId, ServerAhead>,
    /// When each server of the registry last tried to register during a hold.
    attempts: BTreeMap<ServerNum, Micros>,
}

impl Hold {
    pub(crate) fn is_active(&self) -> bool {
        self.why.is_some()
    }

    pub(crate) fn why(&self) -> Option<&str> {
        self.why.as_deref()
    }

    /// Returns when the server last tried to register during a hold.
    pub(crate) fn last_attempt(&self, server: ServerNum) -> Option<Micros> {
        self.attempts.get(&server).copied()
    }
}

impl Engine {
    /// Records that a server was refused because it has seen a newer log.
    pub(crate) fn note_server_ahead(&mut self, server: &Register, why: String) {
        let ahead = ServerAhead {
            name: server.name.clone(),
            why,
            generation: server.generation,
            term: server.max_term,
            index: server.max_meta_index,
            max_chunk: server.max_chunk,
            replicas: server.disks.iter().map(|disk| disk.replicas).sum(),
        };
        self.hold.ahead.insert(server.server, ahead);
    }

    /// Records that a server tried to register, if the master is on hold.
    pub(crate) fn note_registration_attempt(&mut self, server: ServerNum, now: Micros) {
        if self.hold.is_active() {
            self.hold.attempts.insert(server, now);
        }
    }

    /// Records that a server no longer waits for the hold to end.
    pub(crate) fn end_registration_attempts(&mut self, server: ServerNum) {
        self.hold.attempts.remove(&server);
    }
}

impl Core {
    pub(crate) fn enter_hold(&mut self, why: String) {
        if !self.engine.hold.is_active() {
            self.event(Severity::Error, "hold", &format!("the master is on hold: {why}; run `dfs recover`"));
            self.engine.hold.why = Some(why);
        }
    }

    /// Refuses a session's request during a hold. The metadata may be old, so only recovery sessions may read it. Other
    /// clients wait, as if the master were down.
    pub(crate) fn check_hold(&self, caller: Caller) -> Result<(), Status> {
        let is_served = match caller.op.row().hold {
            columns::Hold::Serve => true,
            columns::Hold::Recovery => self.engine.link(caller.conn).is_some_and(|link| link.recover),
            columns::Hold::Refuse => false,
        };
        if is_served || !self.engine.hold.is_active() { Ok(()) } else { Err(Status::Hold) }
    }

    /// Returns whether a hold has ended, and the record of the new generation is not applied yet.
    pub(crate) fn is_accepting_loss(&self) -> bool {
        self.engine.continuations().any(|then| matches!(then, Then::Recovered(_)))
    }

    pub(crate) fn hold_on_hash_mismatch(&mut self) {
        if let Some(index) = self.state.running_hash.mismatch() {
            self.enter_hold(format!(
                "state hash mismatch at record {index}: this build replays the log differently, or memory is faulty"
            ));
        }
    }

    pub(crate) fn recover_report(&self) -> RecoverReport {
        RecoverReport {
            generation: self.generation(),
            hold: self.engine.hold.why.clone(),
            last_index: self.engine.raft.last(),
            ids_below: self.state.cluster.map_or(0, |cluster| cluster.ids_below),
            ahead: self.engine.hold.ahead.values().cloned().collect(),
        }
    }

    /// Ends the hold by starting a new generation after record `accepted`.
    pub(crate) fn accept_metadata_loss(&mut self, caller: Caller, accepted: LogIndex) -> Result<(), Status> {
        // The operator names the log's last record, so that a log which has changed since the report is not accepted.
        if !self.engine.hold.is_active() || accepted != self.engine.raft.last() {
            return Err(Status::Invalid);
        }
        let newest =
            self.engine.hold.ahead.values().map(|it| it.generation).fold(self.generation(), Ord::max);
        let generation = Generation(newest.0.checked_add(1).ok_or(Status::TooBig)?);
        let attempts = self.engine.hold.attempts.clone();
        let was = std::mem::replace(&mut self.engine.hold, Hold { attempts, ..Hold::default() });
        // Skip the session IDs first, so that no crash leaves a new generation that reuses the IDs of lost sessions.
        let skip = Command::SkipSessions { last: session_base(generation) };
        let index = self
            .propose(None, skip, Then::Nothing)
            .and_then(|_| self.propose(None, Command::NewGeneration { generation }, Then::Recovered(caller)))
            .inspect_err(|_| self.engine.hold = was)?;
        log::warn!(
            "metadata loss after record {accepted} was accepted; generation {generation} starts at record {index}"
        );
        Ok(())
    }
}
