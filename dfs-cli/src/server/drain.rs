//! `dfs server drain` and `undrain`: empties a server and shows the progress.

use std::time::Duration;

use anyhow::{Context, ensure};
use dfs_manage::progress::Progress;
use dfs_proto::admin::{DrainServer, ServerList, ServerReport, ServerStake};
use dfs_proto::words::printable;

use super::POLL_INTERVAL;
use crate::clock::Stopwatch;
use crate::connect::Target;
use crate::output::{bytes, span};

/// An estimate from a shorter observation is unreliable.
const ESTIMATE_AFTER: Duration = Duration::from_secs(3);

pub(super) fn begin(target: &Target, server: &ServerReport, force: bool) -> anyhow::Result<()> {
    send(target, server, true, force)?;
    let server = fetch(target, server)?;
    println!("{} is being drained: {}", printable(&server.name), left(&server, None));
    Ok(())
}

pub(super) fn end(target: &Target, server: &ServerReport) -> anyhow::Result<()> {
    send(target, server, false, false)?;
    println!("{} accepts replicas again and currently holds {}", printable(&server.name), server.replicas);
    Ok(())
}

fn send(target: &Target, server: &ServerReport, drain: bool, force: bool) -> anyhow::Result<()> {
    let verb = if drain { "drain" } else { "undrain" };
    let request = DrainServer { server: server.addr.num, drain, force, disk: None };
    target.order(&request).map(drop).with_context(|| format!("cannot {verb} {}", server.name))
}

fn fetch(target: &Target, server: &ServerReport) -> anyhow::Result<ServerReport> {
    let servers = target.call(&ServerList {}, None)?.servers;
    // A removed server leaves the list once it is empty.
    let empty =
        || ServerReport { replicas: 0, draining: true, removable: true, stake: None, ..server.clone() };
    Ok(servers.into_iter().find(|report| report.addr.num == server.addr.num).unwrap_or_else(empty))
}

/// Shows the progress until the server can be removed.
pub(super) fn follow(target: &Target, server: &ServerReport) -> anyhow::Result<()> {
    let (watch, first) = (Stopwatch::start(), fetch(target, server)?.replicas);
    let mut last = (0, Vec::new());
    let progress = Progress::of(format!("draining {}", printable(&server.name)), first);
    loop {
        let report = fetch(target, server)?;
        ensure!(report.draining, "the drain of {} was cancelled", server.name);
        if report.removable {
            drop(progress);
            println!("{} is drained: it is safe to remove", printable(&server.name));
            crate::conflict::warn_of_versions_on(target, server)?;
            if let count @ 1.. = report.given_up {
                println!("it still has replicas of {count} discarded chunks, kept for manual recovery");
            }
            return Ok(());
        }
        let estimate = estimate(first, report.replicas, watch.elapsed());
        let obstacles = report.stake.map(describe_obstacles).unwrap_or_default();
        progress.at(first.saturating_sub(report.replicas));
        // With a visible progress bar, print only when the obstacles change.
        if last.1 != obstacles || (!progress.is_visible() && last.0 != report.replicas) {
            progress.print(&left(&report, estimate));
            obstacles.iter().for_each(|line| progress.print(line));
        }
        last = (report.replicas, obstacles);
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Estimates the remaining time from the average rate so far.
pub(super) fn estimate(first: u64, now: u64, took: Duration) -> Option<Duration> {
    let done = u32::try_from(first.checked_sub(now)?).ok().filter(|done| *done > 0)?;
    let left = u32::try_from(now).ok()?;
    (took >= ESTIMATE_AFTER).then(|| took / done * left)
}

fn left(server: &ServerReport, estimate: Option<Duration>) -> String {
    let size = server.stake.map_or_else(String::new, |stake| format!(", {}", bytes(stake.bytes)));
    format!("{} replicas left{size}{}", server.replicas, time_to_go(estimate))
}

pub(super) fn time_to_go(estimate: Option<Duration>) -> String {
    let ms = estimate.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    ms.map_or_else(String::new, |ms| format!(", about {} to go", span(ms)))
}

/// Describes the chunks that cannot move at present, with the reasons.
fn describe_obstacles(stake: ServerStake) -> Vec<String> {
    let ServerStake { no_server, no_space, no_disk, unready, uncompared, conflicts, .. } = stake;
    let why = [
        (no_server, "cannot move: every available server already has a replica; add a server"),
        (no_space, "cannot move: the other servers are full; add a disk or a server"),
        (no_disk, "cannot move: the other servers have no writable disk; see `dfs server list`"),
        (unready, "are being recovered or waiting for a server"),
        (uncompared, "move after their replicas are compared"),
        (
            conflicts,
            "have a conflict that may need this server's version; resolve it: see `dfs conflict list`",
        ),
    ];
    why.iter().filter(|(count, _)| *count > 0).map(|(count, why)| format!("  {count} chunks {why}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_extrapolates_the_average_rate() {
        let secs =
            |first, now, took| estimate(first, now, Duration::from_secs(took)).map(|time| time.as_secs());
        assert_eq!(secs(100, 50, 10), Some(10));
        assert_eq!(secs(100, 99, 10), Some(990));
        assert_eq!(secs(100, 100, 10), None, "nothing was done yet");
        assert_eq!(secs(100, 110, 10), None, "it gets more");
        assert_eq!(secs(100, 50, 1), None, "too early");
    }
}
