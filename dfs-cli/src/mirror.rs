//! `dfs mirror`: copies a directory's snapshots to another cluster, with [`dfs_mirror`].

mod clusters;
mod report;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Subcommand;
use dfs_mirror::{Mirror, Reading, Retention, RunOptions, VerifyOptions};

use crate::connect::Target;
use crate::output::{json_or, shown};
use crate::values;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Copy the source's newest snapshot to the target, and take a snapshot there
    ///
    /// Run it at the backup site. It copies only the changes since the last run, and continues an interrupted one.
    Run(RunArgs),
    /// Show the last copy, and fail if it is too old
    ///
    /// Exit code: 0 recent, 1 too old or no copy, 2 check failed.
    Status {
        #[command(flatten)]
        target: TargetArgs,
        /// The greatest acceptable age of the last copy, counted from its snapshot at the source
        #[arg(long, value_name = "DURATION", default_value = "26h", value_parser = values::duration)]
        max_age: Duration,
    },
    /// Compare a copy with the source's snapshot, byte for byte
    ///
    /// Exit code: 0 equal, 1 differences found, 2 check failed.
    Verify(VerifyArgs),
    /// End the mirror, so that the target can be used in place of the source
    ///
    /// If a run is unfinished, the target returns to its last complete copy. All snapshots stay.
    Promote(TargetArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct TargetArgs {
    /// The directory that holds the copies: a path on a dfs mount, or MASTERS:/PATH with --credential
    target: OsString,
    /// How long to wait for a cluster that does not respond. A bare number is seconds
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = timeout)]
    timeout: Duration,
}

#[derive(Debug, clap::Args)]
pub(crate) struct SourceArgs {
    /// The credential for the source's cluster, or `none` for an open one. It may be read-only, and must not squash root
    #[arg(long, value_name = "FILE")]
    source_credential: Option<PathBuf>,
    /// The most file data to read from the source per second, such as 50MB/s or 400Mbit
    #[arg(long, value_name = "RATE", value_parser = rate)]
    bwlimit: Option<u64>,
}

impl From<SourceArgs> for Reading {
    fn from(args: SourceArgs) -> Reading {
        Reading { credential: args.source_credential, rate: args.bwlimit }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// The directory to copy: MASTERS:/PATH, or a path on a dfs mount
    source: OsString,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    reading: SourceArgs,
    /// Keep the last N copies. Without any --keep option, all are kept
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    keep: Option<u16>,
    /// Also keep the last copy of each of the last N days (UTC) that have one
    #[arg(long, value_name = "N")]
    keep_daily: Option<u16>,
    /// Also keep the last copy of each of the last N weeks that have one
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u16>,
    /// Replace a target that was changed, or that is not a mirror of this source. Its contents are first saved in a snapshot
    #[arg(long)]
    overwrite: bool,
    /// Read all data at both sites, and rewrite whatever differs or is unreadable at the target
    #[arg(long)]
    repair: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    reading: SourceArgs,
    /// The copy to compare (default: the newest one whose snapshot the source still has)
    #[arg(long, value_name = "NAME")]
    snapshot: Option<OsString>,
    /// Compare everything but the contents of files
    #[arg(long)]
    metadata_only: bool,
}

fn rate(text: &str) -> anyhow::Result<u64> {
    let rate = dfs_proto::values::rate(text, 1)?;
    ensure!(rate >= 10_000, "use at least 10kB/s, and a unit, as in 50MB/s or 400Mbit");
    Ok(rate)
}

fn timeout(text: &str) -> anyhow::Result<Duration> {
    let timeout = values::seconds(text)?;
    ensure!((Duration::from_secs(1)..=Duration::from_hours(24)).contains(&timeout), "use 1s to 24h");
    Ok(timeout)
}

pub(crate) fn run(options: Target, command: Command) -> anyhow::Result<ExitCode> {
    crate::signals::ignore_closed_pipes();
    let json = options.json;
    let open = |args: TargetArgs| Mirror::new(Box::new(options), args.target, args.timeout);
    match command {
        Command::Run(args) => {
            let RunArgs { source, target, reading, keep, keep_daily, keep_weekly, overwrite, repair } = args;
            let (reading, retention) = (reading.into(), Retention { keep, keep_daily, keep_weekly });
            let mirror = open(target)?;
            let report = mirror.run(&RunOptions { source, reading, retention, overwrite, repair })?;
            json_or(json, &report, || report::run(&report)).map(|()| ExitCode::SUCCESS)
        }
        Command::Status { target, max_age } => {
            report::status(json, &shown(&target.target), open(target)?.status()?, max_age)
        }
        Command::Verify(VerifyArgs { target, reading, snapshot, metadata_only }) => {
            let options = VerifyOptions { reading: reading.into(), snapshot, metadata_only };
            report::verification(json, open(target)?.verify(&options)?, metadata_only)
        }
        Command::Promote(target) => report::promotion(json, &shown(&target.target), open(target)?.promote()?),
    }
}
