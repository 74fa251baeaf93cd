//! Validates and logs an order to drain a server. The chunk scan, re-replication and graceful removal then
//! empty it. A server empties a single disk by itself, so that order is only validated and passed on.

use std::collections::BTreeSet;

use dfs_proto::admin::{DrainServer, OrderReport};
use dfs_proto::control::DiskReport;
use dfs_proto::ids::{DiskId, ServerNum};
use dfs_proto::status::Status;
use dfs_proto::units::RESERVE_PARTS;

use crate::core::Core;
use crate::core::engine::labels::others_accept;
use crate::core::engine::request::Caller;
use crate::core::placement::{Candidate, FULL_PARTS};
use crate::core::state::command::Command;
use crate::core::state::min_write_for;

pub(super) fn used_bytes(disk: &DiskReport) -> u64 {
    (disk.total_bytes - disk.total_bytes / RESERVE_PARTS).saturating_sub(disk.free_bytes)
}

impl Core {
    /// Starts or cancels the drain of a server.
    pub(crate) fn drain_server(&mut self, caller: Caller, order: DrainServer) -> Result<(), Status> {
        let DrainServer { server, drain, force, disk } = order;
        self.state.servers.get(server).ok_or(Status::NotFound)?;
        if let Some(disk) = disk {
            let refused = self.why_disk_stays(order, disk);
            if refused.is_none() {
                self.cluster.order_disk_drain(server, disk, drain);
            }
            return self.respond(caller, &OrderReport { refused, notes: Vec::new() });
        }
        let refused = drain.then(|| self.why_not_drained(server, force)).flatten();
        self.log_order(caller, Command::DrainServer { server, drain }, refused.map_or(Ok(Vec::new()), Err))
    }

    /// Returns why the order for a disk is refused, and a remedy.
    fn why_disk_stays(&self, order: DrainServer, id: DiskId) -> Option<String> {
        let (server, servers) = (order.server, self.cluster.servers());
        let Some(live) = servers.get(server).filter(|_| servers.is_up(server, self.now.mono)) else {
            return Some("the server is down; start it first".to_owned());
        };
        let Some(disk) = live.disks.iter().find(|disk| disk.disk == id && disk.state.is_some()) else {
            return Some("the server does not report the disk; see `dfs server list`".to_owned());
        };
        if !order.drain || disk.is_leaving() {
            return None;
        }
        let others =
            live.usable_disks().filter(|it| it.disk != id && live.drains.get(&it.disk) != Some(&true));
        if others.clone().next().is_none() {
            return Some(
                "the server has no other usable disk; add one first, or drain the whole server".to_owned(),
            );
        }
        // Other programs' data stays, but only the server could tell how much that is.
        let stake = self.cluster.census().impact(server).map_or(u64::MAX, |stake| stake.bytes);
        let leaving = live.disks.iter().filter(|other| other.disk == id || other.is_leaving());
        let bytes = leaving.map(used_bytes).sum::<u64>().min(stake);
        let room: u64 = others.map(|it| it.free_bytes.saturating_sub(2 * it.total_bytes / FULL_PARTS)).sum();
        let elsewhere = self.cluster.candidates().iter().filter(|other| other.server != server);
        let elsewhere: u64 = elsewhere.map(Candidate::usable_bytes).sum();
        let can_spill = self.other_targets(server) >= self.state.highest_goal() && bytes <= room + elsewhere;
        (bytes > room && !can_spill && !order.force && disk.failed.is_none()).then(|| {
            format!(
                "it stores {} MiB, but the server's other disks have only {} MiB free, and the other servers cannot take the \
                 rest; add a disk first, or use --force to move as many replicas as possible",
                bytes >> 20,
                room >> 20
            )
        })
    }

