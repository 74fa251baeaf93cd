//! The chunk server directory: addresses, observed latency, and failure reports to the master.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::actor::Actor;
use dfs_proto::chunk::{Member, SEEKED};
use dfs_proto::conn::Timeouts;
use dfs_proto::frame::{Frame, Outgoing};
use dfs_proto::ids::{BootId, ChunkId, OsBootId, ServerNum};
use dfs_proto::meta::{GetServers, ServerAddr, Servers, Suspect, SuspectReport, Suspicion};
use dfs_proto::request::Op;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;
use scopeguard::ScopeGuard;

use crate::config::Hedging;
use crate::error::Result;
use crate::net::{Net, NetError, Peer};
use crate::rng::Rng;
use crate::rpc::Rpc;
use crate::rpc::admission::window::ReadWindows;
use crate::rpc::hedge::budget::Hedges;
use crate::rpc::hedge::coded::Lagging;
use crate::rpc::route::Routes;

/// The minimum interval between two equal reports about a server.
const REPORT_AGAIN_US: u64 = 10_000_000;

/// The minimum interval between checks of the server list that failed requests trigger.
const RECHECK_US: u64 = 1_000_000;

/// The known chunk servers and their statistics.
#[derive(Debug, Default)]
pub(super) struct Directory {
    pub(super) epoch: u64,
    pub(super) digest: Option<u64>,
    list: BTreeMap<ServerNum, Arc<ServerAddr>>,
    pub(super) routes: Routes,
    pub(super) hedges: Hedges,
    pub(super) lagging: Lagging,
    pub(super) windows: ReadWindows,
    pub(super) os_boot: OsBootId,
    /// The last report to the master about each server, and its time.
    reported: BTreeMap<ServerNum, (BootId, Suspicion, Micros)>,

    /// When a failed request last triggered a check of the list.
    rechecked: Option<Micros>,
}

impl Directory {
    pub(super) fn new(os_boot: OsBootId, hedging: Hedging) -> Directory {
        Directory { hedges: Hedges::new(hedging), os_boot, ..Directory::default() }
    }

    pub(super) fn replace(&mut self, servers: Servers) {
        if servers.base.is_none() {
            self.list.clear();
        }
        // After overlapping fetches, the list can be a mix of two. The next keepalive then replaces it.
        let fits = servers.base.is_none() || [servers.base, servers.digest].contains(&self.digest);
        (self.epoch, self.digest) = if fits { (servers.epoch, servers.digest) } else { (0, None) };
        self.list.extend(servers.list.into_iter().map(|server| (server.num, Arc::new(server))));
    }

    fn get(&self, num: ServerNum) -> Option<Arc<ServerAddr>> {
        self.list.get(&num).cloned()
    }

    /// Returns whether a suspicion must be reported, and records it if so. A proof of death is reported once. Other
    /// suspicions are rate-limited, so that one client's broken path does not gain weight through retries.
    fn should_report(&mut self, member: Member, what: Suspicion, now: Micros) -> bool {
        let is_reported = self.reported.get(&member.server).is_some_and(|(boot, before, at)| {
            let recent = now.0.saturating_sub(at.0) < REPORT_AGAIN_US;
            *boot == member.boot && *before == what && (recent || what == Suspicion::RefusedUnix)
        });
        if !is_reported {
            self.reported.insert(member.server, (member.boot, what, now));
        }
        !is_reported
    }

    /// Returns whether a failure suggests that the server list is outdated: the server may have moved, and another may
    /// have its address. Rate-limited, because the server is usually just down.
    fn should_recheck(&mut self, error: &NetError, now: Micros) -> bool {
        let strange = match error {
            NetError::Status(status, _) => matches!(status, Status::NotServing | Status::BadCapability),
            NetError::Unreachable { .. } | NetError::Closed | NetError::Deadline => true,
            NetError::Malformed => false,
        };
        let again = self.rechecked.is_none_or(|at| now.0.saturating_sub(at.0) >= RECHECK_US);
        if strange && again {
            self.rechecked = Some(now);
        }
        strange && again
    }

    /// Returns whether the server runs on this host.
    pub(super) fn is_local(&self, num: ServerNum) -> bool {
        self.list.get(&num).is_some_and(|server| server.os_boot == self.os_boot)
    }
}

