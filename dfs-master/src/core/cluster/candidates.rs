//! Tracks the servers that accept new replicas, and selects among them. Resets servers that have been down
//! for too long.

use std::collections::BTreeSet;

use dfs_proto::ids::ServerNum;
use dfs_proto::status::Status;
use dfs_proto::units::Micros;

use super::liveness::{Incarnation, Inventory, LiveServer, Liveness};
use super::memo::Memos;
use super::{Cluster, LargePath};
use crate::core::Core;
use crate::core::placement::{self, Candidate, FragmentRule, NoTarget, Topology, Wish};
use crate::core::state::State;
use crate::core::state::servers::Server;

/// A new leader waits at most this long for servers' inventories before it tells a writer that there is no space.
const INVENTORY_WAIT_MS: u64 = 30_000;
/// A background job ends its share of a tick once its choices have visited this many servers. Where few servers are fit,
/// each choice visits all.
const VISITS_PER_TICK: u64 = 50_000;

impl Cluster {
    /// Returns the server if it accepts new replicas.
    pub(crate) fn candidate(&self, server: ServerNum) -> Option<&Candidate> {
        placement::find(&self.candidates, server)
    }

    pub(super) fn candidate_index(&self, server: ServerNum) -> Option<usize> {
        self.candidates.binary_search_by_key(&server, |candidate| candidate.server).ok()
    }

    /// Iterates over the candidates, and counts the visits.
    pub(crate) fn visit_candidates(&self) -> impl Iterator<Item = &Candidate> + Clone {
        self.candidates.iter().inspect(|_| self.visits.update(|visits| visits + 1))
    }

    /// Returns the number of servers that all choices so far have visited.
    pub(crate) fn visits(&self) -> u64 {
        self.visits.get()
    }

    /// Returns the value of [`Self::visits`] at which a job that begins now must pause.
    pub(crate) fn visits_end(&self) -> u64 {
        self.visits() + VISITS_PER_TICK
    }

    /// Returns a generator for one choice.
    pub(crate) fn fork_rng(&mut self) -> placement::Rng {
        placement::Rng(self.rng.draw())
    }

    /// Returns the `holders`, and the servers to consider for `want` more replicas: all that pass `is_fit`, or a sample of
    /// them in a large cluster.
    pub(crate) fn shortlist(
        &self,
        is_fit: impl Fn(&Candidate) -> bool,
        holders: &[ServerNum],
        class: Option<&str>,
        want: usize,
        rng: &mut placement::Rng,
    ) -> Vec<&Candidate> {
        // Some callers exclude servers by listing them as holders.
        if self.is_large() && holders.len() <= placement::MEMBERS_MAX {
            let is_good = |it: &&Candidate| {
                it.has_space() && !it.stalled && !it.slow && !holders.contains(&it.server) && is_fit(it)
            };
            let fit = |server| {
                self.visits.update(|visits| visits + 1);
                self.candidate(server).filter(is_good)
            };
            let mut sample =
                self.topology.sample(class, holders.len() + want, self.sample_draws_max, fit, rng);
            if sample.len() >= want {
                self.note_path(LargePath::Sample);
                sample.extend(holders.iter().filter_map(|holder| self.candidate(*holder)));
                return sample;
            }
        }
        self.visit_candidates().filter(|it| holders.contains(&it.server) || is_fit(it)).collect()
    }

    /// Returns the servers to consider for fragments. A sample serves only if it has a rack for each fragment.
    pub(crate) fn shortlist_for_stripe(
        &self,
        is_fit: impl Fn(&Candidate) -> bool,
        rule: FragmentRule<'_>,
        rng: &mut placement::Rng,
    ) -> Vec<&Candidate> {
        let width = usize::from(rule.code.width());
        let sample = self.shortlist(is_fit, &[], rule.class, width, rng);
        let in_class = sample.iter().filter(|it| rule.class.is_none() || it.class.as_deref() == rule.class);
        let racks: BTreeSet<&String> = in_class.map(|it| it.rack.as_ref().unwrap_or(&it.host)).collect();
        if racks.len() >= width {
            return sample;
        }
        // The choice ranks all servers for each fragment.
        self.visits.update(|visits| visits + (width * self.candidates.len()) as u64);
        self.candidates.iter().collect()
    }

    /// Chooses servers for `want` more replicas, and at least `least`, besides `holders`.
    pub(crate) fn choose(
        &mut self,
        holders: &[ServerNum],
        want: usize,
        least: usize,
    ) -> Result<Vec<ServerNum>, Status> {
        self.choose_after(holders, &[], None.into(), want, least)
    }

    /// Like [`Self::choose_after`] without predecessors, among the servers that pass `is_fit`.
    pub(crate) fn choose_among(
        &self,
        is_fit: impl Fn(&Candidate) -> bool,
        holders: &[ServerNum],
        class: Option<&str>,
        (want, least): (usize, usize),
        mut rng: placement::Rng,
    ) -> Option<Vec<ServerNum>> {
        let fit = self.shortlist(is_fit, holders, class, want, &mut rng);
        placement::choose_after(fit.iter().copied(), holders, &[], class, want, least, &mut rng).ok()
    }

