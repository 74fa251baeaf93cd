//! `dfs status`: summarises the cluster on one page.

pub(crate) mod disks;
pub(crate) mod protection;
pub(crate) mod resources;
pub(crate) mod storage;

use dfs_proto::admin::{ClusterReport, ClusterStatus, LogCopy};
use dfs_proto::group::GroupReport;
use dfs_proto::units::RESERVE_PARTS;

use crate::connect::Target;
use crate::master::health;
use crate::output::{Pairs, Tone, bytes, counted, print_json, span};
use crate::secure::summary::{Statement, statements};

/// Prints the status. A degraded cluster is not an error.
pub(crate) fn run(target: &Target) -> anyhow::Result<()> {
    let report = target.call(&ClusterStatus {}, None)?;
    if target.json {
        return print_json(&report);
    }
    let mut page = Pairs::default();
    masters(&report, &mut page);
    capacity(&report, &mut page);
    chunks(&report, &mut page);
    data(&report, &mut page);
    repairs(&report, &mut page);
    if report.servers_waiting > 0 {
        // Omit the space and redundancy lines, which would count the servers that wait to register as lost.
        let omitted = ["  mirrors", "space", "  below goal", "  unavailable", "redundancy"];
        page.0.retain(|(label, ..)| !omitted.contains(label));
    }
    page.print();
    Ok(())
}

fn add_statements(statements: Vec<Statement>, page: &mut Pairs) {
    for Statement { label, text, remedy } in statements {
        match remedy {
            Some(remedy) => page.toned(label, format!("{text}; {remedy}"), Tone::Bad),
            None => page.plain(label, text),
        }
    }
}

fn masters(report: &ClusterReport, page: &mut Pairs) {
    page.plain("cluster", format!("{} generation {}", report.cluster, report.generation));
    page.plain("master", format!("{} up {}, term {}", report.version, span(report.uptime_ms), report.term));
    report.group.iter().for_each(|members| group(members, page));
    for master in &report.master_resources {
        let shortages = master.resources.shortages();
        let warnings: String = shortages.iter().map(|shortage| format!("; {}", shortage.text())).collect();
        let text = format!("{}: {}{warnings}", master.name, resources::describe(&master.resources));
        page.toned("  resources", text, Tone::bad_if(!shortages.is_empty()));
    }
    add_statements(statements(&report.security), page);
    match &report.hold {
        Some(why) => page.toned("hold", format!("{why}; run `dfs recover`"), Tone::Bad),
        None => page.plain("hold", "no"),
    }
    let (last, durable, checkpoint) = (report.last_index, report.durable_index, report.snapshot_index);
    page.plain("log", format!("record {last}, synced to {durable}, checkpoint at {checkpoint}"));
    page.0.push(log_mirrors(&report.copies));
}

fn group(report: &GroupReport, page: &mut Pairs) {
    let faults = report.masters.iter().filter_map(|member| Some((member, health::fault(member)?)));
    let faults: Vec<_> = faults.map(|(member, fault)| format!("{} {fault}", health::label(member))).collect();
    if let Some(leader) = health::leader(report) {
        page.plain("  leader", format!("{} at {}", health::label(leader), leader.address));
    }
    page.toned("  group", health::summary(report), if faults.is_empty() { Tone::Good } else { Tone::Bad });
    faults.iter().for_each(|fault| page.toned("  member", fault, Tone::Bad));
    if report.election_backoff_ms > 0 {
        let timeout = span(report.election_timeout_ms);
        let text = format!("timeout raised to {timeout} after failed terms; check the masters for overload");
        page.toned("  elections", text, Tone::Bad);
    }
    if let learners @ 1.. = report.masters.len() - report.voters().count() {
        page.plain("  learners", learners);
    }
}

fn capacity(report: &ClusterReport, page: &mut Pairs) {
    let ClusterReport { servers_up: up, servers_known: known, servers_waiting: waiting, .. } = *report;
    let mut text = format!("{up} of {known} up");
    if waiting > 0 {
        text.push_str(&format!(", {waiting} waiting for the hold to end"));
    }
    page.toned("servers", text, if up.saturating_add(waiting) == known { Tone::Good } else { Tone::Bad });
    let (free, total) = (report.free_bytes, report.total_bytes);
    let used = total.saturating_sub(free);
    let [used, free, total, reserve] = [used, free, total, used.min(total / RESERVE_PARTS)].map(bytes);
    let text =
        format!("{used} used, {free} free of {total} (physical; {reserve} of the used space is a reserve)");
    page.plain("space", text);
    page.plain("files", format!("{} inodes, {} mounts", report.inodes, report.sessions));
}

