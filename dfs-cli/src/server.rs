//! `dfs server`: lists, drains and removes chunk servers, and puts them in maintenance.

mod disk;
mod drain;
mod maintenance;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_proto::admin::{RemoveServer, ServerList, ServerReport, ServerReports};
use dfs_proto::control::{DiskReport, DiskState};
use dfs_proto::words::printable;

use crate::connect::Target;
use crate::output::{Table, Tone, bytes, print_json, span, utilisation};

/// How often a drain or a hand-over is polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the chunk servers and their disks
    List,
    /// Move all replicas off a server or one of its disks, and place no new ones there
    Drain {
        /// Server name or number, as shown by `dfs server list`
        server: String,
        /// Drain only this disk, which the server then closes so that it can be unmounted
        #[arg(long, value_name = "DIR")]
        disk: Option<PathBuf>,
        /// Show progress and wait until the server or the disk is empty
        #[arg(long)]
        wait: bool,
        /// Drain even if the other servers cannot take every replica; the rest stay on this server
        #[arg(long)]
        force: bool,
    },
    /// Prepare a server for a planned outage
    ///
    /// Its chunks are not re-replicated during maintenance, and it receives no new replicas. The command reports when
    /// the server can be stopped.
    Maintenance {
        /// Server name or number, as shown by `dfs server list`
        server: String,
        /// End the maintenance automatically after this time, such as 90s or 1h30m
        #[arg(long = "for", value_name = "TIME", value_parser = crate::values::age, default_value = "30m")]
        span: Duration,
        /// Proceed even if some chunks become unreadable or unwritable
        #[arg(long)]
        force: bool,
        /// End the maintenance now
        #[arg(long, conflicts_with_all = ["span", "force"])]
        end: bool,
    },
    /// Remove a stopped or failed server from the cluster
    ///
    /// Its chunks are re-replicated at once, and it then disappears from lists and alerts. No data is deleted. If the
    /// server is started again, it rejoins. To remove a running server, drain it and stop it first.
    Remove {
        /// Server name or number, as shown by `dfs server list`
        server: String,
        /// Remove it even if some chunks have no available replica elsewhere, or a conflict needs its version
        #[arg(long)]
        force: bool,
    },
    /// Cancel a drain, so that the server or the disk accepts replicas again
    Undrain {
        /// Server name or number, as shown by `dfs server list`
        server: String,
        /// Cancel the drain of this disk
        #[arg(long, value_name = "DIR")]
        disk: Option<PathBuf>,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::List => list(target),
        Command::Drain { server, disk: Some(path), wait, force } => {
            disk::drain(target, server, path, *force, *wait)
        }
        Command::Undrain { server, disk: Some(path) } => disk::undrain(target, server, path),
        Command::Drain { server, disk: None, wait, force } => {
            let server = fetch(target, server)?;
            drain::begin(target, &server, *force)?;
            if *wait { drain::follow(target, &server) } else { Ok(()) }
        }
        Command::Maintenance { server, end: true, .. } => maintenance::end(target, &fetch(target, server)?),
        Command::Maintenance { server, span, force, end: false } => {
            maintenance::begin(target, &fetch(target, server)?, *span, *force)
        }
        Command::Remove { server, force } => remove(target, server, *force),
        Command::Undrain { server, disk: None } => drain::end(target, &fetch(target, server)?),
    }
}

fn remove(target: &Target, name: &str, force: bool) -> anyhow::Result<()> {
    let ServerReport { addr, name, replicas, .. } = fetch(target, name)?;
    let request = RemoveServer { server: addr.num, force };
    target.order(&request).with_context(|| format!("cannot remove {name}"))?;
    if target.json {
        return print_json(&serde_json::json!({ "server": addr.num, "name": name, "replicas": replicas }));
    }
    println!("{} ({}) was removed", printable(&name), addr.num);
    if replicas > 0 {
        println!("it stays in `dfs server list` while chunks depend on it; replicas to repair: {replicas}");
    }
    Ok(())
}

