//! The basic rows, each with its fault and latency bounds. The bounds follow from the replication protocol. Without
//! proof of a server's death, calls wait for its lease of 6 s and a reconfiguration. With proof, they wait a second.

use std::thread::sleep;
use std::time::Duration;

use super::rig::{Rig, SERVERS, port};
use super::{Bounds, Needs, Row, disks};
use crate::real::faulty::Fault;
use crate::real::nodes::Who;

pub(super) const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// A read of an idle file fails over to another member.
pub(super) const READ_FAILOVER: Duration = seconds(1);
/// An unresponsive server's lease expires, and the server is excluded.
pub(super) const EXCLUDED: Duration = seconds(8);
/// A new process proves its predecessor dead.
const PROVEN: Duration = seconds(1);
/// The master serves within this time of its start.
const MASTER_SERVES: Duration = seconds(3);
/// The session lease of an unresponsive client.
const SESSION: Duration = seconds(30);
/// Its grants then pass to the waiting clients, which retry every few seconds.
const REGRANT: Duration = seconds(5);
/// The only guarantee is that the call ends.
const EVENTUALLY: Duration = seconds(45);
/// Longer than a lease and an exclusion.
const LASTS: Duration = seconds(12);

pub(super) const USUAL: Bounds = Bounds { idle: READ_FAILOVER, others: EXCLUDED };

/// The faults of chunk servers, disks, clients and a single master.
pub(super) const ROWS: &[Row] = &[
    Row {
        name: "kill-secondary",
        fault: "kill -9 of a secondary, restart after 12 s",
        needs: Needs::Nothing,
        inject: |rig| kill(rig, 1),
    },
    Row {
        name: "kill-primary",
        fault: "kill -9 of a primary, restart after 12 s",
        needs: Needs::Nothing,
        inject: |rig| kill(rig, 0),
    },
    Row {
        name: "restart-secondary",
        fault: "kill -9 of a secondary, immediate restart",
        needs: Needs::Nothing,
        inject: |rig| restart(rig, 1),
    },
    Row {
        name: "restart-primary",
        fault: "kill -9 of a primary, immediate restart",
        needs: Needs::Nothing,
        inject: |rig| restart(rig, 0),
    },
    Row {
        name: "kill-servers",
        fault: "kill -9 of all chunk servers, immediate restart",
        needs: Needs::Nothing,
        inject: kill_servers,
    },
    Row {
        name: "kill-master",
        fault: "kill -9 of a single master, immediate restart",
        needs: Needs::SingleMaster,
        inject: kill_master,
    },
    Row {
        name: "kill-client",
        fault: "kill -9 of a client, immediate remount",
        needs: Needs::Mounts,
        inject: kill_client,
    },
    Row {
        name: "pause-client",
        fault: "SIGSTOP of a client for 35 s",
        needs: Needs::Mounts,
        inject: pause_client,
    },
    Row {
        name: "pause-1",
        fault: "SIGSTOP of a primary for 1 s",
        needs: Needs::Nothing,
        inject: |rig| pause(rig, 0, 1),
    },
    Row {
        name: "pause-primary",
        fault: "SIGSTOP of a primary for 20 s",
        needs: Needs::Nothing,
        inject: |rig| pause(rig, 0, 20),
    },
    Row {
        name: "pause-secondary",
        fault: "SIGSTOP of a secondary for 20 s",
        needs: Needs::Nothing,
        inject: |rig| pause(rig, 1, 20),
    },
    Row {
        name: "cut-from-master",
        fault: "partition between a primary and all masters, 15 s",
        needs: Needs::Nothing,
        inject: cut_from_master,
    },
    Row {
        name: "cut-servers",
        fault: "partition between a primary and a secondary, 15 s",
        needs: Needs::Nothing,
        inject: |rig| cut_servers(rig, true, true),
    },
    Row {
        name: "one-way-down",
        fault: "packets from a primary to a secondary are lost, 15 s",
        needs: Needs::Nothing,
        inject: |rig| cut_servers(rig, true, false),
    },
    Row {
        name: "one-way-up",
        fault: "packets from a secondary to its primary are lost, 15 s",
        needs: Needs::Nothing,
        inject: |rig| cut_servers(rig, false, true),
    },
    Row {
        name: "isolated",
        fault: "a primary is cut off from all hosts, 15 s",
        needs: Needs::Nothing,
        inject: isolated,
    },
    Row {
        name: "slow-link",
        fault: "a server's link is limited to 1 Mbit/s, 12 s",
        needs: Needs::Nothing,
        inject: slow_link,
    },
    Row {
        name: "eio-write",
        fault: "writes of a disk fail, 5 s",
        needs: Needs::FaultyDisk,
        inject: |rig| break_disks(rig, Fault::Write, USUAL),
    },
    Row {
        name: "eio-read",
        fault: "reads of a disk fail, 5 s",
        needs: Needs::FaultyDisk,
        inject: |rig| break_disks(rig, Fault::Read, USUAL),
    },
    Row {
        name: "eio-sync",
        fault: "syncs of a disk fail, 5 s",
        needs: Needs::FaultyDisk,
        inject: |rig| break_disks(rig, Fault::Sync, USUAL),
    },
    Row {
        name: "full-one",
        fault: "a disk is full, 5 s",
        needs: Needs::FaultyDisk,
        inject: |rig| break_disks(rig, Fault::Full, USUAL),
    },
    Row {
        name: "full-all",
        fault: "all disks are full, 5 s",
        needs: Needs::FaultyDisks,
        inject: |rig| break_disks(rig, Fault::Full, Bounds { idle: READ_FAILOVER, others: EVENTUALLY }),
    },
    Row {
        name: "full-pause",
        fault: "all disks are full for 10 s, with SIGSTOP of a primary for 8 s",
        needs: Needs::FaultyDisks,
        inject: full_and_paused,
    },
    Row {
        name: "bit-rot",
        fault: "1,000 bit flips in one disk's data, checksum tables and headers over 10 s, then a scrub",
        needs: Needs::Nothing,
        inject: disks::flip_bits,
    },
    Row {
        name: "swap-disks",
        fault: "two servers restart with each other's disks and credentials",
        needs: Needs::Nothing,
        inject: disks::swap,
    },
    Row {
        name: "old-disk",
        fault: "a server restarts with a 5 s old image of its disk",
        needs: Needs::Nothing,
        inject: disks::restore_older,
    },
    Row {
        name: "empty-disk",
        fault: "a server restarts with an empty disk",
        needs: Needs::Nothing,
        inject: disks::empty,
    },
    Row {
        name: "replica-storm",
        fault: "every chunk gains and loses a replica, and a server is killed, 8 times",
        needs: Needs::Nothing,
        inject: disks::storm,
    },
];

