//! Keeps the configured number of log mirrors, and tells each server what to do with its own.
//!
//! The choice is logged, so that followers can refuse the log to other servers. A cluster with no more servers than
//! mirrors logs none.
//!
//! Invariant: a server is ordered to delete its mirror only while all chosen mirrors are complete and current.

use std::collections::BTreeMap;

use dfs_proto::admin::{LogCopy, Severity};
use dfs_proto::checksum::Crc;
use dfs_proto::control::{MirrorGap, MirrorOrder, mirror_list_digest};
use dfs_proto::ids::{LogIndex, ServerNum};
use dfs_proto::planted;
use dfs_proto::units::Micros;

use super::liveness::Liveness;
use crate::core::Core;
use crate::core::placement::{MirrorHost, choose_log_mirrors};
use crate::core::state::command::Command;
use crate::core::state::servers::Server;

const REVIEW_MS: u64 = 1_000;
/// The lag of a log mirror that works, also on a busy machine.
const LAG_MS: u64 = 10_000;
/// A mirror that reports an error is replaced after this long. By then it has tried another master as its source.
const ERROR_MAX_MS: u64 = 60_000;
/// A mirror that lags without an error, as on a hung disk, is replaced after this long, plus a millisecond per
/// [`INODES_PER_MS`] inodes for a first copy.
const LAG_MAX_MS: u64 = 300_000;
const INODES_PER_MS: u64 = 10;
/// A server whose mirror has failed is not chosen again for this long.
const AVOID_MS: u64 = 600_000;

#[derive(Debug, Default)]
pub(super) struct LogMirrors {
    next_review: Micros,
    is_proposed: bool,
    /// Since when each mirror of a running server has not been current.
    lagging: BTreeMap<ServerNum, Micros>,
    /// When each failed mirror was last seen to fail.
    failed: BTreeMap<ServerNum, Micros>,
    /// The order for servers that are not chosen, if they may delete their mirrors.
    deletion: Option<MirrorOrder>,
    /// The addresses of the chosen servers, with their digest.
    list: Option<(Vec<String>, Crc)>,
}

impl Core {
    /// Returns the order for a server, and the mirrors' addresses unless it knows them.
    pub(super) fn mirror_order(
        &self,
        server: ServerNum,
        known: Option<Crc>,
    ) -> (MirrorOrder, Option<Vec<String>>) {
        let mirrors = &self.cluster.log_mirrors;
        let order = if self.state.servers.is_log_mirror(server) { Some(MirrorOrder::Update) } else { None };
        if self.engine.hold().is_active() {
            // This log may be the wrong one, and so may its choice.
            return (order.unwrap_or(MirrorOrder::Keep), None);
        }
        let list = mirrors.list.as_ref().filter(|(_, digest)| known != Some(*digest));
        (order.or(mirrors.deletion).unwrap_or(MirrorOrder::Keep), list.map(|(list, _)| list.clone()))
    }

    pub(crate) fn log_mirrors_tick(&mut self) {
        let (now, mirrors) = (self.now.mono, &mut self.cluster.log_mirrors);
        if now < mirrors.next_review || mirrors.is_proposed {
            return;
        }
        (mirrors.next_review, mirrors.deletion) = (now.plus_ms(REVIEW_MS), None);
        // A new leader must first hear from the servers, and from any that would put it on hold.
        let is_informed = now.ms_since(self.engine.elected()) > self.config.server_lease_ms;
        if !is_informed || self.engine.hold().is_active() {
            return;
        }
        self.note_failed_mirrors();
        let servers = self.wanted_mirrors();
        if servers != self.state.servers.log_mirrors() {
            self.cluster.log_mirrors.is_proposed = self.propose_own(Command::SetLogMirrors { servers });
            return;
        }
        let addresses: Vec<String> = self.chosen_mirrors().map(|server| server.info.tcp.clone()).collect();
        let digest = mirror_list_digest(&addresses);
        // If no chosen mirror works, the earlier list leads to better ones.
        if addresses.is_empty() || self.chosen_mirrors().any(|server| self.has_complete_mirror(server)) {
            self.cluster.log_mirrors.list = Some((addresses, digest));
        }
        self.cluster.log_mirrors.deletion = self.deletion_order();
    }

    pub(crate) fn log_mirrors_applied(&mut self) {
        let mirrors = &mut self.cluster.log_mirrors;
        (mirrors.is_proposed, mirrors.next_review) = (false, self.now.mono);
        let names: Vec<&str> = self.chosen_mirrors().map(|server| server.info.name.as_str()).collect();
        let hosts = if names.is_empty() { "all servers".to_owned() } else { names.join(", ") };
        self.event(Severity::Info, "log-mirrors-changed", &format!("the log mirrors are now on {hosts}"));
    }

    fn chosen_mirrors(&self) -> impl Iterator<Item = &Server> {
        self.state.servers.log_mirrors().iter().filter_map(|num| self.state.servers.get(*num))
    }

