//! `dfs policy`: shows and tunes load-adaptive replication.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_proto::admin::{Policy, PolicyReport};

use crate::connect::Target;
use crate::output::{Tone, cost, pairs, print_json, throughput};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the settings and their effective values
    Show,
    /// Change settings. Omitted settings keep their values
    Set(Set),
    /// Simulate other settings on a recorded load log. Omitted settings keep their recorded values
    Replay(Replay),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Replay {
    /// A load log file, or the `load` directory in the master's data directory
    log: PathBuf,
    /// Overrides of the recorded settings
    #[command(flatten)]
    set: Settings,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("some").args(NAMES).arg("hot_class").required(true).multiple(true))]
pub(crate) struct Set {
    #[command(flatten)]
    set: Settings,
    /// Prefer the chunk servers with the label class=CLASS for load-driven replicas, or `any` for no preference
    #[arg(long, value_name = "CLASS|any", value_parser = dfs_manage::storage::class)]
    hot_class: Option<dfs_manage::storage::Class>,
}

const NAMES: [&str; 8] = [
    "max_threshold",
    "min_threshold",
    "max_replicas",
    "replication_budget",
    "raise_after",
    "lower_after",
    "cooldown",
    "surplus",
];

// Delays are parsed into milliseconds, and the surplus into permille.
#[derive(Debug, clap::Args)]
struct Settings {
    /// Add replicas above this read load per replica: 50MB/s, 2000req/s, cost units per second, or auto (a quarter of a
    /// server's capacity, while a holder is busy)
    #[arg(long, value_name = "LOAD")]
    max_threshold: Option<String>,
    /// Remove a replica if the others would stay below this load each: same units, or auto (a third of the max threshold)
    #[arg(long, value_name = "LOAD")]
    min_threshold: Option<String>,
    /// Maximum replicas per chunk; 1 keeps all chunks at their goal
    #[arg(long, value_name = "N")]
    max_replicas: Option<u64>,
    /// Limit on copy traffic: 200MB/s, bytes per second, or auto (a fifth of the cluster's capacity)
    #[arg(long, value_name = "RATE")]
    replication_budget: Option<String>,
    /// Time above the max threshold before replicas are added, such as 3s. A bare number is seconds
    #[arg(long, value_name = "DURATION", value_parser = crate::values::delay_ms)]
    raise_after: Option<u64>,
    /// Time below the min threshold before a replica is removed, such as 10m. A bare number is seconds
    #[arg(long, value_name = "DURATION", value_parser = crate::values::delay_ms)]
    lower_after: Option<u64>,
    /// Minimum time between two switches from adding to removing replicas or back, such as 90s. A bare number is
    /// seconds
    #[arg(long, value_name = "DURATION", value_parser = crate::values::delay_ms)]
    cooldown: Option<u64>,
    /// Share of the free space that surplus replicas may use, such as 20%
    #[arg(long, value_name = "PERCENT", value_parser = dfs_proto::values::percent)]
    surplus: Option<u64>,
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let change = match command {
        Command::Show => Policy::default(),
        Command::Set(set) => change(set),
        Command::Replay(replay) => return self::replay(target, replay),
    };
    let report = target.call(&change, None)?;
    if let Some(why) = &report.refused {
        bail!("nothing was changed: {why}");
    }
    show(target, &report)
}

/// Has `dfs-master` replay the log, because the policy's code is there.
fn replay(target: &Target, replay: &Replay) -> anyhow::Result<()> {
    let master = crate::programs::find("dfs-master")?;
    let mut command = std::process::Command::new(&master);
    command.arg("replay");
    let Settings { max_threshold, min_threshold, replication_budget, .. } = &replay.set;
    let Settings { max_replicas, raise_after, lower_after, cooldown, surplus, .. } = replay.set;
    // An older dfs-master accepts only bare numbers.
    let delay = |ms: u64| if ms.is_multiple_of(1000) { (ms / 1000).to_string() } else { format!("{ms}ms") };
    let share = |permille: u64| match (permille / 10, permille % 10) {
        (whole, 0) => whole.to_string(),
        (whole, tenths) => format!("{whole}.{tenths}%"),
    };
    let settings = [
        ("--max-threshold", max_threshold.clone()),
        ("--min-threshold", min_threshold.clone()),
        ("--replication-budget", replication_budget.clone()),
        ("--max-replicas", max_replicas.map(|count| count.to_string())),
        ("--raise-after", raise_after.map(delay)),
        ("--lower-after", lower_after.map(delay)),
        ("--cooldown", cooldown.map(delay)),
        ("--surplus", surplus.map(share)),
    ];
    for (name, value) in settings {
        command.args(value.map(|value| format!("{name}={value}")));
    }
    command.args(target.json.then_some("--json")).arg("--").arg(&replay.log);
    let done = command.stderr(Stdio::piped()).spawn().and_then(std::process::Child::wait_with_output);
    let done = done.with_context(|| format!("cannot start {}", master.display()))?;
    if !done.status.success() {
        let stderr = String::from_utf8_lossy(&done.stderr);
        bail!("{}", stderr.trim_end().trim_start_matches("dfs-master: "));
    }
    Ok(())
}

fn change(Set { set, hot_class }: &Set) -> Policy {
    Policy {
        max_threshold: set.max_threshold.clone(),
        min_threshold: set.min_threshold.clone(),
        max_replicas: set.max_replicas,
        replication_budget: set.replication_budget.clone(),
        raise_after_ms: set.raise_after,
        lower_after_ms: set.lower_after,
        cooldown_ms: set.cooldown,
        surplus_permille: set.surplus,
        hot_class: hot_class.clone().map(|class| class.0.unwrap_or_default()),
    }
}

fn show(target: &Target, report: &PolicyReport) -> anyhow::Result<()> {
    if target.json {
        return print_json(report);
    }
    let PolicyReport { set, .. } = report;
    let setting = |set: &Option<String>, value: String| {
        if set.as_deref() == Some("auto") { format!("auto ({value})") } else { value }
    };
    let seconds = |ms: Option<u64>| format!("{} s", ms.unwrap_or_default() as f64 / 1000.0);
    let (max, min) =
        report.effective.clone().unwrap_or_else(|| (cost(report.max_milli), cost(report.min_milli)));
    let throttle = match report.pace_permille {
        1000.. => "no".to_owned(),
        pace => format!("to {} % of the budget, because copies are slowing down other requests", pace / 10),
    };
    let threshold = |set, value| {
        if report.max_milli == u64::MAX {
            setting(set, "no server is up".to_owned())
        } else {
            setting(set, format!("{value} per replica"))
        }
    };
    let lines = [
        ("max threshold", threshold(&set.max_threshold, max)),
        ("min threshold", threshold(&set.min_threshold, min)),
        ("max replicas", set.max_replicas.unwrap_or_default().to_string()),
        ("raise after", seconds(set.raise_after_ms)),
        ("lower after", seconds(set.lower_after_ms)),
        ("cooldown", seconds(set.cooldown_ms)),
        ("replication budget", setting(&set.replication_budget, throughput(report.budget_bytes_per_s))),
        ("copies throttled", throttle),
        (
            "surplus",
            format!("{} % of the free space", set.surplus_permille.unwrap_or_default() as f64 / 10.0),
        ),
        ("hot class", set.hot_class.clone().unwrap_or_else(|| "any".to_owned())),
        ("pending copies", report.raising.to_string()),
        ("pending removals", report.lowering.to_string()),
    ];
    pairs(&lines.map(|(label, value)| (label, value, Tone::Plain)));
    Ok(())
}