pub(super) fn holder(rig: &Rig, rank: usize) -> anyhow::Result<Who> {
    let holders = rig.holders()?;
    holders.get(rank).copied().ok_or_else(|| anyhow::anyhow!("only {holders:?} hold the chunk"))
}

/// Returns the primary and a secondary of one chunk. Two queries could describe different chunks, because the workload
/// keeps truncating and writing.
pub(super) fn two_holders(rig: &Rig) -> anyhow::Result<(Who, Who)> {
    match rig.holders()?[..] {
        [primary, secondary, ..] => Ok((primary, secondary)),
        ref few => anyhow::bail!("only {few:?} hold the chunk"),
    }
}

fn kill(rig: &mut Rig, rank: usize) -> anyhow::Result<Bounds> {
    let who = holder(rig, rank)?;
    rig.nodes.kill(who)?;
    sleep(LASTS);
    rig.start_all()?;
    Ok(USUAL)
}

fn restart(rig: &mut Rig, rank: usize) -> anyhow::Result<Bounds> {
    let who = holder(rig, rank)?;
    rig.nodes.kill(who)?;
    let took = rig.start_all()?;
    Ok(Bounds { idle: READ_FAILOVER, others: took + PROVEN })
}

fn kill_servers(rig: &mut Rig) -> anyhow::Result<Bounds> {
    for server in (0..SERVERS).map(Who::Server) {
        rig.nodes.kill(server)?;
    }
    let took = rig.start_all()?;
    Ok(Bounds { idle: took + EXCLUDED, others: took + EXCLUDED })
}

