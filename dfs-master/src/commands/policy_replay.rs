//! `dfs-master replay`, which `dfs policy replay` runs: evaluates other thresholds against a load log. This
//! module reads the files and prints the report; [`dfs_master::load_log::replay`] computes it.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use dfs_master::load_log::Decoder;
use dfs_master::load_log::replay::{Counts, Point, Replay, Report};
use dfs_proto::admin::Policy;

use crate::config::ReplayArgs;

/// A longer line cannot belong to a load log: it exceeds all the chunks that a master could record in one second.
const LINE_MAX: u64 = 1 << 30;
/// The most chunks and decisions that are printed. `--json` lists more.
const ROWS: usize = 12;

pub(crate) fn run(args: &ReplayArgs) -> anyhow::Result<()> {
    let report = replay(&args.log, args.set.change())?;
    if args.json {
        return super::output::print_json(&report);
    }
    print(&report);
    Ok(())
}

fn replay(log: &Path, change: Policy) -> anyhow::Result<Report> {
    let (mut decoder, mut replay) = (Decoder::default(), Replay::new(change));
    let mut seconds = 0_u64;
    for path in files(log)? {
        let at = path.display();
        let mut file = BufReader::new(File::open(&path).with_context(|| format!("{at}"))?);
        let mut line = Vec::new();
        for number in 1_u64.. {
            line.clear();
            let read = std::io::Read::take(&mut file, LINE_MAX).read_until(b'\n', &mut line);
            if read.with_context(|| format!("{at}, line {number}"))? == 0 {
                break;
            }
            if line.last() != Some(&b'\n') && line.len() as u64 >= LINE_MAX {
                bail!("{at}, line {number}: line too long for a load log");
            }
            let decoded = decoder.line(&line).with_context(|| format!("{at}, line {number}"))?;
            replay.second(&decoded).map_err(|why| anyhow!("{at}, line {number}: invalid policy: {why}"))?;
            seconds += 1;
        }
    }
    if seconds == 0 {
        bail!("{}: the load log is empty", log.display());
    }
    Ok(replay.report())
}

/// Returns `log` if it is a file, or else the load log files in that directory, oldest first.
fn files(log: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let at = log.display();
    if !log.is_dir() {
        return Ok(vec![log.to_owned()]);
    }
    let mut found = Vec::new();
    for entry in std::fs::read_dir(log).with_context(|| format!("{at}"))? {
        let name = entry.with_context(|| format!("{at}"))?.file_name().to_string_lossy().into_owned();
        let age = match name.as_str() {
            "load.jsonl" => Some(0),
            _ => name.strip_prefix("load.jsonl.").and_then(|number| number.parse::<u64>().ok()),
        };
        found.extend(age.map(|age| (std::cmp::Reverse(age), log.join(&name))));
    }
    found.sort();
    if found.is_empty() {
        bail!("{at}: load.jsonl not found; the master writes it to load/ in its data directory");
    }
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

fn print(report: &Report) {
    let Report { recorded, replayed, .. } = report;
    println!("{} s recorded{}", report.seconds, lost(report.lost_seconds));
    if report.begins_in_the_middle {
        println!("note: the log starts mid-run, so the policy's earlier state is unknown");
    }
    if report.not_recorded_chunks > 0 {
        println!("note: the log omits up to {} active chunks at a time", report.not_recorded_chunks);
    }
    println!();
    let row = |name: &str, recorded: &str, replayed: &str| println!("{name:<26}{recorded:>14}{replayed:>14}");
    row("", "RECORDED", "REPLAYED");
    let (original, simulated) = (&report.recorded_policy, &report.replayed_policy);
    let text = |setting: &Option<String>| setting.clone().unwrap_or_default();
    let seconds =
        |ms: Option<u64>| format!("{} s", Duration::from_millis(ms.unwrap_or_default()).as_secs_f64());
    row("max threshold", &text(&original.max_threshold), &text(&simulated.max_threshold));
    row("min threshold", &text(&original.min_threshold), &text(&simulated.min_threshold));
    row("raise after", &seconds(original.raise_after_ms), &seconds(simulated.raise_after_ms));
    row("lower after", &seconds(original.lower_after_ms), &seconds(simulated.lower_after_ms));
    let replicas = |of: &Policy| of.max_replicas.unwrap_or_default().to_string();
    row("max replicas", &replicas(original), &replicas(simulated));
    row("replication budget", &text(&original.replication_budget), &text(&simulated.replication_budget));
    let count_row =
        |name: &str, of: fn(&Counts) -> u64| row(name, &of(recorded).to_string(), &of(replayed).to_string());
    count_row("raises", |counts| counts.raises);
    count_row("copies", |counts| counts.copies);
    count_row("MiB copied", |counts| counts.copied_bytes >> 20);
    count_row("lowers", |counts| counts.lowers);
    count_row("peak surplus replicas", |counts| counts.most_above_goals);
    count_row("surplus replica-seconds", |counts| counts.above_goal_seconds);
    count_row("hot chunk-seconds", |counts| counts.hot_seconds);
    match report.first_difference_unix_ms {
        None => println!("\nall decisions match the recording"),
        Some(at) => {
            let after = at.saturating_sub(report.from_unix_ms) / 1000;
            println!("\n{} decisions match the recording; the first difference is at {after} s", report.same);
        }
    }
    print_timeline(report);
    print_chunks(report);
    print_decisions(report);
}

fn lost(seconds: u64) -> String {
    if seconds == 0 { String::new() } else { format!(", {seconds} s missing") }
}

fn print_timeline(report: &Report) {
    if report.course.iter().all(|point| point.recorded == 0 && point.replayed == 0) {
        return;
    }
    println!("\npeak surplus replicas per interval\n{:>8}{:>10}{:>10}", "TIME", "RECORDED", "REPLAYED");
    for Point { unix_ms, recorded, replayed } in &report.course {
        let after = format!("{} s", unix_ms.saturating_sub(report.from_unix_ms) / 1000);
        println!("{after:>8}{recorded:>10}{replayed:>10}");
    }
}

fn print_chunks(report: &Report) {
    if report.chunks.is_empty() {
        return;
    }
    println!("\n{:<18}{:>24}{:>24}", "CHUNK", "RECORDED +/- PEAK", "REPLAYED +/- PEAK");
    for chunk in report.chunks.iter().take(ROWS) {
        let of = |raises: u64, lowers: u64, most: usize| format!("+{raises} -{lowers} {most:>3}");
        let original = of(chunk.recorded_raises, chunk.recorded_lowers, chunk.recorded_most);
        let simulated = of(chunk.replayed_raises, chunk.replayed_lowers, chunk.replayed_most);
        println!("{:<18}{original:>24}{simulated:>24}", chunk.chunk.to_string());
    }
    more(report.chunks.len(), "chunks");
}

fn print_decisions(report: &Report) {
    if report.decisions.is_empty() {
        return;
    }
    println!("\nreplayed decisions");
    for decision in report.decisions.iter().take(ROWS) {
        let after = decision.unix_ms.saturating_sub(report.from_unix_ms) / 1000;
        let what = match decision.lower_on {
            Some(server) => format!("remove the replica on server {server}"),
            None => {
                let to: Vec<String> = decision.raise_to.iter().map(ToString::to_string).collect();
                format!("add replicas on servers {}", to.join(" "))
            }
        };
        println!("after {after} s, chunk {}: {what}: {}", decision.chunk, decision.why);
    }
    more(report.decisions.len(), "decisions");
}

fn more(all: usize, what: &str) {
    if all > ROWS {
        println!("{} more {what}; use --json to list them", all - ROWS);
    }
}
