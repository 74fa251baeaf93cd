//! An operator that grows the group to its planned size and keeps it there. In some runs the operator also removes
//! members, replaces machines whose disks are lost, and orders hand-overs.

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_master::core::state::command::VERSION;
use dfs_proto::conn::Role;
use dfs_proto::group::{GroupReport, HandOver, JoinMaster, ListMasters, MasterRole, RemoveMaster};
use dfs_sim_disk::{Rng, SimDisk};

use super::client::SimNet;
use super::fabric::Node;
use super::master::Master;
use super::operator::Operator;
use super::world::{DISK_BYTES, NewClient, World};
use super::{Shared, address_of};

const POLL_US: u64 = 150_000;

/// The operator's state, which outlives a killed tool.
#[derive(Debug)]
pub(super) struct Membership {
    rng: Rng,
    /// Joins without a reply yet, with their tokens.
    joining: BTreeMap<Node, u64>,
    /// Consecutive polls that found the group complete and healthy.
    healthy_polls: u32,
}

impl Membership {
    pub(super) fn new(shared: &Shared) -> Membership {
        let rng = Rng::new(shared.act(|world| world.fabric.rng.bits()));
        Membership { rng, joining: BTreeMap::new(), healthy_polls: 0 }
    }

    /// Returns once the group is complete and healthy. With `until_quiet`, it also waits for the end of the faults.
    pub(super) async fn tend(&mut self, shared: &Arc<Shared>, until_quiet: bool) {
        loop {
            let NewClient { node, mut killed, .. } = shared.act(|world| world.new_client(Role::Tool, None));
            let mut operator = Operator::new(SimNet::new(Arc::clone(shared), node));
            let work = async {
                loop {
                    let is_busy = until_quiet && !shared.act(|world| world.quiet);
                    self.poll(shared, &mut operator, is_busy).await;
                    if !is_busy && self.healthy_polls >= 2 {
                        break;
                    }
                    self.healthy_polls = self.healthy_polls.min(if is_busy { 1 } else { u32::MAX });
                    shared.sleep_us(POLL_US).await;
                }
            };
            tokio::select! {
                biased;
                _ = &mut killed => {}
                () = work => return shared.act(|world| world.stop(node, false)),
            }
        }
    }

    async fn poll(&mut self, shared: &Arc<Shared>, operator: &mut Operator, is_busy: bool) {
        let healthy_polls = std::mem::take(&mut self.healthy_polls);
        let report = match operator.request(&ListMasters {}).await {
            Ok(report) if report.serving => report,
            Ok(_) | Err(_) => return operator.hang_up(),
        };
        let shape = shared.act(|world| world.shape);
        let is_vacant = |node: &Node| shared.act(|world| world.masters.get(*node).is_none());
        if let Some(node) = (0..shape.masters).map(Node::Master).find(is_vacant) {
            return self.add_member(shared, operator, &report, node).await;
        }
        if is_healthy(&report, shape.masters) && shared.act(|world| members_agree(world)) {
            self.healthy_polls = healthy_polls + 1;
        }
        if !is_busy || !shape.reshapes {
            return;
        }
        let which = usize::try_from(self.rng.below(report.masters.len() as u64)).unwrap_or(0);
        let member = &report.masters[which];
        let done = match self.rng.below(24) {
            0 | 1 => operator.request(&HandOver { to: self.rng.coin().then_some(member.id) }).await,
            2 if report.voters().count() >= 3 => operator.request(&RemoveMaster { id: member.id }).await,
            3 if self.healthy_polls >= 2 => {
                let lost = super::node_of_address(&member.address);
                return shared.act(|world| lost.into_iter().for_each(|node| world.lose_master(node)));
            }
            _ => return,
        };
        self.healthy_polls = 0;
        shared.act(|world| {
            world.note([87, member.id.0, 0], || format!("order on master {}: {done:?}", member.id))
        });
    }

    /// Takes the next step towards a member on this machine.
    async fn add_member(
        &mut self,
        shared: &Arc<Shared>,
        operator: &mut Operator,
        report: &GroupReport,
        node: Node,
    ) {
        let address = address_of(node);
        let old = report.masters.iter().find(|master| master.address == address);
        if let Some(old) = old.filter(|_| !self.joining.contains_key(&node)) {
            let done = operator.request(&RemoveMaster { id: old.id }).await;
            return shared
                .act(|world| world.note([88, old.id.0, 0], || format!("remove {}: {done:?}", old.id)));
        }
        let token = *self.joining.entry(node).or_insert_with(|| self.rng.bits() | 1);
        let leader_address = address_of(Node::Master(0));
        let request =
            JoinMaster { token, name: format!("{node:?}"), address, leader_address, record_version: VERSION };
        let Ok(reply) = operator.request(&request).await else { return };
        self.joining.remove(&node);
        shared.act(|world| {
            world.note([89, token, 0], || format!("{node:?} joins: {reply:?}"));
            if let Some(joined) = reply.joined {
                let disk = SimDisk::new(world.fabric.rng.bits(), DISK_BYTES);
                let config = dfs_master::core::CoreConfig {
                    node: joined.id,
                    group: joined.group,
                    peers: joined.masters,
                    ..world.master_config.clone()
                };
                world.masters.add(Master::init(node, disk, config).expect("an empty disk takes a master"));
                world.start(node);
            }
        });
    }
}

fn is_healthy(report: &GroupReport, size: u16) -> bool {
    let is_fit = |master: &dfs_proto::group::MasterReport| {
        master.role != MasterRole::Learner && master.up == Some(true) && !master.catching_up
    };
    report.masters.len() == usize::from(size) && report.masters.iter().all(is_fit)
}

/// Returns whether all masters run and have applied the last membership change, and none is being removed.
fn members_agree(world: &World) -> bool {
    let size = usize::from(world.shape.masters);
    let is_complete = |core: &dfs_master::core::Core| {
        let (members, group) = (core.members().1, &core.state().group);
        members.voters.len() == size
            && members.voters_outgoing.is_empty()
            && !group.masters.values().any(|master| master.leaving)
    };
    world.masters.cores().filter(|(_, core)| is_complete(core)).count() == size
}