fn kill_master(rig: &mut Rig) -> anyhow::Result<Bounds> {
    rig.nodes.kill(Who::Master)?;
    let took = rig.start_all()?;
    Ok(Bounds { idle: took + MASTER_SERVES, others: took + MASTER_SERVES })
}

fn kill_client(rig: &mut Rig) -> anyhow::Result<Bounds> {
    rig.nodes.kill(Who::Mount(0))?;
    rig.shared.record().client_killed(0);
    rig.start_all()?;
    // Its grants pass to other clients when its session expires.
    sleep(SESSION);
    Ok(Bounds { idle: READ_FAILOVER, others: SESSION + REGRANT })
}

fn pause_client(rig: &mut Rig) -> anyhow::Result<Bounds> {
    rig.pause(Who::Mount(0), SESSION + seconds(5))?;
    Ok(Bounds { idle: READ_FAILOVER, others: SESSION + REGRANT })
}

fn pause(rig: &mut Rig, rank: usize, how_long: u64) -> anyhow::Result<Bounds> {
    let who = holder(rig, rank)?;
    rig.pause(who, seconds(how_long))?;
    Ok(USUAL)
}

/// Waits and then heals a partition. The wait covers an exclusion, and as long again for the excluded server to
/// misbehave.
fn heal_later(rig: &Rig, hosts: &[Who]) -> anyhow::Result<()> {
    sleep(seconds(15));
    hosts.iter().try_for_each(|who| rig.network.heal(port(*who)))
}

fn cut_from_master(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 0)?;
    let masters = rig.nodes.masters();
    masters.iter().try_for_each(|master| rig.network.cut_both(port(who), port(*master)))?;
    heal_later(rig, &[&masters[..], &[who]].concat())?;
    Ok(USUAL)
}

fn cut_servers(rig: &mut Rig, down: bool, up: bool) -> anyhow::Result<Bounds> {
    let (primary, secondary) = two_holders(rig)?;
    if down {
        rig.network.cut(port(primary), port(secondary))?;
    }
    if up {
        rig.network.cut(port(secondary), port(primary))?;
    }
    heal_later(rig, &[primary, secondary])?;
    Ok(USUAL)
}

fn isolated(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 0)?;
    let others: Vec<Who> = rig.nodes.all().into_iter().filter(|other| *other != who).collect();
    for other in &others {
        rig.network.cut_both(port(who), port(*other))?;
    }
    heal_later(rig, &rig.nodes.all())?;
    Ok(USUAL)
}

fn slow_link(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 1)?;
    rig.network.limit(port(who), Some("1mbit"))?;
    sleep(LASTS);
    rig.network.limit(port(who), None)?;
    Ok(Bounds { idle: EVENTUALLY, others: EVENTUALLY })
}

fn break_disks(rig: &mut Rig, fault: Fault, bounds: Bounds) -> anyhow::Result<Bounds> {
    rig.set_fault(fault);
    sleep(seconds(5));
    rig.set_fault(Fault::None);
    anyhow::ensure!(
        rig.faulty.iter().all(|disk| disk.failed() > 0),
        "a disk was not used while it was broken"
    );
    // A disk that failed stays failed for its process.
    for server in (0..SERVERS).take(rig.faulty.len()).map(Who::Server) {
        if fault != Fault::Full {
            rig.nodes.kill(server)?;
        }
    }
    rig.start_all()?;
    Ok(bounds)
}

/// Forces a reconfiguration of chunks while all disks are full.
fn full_and_paused(rig: &mut Rig) -> anyhow::Result<Bounds> {
    let who = holder(rig, 0)?;
    rig.set_fault(Fault::Full);
    sleep(seconds(1));
    rig.pause(who, EXCLUDED)?;
    sleep(seconds(1));
    rig.set_fault(Fault::None);
    Ok(Bounds { idle: READ_FAILOVER, others: EVENTUALLY })
}