/// Asks the master for the report on the server that [`find`] selects.
pub(crate) fn fetch(target: &Target, text: &str) -> anyhow::Result<ServerReport> {
    find(&target.call(&ServerList {}, None)?, text)
}

/// Finds a server by name or number. A name refers to a removed server only if no other server has it.
pub(crate) fn find(reports: &ServerReports, text: &str) -> anyhow::Result<ServerReport> {
    let matches = |server: &&ServerReport| {
        printable(&server.name) == printable(text) || server.addr.num.to_string() == text
    };
    let mut found: Vec<_> = reports.servers.iter().filter(matches).collect();
    if found.is_empty() {
        found.extend(reports.servers.iter().find(|server| text.parse() == Ok(server.addr.num.0)));
    }
    if found.iter().any(|server| !server.removed) {
        found.retain(|server| !server.removed || server.addr.num.to_string() == text);
    }
    match found[..] {
        [server] => Ok(server.clone()),
        [] => bail!("no server {text:?}: `dfs server list` shows names and numbers"),
        _ => {
            let choices: Vec<_> =
                found.iter().map(|server| format!("{} ({})", server.addr.num.0, server.addr.tcp)).collect();
            bail!("{text:?} matches several servers; use a number: {}", choices.join(", "))
        }
    }
}

fn state(server: &ServerReport) -> (String, Tone) {
    if server.removed {
        return ("removed".to_owned(), Tone::Plain);
    }
    let (text, tone) = match (server.up, server.waiting) {
        (true, _) => ("up", Tone::Good),
        (false, true) => ("waiting", Tone::Plain),
        (false, false) => ("down", Tone::Bad),
    };
    if let Some(left) = server.maintenance_ms {
        // The outage is planned, so it is not highlighted.
        return (format!("{text}, maintenance for {}", span(left)), Tone::Plain);
    }
    if server.is_gone() {
        return ("drained, gone".to_owned(), Tone::Plain);
    }
    match (server.draining, server.removable) {
        (false, _) => (text.to_owned(), tone),
        (true, true) => (format!("{text}, drained"), tone),
        (true, false) => (format!("{text}, draining"), tone),
    }
}

/// Formats the capacity in the unit of the server's `--capacity`.
fn capacity(server: &ServerReport) -> String {
    if server.capacity_assumed {
        return "unknown".to_owned();
    }
    let learned = if server.capacity_learned { ", learned" } else { "" };
    match server.capacity_bytes_per_s {
        0 => "-".to_owned(),
        slow @ ..10_000_000 => format!("{}.{} MB/s{learned}", slow / 1_000_000, slow % 1_000_000 / 100_000),
        bytes => format!("{} MB/s{learned}", bytes / 1_000_000),
    }
}

fn list(target: &Target) -> anyhow::Result<()> {
    let report = target.call(&ServerList {}, None)?;
    if target.json {
        return print_json(&report);
    }
    Table::of(&report.servers)
        .plain("NUM", |it| it.addr.num)
        .plain("NAME", |it| &it.name)
        .plain("ADDRESS", |it| &it.addr.tcp)
        .toned("STATE", state)
        .plain("HEARTBEAT", |it| it.silent_ms.map_or("never".to_owned(), |ms| format!("{} ago", span(ms))))
        .plain("REPLICAS", |it| it.replicas)
        .plain("FREE", |it| bytes(it.disks.iter().map(|disk| disk.free_bytes).sum()))
        .plain("SIZE", |it| bytes(it.disks.iter().map(|disk| disk.total_bytes).sum()))
        .plain("LOAD", |it| utilisation(it.utilisation_permille, it.utilisation_unknown))
        .plain("CAPACITY", capacity)
        .toned("DISKS", |it| match it.disks.iter().filter(|disk| disk.failed.is_some()).count() {
            0 => (it.disks.len().to_string(), Tone::Plain),
            failed => (format!("{} ({failed} failed)", it.disks.len()), Tone::Bad),
        })
        .toned("LABELS", |it| {
            let labels = it.labels.iter().map(|(key, value)| format!("{key}={value}"));
            (Vec::from_iter(labels).join(","), Tone::Faint)
        })
        .print();
    let disks =
        report.servers.iter().flat_map(|server| server.disks.iter().map(|disk| (&*server.name, disk)));
    let disks = Vec::from_iter(disks);
    if !disks.is_empty() {
        println!();
        print_disks(&disks);
    }
    Ok(())
}

