//! The faults of masters in a group. Each fault outlasts its bound, so a cluster that waits for the fault to end fails the row.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_proto::ids::Term;
use rustix::process::Signal;

use super::rig::{Rig, VERIFIER, port};
use super::rows::{EXCLUDED, READ_FAILOVER, holder, seconds};
use super::{Bounds, Needs, Row};
use crate::real::faulty::Fault;
use crate::real::nodes::Who;

const fn for_all_calls(limit: Duration) -> Bounds {
    Bounds { idle: limit, others: limit }
}

/// An election, and the return of clients and chunk servers.
const FAILOVER: Bounds = for_all_calls(seconds(3));
/// The same after the leader has first had to notice its own fault.
const LATE_FAILOVER: Bounds = for_all_calls(seconds(4));
const HAND_OVER: Bounds = for_all_calls(Duration::from_millis(500));
/// The leader keeps serving.
const UNDISTURBED: Bounds = for_all_calls(READ_FAILOVER);
/// The duration of a fault.
const LASTS: Duration = seconds(9);
/// How often a brief fault is repeated, and the pause after each.
const REPEATS: u32 = 4;
const REPEAT_PAUSE: Duration = seconds(2);

pub(super) const ROWS: &[Row] = &[
    Row {
        name: "leader-kill",
        fault: "kill -9 of the leader, restart after 9 s",
        needs: Needs::Group,
        inject: kill_leader,
    },
    Row {
        name: "leader-restart",
        fault: "kill -9 of the leader, immediate restart, 4 times",
        needs: Needs::Group,
        inject: |rig| restart_leader(rig, Signal::KILL, FAILOVER),
    },
    Row {
        name: "leader-terminate",
        fault: "SIGTERM to the leader, immediate restart, 4 times",
        needs: Needs::Group,
        inject: |rig| restart_leader(rig, Signal::TERM, HAND_OVER),
    },
    Row {
        name: "leader-hand-over",
        fault: "planned hand-over, 4 times",
        needs: Needs::Group,
        inject: hand_over,
    },
    Row {
        name: "leader-pause",
        fault: "SIGSTOP of the leader for 9 s",
        needs: Needs::Group,
        inject: pause_leader,
    },
    Row {
        name: "leader-isolated",
        fault: "the leader is cut off from all hosts, 9 s",
        needs: Needs::Group,
        inject: |rig| cut_leader(rig, &rig.nodes.all(), Lost::Both),
    },
    Row {
        name: "leader-cut",
        fault: "the leader is cut off from its followers only, 9 s",
        needs: Needs::Group,
        inject: |rig| cut_leader(rig, &rig.nodes.masters(), Lost::Both),
    },
    Row {
        name: "leader-mute",
        fault: "packets from the leader to its followers are lost, 9 s",
        needs: Needs::Group,
        inject: |rig| cut_leader(rig, &rig.nodes.masters(), Lost::Outbound),
    },
    Row {
        name: "leader-deaf",
        fault: "packets from the followers to the leader are lost, 9 s",
        needs: Needs::Group,
        inject: |rig| cut_leader(rig, &rig.nodes.masters(), Lost::Inbound),
    },
    Row {
        name: "leader-disk-hung",
        fault: "the leader's disk hangs, 9 s",
        needs: Needs::GroupWithFaultyDisk,
        inject: |rig| lose_leader_disk(rig, Fault::Hang, LATE_FAILOVER),
    },
    Row {
        name: "leader-disk-eio",
        fault: "writes to the leader's disk fail, 9 s",
        needs: Needs::GroupWithFaultyDisk,
        inject: |rig| lose_leader_disk(rig, Fault::Write, FAILOVER),
    },
    Row {
        name: "leader-disk-full",
        fault: "the leader's disk is full, 9 s",
        needs: Needs::GroupWithFaultyDisk,
        inject: fill_leader_disk,
    },
    Row {
        name: "leader-and-primary",
        fault: "kill -9 of the leader and a primary, restart after 14 s",
        needs: Needs::Group,
        inject: kill_leader_and_primary,
    },
    Row {
        name: "follower-kill",
        fault: "kill -9 of a follower, restart after 9 s",
        needs: Needs::Group,
        inject: |rig| fail_follower(rig, kill),
    },
    Row {
        name: "follower-pause",
        fault: "SIGSTOP of a follower for 9 s",
        needs: Needs::Group,
        inject: |rig| fail_follower(rig, |rig, who| rig.pause(who, LASTS)),
    },
    Row {
        name: "follower-cut",
        fault: "a follower is cut off from the leader only, 9 s",
        needs: Needs::Group,
        inject: |rig| fail_follower(rig, cut_from_leader),
    },
    Row {
        name: "follower-disk-hung",
        fault: "a follower's disk hangs, 9 s",
        needs: Needs::GroupWithFaultyDisk,
        inject: hang_follower_disk,
    },
    Row {
        name: "group-restart",
        fault: "kill -9 of all masters, immediate restart",
        needs: Needs::Group,
        inject: restart_group,
    },
];

/// The direction in which a host's packets are lost.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lost {
    Outbound,
    Inbound,
    Both,
}

fn leader(rig: &Rig) -> anyhow::Result<Who> {
    rig.nodes.leader(VERIFIER)
}

fn term(rig: &Rig) -> anyhow::Result<Term> {
    Ok(rig.nodes.wait_for_group(VERIFIER, "a leader", |_| true)?.term)
}

