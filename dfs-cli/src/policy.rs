//! `dfs policy`: how the number of replicas follows the load.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_proto::meta::{Policy, PolicyReport};

use crate::connect::Target;
use crate::output::{Tone, cost, pairs, throughput};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// The settings, and what they come to with the servers that are up
    Show,
    /// Change settings; those that are not named stay
    Set(Set),
    /// What other settings would have done with what a master has recorded of loads
    Replay(Replay),
}

#[derive(Debug, clap::Args)]
pub(crate) struct Replay {
    /// A file of the log of loads, or the directory of them: `load` in the master's directory
    log: PathBuf,
    /// Those that are not named are as they were recorded
    #[command(flatten)]
    set: Settings,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("some").args(NAMES).required(true).multiple(true))]
pub(crate) struct Set {
    #[command(flatten)]
    set: Settings,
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

#[derive(Debug, clap::Args)]
struct Settings {
    /// Add replicas above this read load per replica: 50MB/s, 2000req/s, cost units per second, or auto (a quarter of a
    /// server's capacity, while a holder is busy)
    #[arg(long, value_name = "LOAD")]
    max_threshold: Option<String>,
    /// Remove a replica if the others would stay below this load each: same units, or auto (a third of the max threshold)
    #[arg(long, value_name = "LOAD")]
    min_threshold: Option<String>,
    /// Most replicas per chunk; 1 keeps all chunks at their goal
    #[arg(long, value_name = "N")]
    max_replicas: Option<u64>,
    /// Limit on copy traffic: 200MB/s, bytes per second, or auto (a fifth of the cluster's capacity)
    #[arg(long, value_name = "RATE")]
    replication_budget: Option<String>,
    /// Time above the max threshold before replicas are added
    #[arg(long, value_name = "SECONDS")]
    raise_after: Option<u64>,
    /// Time below the min threshold before a replica is removed
    #[arg(long, value_name = "SECONDS")]
    lower_after: Option<u64>,
    /// Minimum time between two reversals of a chunk's direction
    #[arg(long, value_name = "SECONDS")]
    cooldown: Option<u64>,
    /// Share of the free space that surplus replicas may use
    #[arg(long, value_name = "PERCENT")]
    surplus: Option<u64>,
}

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let change = match command {
        Command::Show => Policy::default(),
        Command::Set(set) => change(&set.set),
        Command::Replay(replay) => return self::replay(target, replay),
    };
    let report = target.ask(&change, None)?;
    if let Some(why) = &report.refused {
        bail!("nothing was changed: {why}");
    }
    show(target, &report)
}

/// The policy is the master's: its binary replays.
fn replay(target: &Target, replay: &Replay) -> anyhow::Result<()> {
    let master = crate::dev::find("dfs-master")?;
    let mut command = std::process::Command::new(&master);
    command.arg("replay");
    let Settings { max_threshold, min_threshold, replication_budget, .. } = &replay.set;
    let Settings { max_replicas, raise_after, lower_after, cooldown, surplus, .. } = replay.set;
    let number = |number: Option<u64>| number.map(|number| number.to_string());
    let settings = [
        ("--max-threshold", max_threshold.clone()),
        ("--min-threshold", min_threshold.clone()),
        ("--replication-budget", replication_budget.clone()),
        ("--max-replicas", number(max_replicas)),
        ("--raise-after", number(raise_after)),
        ("--lower-after", number(lower_after)),
        ("--cooldown", number(cooldown)),
        ("--surplus", number(surplus)),
    ];
    for (name, value) in settings {
        command.args(value.map(|value| format!("{name}={value}")));
    }
    command.args(target.json.then_some("--json")).arg("--").arg(&replay.log);
    let done = command.stderr(Stdio::piped()).spawn().and_then(std::process::Child::wait_with_output);
    let done = done.with_context(|| format!("cannot start {}", master.display()))?;
    if !done.status.success() {
        let said = String::from_utf8_lossy(&done.stderr);
        bail!("{}", said.trim_end().trim_start_matches("dfs-master: "));
    }
    Ok(())
}

fn change(set: &Settings) -> Policy {
    let ms = |seconds: Option<u64>| seconds.map(|seconds| seconds.saturating_mul(1000));
    Policy {
        max_threshold: set.max_threshold.clone(),
        min_threshold: set.min_threshold.clone(),
        max_replicas: set.max_replicas,
        replication_budget: set.replication_budget.clone(),
        raise_after_ms: ms(set.raise_after),
        lower_after_ms: ms(set.lower_after),
        cooldown_ms: ms(set.cooldown),
        surplus_permille: set.surplus.map(|percent| percent.saturating_mul(10)),
    }
}

fn show(target: &Target, report: &PolicyReport) -> anyhow::Result<()> {
    if target.json {
        println!("{}", serde_json::to_string_pretty(report)?);
        return Ok(());
    }
    let PolicyReport { set, .. } = report;
    let setting = |set: &Option<String>, value: String| {
        if set.as_deref() == Some("auto") { format!("auto ({value})") } else { value }
    };
    let seconds = |ms: Option<u64>| format!("{} s", ms.unwrap_or_default() / 1000);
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
        ("surplus", format!("{} % of the free space", set.surplus_permille.unwrap_or_default() / 10)),
        ("pending copies", report.raising.to_string()),
        ("pending removals", report.lowering.to_string()),
    ];
    pairs(&lines.map(|(label, value)| (label, value, Tone::Plain)));
    Ok(())
}
