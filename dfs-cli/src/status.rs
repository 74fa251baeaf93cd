//! `dfs status`: summarises the cluster on one page.

pub(crate) mod disks;
pub(crate) mod protection;
pub(crate) mod resources;
pub(crate) mod storage;

use dfs_proto::admin::{ClusterReport, ClusterStatus, LogCopy};
use dfs_proto::group::{GroupReport, MasterUsage};
use dfs_proto::units::RESERVE_PARTS;

use crate::connect::Target;
use crate::master::health;
use crate::output::{Tone, bytes, counted, pairs, print_json, span};
use crate::secure::summary::{Statement, statements};

/// Prints the status. A degraded cluster is not an error.
#[expect(clippy::too_many_lines, reason = "one line of the page after the other")]
pub(crate) fn run(target: &Target) -> anyhow::Result<()> {
    let report = target.call(&ClusterStatus {}, None)?;
    if target.json {
        print_json(&report)?;
        return Ok(());
    }
    let count = |n: u64| (n.to_string(), if n == 0 { Tone::Plain } else { Tone::Bad });
    let (below, below_tone) = match (report.chunks_below_goal, report.replicas_away) {
        (below, 0) => count(below),
        // The count lags a server's loss by a few seconds.
        (below, offline) => {
            (format!("{below} so far; {offline} replicas are on servers that are down"), Tone::Bad)
        }
    };
    let (recovering, recovering_tone) = count(report.chunks_recovering);
    let (diverged, diverged_tone) = count(report.replicas_diverged);
    let (gone, gone_tone) = count(report.chunks_unavailable);
    let (mut unknown, unknown_tone) = count(report.replicas_unknown);
    if report.replicas_unknown > 0 {
        unknown.push_str("; see `dfs recover --list-unknown`");
    }

    let used = report.total_bytes.saturating_sub(report.free_bytes);
    let mut lines = vec![
        ("cluster", format!("{} generation {}", report.cluster, report.generation), Tone::Plain),
        (
            "master",
            format!("{} up {}, term {}", report.version, span(report.uptime_ms), report.term),
            Tone::Plain,
        ),
        (
            "hold",
            report.hold.as_ref().map_or_else(|| "no".into(), |why| format!("{why}; run `dfs recover`")),
            if report.hold.is_some() { Tone::Bad } else { Tone::Plain },
        ),
        (
            "log",
            format!(
                "record {}, synced to {}, checkpoint at {}",
                report.last_index, report.durable_index, report.snapshot_index
            ),
            Tone::Plain,
        ),
        log_mirrors(&report.copies),
        servers(&report),
        (
            "space",
            format!(
                "{} used, {} free of {} (physical; {} of the used space is a reserve)",
                bytes(used),
                bytes(report.free_bytes),
                bytes(report.total_bytes),
                bytes(used.min(report.total_bytes / RESERVE_PARTS))
            ),
            Tone::Plain,
        ),
        ("files", format!("{} inodes, {} mounts", report.inodes, report.sessions), Tone::Plain),
        (
            "chunks",
            format!(
                "{} (up to {} each), goal {} replicas{}",
                report.chunks,
                bytes(u64::from(report.chunk_size.bytes())),
                report.goal,
                own_goals(report.goals_own, report.goal_highest)
            ),
            Tone::Plain,
        ),
        ("  below goal", below, below_tone),
        ("  recovering", recovering, recovering_tone),
        ("  not finalized", report.chunks_open.to_string(), Tone::Plain),
        ("  diverged replicas", diverged, diverged_tone),
        ("  unavailable", gone, gone_tone),
        ("  unknown replicas", unknown, unknown_tone),
    ];
    lines.splice(2..2, statements(&report.security).into_iter().map(line_of));
    lines.splice(2..2, report.master_resources.iter().map(master_line));
    lines.splice(2..2, report.group.iter().flat_map(group));
    lines.extend(crate::conflict::status_lines(&report.comparison, report.chunks));
    lines.extend(data_usage(&report));
    lines.extend(disks::statements(&report.disks).into_iter().map(line_of));
    lines.extend(storage::statements(&report.storage).into_iter().map(line_of));
    if report.deletions_held > 0 {
        let text = format!("{} stale replicas; the hourly deletion limit was reached", report.deletions_held);
        lines.push(("  deferred", text, Tone::Bad));
    }
    lines.extend(protection::statements(&report.protection).into_iter().map(line_of));
    if report.blocks_damaged > 0 {
        let lost = match report.blocks_hopeless {
            0 => "being repaired".to_owned(),
            lost => format!("{lost} unrecoverable"),
        };
        let text = format!("{} blocks, {lost}; see `dfs scrub show`", report.blocks_damaged);
        lines.push(("damaged", text, Tone::Bad));
    }
    if report.replicas_failed_total > 0 {
        let (now, total) = (report.replicas_failed, report.replicas_failed_total);
        let text = format!("{now} awaiting repair, {total} since the leader started; see `dfs events`");
        lines.push(("failed replicas", text, if now > 0 { Tone::Bad } else { Tone::Plain }));
    }
    lines.extend(disk_work(&report));
    for entry in &report.maintained {
        let up = if entry.up { "up" } else { "down" };
        lines.push((
            "maintenance",
            format!("{} ({up}), {} left", entry.server, span(entry.left_ms)),
            Tone::Plain,
        ));
    }
    if report.servers_waiting > 0 {
        // Omit the space and redundancy lines, which would count the servers that wait to register as lost.
        lines.retain(|(label, ..)| {
            !["  mirrors", "space", "  below goal", "  unavailable", "redundancy"].contains(label)
        });
    }
    pairs(&lines);
    Ok(())
}

