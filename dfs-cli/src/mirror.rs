//! `dfs mirror`: copies a directory's snapshots to another cluster. `docs/design/mirroring.md` has the design.
//!
//! The subcommands sequence their steps on the main thread. Each step that touches files runs to its end on the [`driver::Driver`].

mod changes;
mod choice;
mod compare;
mod copy;
mod driver;
mod failure;
mod fs;
mod lock;
mod metadata;
mod promote;
mod retention;
mod run;
mod site;
mod start;
mod state;
mod status;
mod step;
mod tasks;
mod trail;
mod transfer;
mod verify;
mod window;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::Subcommand;

use crate::connect::Target;
use crate::output::ended;
use crate::values;

/// The exit code of a check that could not be completed.
const CHECK_FAILED: u8 = 2;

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
        #[arg(long, value_name = "DURATION", default_value = "26h", value_parser = values::seconds)]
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
    /// How long to wait for a cluster that does not respond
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

#[derive(Debug, clap::Args)]
pub(crate) struct RunArgs {
    /// The directory to copy: MASTERS:/PATH, or a path on a dfs mount
    source: OsString,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    reading: SourceArgs,
    #[command(flatten)]
    retention: retention::Retention,
    /// Replace a target that was changed, or that is not a mirror of this source. Its contents are first saved in a snapshot
    #[arg(long, alias = "rollback")]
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

pub(crate) fn run(target: &Target, command: &Command) -> ExitCode {
    let driver = driver::Driver::new();
    let (result, failed) = match command {
        Command::Run(args) => (driver.and_then(|it| run::run(&it, target, args)), ExitCode::FAILURE),
        Command::Promote(args) => (driver.and_then(|it| promote::run(&it, target, args)), ExitCode::FAILURE),
        Command::Status { target: args, max_age } => {
            (driver.and_then(|it| status::run(&it, target, args, *max_age)), CHECK_FAILED.into())
        }
        Command::Verify(args) => (driver.and_then(|it| verify::run(&it, target, args)), CHECK_FAILED.into()),
    };
    ended(result, failed)
}
