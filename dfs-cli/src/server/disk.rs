//! `dfs server drain --disk` and `undrain --disk`: empties one disk of a running server, and shows the progress.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use dfs_proto::admin::{DrainServer, ServerReport};
use dfs_proto::control::{DiskReport, DiskState};
use dfs_proto::words::printable;

use super::POLL_INTERVAL;
use super::drain::{estimate, time_to_go};
use crate::clock::Stopwatch;
use crate::connect::Target;
use crate::output::shown;

/// A new leader does not know an earlier one's order, so it is repeated at this interval until the server confirms it.
const REPEAT_AFTER: Duration = Duration::from_secs(5);
const ORDERS_MAX: u32 = 4;
/// A drain without progress for this long gets a hint.
const HINT_AFTER: Duration = Duration::from_secs(60);

fn fetch(target: &Target, server: &str, path: &Path) -> anyhow::Result<(ServerReport, DiskReport)> {
    let server = super::fetch(target, server)?;
    let disk = server.disks.iter().find(|disk| Path::new(&disk.path) == path).cloned();
    let disk =
        disk.with_context(|| format!("{} has no disk {}; see `dfs server list`", server.name, shown(path)))?;
    Ok((server, disk))
}

/// Like [`fetch`], but waits for a server that has yet to report to a new leader.
fn follow(
    target: &Target,
    server: &ServerReport,
    disk: &DiskReport,
) -> anyhow::Result<(ServerReport, DiskReport)> {
    std::thread::sleep(POLL_INTERVAL);
    let now = super::fetch(target, &server.addr.num.to_string())?;
    let found = now.disks.iter().find(|other| other.disk == disk.disk).cloned();
    ensure!(found.is_some() || !now.up, "{} no longer has the disk {}", server.name, printable(&disk.path));
    Ok((now, found.unwrap_or_else(|| disk.clone())))
}

/// Sends the order, and waits until the server has taken it.
fn order(
    target: &Target,
    (server, path): (&str, &Path),
    drain: bool,
    force: bool,
) -> anyhow::Result<(ServerReport, DiskReport)> {
    let (mut server, mut disk) = fetch(target, server, path)?;
    let failure =
        format!("cannot {} {} on {}", if drain { "drain" } else { "undrain" }, shown(path), server.name);
    for _ in 0..ORDERS_MAX {
        if let Some(why) = disk.failed.as_ref().filter(|_| disk.state.is_none()) {
            bail!("{failure}: the server does not use it: {why}");
        }
        let request = DrainServer { server: server.addr.num, drain, force, disk: Some(disk.disk) };
        target.order(&request).context(failure.clone())?;
        let watch = Stopwatch::start();
        while disk.is_leaving() != drain && watch.elapsed() < REPEAT_AFTER {
            (server, disk) = follow(target, &server, &disk)?;
        }
        if disk.is_leaving() == drain {
            return Ok((server, disk));
        }
    }
    bail!(
        "{failure}: the server has not confirmed the order, and may still follow it; check that the disk is mounted, and the server's log"
    )
}

pub(super) fn undrain(target: &Target, server: &str, path: &Path) -> anyhow::Result<()> {
    let (server, _) = order(target, (server, path), false, false)?;
    println!("{} on {} accepts replicas again", shown(path), printable(&server.name));
    Ok(())
}

pub(super) fn drain(
    target: &Target,
    server: &str,
    path: &Path,
    force: bool,
    wait: bool,
) -> anyhow::Result<()> {
    let (mut server, mut disk) = order(target, (server, path), true, force)?;
    let name = format!("{} on {}", shown(path), printable(&server.name));
    println!("{name} is being drained: {} replicas left", disk.replicas);
    if !wait {
        return Ok(());
    }
    let (watch, first, mut changed) = (Stopwatch::start(), disk.replicas, Stopwatch::start());
    while disk.state != Some(DiskState::Drained) {
        let before = disk.replicas;
        (server, disk) = follow(target, &server, &disk)?;
        ensure!(disk.is_leaving(), "the drain of {name} was cancelled");
        if disk.replicas != before && disk.replicas > 0 {
            let about = time_to_go(estimate(first, disk.replicas, watch.elapsed()));
            println!("{} replicas left{about}", disk.replicas);
        } else if changed.elapsed() >= HINT_AFTER {
            println!(
                "{} replicas are not moving; check the free space in `dfs server list`, `dfs damaged` and the server's log",
                disk.replicas
            );
        } else {
            continue;
        }
        changed = Stopwatch::start();
    }
    let conflicts = server.stake.map_or(0, |stake| stake.conflicts);
    ensure!(
        conflicts == 0,
        "{name} has no replicas, but may keep versions of {conflicts} unresolved conflicts; undrain it, and resolve them first: \
         see `dfs conflict list`"
    );
    println!("{name} is drained: it is safe to unmount");
    crate::conflict::warn_of_versions_on(target, &server)
}