/// Applies `fault` to the leader, and fails unless it causes an election.
fn fail_leader(rig: &mut Rig, fault: impl FnOnce(&mut Rig, Who) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (who, before) = (leader(rig)?, term(rig)?);
    fault(rig, who)?;
    ensure!(term(rig)? != before, "{who} still leads in the same term");
    Ok(())
}

/// Applies `fault` to a follower, and fails if the fault or the follower's return causes an election.
fn fail_follower(
    rig: &mut Rig,
    fault: impl FnOnce(&mut Rig, Who) -> anyhow::Result<()>,
) -> anyhow::Result<Bounds> {
    let (leader, before) = (leader(rig)?, term(rig)?);
    let follower = rig.nodes.masters().into_iter().find(|who| *who != leader).context("no follower")?;
    fault(rig, follower)?;
    rig.nodes.wait_for_masters(VERIFIER)?;
    ensure!(term(rig)? == before, "the fault of {follower} caused an election");
    Ok(UNDISTURBED)
}

fn make_leader(rig: &Rig, who: Who) -> anyhow::Result<()> {
    if leader(rig)? != who {
        rig.tool(&["master", "hand-over", &who.to_string()])?;
    }
    ensure!(leader(rig)? == who, "{who} did not become the leader");
    Ok(())
}

fn kill(rig: &mut Rig, who: Who) -> anyhow::Result<()> {
    rig.nodes.kill(who)?;
    sleep(LASTS);
    rig.nodes.start(who)
}

fn cut(rig: &Rig, who: Who, others: &[Who], lost: Lost) -> anyhow::Result<()> {
    for other in others.iter().filter(|other| **other != who) {
        if lost != Lost::Inbound {
            rig.network.cut(port(who), port(*other))?;
        }
        if lost != Lost::Outbound {
            rig.network.cut(port(*other), port(who))?;
        }
    }
    sleep(LASTS);
    others.iter().chain([&who]).try_for_each(|host| rig.network.heal(port(*host)))
}

/// Breaks the first master's disk for a while, and restarts that master if it has exited.
fn break_disk(rig: &mut Rig, fault: Fault) -> anyhow::Result<()> {
    let disk = rig.master_disk.as_ref().context("no master has a faulty disk")?;
    disk.set(fault);
    sleep(LASTS);
    disk.set(Fault::None);
    ensure!(disk.failed() > 0, "the disk was not used while it was broken");
    rig.start_all().map(drop)
}

fn kill_leader(rig: &mut Rig) -> anyhow::Result<Bounds> {
    fail_leader(rig, kill).map(|()| FAILOVER)
}

fn restart_leader(rig: &mut Rig, signal: Signal, bounds: Bounds) -> anyhow::Result<Bounds> {
    for _ in 0..REPEATS {
        fail_leader(rig, |rig, who| {
            rig.nodes.signal(who, signal)?;
            rig.nodes.wait_gone(who)?;
            rig.nodes.start(who)
        })?;
        rig.nodes.wait_for_masters(VERIFIER)?;
        sleep(REPEAT_PAUSE);
    }
    Ok(bounds)
}

fn hand_over(rig: &mut Rig) -> anyhow::Result<Bounds> {
    for _ in 0..REPEATS {
        fail_leader(rig, |rig, _| rig.tool(&["master", "hand-over"]).map(drop))?;
        sleep(REPEAT_PAUSE);
    }
    Ok(HAND_OVER)
}

fn pause_leader(rig: &mut Rig) -> anyhow::Result<Bounds> {
    fail_leader(rig, |rig, who| rig.pause(who, LASTS)).map(|()| FAILOVER)
}

fn cut_leader(rig: &mut Rig, from: &[Who], lost: Lost) -> anyhow::Result<Bounds> {
    fail_leader(rig, |rig, who| cut(rig, who, from, lost))?;
    // Followers that still hear the leader wait until it has stepped down.
    Ok(if lost == Lost::Inbound { LATE_FAILOVER } else { FAILOVER })
}

fn cut_from_leader(rig: &mut Rig, follower: Who) -> anyhow::Result<()> {
    cut(rig, follower, &[leader(rig)?], Lost::Both)
}

fn lose_leader_disk(rig: &mut Rig, fault: Fault, bounds: Bounds) -> anyhow::Result<Bounds> {
    make_leader(rig, Who::Master)?;
    fail_leader(rig, |rig, _| break_disk(rig, fault)).map(|()| bounds)
}

/// The leader may keep serving, since its current log segment is preallocated.
fn fill_leader_disk(rig: &mut Rig) -> anyhow::Result<Bounds> {
    make_leader(rig, Who::Master)?;
    break_disk(rig, Fault::Full).map(|()| FAILOVER)
}

fn hang_follower_disk(rig: &mut Rig) -> anyhow::Result<Bounds> {
    make_leader(rig, Who::Joined(0))?;
    fail_follower(rig, |rig, _| break_disk(rig, Fault::Hang))
}

/// The new leader must outwait the chunk server's lease before it excludes the server.
fn kill_leader_and_primary(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let (primary, others) = (holder(rig, 0)?, FAILOVER.others + EXCLUDED);
    fail_leader(rig, |rig, who| {
        rig.nodes.kill(who)?;
        rig.nodes.kill(primary)?;
        sleep(others + seconds(3));
        rig.start_all().map(drop)
    })?;
    Ok(Bounds { idle: FAILOVER.idle + READ_FAILOVER, others })
}

fn restart_group(rig: &mut Rig) -> anyhow::Result<Bounds> {
    rig.nodes.masters().into_iter().try_for_each(|who| rig.nodes.kill(who))?;
    Ok(for_all_calls(rig.start_all()? + LATE_FAILOVER.others))
}