fn line_of(Statement { label, text, remedy }: Statement) -> (&'static str, String, Tone) {
    match remedy {
        Some(remedy) => (label, format!("{text}; {remedy}"), Tone::Bad),
        None => (label, text, Tone::Plain),
    }
}

fn master_line(master: &MasterUsage) -> (&'static str, String, Tone) {
    let shortages = master.resources.shortages();
    let warnings: String = shortages.iter().map(|shortage| format!("; {}", shortage.text())).collect();
    let text = format!("{}: {}{warnings}", master.name, resources::describe(&master.resources));
    ("  resources", text, if shortages.is_empty() { Tone::Plain } else { Tone::Bad })
}

/// Returns the lines that follow the leader's own.
fn group(report: &GroupReport) -> Vec<(&'static str, String, Tone)> {
    let faults = report.masters.iter().filter_map(|member| Some((member, health::fault(member)?)));
    let faults: Vec<_> = faults.map(|(member, fault)| format!("{} {fault}", health::label(member))).collect();
    let mut lines = Vec::new();
    if let Some(leader) = health::leader(report) {
        lines.push(("  leader", format!("{} at {}", health::label(leader), leader.address), Tone::Plain));
    }
    lines.push(("  group", health::summary(report), if faults.is_empty() { Tone::Good } else { Tone::Bad }));
    lines.extend(faults.into_iter().map(|fault| ("  member", fault, Tone::Bad)));
    if report.election_backoff_ms > 0 {
        let text = format!(
            "timeout raised to {} after failed terms; check the masters for overload",
            span(report.election_timeout_ms)
        );
        lines.push(("  elections", text, Tone::Bad));
    }
    let learners = report.masters.len() - report.voters().count();
    if learners > 0 {
        lines.push(("  learners", learners.to_string(), Tone::Plain));
    }
    lines
}

fn servers(report: &ClusterReport) -> (&'static str, String, Tone) {
    let ClusterReport { servers_up: up, servers_known: known, servers_waiting: waiting, .. } = *report;
    let mut text = format!("{up} of {known} up");
    if waiting > 0 {
        text.push_str(&format!(", {waiting} waiting for the hold to end"));
    }
    ("servers", text, if up.saturating_add(waiting) == known { Tone::Good } else { Tone::Bad })
}

fn data_usage(report: &ClusterReport) -> Vec<(&'static str, String, Tone)> {
    let data = report.data;
    let stored = match data.is_counting {
        true => "being counted".to_owned(),
        false => {
            format!(
                "{} of file data, {} with replicas (logical)",
                bytes(data.stored_bytes),
                bytes(data.replica_bytes)
            )
        }
    };
    let mut deleting =
        format!("{} chunks, {} with replicas", data.deleting_chunks, bytes(data.deleting_bytes));
    if data.deleting_unsized > 0 {
        deleting.push_str(&format!(", plus {} replicas of unknown size", data.deleting_unsized));
    }
    vec![("stored", stored, Tone::Plain), ("awaiting deletion", deleting, Tone::Plain)]
}

/// The most lagging mirrors that are named, so that the status fits on a page.
const NAMED: usize = 3;
/// A mirror that lags for longer is highlighted.
const BEHIND_MS: u64 = 60_000;