    fn note_failed_mirrors(&mut self) {
        let now = self.now.mono;
        let lag_max_ms = LAG_MAX_MS + self.state.ns.counts().inodes / INODES_PER_MS;
        let reports: Vec<_> =
            self.chosen_mirrors().map(|server| (server.num, self.log_copy(server))).collect();
        let mirrors = &mut self.cluster.log_mirrors;
        let before = std::mem::take(&mut mirrors.lagging);
        mirrors.failed.retain(|_, at| now.ms_since(*at) < AVOID_MS);
        for (server, report) in reports.into_iter().filter(|(_, report)| report.up) {
            if report.is_current {
                mirrors.failed.remove(&server);
                continue;
            }
            let since = before.get(&server).copied().unwrap_or(now);
            mirrors.lagging.insert(server, since);
            if now.ms_since(since) >= if report.trouble.is_some() { ERROR_MAX_MS } else { lag_max_ms } {
                mirrors.failed.insert(server, now);
            }
        }
    }

    /// Returns the servers that should keep a mirror, in ascending order, or none if all should.
    fn wanted_mirrors(&self) -> Vec<ServerNum> {
        let count = self.config.log_mirrors;
        if self.listed_servers().nth(count).is_none() {
            return Vec::new();
        }
        let hosts: Vec<_> = self.state.servers.iter().filter_map(|server| self.mirror_host(server)).collect();
        let mut wanted = choose_log_mirrors(&hosts, count);
        // A failed mirror without a replacement stays chosen, so that reports show it.
        let registry = &self.state.servers;
        let failed =
            registry.iter().map(|it| it.num).filter(|it| registry.is_log_mirror(*it) && !wanted.contains(it));
        let failed: Vec<_> = failed.take(count - wanted.len()).collect();
        wanted.extend(failed);
        wanted.sort_unstable();
        wanted
    }

    /// Describes a server that may become or remain a mirror.
    fn mirror_host<'a>(&self, server: &'a Server) -> Option<MirrorHost<'a>> {
        let (now, num) = (self.now.mono, server.num);
        let live = self.cluster.servers.get(num)?;
        let is_chosen = self.state.servers.log_mirrors().contains(&num);
        let is_available = match live.liveness(now) {
            Liveness::Up => is_chosen || !self.state.is_in_maintenance(num),
            Liveness::Unresponsive => is_chosen,
            Liveness::Gone => {
                is_chosen && !self.cluster.servers.is_absent_for(num, self.config.repair_delay_ms, now)
            }
        };
        let works = !self.cluster.is_being_emptied(&self.state, num)
            && !self.cluster.log_mirrors.failed.contains_key(&num);
        (is_available && works).then(|| MirrorHost {
            server: num,
            site: server.site(),
            free_bytes: live.space().1,
            is_chosen,
            is_complete: self.state.servers.is_log_mirror(num) && self.has_complete_mirror(server),
        })
    }

    fn mirror_gap(&self, server: &Server) -> Option<MirrorGap> {
        self.cluster.servers.get(server.num).and_then(|live| live.copy.gap)
    }

    fn has_complete_mirror(&self, server: &Server) -> bool {
        let report = self.log_copy(server);
        report.up && report.is_current
    }

    fn deletion_order(&self) -> Option<MirrorOrder> {
        let is_safe = self.chosen_mirrors().count() == self.config.log_mirrors
            && (planted!(MirrorDeletedEarly)
                || self.chosen_mirrors().all(|server| self.has_complete_mirror(server)));
        let is_young = self.chosen_mirrors().any(|server| self.mirror_gap(server).is_some());
        is_safe.then_some(if is_young { MirrorOrder::Delete } else { MirrorOrder::DeleteAll })
    }

    pub(crate) fn log_copy(&self, server: &Server) -> LogCopy {
        let live = self.cluster.servers().get(server.num);
        let reported = live.map(|live| &live.copy);
        let up = self.is_up(server.num);
        // The report of a server that is down keeps ageing.
        let report_age_ms = live.filter(|_| !up).map_or(0, |live| self.now.mono.ms_since(live.heard));
        let ours = reported.filter(|copy| copy.generation == self.generation());
        let index = ours.map_or(LogIndex(0), |copy| copy.index);
        let behind = self.engine.log().durable.0.saturating_sub(index.0);
        let whole_ms = ours.and_then(|copy| copy.whole_ms).map(|ms| ms.saturating_add(report_age_ms));
        let trouble = reported.and_then(|copy| copy.trouble.clone());
        let is_current = trouble.is_none()
            && self.mirror_gap(server) != Some(MirrorGap::Files)
            && (behind == 0 || whole_ms.is_some_and(|ms| ms <= LAG_MS));
        LogCopy { server: server.info.name.clone(), up, index, behind, whole_ms, trouble, is_current }
    }
}
