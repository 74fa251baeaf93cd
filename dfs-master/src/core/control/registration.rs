//! Registers chunk servers.
//!
//! A server that has seen a newer history puts the master on hold (I20), because stopping is safer than
//! acting on old metadata.

use dfs_proto::control::{Register, Registered};
use dfs_proto::ids::{ChunkId, DiskId, LogIndex, ServerId};
use dfs_proto::status::Status;
use dfs_proto::units::MasterMs;

use crate::core::Core;
use crate::core::cluster::heartbeat::ServerProcess;
use crate::core::cluster::liveness;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::command::{Command, CommandResult};
use crate::core::state::durability::DurabilityCommand;
use crate::core::state::servers::{Server, ServerInfo};

/// A registration whose record is proposed.
#[derive(Clone, Debug)]
pub(crate) struct Registration {
    pub(crate) caller: Caller,
    server: ServerId,
    process: ServerProcess,
}

impl Core {
    /// Serves a registration, and records the attempt if the master is on hold.
    pub(crate) fn register_request(&mut self, caller: Caller, request: Register) -> Result<(), Status> {
        let known = self.state.servers.by_id(request.server).map(|server| server.num);
        let result = self.register(caller, request);
        if let Some(server) = known {
            self.engine.note_registration_attempt(server, self.now.mono);
        }
        result
    }

    fn register(&mut self, caller: Caller, request: Register) -> Result<(), Status> {
        if request.cluster.is_some_and(|cluster| cluster != self.config.cluster) {
            return Err(Status::WrongCluster);
        }
        if self.is_accepting_loss() {
            // The server's history must be compared with the new generation.
            return Err(Status::Overloaded);
        }
        if let Some(why) = self.is_behind(&request) {
            self.enter_hold(format!("server {} {why}", request.name));
            self.engine.note_server_ahead(&request, why);
            return Err(Status::Behind);
        }
        let is_of = |then: &Then| matches!(then, Then::Register(other) if other.server == request.server);
        if self.engine.continuations().any(is_of) {
            // The order of two processes can be determined only once the first registration is applied.
            return Err(Status::Overloaded);
        }
        let known = self.state.servers.by_id(request.server);
        let live = known.and_then(|server| self.cluster.servers().get(server.num));
        if live.is_some_and(|live| live.dead_boots.contains(&request.boot)) {
            return Err(Status::AlreadyRegistered);
        }
        if live.is_some_and(|live| live.boot == Some(request.boot) && live.last_conn > caller.conn) {
            // The process has since registered over a newer connection. Accepting this late message would restart the
            // event numbers, and the process would skip events whose numbers it has already seen.
            return Err(Status::Overloaded);
        }
        let boot_is_new = known.is_none_or(|server| server.info.boot != request.boot);
        if known.is_some_and(|server| boot_is_new && self.is_outlived(&request, server)) {
            return Err(Status::AlreadyRegistered);
        }
        // The start counter comes from the disks that are present, and the highest may be on a missing one.
        let lacks_a_disk = request.disks.iter().any(|disk| disk.disk == DiskId(0) && disk.failed.is_some());
        let is_restored =
            !lacks_a_disk && known.is_some_and(|server| boot_is_new && request.hb_ctr <= server.info.hb_ctr);
        let num = known.map(|server| server.num);
        // Only a process that held all its replicas, and completed its writes, leaves none that can be torn.
        let follows_clean_stop = request.stopped_cleanly
            && known.is_some_and(|server| server.reconciled && request.hb_ctr == server.info.hb_ctr + 1);
        let has_kept_files = self.state.servers.has_kept_files(request.server, request.os_boot);
        let logged = known.map(|server| server.info.clone());
        if let Some(num) = num.filter(|_| is_restored) {
            // The evidence is gone once the new start counter is logged.
            self.propose_durability(DurabilityCommand::ServerRestored(num));
            log::warn!(
                server = request.name.as_str();
                "the server's start counter decreased: its disks were restored from an older image"
            );
        }
        let Register { server: id, boot, os_boot, hb_ctr, name, version, tcp, unix, labels, disks, .. } =
            request;
        let info = ServerInfo { id, boot, os_boot, hb_ctr, name, tcp, unix, labels, version };
        let is_restored = is_restored || num.is_some_and(|num| self.state.durability.is_restored(num));
        let process = ServerProcess {
            boot,
            boot_is_new,
            is_restored,
            follows_clean_stop,
            has_kept_files: has_kept_files && !is_restored,
            disks,
        };
        let registration = Registration { caller, server: id, process };
        match num.filter(|_| logged.as_ref() == Some(&info)) {
            Some(num) => self.server_logged(registration, &CommandResult::Server(num), self.state.applied),
            None => {
                self.propose(None, Command::RegisterServer(info), Then::Register(Box::new(registration)))?;
            }
        }
        Ok(())
    }

