//! `dfs scrub`: shows the progress and the findings of checksum verification, and starts a forced pass.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use clap::Subcommand;
use dfs_manage::progress::Progress;
use dfs_proto::admin::{ScrubNow, ScrubReports, ScrubStatus, ServerScrub};
use dfs_proto::control::{DiskScrub, ScrubReport};
use dfs_proto::ids::{DiskId, ServerNum};

use crate::clock::Stopwatch;
use crate::connect::Target;
use crate::output::{Table, Tone, bytes, print_json, say, span};
use crate::server;

/// How often the progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A forced pass appears in a server's reports after one or two heartbeats.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show scrub progress and the corruption found
    #[command(visible_alias = "status")]
    Show,
    /// Start a full-speed scrub of all replicas
    #[command(visible_alias = "now")]
    Start {
        /// Server name or number from `dfs server list` (default: all servers)
        server: Option<String>,
        /// Wait for the scrub to finish and show its results
        #[arg(long)]
        wait: bool,
    },
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Show => status(target),
        Command::Start { server, wait } => now(target, server.as_deref(), *wait),
    }
}

fn status(target: &Target) -> anyhow::Result<()> {
    let reports = target.call(&ScrubStatus {}, None)?;
    if target.json {
        return print_json(&reports);
    }
    print_disks(&reports.servers);
    let comparison = &reports.comparison;
    let lines = [
        (comparison.uncompared, "Chunks that await their first comparison by content"),
        (comparison.unverifiable, "Chunks that an earlier release encoded without a comparison"),
        (comparison.unresolved + comparison.resolved, "Conflicts among replicas (`dfs conflict list`)"),
    ];
    lines.iter().filter(|(count, _)| *count > 0).for_each(|(count, what)| say!("{what}: {count}"));
    if comparison.forced {
        say!("The replicas are being compared by content.");
    }
    let lost: Vec<String> = reports.servers.iter().flat_map(lost_of).collect();
    if !lost.is_empty() {
        println!();
        say!("These blocks are unrecoverable and cannot be read; `dfs damaged` lists the files:");
        lost.iter().for_each(|line| say!("  {line}"));
    }
    Ok(())
}

fn print_disks(servers: &[ServerScrub]) {
    type Row<'a> = (&'a ServerScrub, usize, &'a DiskScrub);
    let rows =
        servers.iter().flat_map(|it| it.scrub.disks.iter().enumerate().map(move |(at, disk)| (it, at, disk)));
    // A server's counters appear in the row of its first disk.
    let counter = |tone, of: fn(&ScrubReport) -> u64| {
        move |(server, at, _): &Row| match (at, of(&server.scrub)) {
            (0, count) => (count.to_string(), if count == 0 { Tone::Plain } else { tone }),
            _ => (String::new(), Tone::Plain),
        }
    };
    Table::of(&Vec::from_iter(rows))
        .plain("SERVER", |(server, ..)| &server.name)
        .toned("DISK", |(.., disk)| (format!("{:.8}", disk.disk.to_string()), Tone::Faint))
        .toned("PASS", |(server, _, disk)| pass(server, disk))
        .plain("CHECKED", |(.., disk)| format!("{} of {}", disk.done, disk.total))
        .plain("READ", |(.., disk)| bytes(disk.bytes))
        .plain("OLDEST CHECK", |(.., disk)| match disk.oldest_s {
            Some(age) => format!("within {}", span(age.saturating_mul(1000))),
            None => "no full pass".to_owned(),
        })
        .toned("CORRUPT", counter(Tone::Bad, |scrub| scrub.found))
        .toned("REPAIRED", counter(Tone::Good, |scrub| scrub.mended))
        .toned("REWRITTEN", counter(Tone::Good, |scrub| scrub.rewritten))
        .toned("UNREPAIRED", counter(Tone::Bad, |scrub| scrub.damaged))
        .toned("UNRECOVERABLE", counter(Tone::Bad, |scrub| scrub.hopeless))
        .toned("DIVERGED", counter(Tone::Bad, |scrub| scrub.diverged))
        .print();
}

