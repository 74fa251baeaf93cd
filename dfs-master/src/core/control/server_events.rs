//! Events for chunk servers that join, fail, stop or return, and for failed disks.

use dfs_proto::admin::Severity;
use dfs_proto::ids::{BootId, ServerNum};
use dfs_proto::units::Micros;

use crate::core::Core;

/// A server that reconnects within this time is not reported as down.
const GRACE_MS: u64 = 2_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Reported {
    #[default]
    Nothing,
    Up(Option<BootId>),
    Down,
}

/// The last reported state of one server.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    reported: Reported,
    last_alive: Micros,
    failed_disks: Vec<String>,
}

impl Core {
    fn observed(&mut self, server: ServerNum) -> &mut Observed {
        let last_alive = self.engine.elected();
        self.control.observed.entry(server).or_insert_with(|| Observed { last_alive, ..Observed::default() })
    }

    pub(super) fn observe_join(&mut self, server: ServerNum) {
        let Some(info) = self.state.servers.get(server).map(|server| &server.info) else { return };
        let message = format!("server {} joined at {}", self.server_label(server), info.tcp);
        let (reported, last_alive) = (Reported::Up(Some(info.boot)), self.now.mono);
        *self.observed(server) = Observed { reported, last_alive, ..Observed::default() };
        self.event(Severity::Info, "server-joined", &message);
    }

    pub(crate) fn observe_stop(&mut self, server: ServerNum) {
        self.observed(server).reported = Reported::Down;
        let message = format!("server {} stopped cleanly", self.server_label(server));
        self.event(Severity::Info, "server-stopped", &message);
    }

    /// Reports a server's return and its newly failed disks.
    pub(super) fn observe_heartbeat(&mut self, server: ServerNum) {
        let Some(live) = self.cluster.servers().get(server) else { return };
        let (now, up) = (self.now.mono, Reported::Up(live.boot));
        let failed: Vec<_> =
            live.disks.iter().filter_map(|disk| Some((disk.path.clone(), disk.failed.clone()?))).collect();
        let failed_disks = failed.iter().map(|(path, _)| path.clone()).collect();
        let observed = Observed { reported: up, last_alive: now, failed_disks };
        let before = std::mem::replace(self.observed(server), observed);
        if before.reported != up {
            let change = match before.reported {
                Reported::Nothing => "connected".to_owned(),
                Reported::Up(_) => "restarted".to_owned(),
                Reported::Down => format!("is back after {} s", now.ms_since(before.last_alive) / 1000),
            };
            let message = format!("server {} {change}", self.server_label(server));
            self.event(Severity::Info, "server-up", &message);
        }
        for (path, why) in failed.iter().filter(|(path, _)| !before.failed_disks.contains(path)) {
            let message = format!("disk {path} of server {} failed: {why}", self.server_label(server));
            self.event(Severity::Error, "disk-failed", &message);
        }
    }

    /// Reports servers that have gone down.
    pub(crate) fn observe_outages(&mut self) {
        let now = self.now.mono;
        for server in self.state.servers.iter().map(|server| server.num).collect::<Vec<_>>() {
            if self.cluster.servers().is_up(server, now) || self.is_waiting(server) {
                self.observed(server).last_alive = now;
                continue;
            }
            let Observed { reported, last_alive, .. } = *self.observed(server);
            let Some(live) = self.cluster.servers().get(server) else { continue };
            let why = match reported {
                Reported::Down => continue,
                _ if now.ms_since(last_alive) < GRACE_MS || self.state.servers.is_removed(server) => continue,
                Reported::Nothing
                    if !live.lease.is_over(now) || live.conn.is_some() || self.replicas().is_gone(server) =>
                {
                    continue;
                }
                Reported::Nothing => "it has not registered since the master started".to_owned(),
                Reported::Up(_) if live.conn.is_none() => "connection lost".to_owned(),
                Reported::Up(_) => format!("no heartbeat for {} s", now.ms_since(live.heard) / 1000),
            };
            self.observed(server).reported = Reported::Down;
            let (label, replicas) = (self.server_label(server), self.state.chunks.replicas_on(server));
            let severity =
                if self.state.is_in_maintenance(server) { Severity::Info } else { Severity::Warning };
            let message = format!("server {label} is down: {why}; replicas affected: {replicas}");
            self.event(severity, "server-down", &message);
        }
    }
}