    /// Returns whether a process with a higher start counter is running. The request is then a late message from a dead
    /// process, and not from disks that were restored while the newer process is down.
    fn is_outlived(&self, request: &Register, known: &Server) -> bool {
        let lease_ms = self.config.server_lease_ms;
        let here = |live: &liveness::LiveServer| {
            live.boot == Some(known.info.boot)
                && live.conn.is_some()
                && self.now.mono.ms_since(live.heard) < lease_ms
        };
        request.hb_ctr < known.info.hb_ctr && self.cluster.servers().get(known.num).is_some_and(here)
    }

    /// Returns the evidence, if any, that the server has seen a newer history than this log.
    fn is_behind(&self, request: &Register) -> Option<String> {
        let (generation, term, last) = (self.generation(), self.term(), self.engine.raft().last());
        if request.generation < generation {
            // The history of an older generation was discarded.
            None
        } else if request.generation > generation {
            Some(format!("is at generation {}, but this master is at {generation}", request.generation))
        } else if request.max_term > term {
            Some(format!("has seen term {}, but this master is at term {term}", request.max_term))
        } else if !self.engine.log().may_have_had(request.max_term) {
            // No server learns of a term before the term's first record is durable.
            Some(format!("has seen term {}, which is missing from the master's log", request.max_term))
        } else if request.max_meta_index > last {
            Some(format!("has seen record {}, but the master's log ends at {last}", request.max_meta_index))
        } else if let Some(term) =
            self.engine.log().known_term_at(request.max_meta_index).filter(|at| *at > request.max_term)
        {
            // Each start appends records, so a log that lost a few soon regains its length.
            Some(format!(
                "has seen record {} in term {}, but the master's log has it in term {term}",
                request.max_meta_index, request.max_term
            ))
        } else {
            let is_unknown =
                |chunk: &ChunkId| chunk.generation() >= generation && !self.state.knows_id(*chunk);
            let unknown = request.max_chunk.filter(is_unknown)?;
            Some(format!("has chunk {unknown}, which is missing from the master's log"))
        }
    }

    /// Completes a registration whose record is applied. Replies once the record is durable.
    pub(crate) fn server_logged(
        &mut self,
        registration: Registration,
        result: &CommandResult,
        index: LogIndex,
    ) {
        let Registration { caller, process, .. } = registration;
        let CommandResult::Server(num) = *result else { return self.fail(caller, Status::TooBig) };
        if self.cluster.add_server(num) {
            self.observe_join(num);
        }
        if !self.engine.bind_server(caller.conn, num) {
            return;
        }
        self.cancel_inventory_turn(num);
        self.control.unknown.clear_server(num);
        self.replication.clear_reports(num);
        if !self.server_registered(caller.conn, num, process) {
            self.end_backfills_to(num);
        }
        let registered = Registered {
            num,
            cluster: self.config.cluster,
            generation: self.generation(),
            term: self.term(),
            chunk_size: self.state.ns.chunk_size(),
            lease_ms: self.config.server_lease_ms,
            heartbeat_ms: self.config.heartbeat_ms,
            key: self.key_of(num),
            given_since: MasterMs(self.now.mono.ms_since(self.started) + self.config.session_lease_ms),
            continued: self.cluster.servers().get(num).is_some_and(|live| live.continued),
        };
        self.reply_at(caller, &registered, index, self.after_durable(index));
    }
}
