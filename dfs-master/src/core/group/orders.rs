//! Operators' orders that add and remove members. [`super::reconcile`] carries them out.

use dfs_proto::admin::{OrderReport, Severity};
use dfs_proto::conn::{Endpoint, PeerAddr, port};
use dfs_proto::control::ClusterFacts;
use dfs_proto::group::{JoinMaster, JoinReport, Joined, RemoveMaster};
use dfs_proto::ids::{LogIndex, NodeId};
use dfs_proto::status::Status;
use dfs_proto::words::printable;

use crate::core::Core;
use crate::core::dispatch::continuations::Then;
use crate::core::engine::request::Caller;
use crate::core::state::command::Command;
use crate::core::state::group::{GroupCommand, MASTERS_MAX, Master};

/// The longest name or address of a member, in bytes.
pub(super) const TEXT_MAX: usize = 300;

/// Returns whether other machines could dial the address.
pub(super) fn is_dialable(address: &str) -> bool {
    let is_tcp =
        |endpoint: Endpoint| !endpoint.is_wildcard() && endpoint.port().is_some_and(|port| port != 0);
    address.len() <= TEXT_MAX && Endpoint::parse(address, port::MASTER).is_ok_and(is_tcp)
}

/// Returns whether the address always means the local machine.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    match Endpoint::parse(address, port::MASTER) {
        Ok(Endpoint::Literal(PeerAddr::Tcp(addr))) => addr.ip().is_loopback(),
        Ok(Endpoint::Name(host, _)) => host == "localhost",
        Ok(Endpoint::Literal(PeerAddr::Unix(_))) | Err(_) => false,
    }
}

impl Core {
    pub(super) fn order_done(&mut self, caller: Caller, note: String) -> Result<(), Status> {
        self.reply(caller, &OrderReport { refused: None, notes: vec![note] });
        Ok(())
    }

    pub(super) fn refuse_order(&mut self, caller: Caller, why: String) -> Result<(), Status> {
        self.reply(caller, &OrderReport { refused: Some(why), notes: Vec::new() });
        Ok(())
    }

    pub(crate) fn join_master(&mut self, caller: Caller, request: JoinMaster) -> Result<(), Status> {
        let own_address = self.master_address(self.config.node).unwrap_or(&request.leader_address).to_owned();
        if let Some(why) = self.why_not_to_join(&request, &own_address) {
            self.reply(caller, &JoinReport { refused: Some(why), joined: None });
            return Ok(());
        }
        if !self.state.group.is_formed() {
            let first =
                Master { name: self.config.name.clone(), address: own_address, token: 0, leaving: false };
            let (id, node) = ((self.config.seed ^ request.token) | 1, self.config.node);
            let record_version = self.config.record_version;
            let form = GroupCommand::Form { id, node, first, record_version, leases: self.config.leases() };
            self.propose(None, Command::Group(form), Then::Nothing)?;
        }
        let JoinMaster { token, name, address, .. } = request;
        let master = Master { name: printable(&name).into_owned(), address, token, leaving: false };
        self.propose(None, Command::Group(GroupCommand::Add(master)), Then::Joined { caller, token })?;
        Ok(())
    }

    /// Returns the newest record version that the log may contain. A single master uses every version that it knows.
    pub(super) fn logged_version(&self) -> u8 {
        let group = &self.state.group;
        if group.is_formed() { group.record_version } else { self.config.record_version }
    }

    fn why_not_to_join(&self, request: &JoinMaster, own_address: &str) -> Option<String> {
        let (group, address, logged_version) = (&self.state.group, &request.address, self.logged_version());
        if request.token == 0 || request.name.is_empty() || request.name.len() > TEXT_MAX {
            Some(format!("the name must have 1 to {TEXT_MAX} bytes"))
        } else if group.joined_with(request.token).is_some() {
            None
        } else if !is_dialable(address) {
            Some(format!("other masters cannot dial {address:?}; give a host and a port with --advertise"))
        } else if !is_dialable(own_address) {
            Some("the leader does not know its TCP address; give it in --master, or restart it with --advertise".to_owned())
        } else if address == own_address {
            Some(format!("{address} is the leader's address; give the new master's with --advertise"))
        } else if is_loopback(address) != is_loopback(own_address) {
            Some(format!(
                "{address} and the leader's {own_address} cannot reach each other, because only one is a loopback \
                 address; give routable addresses in --master and --advertise"
            ))
        } else if let Some(id) = group.at_address(address) {
            let label = self.master_label(id);
            Some(format!(
                "master {label} has the address {address}; remove it first with `dfs master remove {id}`"
            ))
        } else if group.masters.len() >= MASTERS_MAX {
            Some(format!("the group already has {MASTERS_MAX} members; remove one first"))
        } else if request.record_version < logged_version {
            Some(format!("the cluster uses log records of version {logged_version}; upgrade the new master"))
        } else {
            None
        }
    }