    /// Returns why the cluster cannot spare the server, and a remedy.
    fn why_not_drained(&self, server: ServerNum, force: bool) -> Option<String> {
        let (others, goal) = (self.other_targets(server), self.state.highest_goal());
        let least = min_write_for(goal);
        let (accept, besides) = (others_accept(others), self.describe_excluded_servers(server));
        if others < least {
            return Some(format!(
                "{accept} replicas{besides}, and new chunks need {least}; start or add servers"
            ));
        }
        if force {
            return None;
        }
        if others < goal {
            return Some(format!(
                "{accept} replicas{besides}, and the goal is {goal}; start or \
                 add servers, or use --force to move as many replicas as possible"
            ));
        }
        self.why_spread_is_worse(server, goal)
            .or_else(|| self.why_stripes_stay(server))
            .or_else(|| self.why_no_space(server))
    }

    /// Returns a refusal if the other hosts are too few for the widest stripes.
    fn why_stripes_stay(&self, server: ServerNum) -> Option<String> {
        let code = self.cluster.census().layouts().usage.keys().flatten().max_by_key(|code| code.width())?;
        let others = self.cluster.candidates().iter().filter(|other| other.server != server);
        let hosts = others.map(|other| &other.host).collect::<BTreeSet<_>>().len();
        (hosts < code.width().into() && self.state.chunks.replicas_on(server) > 0).then(|| {
            format!(
                "the other servers span only {hosts} hosts, and data coded as {code} needs {}; add a host, \
                 choose a narrower layout with `dfs goal set --cold`, or use --force",
                code.width()
            )
        })
    }

    /// Describes the other servers that are up but accept no replicas.
    fn describe_excluded_servers(&self, server: ServerNum) -> String {
        let idle = |other: &&crate::core::state::servers::Server| {
            let kept_out = self.cluster.is_being_emptied(&self.state, other.num)
                || self.state.is_in_maintenance(other.num);
            other.num != server && kept_out && self.cluster.servers().is_up(other.num, self.now.mono)
        };
        let names: Vec<&str> =
            self.state.servers.iter().filter(idle).map(|other| other.info.name.as_str()).collect();
        if names.is_empty() {
            String::new()
        } else {
            format!(" (draining, in maintenance or read-only: {})", names.join(", "))
        }
    }

    /// Returns a refusal if the drain would force replicas to share a rack or a host.
    fn why_spread_is_worse(&self, server: ServerNum, goal: usize) -> Option<String> {
        let all = self.cluster.candidates();
        let racks = |of: &Candidate| of.rack.clone();
        let hosts = |of: &Candidate| Some(of.host.clone());
        let worse = |what: &str, of: &dyn Fn(&Candidate) -> Option<String>| {
            let distinct = |without: Option<ServerNum>| {
                let left = all.iter().filter(|other| Some(other.server) != without);
                left.filter_map(of).collect::<BTreeSet<String>>().len()
            };
            let (now, then) = (distinct(None), distinct(Some(server)));
            (then < now.min(goal)).then(|| {
                format!(
                    "the other servers span only {then} {what}, too few to separate {goal} replicas; add a \
                     server elsewhere, or use --force"
                )
            })
        };
        worse("racks", &racks).or_else(|| worse("hosts", &hosts))
    }

    fn why_no_space(&self, server: ServerNum) -> Option<String> {
        let bytes = self.cluster.census().impact(server)?.bytes;
        let others = self.cluster.candidates().iter().filter(|other| other.server != server);
        let free: u64 = others.clone().map(Candidate::usable_bytes).sum();
        // Shared blocks and compression save as much on servers whose disks have them too.
        let disks = |server| self.cluster.servers().get(server).into_iter().flat_map(|live| &live.disks);
        let compresses = |server| disks(server).any(|disk| disk.compresses);
        let alike =
            others.filter(|other| other.reflinks && (compresses(other.server) || !compresses(server)));
        let fits_as_stored = self.cluster.has_reflinks(server)
            && disks(server).map(used_bytes).sum::<u64>() <= alike.map(Candidate::usable_bytes).sum();
        (bytes > free && !fits_as_stored).then(|| {
            format!(
                "it stores {} MiB, but the other servers have only {} MiB free; add a disk or a server, \
                 delete files, or use --force to move as many replicas as possible",
                bytes >> 20,
                free >> 20
            )
        })
    }
}
