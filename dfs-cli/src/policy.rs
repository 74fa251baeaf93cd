//! `dfs policy`: shows and tunes load-adaptive replication.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, bail};
use clap::Subcommand;
use dfs_daemon::master_options::PolicyOptions;
use dfs_proto::admin::{Heat, Policy, PolicyReport};

use crate::connect::Target;
use crate::output::{Pairs, cost, from_root, print_json, throughput};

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
    set: PolicyOptions,
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("some").args(NAMES).arg("hot_class").required(true).multiple(true))]
pub(crate) struct Set {
    #[command(flatten)]
    set: PolicyOptions,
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

pub(crate) fn run(target: &Target, command: &Command) -> anyhow::Result<()> {
    let change = match command {
        Command::Show => Policy::default(),
        Command::Set(Set { set, hot_class }) => {
            Policy { hot_class: hot_class.clone().map(|class| class.0.unwrap_or_default()), ..set.change() }
        }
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
    replay.set.pass_to(command.arg("replay"));
    command.args(target.json.then_some("--json")).arg("--").arg(&replay.log);
    let done = command.stderr(Stdio::piped()).spawn().and_then(std::process::Child::wait_with_output);
    let done = done.with_context(|| format!("cannot start {}", master.display()))?;
    if !done.status.success() {
        let stderr = String::from_utf8_lossy(&done.stderr);
        bail!("{}", stderr.trim_end().trim_start_matches("dfs-master: "));
    }
    Ok(())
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
    // A chunk on a server that reads have saturated has lower thresholds.
    let is_auto = [&set.max_threshold, &set.min_threshold].iter().all(|set| set.as_deref() == Some("auto"));
    let bound = if is_auto { "at most " } else { "" };
    let busiest = target.call(&Heat { ino: None, most: 1 }, None).ok().and_then(|mut heat| {
        let chunk = heat.chunks.pop()?;
        let (own, file) = (chunk.thresholds?, from_root(&chunk.path));
        let text = format!("max {}, min {} per replica of {file}:{}", own.max, own.min, chunk.index.0);
        Some((text, own.basis))
    });
    let (busiest, its_basis) = busiest.unwrap_or_default();
    let threshold = |set, value| match report.max_milli {
        u64::MAX => setting(set, "no server is up".to_owned()),
        _ => setting(set, format!("{bound}{value} per replica")),
    };
    let surplus = set.surplus_permille.unwrap_or_default() as f64 / 10.0;
    let mut page = Pairs::default();
    page.plain("max threshold", threshold(&set.max_threshold, max));
    page.plain("min threshold", threshold(&set.min_threshold, min));
    page.plain("basis", report.basis.as_deref().unwrap_or_default());
    page.plain("busiest chunk", busiest);
    page.plain("its basis", its_basis);
    page.plain("max replicas", set.max_replicas.unwrap_or_default());
    page.plain("raise after", seconds(set.raise_after_ms));
    page.plain("lower after", seconds(set.lower_after_ms));
    page.plain("cooldown", seconds(set.cooldown_ms));
    page.plain("replication budget", setting(&set.replication_budget, throughput(report.budget_bytes_per_s)));
    page.plain("copies throttled", throttle);
    page.plain("surplus", format!("{surplus} % of the free space"));
    page.plain("hot class", set.hot_class.as_deref().unwrap_or("any"));
    page.plain("pending copies", report.raising);
    page.plain("pending removals", report.lowering);
    page.print_non_empty();
    Ok(())
}