impl<N: Net> Rpc<N> {
    async fn refresh_servers(&self) {
        match self.call(&GetServers { known: self.servers_digest() }).await {
            Ok(servers) => self.replace_servers(servers),
            Err(error) => {
                self.warn_unless_closed(format_args!("cannot fetch the chunk server list: {error}"))
            }
        }
    }

    /// Chooses a member to read from that is not in `tried`.
    pub(crate) fn choose(&self, members: &[Member], tried: &[ServerNum]) -> Option<Member> {
        let now = self.env.now();
        let mut rng = Rng::new(self.env.rng.lock().next());
        let directory = self.servers.lock();
        directory.routes.choose(members, tried, |num| directory.is_local(num), now, &mut rng)
    }

    /// Returns a server's addresses. Asks the master if the server is unknown.
    pub(crate) async fn server_addr(&self, num: ServerNum) -> Option<Arc<ServerAddr>> {
        if let Some(addr) = self.servers.lock().get(num) {
            return Some(addr);
        }
        Box::pin(self.refresh_servers()).await;
        self.servers.lock().get(num)
    }

    /// Returns the network's round trip to a server, or zero if it is unknown.
    pub(crate) fn round_trip(&self, num: ServerNum) -> Duration {
        let addr = self.servers.lock().get(num);
        addr.map_or(Duration::ZERO, |addr| self.env.net.round_trip(&addr))
    }

    /// Sends one request to a chunk server, and records its latency.
    pub(crate) async fn call_server(
        &self,
        num: ServerNum,
        mut out: Outgoing,
        timeouts: Timeouts,
    ) -> Result<Frame, NetError> {
        let addr = self.server_addr(num).await.ok_or(NetError::Unreachable { dead: false })?;
        let (sent_bytes, is_read) = (out.payload.len(), matches!(out.op, Op::Read | Op::ReadHashes));
        if is_read {
            out.flags = out.flags.with(Actor::current().reader_flags());
        }
        self.servers.lock().routes.started(num);
        let if_dropped = scopeguard::guard(num, |num| self.servers.lock().routes.dropped(num));
        let sent = self.env.now();
        let reply = self.env.net.transfer(&Peer::Server(addr), out, timeouts).await;
        let now = self.env.now();
        let took = now.0.saturating_sub(sent.0);
        ScopeGuard::into_inner(if_dropped);
        if reply.as_ref().is_err_and(|error| self.servers.lock().should_recheck(error, now)) {
            // The probe's reply says whether the list has changed. A busy session would otherwise send no keepalive.
            self.session.suspect_link();
        }
        let routes = &mut self.servers.lock().routes;
        match &reply {
            Ok(frame) => {
                let bytes = u64::try_from(sent_bytes + frame.payload.len()).unwrap_or(u64::MAX);
                routes.note_reply(num, took, bytes, frame.header.load, now);
                if is_read && frame.header.flags.contains(SEEKED) {
                    routes.note_seek(num, now);
                }
            }
            Err(NetError::Status(Status::Overloaded, _)) => routes.overloaded(num, now),
            // The server replied, so it is neither slow nor down. One that is not serving counts as failed, so that it
            // is not chosen first.
            Err(NetError::Status(status, _)) if *status != Status::NotServing => routes.dropped(num),
            Err(_) => routes.failed(num, now),
        }
        reply
    }

    /// Runs [`Rpc::send_report`], unless the same suspicion was reported recently.
    pub(crate) fn report(self: &Arc<Self>, member: Member, chunk: ChunkId, what: Suspicion) {
        if self.servers.lock().should_report(member, what, self.env.now()) {
            self.send_report(member, chunk, what);
        }
    }

    /// Reports a suspicion to the master in the background.
    pub(crate) fn send_report(self: &Arc<Self>, member: Member, chunk: ChunkId, what: Suspicion) {
        let report = SuspectReport { server: member.server, boot: member.boot, chunk: Some(chunk), what };
        let rpc = Arc::clone(self);
        self.env.spawn(async move {
            if let Err(error) = rpc.call(&Suspect { reports: vec![report] }).await {
                log::debug!("cannot report the failure of server {}: {error}", report.server);
            }
        });
    }
}