/// Returns the lines about repair, rebalancing and slow disks.
fn disk_work(report: &ClusterReport) -> Vec<(&'static str, String, Tone)> {
    let mut lines = Vec::new();
    if let Some(repair) = report.repair {
        let time = repair
            .left_ms
            .map_or_else(|| "no progress yet".to_owned(), |ms| format!("about {} to go", span(ms.max(1000))));
        lines.push(("repair", format!("{} replicas left, {time}", repair.left), Tone::Plain));
    }
    if report.moving > 0 {
        lines.push((
            "rebalancing",
            format!("{} replicas are moving to emptier servers", report.moving),
            Tone::Plain,
        ));
    }
    if report.disks_slow > 0 {
        lines.push(("slow disks", format!("{}; see `dfs server list`", report.disks_slow), Tone::Bad));
    }
    lines
}

/// Describes the goals that override the cluster's.
fn own_goals(count: u64, highest: u8) -> String {
    match count {
        0 => String::new(),
        _ => format!(" ({count} files and directories have their own; the highest is {highest})"),
    }
}

/// Returns the line on the log mirrors. Those that lag most come first.
fn log_mirrors(copies: &[LogCopy]) -> (&'static str, String, Tone) {
    let lags = |mirror: &&LogCopy| mirror.behind > 0 || mirror.trouble.is_some();
    let is_new = |mirror: &LogCopy| mirror.up && mirror.whole_ms.is_none() && mirror.trouble.is_none();
    let mut lagging: Vec<&LogCopy> = copies.iter().filter(lags).collect();
    if copies.is_empty() {
        return ("  mirrors", "none yet; chunk servers keep them".to_owned(), Tone::Plain);
    }
    // Mirrors fetch once a second, so in a cluster that is in use most of them lack the last records.
    if !lagging.is_empty() && lagging.iter().all(|mirror| mirror.is_current || is_new(mirror)) {
        let most = lagging.iter().map(|mirror| mirror.behind).max().unwrap_or(0);
        let text = format!("all {} are current, within {}", copies.len(), counted(most, "record", "records"));
        return ("  mirrors", text, Tone::Plain);
    }
    lagging.retain(|mirror| !mirror.is_current);
    lagging.sort_by_key(|mirror| std::cmp::Reverse((mirror.trouble.is_some(), mirror.behind)));
    let mut text = format!("{} of {} log mirrors are up to date", copies.len() - lagging.len(), copies.len());
    for mirror in lagging.iter().take(NAMED) {
        let since = mirror.whole_ms.map(|ms| format!(", last in sync {} ago", span(ms))).unwrap_or_default();
        text.push_str(&format!("; {} {} records behind{since}", mirror.server, mirror.behind));
        if let Some(why) = &mirror.trouble {
            text.push_str(&format!(" ({why})"));
        }
    }
    if lagging.len() > NAMED {
        text.push_str(&format!("; {} more, see --json", lagging.len() - NAMED));
    }
    let bad = |mirror: &&LogCopy| mirror.trouble.is_some() || mirror.whole_ms.is_none_or(|ms| ms > BEHIND_MS);
    let tone = if lagging.iter().any(bad) { Tone::Bad } else { Tone::Plain };
    ("  mirrors", text, tone)
}

#[cfg(test)]
mod tests {
    use dfs_proto::ids::LogIndex;

    use super::*;

    #[test]
    fn lagging_mirrors_are_named() {
        let mirror = |server: &str, behind, whole_ms, trouble: Option<&str>| LogCopy {
            server: server.to_owned(),
            up: true,
            index: LogIndex(7),
            behind,
            whole_ms,
            trouble: trouble.map(str::to_owned),
            is_current: whole_ms < Some(10_000) && whole_ms.is_some(),
        };
        let all = [mirror("a", 0, Some(10), None), mirror("b", 3, Some(900), None)];
        assert_eq!(log_mirrors(&all[..1]).1, "1 of 1 log mirrors are up to date");
        assert_eq!(
            log_mirrors(&[all[1].clone(), mirror("c", 9, None, None)]).1,
            "all 2 are current, within 9 records"
        );
        let (_, text, tone) = log_mirrors(&[all[1].clone(), mirror("c", 4, Some(11_000), None)]);
        assert_eq!(text, "1 of 2 log mirrors are up to date; c 4 records behind, last in sync 11 s ago");
        assert_eq!(tone, Tone::Plain);
        let (_, text, tone) =
            log_mirrors(&[mirror("a", 9, None, Some("full")), mirror("b", 3, Some(61_000), None)]);
        assert_eq!(
            text,
            "0 of 2 log mirrors are up to date; a 9 records behind (full); b 3 records behind, last in sync 1 min 1 s ago"
        );
        assert_eq!(tone, Tone::Bad);
        assert_eq!(log_mirrors(&all[1..]).2, Tone::Plain);
    }
}
