//! `dfs doctor`: finds problems on this machine and in its cluster, and suggests remedies. It changes nothing.
//!
//! Reading order: [`kernel`], [`machine`] (FUSE, clock, mounts), [`processes`] (ports, limits and certificates), [`disks`]
//! (the configured disks of chunk servers), [`cluster`] (the master's reports), [`masters`] (the group), [`network`]
//! (connections to and between chunk servers), [`snapshots`] (the empty directories that they keep), [`encryption`] (plain disks, caches and swap).

mod cluster;
pub(crate) mod disks;
mod encryption;
mod kernel;
mod machine;
mod masters;
mod network;
mod processes;
mod snapshots;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use dfs_manage::progress::Progress;
use dfs_proto::words::printable;
use serde::Serialize;

use crate::connect::Target;
use crate::output::{Tone, colour, json_or, paint, say};

/// The advice for a check that was skipped because authentication failed.
const NEEDS_CREDENTIAL: &str = "run `dfs doctor` on a master, or with an admin or monitor credential";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// System configuration directory
    #[arg(long, value_name = "DIR", default_value = "/etc")]
    etc: PathBuf,
}

/// The severity of a finding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Level {
    Good,
    /// A warning: dfs works, but the operator should know.
    Advice,
    Wrong,
}

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Finding {
    level: Level,
    what: String,
    found: String,
    /// The remedy; empty if none is needed.
    todo: String,
}

/// The result of one check, without its subject: the level, what was found, and the remedy.
struct Verdict(Level, String, String);

fn good(found: impl Into<String>) -> Verdict {
    Verdict(Level::Good, found.into(), String::new())
}

fn advice(found: impl Into<String>, todo: impl Into<String>) -> Verdict {
    Verdict(Level::Advice, found.into(), todo.into())
}

fn wrong(found: impl Into<String>, todo: impl Into<String>) -> Verdict {
    Verdict(Level::Wrong, found.into(), todo.into())
}

/// The results of the checks so far.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Findings(Vec<Finding>);

impl Findings {
    fn add(&mut self, what: impl Into<String>, Verdict(level, found, todo): Verdict) {
        self.0.push(Finding { level, what: what.into(), found, todo });
    }

    fn has_error(&self) -> bool {
        self.0.iter().any(|finding| finding.level == Level::Wrong)
    }
}

/// Runs all checks. `etc` is the machine's configuration directory.
pub(crate) fn findings(target: &Target, etc: &Path) -> Findings {
    let mut findings = Findings::default();
    kernel::check(&dfs_daemon::kernel::Kernel::running(), &mut findings);
    let caches = machine::check(etc, &mut findings);
    processes::limits(&mut findings);
    processes::master(etc, &mut findings);
    processes::certificates(etc, &mut findings);
    let status = cluster::check(target, &mut findings);
    snapshots::check(target, status.as_ref(), &mut findings);
    disks::check(etc, status.as_ref(), &mut findings);
    encryption::check(etc, status.as_ref(), &caches, &mut findings);
    findings
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    let progress = Progress::show("checking this machine and the cluster");
    let findings = findings(target, &args.etc);
    drop(progress);
    json_or(target.json, &findings, || show(&findings.0))?;
    Ok(if findings.has_error() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn show(findings: &[Finding]) {
    let colour = colour();
    for Finding { level, what, found, todo } in findings {
        let (word, tone) = match level {
            Level::Good => ("ok     ", Tone::Good),
            Level::Advice => ("warning", Tone::Plain),
            Level::Wrong => ("error  ", Tone::Bad),
        };
        println!("{}  {}: {}", paint(word, tone, colour), printable(what), printable(found));
        if !todo.is_empty() {
            say!("         {todo}");
        }
    }
}