    /// Replies to a join whose record was applied.
    pub(crate) fn master_joined(&mut self, caller: Caller, token: u64, index: LogIndex) {
        let (group, config) = (&self.state.group, &self.config);
        let about = ClusterFacts {
            made_in: config.generation,
            chunk_size: config.chunk_size,
            goal: config.goal,
            created: config.created,
        };
        let joined = |id| Joined { id, group: group.id, about, masters: group.addresses() };
        let joined = group.joined_with(token).map(joined);
        let refused =
            joined.is_none().then(|| "another master has just joined with this address or place".to_owned());
        self.reply_at(caller, &JoinReport { refused, joined }, index, self.after_durable(index));
    }

    pub(crate) fn remove_master(&mut self, caller: Caller, request: RemoveMaster) -> Result<(), Status> {
        let node = request.id;
        if let Some(why) = self.why_not_to_remove(node) {
            return self.refuse_order(caller, why);
        }
        self.group.term.proposed =
            self.propose(None, Command::Group(GroupCommand::Leave { node }), Then::Nothing)?;
        self.group.term.removals.push((node, caller));
        Ok(())
    }

    fn why_not_to_remove(&self, node: NodeId) -> Option<String> {
        let (masters, conf, label) =
            (&self.state.group.masters, self.engine.raft().members(), self.master_label(node));
        if node == self.config.node {
            return Some(match self.state.group.is_replicated() {
                true => format!("master {label} is the leader; run `dfs master hand-over` first"),
                false => "the only master cannot be removed".to_owned(),
            });
        }
        if !masters.contains_key(&node) {
            return Some(format!("master {node} is not a member; see `dfs master list`"));
        }
        let leaving = masters.iter().filter(|(_, master)| master.leaving).map(|(id, _)| *id);
        if leaving.chain(self.group.term.removals.iter().map(|(id, _)| *id)).any(|id| id != node) {
            return Some("another master is being removed; try again when that has finished".to_owned());
        }
        let remaining: Vec<NodeId> = conf.voters.iter().copied().filter(|id| *id != node).collect();
        let unfit: Vec<String> = remaining
            .iter()
            .filter(|id| !self.is_master_up(**id) || self.is_catching_up(**id))
            .map(|id| self.master_label(*id))
            .collect();
        let (needed, fit) = (remaining.len() / 2 + 1, remaining.len() - unfit.len());
        (fit < needed).then(|| {
            format!(
                "without master {label} the group would lose its quorum: it would need {needed} of {} voters, but only {fit} \
                 would be available (down or catching up: {}); restore or remove those first",
                remaining.len(),
                unfit.join(", ")
            )
        })
    }

    /// Handles the last record of a removal, before it is applied.
    pub(crate) fn master_removed(&mut self, node: NodeId) {
        let Some(address) = self.master_address(node).map(str::to_owned) else { return };
        let message = format!("master {} was removed", self.master_label(node));
        self.event(Severity::Info, "master-removed", &message);
        self.send_removal(self.state.group.id, node, address);
        let voters = self.engine.raft().members().voters.len();
        let advice = format!(
            "the group has {voters} voters, which tolerate no more failures than {}; join another master",
            voters.saturating_sub(1)
        );
        let has_learner = !self.engine.raft().members().learners.is_empty();
        let advice = (voters.is_multiple_of(2) && !has_learner).then_some(advice);
        let report = OrderReport { refused: None, notes: [message].into_iter().chain(advice).collect() };
        for (_, caller) in self.group.term.removals.extract_if(.., |(id, _)| *id == node).collect::<Vec<_>>()
        {
            self.reply(caller, &report);
        }
    }
}
