//! Faults among the members of a group. They are planned in addition to those of a single master.

use super::{Direction, FIRST_US, Fault, IoCrash, cut, direction, go_down, lasting, master, pick};
use crate::sim::fabric::{Fabric, Node};
use crate::sim::masters::LEADER;
use crate::sim::world::{Shape, World};

#[derive(Clone, Copy, Debug)]
pub enum GroupFault {
    /// The leader and some followers, fewer than half, lose the rest of the group but keep clients and servers.
    Split(Direction, u64),
    /// The leader loses one follower.
    CutFollower(Direction, u64),
    /// SIGTERM, and a restart after this time.
    Stop(Node, u64),
    /// A client dies or is cut off together with the leader, so that the successor must do without it.
    LeaderAndClient(u64),
    /// Followers that support the leader reboot just when the others begin an election.
    RebootSupporters,
}

pub(super) fn draw(fabric: &mut Fabric, shape: Shape) -> Vec<(u64, Fault)> {
    let mut steps = Vec::new();
    if shape.masters == 1 {
        return steps;
    }
    let rate_us = 500_000 + fabric.rng.below(3_000_000);
    let mut at = FIRST_US + fabric.rng.below(rate_us);
    while at < shape.chaos_us {
        let for_us = lasting(fabric);
        let fault = match fabric.rng.below(12) {
            0 | 1 => Fault::Group(GroupFault::Split(direction(fabric), 1_000_000 + for_us)),
            2 => Fault::Group(GroupFault::CutFollower(direction(fabric), for_us)),
            3 | 4 => Fault::Group(GroupFault::Stop(master(fabric, shape), for_us)),
            5 | 6 => Fault::Group(GroupFault::LeaderAndClient(1_500_000 + for_us)),
            7 => Fault::Group(GroupFault::RebootSupporters),
            8 => Fault::HangDisk(master(fabric, shape), for_us),
            9 => Fault::Pause(LEADER, 700_000 + for_us),
            10 => Fault::Power(LEADER, for_us),
            _ => {
                let crash = IoCrash { after_ops: fabric.rng.below(40), power: true, down_us: for_us };
                Fault::IoCrash(master(fabric, shape), crash)
            }
        };
        steps.push((at, fault));
        at += 1 + fabric.rng.below(2 * rate_us);
    }
    steps
}

impl GroupFault {
    pub(super) fn class(self) -> &'static str {
        match self {
            GroupFault::Split(..) | GroupFault::CutFollower(..) => "cut off",
            GroupFault::Stop(..) | GroupFault::LeaderAndClient(_) => "killed",
            GroupFault::RebootSupporters => "power cut",
        }
    }

    pub(super) fn inject(self, world: &mut World) {
        let leader = world.masters.leader();
        let mut followers = world.masters.nodes();
        followers.retain(|node| *node != leader);
        if followers.is_empty() {
            return;
        }
        let turn = pick(&mut world.fabric, followers.len());
        followers.rotate_left(turn);
        match self {
            GroupFault::Split(direction, for_us) => {
                let (with, without) =
                    followers.split_at(pick(&mut world.fabric, (followers.len() / 2).max(1)));
                for near in with.iter().chain([&leader]) {
                    without.iter().for_each(|far| cut(world, *near, *far, direction, for_us));
                }
            }
            GroupFault::CutFollower(direction, for_us) => cut(world, leader, followers[0], direction, for_us),
            GroupFault::Stop(node, down_us) => {
                let node = world.aim(node);
                if let Some(master) = world.masters.get_mut(node) {
                    master.resign(&mut world.fabric);
                }
                let delay = world.fabric.between(1_000, 600_000);
                world.plan.add(&mut world.fabric, delay, Fault::Kill(node, down_us));
            }
            GroupFault::LeaderAndClient(for_us) => {
                let (which, is_paused) = (world.fabric.rng.bits(), world.fabric.rng.coin());
                match is_paused {
                    true => Fault::PauseClient(which, for_us).inject(world),
                    false => {
                        for node in world.masters.nodes() {
                            Fault::CutClient(which, node, Direction::Both, for_us).inject(world);
                        }
                    }
                }
                go_down(world, leader, false, for_us / 4);
            }
            GroupFault::RebootSupporters => {
                let (supporters, others) = followers.split_at(followers.len() / 2);
                let delay = world.fabric.between(600_000, 1_100_000);
                others.iter().for_each(|node| cut(world, leader, *node, Direction::Both, 2_500_000));
                for node in supporters.iter().copied() {
                    // Without new entries on their disks, they can vote for the others.
                    Fault::HangDisk(node, delay).inject(world);
                    world.plan.add(
                        &mut world.fabric,
                        delay,
                        Fault::Cut(node, leader, Direction::Both, 1_000_000),
                    );
                    world.plan.add(&mut world.fabric, delay, Fault::Power(node, 1_000));
                }
            }
        }
    }
}
