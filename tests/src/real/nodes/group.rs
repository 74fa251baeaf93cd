//! The masters of [`Nodes`] as a group: joining, finding the leader, and waiting for the members.

use std::hash::{BuildHasher, RandomState};
use std::net::TcpListener;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, anyhow};
use dfs_proto::group::{GroupReport, MasterRole};

use super::{Nodes, Who};
use crate::real::clock;

const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// Below the ephemeral range, so that no outgoing connection takes the port of a master that is down.
const PORTS: Range<u64> = 10_000..32_768;
const PORTS_TRIED: u64 = 200;

impl Nodes {
    #[must_use]
    pub fn masters(&self) -> Vec<Who> {
        self.all().into_iter().filter(|who| who.is_master()).collect()
    }

    #[must_use]
    pub fn is_group(&self) -> bool {
        self.masters().len() > 1
    }

    /// Waits for a serving leader, asking from the host of `from`.
    ///
    /// # Errors
    /// When there is none within a minute.
    pub fn leader(&self, from: Who) -> anyhow::Result<Who> {
        let group = self.wait_for_group(from, "a leader", |_| true)?;
        let leader = group.masters.iter().find(|master| master.role == MasterRole::Leader);
        let is_leader = |who: &Who| leader.is_some_and(|leader| leader.name == who.to_string());
        self.masters().into_iter().find(is_leader).with_context(|| format!("unknown leader in {group:?}"))
    }

    /// Waits until every master votes, is up and has caught up. Returns at once for a single master.
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn wait_for_masters(&self, from: Who) -> anyhow::Result<()> {
        let count = self.masters().len();
        let is_complete = |group: &GroupReport| {
            group.voters().filter(|master| master.up == Some(true) && !master.catching_up).count() == count
        };
        if self.is_group() {
            self.wait_for_group(from, "all masters vote and have caught up", is_complete)?;
        }
        Ok(())
    }

    /// Polls `dfs master list` until a serving leader's report satisfies `ready`.
    ///
    /// # Errors
    /// When that takes over a minute.
    pub fn wait_for_group(
        &self,
        from: Who,
        what: &str,
        ready: impl Fn(&GroupReport) -> bool,
    ) -> anyhow::Result<GroupReport> {
        let mut last = None;
        let found = clock::poll(WAIT_LIMIT, || {
            let listed = self.tool(from, &["master", "list"]);
            let group = last.insert(listed.and_then(|json| Ok(serde_json::from_value::<GroupReport>(json)?)));
            Ok(group.as_ref().ok().filter(|group| group.serving && ready(group)).cloned())
        })?;
        found.ok_or_else(|| anyhow!("not within {WAIT_LIMIT:?}: {what}: {last:?}"))
    }

    /// Replaces port 0, because a master's address must be known before it first runs.
    pub(super) fn choose_master_ports(&mut self) -> anyhow::Result<()> {
        // Keeping the listeners until the end makes the ports distinct.
        let mut bound = Vec::new();
        for node in self.nodes.iter_mut().filter(|node| node.who.is_master()) {
            let Some(host) = node.place.listen.strip_suffix(":0") else { continue };
            let random = RandomState::new();
            let mut ports =
                (0..PORTS_TRIED).map(|n| PORTS.start + random.hash_one(n) % (PORTS.end - PORTS.start));
            let listener = ports.find_map(|port| TcpListener::bind(format!("{host}:{port}")).ok());
            let listener = listener.with_context(|| format!("no free port on {host}"))?;
            node.place.listen = listener.local_addr()?.to_string();
            bound.push(listener);
        }
        Ok(())
    }

    /// Adds `who` to the group and creates its directory `data`.
    pub(super) fn join(&mut self, who: Who, data: &str) -> anyhow::Result<()> {
        let (first, own) =
            (self.node(Who::Master)?.place.listen.clone(), self.node(who)?.place.listen.clone());
        if self.is_secure {
            return self.redeem_token(who, "master", &["--data", data, "--advertise", &own]);
        }
        let args =
            ["join", "--data", data, "--master", &first, "--advertise", &own, "--name", &who.to_string()];
        self.run_on(who, "dfs-master", &args).map(drop)
    }
}