/// Prints the table of disk health. Scrub results are in `dfs scrub show`.
fn print_disks(disks: &[(&str, &DiskReport)]) {
    let has = |feature: Option<bool>| feature.map_or("unknown", |has| if has { "yes" } else { "no" });
    Table::of(disks)
        .plain("SERVER", |(server, _)| server)
        .plain("DISK", |(_, disk)| &disk.path)
        .toned("HEALTH", |(_, disk)| health(disk))
        .plain("ERRORS", |(_, disk)| disk.errors)
        .plain("REPLICAS", |(_, disk)| disk.replicas)
        .plain("FREE", |(_, disk)| bytes(disk.free_bytes))
        .plain("SIZE", |(_, disk)| bytes(disk.total_bytes))
        .plain("REFLINKS", |(_, disk)| has(disk.reflinks))
        // A release that does not report reflinks does not report compression either.
        .plain("COMPRESSION", |(_, disk)| has(disk.reflinks.and(Some(disk.compresses))))
        .plain("ENCRYPTION", |(_, disk)| has(disk.encrypted))
        .print();
}

fn health(disk: &DiskReport) -> (String, Tone) {
    let (text, tone) = match &disk.failed {
        Some(why) => (format!("failed: {why}"), Tone::Bad),
        None if disk.state == Some(DiskState::Drained) => ("drained".to_owned(), Tone::Plain),
        None if disk.stalled => ("not responding".to_owned(), Tone::Bad),
        None if disk.slow => (format!("slow: {} ms per read", disk.latency_us / 1000), Tone::Bad),
        None if disk.errors > 0 => ("had errors".to_owned(), Tone::Bad),
        None => ("good".to_owned(), Tone::Good),
    };
    (text + if disk.state == Some(DiskState::Draining) { ", draining" } else { "" }, tone)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dfs_proto::ids::{OsBootId, ServerId, ServerNum};
    use dfs_proto::meta::ServerAddr;

    #[test]
    fn learned_capacity_is_marked() {
        let formatted = |capacity_bytes_per_s, capacity_learned| {
            capacity(&ServerReport {
                addr: ServerAddr {
                    num: ServerNum(1),
                    id: ServerId(1),
                    tcp: String::new(),
                    unix: None,
                    os_boot: OsBootId(1),
                },
                name: String::new(),
                up: true,
                silent_ms: None,
                labels: Vec::new(),
                version: String::new(),
                disks: Vec::new(),
                replicas: 0,
                utilisation_permille: 0,
                utilisation_unknown: false,
                capacity_assumed: false,
                queue: 0,
                capacity_bytes_per_s,
                capacity_learned,
                draining: false,
                waiting: false,
                removed: false,
                maintenance_ms: None,
                stake: None,
                removable: false,
                given_up: 0,
                traffic: dfs_proto::admin::Traffic::default(),
            })
        };
        assert_eq!(formatted(1_250_000_000, false), "1250 MB/s");
        assert_eq!(formatted(48_712_345, true), "48 MB/s, learned");
        assert_eq!(formatted(1_270_000, true), "1.2 MB/s, learned");
        assert_eq!(formatted(0, false), "-");
    }

    #[test]
    fn durations_need_a_unit() {
        let secs = |text: &str| crate::values::age(text).map(|span| span.as_secs());
        assert_eq!(
            (secs("90s"), secs("30m"), secs("2h"), secs("1d")),
            (Ok(90), Ok(1800), Ok(7200), Ok(86_400))
        );
        for wrong in ["", "30", "m", "-1s", "1x", "99999999999999999999d", "1\u{b5}"] {
            assert!(secs(wrong).is_err(), "{wrong:?}");
        }
    }
}