fn chunks(report: &ClusterReport, page: &mut Pairs) {
    let size = bytes(u64::from(report.chunk_size.bytes()));
    let mut text = format!("{} (up to {size} each), goal {} replicas", report.chunks, report.goal);
    if let (own @ 1.., highest) = (report.goals_own, report.goal_highest) {
        text.push_str(&format!(" ({own} files and directories have their own; the highest is {highest})"));
    }
    page.plain("chunks", text);
    let problem = |page: &mut Pairs, label, count: u64| page.toned(label, count, Tone::bad_if(count > 0));
    match (report.chunks_below_goal, report.replicas_away) {
        (below, 0) => problem(page, "  below goal", below),
        // The count lags a server's loss by a few seconds.
        (below, offline) => {
            let text = format!("{below} so far; {offline} replicas are on servers that are down");
            page.toned("  below goal", text, Tone::Bad);
        }
    }
    problem(page, "  recovering", report.chunks_recovering);
    page.plain("  not finalized", report.chunks_open);
    problem(page, "  diverged replicas", report.replicas_diverged);
    problem(page, "  unavailable", report.chunks_unavailable);
    let unknown = report.replicas_unknown;
    let hint = if unknown > 0 { "; see `dfs recover --list-unknown`" } else { "" };
    page.toned("  unknown replicas", format!("{unknown}{hint}"), Tone::bad_if(unknown > 0));
    crate::conflict::describe_comparison(&report.comparison, report.chunks, page);
}

fn data(report: &ClusterReport, page: &mut Pairs) {
    let data = report.data;
    let (stored, replicated) = (bytes(data.stored_bytes), bytes(data.replica_bytes));
    let counted = format!("{stored} of file data, {replicated} with replicas (logical)");
    page.plain("stored", if data.is_counting { "being counted" } else { &counted });
    let mut text = format!("{} chunks, {} with replicas", data.deleting_chunks, bytes(data.deleting_bytes));
    if data.deleting_unsized > 0 {
        text.push_str(&format!(", plus {} replicas of unknown size", data.deleting_unsized));
    }
    page.plain("awaiting deletion", text);
    add_statements(disks::statements(&report.disks), page);
    add_statements(storage::statements(&report.storage), page);
    if report.deletions_held > 0 {
        let text = format!("{} stale replicas; the hourly deletion limit was reached", report.deletions_held);
        page.toned("  deferred", text, Tone::Bad);
    }
    add_statements(protection::statements(&report.protection), page);
}

/// Adds the lines about damage, repair, rebalancing, slow disks and maintenance.
fn repairs(report: &ClusterReport, page: &mut Pairs) {
    if report.blocks_damaged > 0 {
        let lost = match report.blocks_hopeless {
            0 => "being repaired".to_owned(),
            lost => format!("{lost} unrecoverable"),
        };
        let text = format!("{} blocks, {lost}; see `dfs scrub show`", report.blocks_damaged);
        page.toned("damaged", text, Tone::Bad);
    }
    if let (now, total @ 1..) = (report.replicas_failed, report.replicas_failed_total) {
        let text = format!("{now} awaiting repair, {total} since the leader started; see `dfs events`");
        page.toned("failed replicas", text, Tone::bad_if(now > 0));
    }
    if let Some(repair) = report.repair {
        let time = repair.left_ms.map(|ms| format!("about {} to go", span(ms.max(1000))));
        let time = time.as_deref().unwrap_or("no progress yet");
        page.plain("repair", format!("{} replicas left, {time}", repair.left));
    }
    if report.moving > 0 {
        page.plain("rebalancing", format!("{} replicas are moving to emptier servers", report.moving));
    }
    if report.disks_slow > 0 {
        page.toned("slow disks", format!("{}; see `dfs server list`", report.disks_slow), Tone::Bad);
    }
    for entry in &report.maintained {
        let up = if entry.up { "up" } else { "down" };
        page.plain("maintenance", format!("{} ({up}), {} left", entry.server, span(entry.left_ms)));
    }
}

/// The most lagging mirrors that are named, so that the status fits on a page.
const NAMED: usize = 3;
/// A mirror that lags for longer is highlighted.
const BEHIND_MS: u64 = 60_000;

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
    ("  mirrors", text, Tone::bad_if(lagging.iter().any(bad)))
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