fn pass(server: &ServerScrub, disk: &DiskScrub) -> (String, Tone) {
    let [elapsed, period] = [disk.elapsed_s, disk.period_s].map(|seconds| span(seconds.saturating_mul(1000)));
    match (server.up, disk.hurried, disk.behind) {
        (false, ..) => ("not reporting".to_owned(), Tone::Bad),
        (true, true, _) => (format!("{}, forced", disk.passes + 1), Tone::Good),
        (true, false, true) => (format!("{}, behind schedule", disk.passes + 1), Tone::Bad),
        (true, false, false) => (format!("{}, {elapsed} of {period}", disk.passes + 1), Tone::Plain),
    }
}

fn lost_of(ServerScrub { name, scrub, .. }: &ServerScrub) -> impl Iterator<Item = String> {
    let more = scrub.hopeless.saturating_sub(scrub.blocks.len() as u64);
    let listed =
        scrub.blocks.iter().map(move |(chunk, block)| format!("chunk {chunk} block {block} on {name}"));
    listed.chain((more > 0).then(|| format!("and {more} more on {name}")))
}

/// Waits until each disk of these servers has completed a pass since `before`.
fn follow(target: &Target, servers: &[ServerNum], before: &ScrubReports) -> anyhow::Result<()> {
    let passes = |of: &ScrubReports| -> BTreeMap<DiskId, u64> {
        let disks = of.servers.iter().flat_map(|server| &server.scrub.disks);
        disks.map(|disk| (disk.disk, disk.passes)).collect()
    };
    let (before, watch) = (passes(before), Stopwatch::start());
    let progress = Progress::show("verifying checksums");
    let conn = target.connection(None)?;
    let mut failover: Option<Stopwatch> = None;
    loop {
        let reconnects = conn.reconnects();
        let reports = conn.call(&ScrubStatus {})?;
        if conn.reconnects() != reconnects {
            failover = Some(Stopwatch::start());
        }
        let (mut done, mut all) = (0, 0);
        let mut in_progress = reports.comparison.forced;
        for server in reports.servers.iter().filter(|server| servers.contains(&server.server)) {
            // A new leader knows a server's disks only after its first heartbeats.
            let is_unreported = !server.up || server.scrub.disks.is_empty();
            if is_unreported && failover.is_some_and(|since| since.elapsed() < REPORT_TIMEOUT) {
                in_progress = true;
                continue;
            }
            let name = &server.name;
            ensure!(
                server.up,
                "{name} is not reporting; check `dfs server list`, then run `dfs scrub start` again"
            );
            for disk in &server.scrub.disks {
                // A read-only disk is not scrubbed, and so never reports a forced pass.
                let is_done = disk.passes > before.get(&disk.disk).copied().unwrap_or(0)
                    || !disk.hurried && watch.elapsed() > REPORT_TIMEOUT;
                in_progress |= !is_done;
                all += disk.total;
                done += match (is_done, disk.hurried) {
                    (true, _) => disk.total,
                    (false, true) => disk.done,
                    (false, false) => 0,
                };
            }
        }
        if !in_progress {
            return Ok(());
        }
        progress.at_of(done, all);
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn now(target: &Target, server: Option<&str>, wait: bool) -> anyhow::Result<()> {
    let reports = target.call(&ScrubStatus {}, None)?;
    let server = server.map(|text| server::fetch(target, text)).transpose()?.map(|found| found.addr.num);
    let started = target.call(&ScrubNow { server }, None)?;
    if wait {
        follow(target, &started.servers, &reports)?;
        return status(target);
    }
    if target.json {
        return print_json(&started);
    }
    let name = |num: &ServerNum| {
        let found = reports.servers.iter().find(|server| server.server == *num);
        found.map_or_else(|| num.to_string(), |server| server.name.clone())
    };
    let names: Vec<String> = started.servers.iter().map(name).collect();
    say!("scrub started on {}; see `dfs scrub show` for progress", names.join(", "));
    Ok(())
}