    /// Chooses servers for a chunk whose predecessors in the file are on `before`, nearest first.
    pub(crate) fn choose_after(
        &mut self,
        holders: &[ServerNum],
        before: &[ServerNum],
        wish: Wish<'_>,
        want: usize,
        least: usize,
    ) -> Result<Vec<ServerNum>, Status> {
        let mut rng = self.rng;
        let fit = self.shortlist(|_| true, holders, wish.class, want, &mut rng);
        let chosen =
            placement::choose_after(fit.iter().copied(), holders, before, wish, want, least, &mut rng);
        self.rng = rng;
        chosen.map_err(|why| match why {
            NoTarget::Servers => Status::NoServers,
            NoTarget::Space => Status::NoSpace,
            NoTarget::Disks => Status::DiskFailed,
        })
    }

    /// Returns whether a new leader still lacks the free space of a server that may be running.
    pub(crate) fn is_space_unknown(&self, state: &State, now: Micros) -> bool {
        let Cluster { servers, candidates, .. } = self;
        let is_expected = |server: &Server| {
            !server.draining
                && !state.is_in_maintenance(server.num)
                && servers.get(server.num).is_some_and(|live| live.liveness(now) != Liveness::Gone)
        };
        now.ms_since(servers.elected()) < INVENTORY_WAIT_MS
            && state.servers.iter().filter(|server| is_expected(server)).count() > candidates.len()
    }
}

impl Core {
    /// Turns `NoSpace` into `Recovering` while [`Cluster::is_space_unknown`].
    pub(crate) fn defer_no_space(&self, status: Status) -> Status {
        if status == Status::NoSpace && self.cluster.is_space_unknown(&self.state, self.now.mono) {
            Status::Recovering
        } else {
            status
        }
    }

    /// Recomputes the servers that accept new replicas.
    pub(crate) fn refresh_candidates(&mut self) {
        self.cluster.update_usual_latency(self.now.mono);
        let (registry, count) = (&self.state.servers, self.cluster.candidates.len());
        if self.cluster.labels_epoch.replace(registry.epoch()) != Some(registry.epoch()) {
            self.cluster.candidates.clear();
            self.cluster.topology = Topology::new(registry.iter().map(|it| (it.num, it.site(), it.class())));
        }
        let mut known = std::mem::take(&mut self.cluster.candidates).into_iter().peekable();
        let mut candidates = Vec::with_capacity(count);
        for server in registry.iter() {
            let old = known.next_if(|candidate| candidate.server == server.num);
            let live =
                self.cluster.servers.get(server.num).filter(|live| self.accepts_replicas(server, live));
            let Some(live) = live else { continue };
            let (rack, host, class) = match old {
                Some(Candidate { rack, host, class, .. }) => (rack, host, class),
                None => {
                    let rack = server.label("rack").map(str::to_owned);
                    (rack, server.host(), server.class().map(str::to_owned))
                }
            };
            let (total_bytes, free_bytes) = live.space();
            candidates.push(Candidate {
                server: server.num,
                rack,
                host,
                class,
                total_bytes,
                free_bytes,
                utilisation_permille: live.load.utilisation_permille,
                stalled: live.usable_disks().all(|disk| disk.stalled),
                slow: live.is_slow(),
                reflinks: live.usable_disks().any(|disk| disk.reflinks == Some(true) && disk.free_bytes > 0),
            });
        }
        if candidates.len() != count {
            self.cluster.memos = Memos::default();
        }
        self.cluster.candidates = candidates;
    }

    fn accepts_replicas(&self, server: &Server, live: &LiveServer) -> bool {
        // A single master's log may have been rolled back, and then no id may be issued. The newest replicas show that, and
        // a server lists those before its first heartbeat.
        (live.inventory == Inventory::Complete || live.reports_on_demand)
            && live.liveness(self.now.mono) == Liveness::Up
            && live.is_reachable()
            && !server.draining
            && !self.state.is_in_maintenance(server.num)
    }

    /// Resets the servers that have been down for longer than the repair delay, so that their event queues stop
    /// growing. They must register again.
    pub(crate) fn reset_lost_servers(&mut self) {
        let (now, delay_ms) = (self.now.mono, self.config.repair_delay_ms);
        for (_, live) in self.cluster.servers.iter_mut() {
            let gone = live.liveness(now) == Liveness::Gone && live.conn.is_none();
            if gone && live.boot.is_some() && now.ms_since(live.heard) >= delay_ms {
                live.boot = None;
                live.incarnation = Incarnation(live.incarnation.0.wrapping_add(1).max(1));
                live.events.clear();
            }
        }
    }
}
