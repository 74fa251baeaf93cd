//! Reports the servers' scrub results, and forwards orders to scrub now. The servers scrub and repair blocks
//! on their own.
//!
//! An order is repeated if the server was offline or its reply was lost. A duplicate order restarts the pass,
//! which costs only reads.

use dfs_proto::admin::{ScrubReports, ScrubStarted, ServerScrub};
use dfs_proto::control::StartScrub;
use dfs_proto::ids::ServerNum;
use dfs_proto::meta::Done;
use dfs_proto::status::Status;

use crate::core::Core;
use crate::core::cluster::calls::CALL_DEADLINE_MS;
use crate::core::dispatch::continuations::PendingCall;
use crate::core::engine::request::Caller;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Order {
    Unsent,
    Sent,
}

impl Core {
    pub(crate) fn scrub_reports(&self) -> ScrubReports {
        let report = |server: &crate::core::state::servers::Server| ServerScrub {
            server: server.num,
            name: server.info.name.clone(),
            up: self.cluster.servers().is_up(server.num, self.now.mono),
            scrub: self.cluster.servers().get(server.num).map(|live| live.scrub.clone()).unwrap_or_default(),
        };
        let comparison = self.comparison_report(self.current_counts().map(|counts| counts.uncompared));
        ScrubReports { servers: self.listed_servers().map(report).collect(), comparison }
    }

    /// Orders one server or all to scrub. Replies with those that are reachable now; the others get the order when they
    /// reconnect.
    pub(crate) fn scrub_now(&mut self, caller: Caller, server: Option<ServerNum>) -> Result<(), Status> {
        let wanted: Vec<ServerNum> = match server {
            Some(server) if self.state.servers.get(server).is_none() => return Err(Status::NotFound),
            Some(server) => vec![server],
            None => self.listed_servers().map(|server| server.num).collect(),
        };
        self.force_comparison(server);
        self.admin.scrubs.extend(wanted.iter().map(|server| (*server, Order::Unsent)));
        let servers: Vec<ServerNum> = wanted.into_iter().filter(|server| self.order_scrub(*server)).collect();
        if servers.is_empty() {
            Err(Status::NoServers)
        } else {
            self.respond(caller, &ScrubStarted { servers })
        }
    }

    fn order_scrub(&mut self, server: ServerNum) -> bool {
        let request = StartScrub { term: self.term() };
        let pending_call = PendingCall::StartScrub { server };
        let sent = self.call(server, &request, pending_call, CALL_DEADLINE_MS, self.state.applied);
        if sent {
            self.admin.scrubs.insert(server, Order::Sent);
        }
        sent
    }

    pub(crate) fn scrub_ordered(&mut self, server: ServerNum, result: Result<Done, Status>) {
        match result {
            Ok(Done {}) => drop(self.admin.scrubs.remove(&server)),
            Err(status) => {
                log::info!("cannot start a scrub on {server}: {status}; retrying");
                self.admin.scrubs.insert(server, Order::Unsent);
            }
        }
    }

    pub(crate) fn scrub_tick(&mut self) {
        let unsent = self.admin.scrubs.iter().filter(|(_, order)| **order == Order::Unsent);
        for server in Vec::from_iter(unsent.map(|(server, _)| *server)) {
            if self.state.servers.get(server).is_none() {
                self.admin.scrubs.remove(&server);
            } else {
                self.order_scrub(server);
            }
        }
    }

    /// Returns the numbers of damaged and of unrecoverable blocks, summed over the listed servers.
    pub(super) fn damaged_blocks(&self) -> (u64, u64) {
        let is_listed = |server| !self.cluster.is_unlisted(&self.state, server, self.now.mono);
        let listed = self.cluster.servers().iter().filter(|(server, _)| is_listed(*server));
        let each = listed.map(|(_, live)| (live.scrub.damaged, live.scrub.hopeless));
        each.fold((0, 0), |(damaged, hopeless), (more, lost)| (damaged + more, hopeless + lost))
    }
}
