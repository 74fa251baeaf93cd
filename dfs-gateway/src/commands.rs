//! The commands `user`, `key` and `share`, which change the gateways' state without a running gateway.
//!
//! `dfs` documents their options, resolves the cluster, and then executes this program.

mod caller;
mod home;
mod key;
mod output;
mod prompt;
mod share;
mod user;

use std::io::{self, ErrorKind};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;
use clap::{Arg, Args, Parser, Subcommand};
use dfs_client::fs::ConnectOptions;
use dfs_daemon::logging;
use dfs_manage::options;
use dfs_proto::words::{in_words, wrong_usage};

use crate::config::ClusterArgs;
use crate::gateway::Cluster;
use crate::shares;

/// How long a request is retried during an outage. It covers an election.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for the master to end the session.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// Run by `dfs user`, `dfs key` and `dfs share`, whose help describes the options
#[derive(Debug, Parser)]
#[command(name = "dfs-gateway")]
enum Line {
    User(Group<options::user::Command>),
    Key(Group<options::key::Command>),
    Share(Group<options::share::Command>),
}

#[derive(Debug, Args)]
#[command(mut_subcommands = |command| command.mut_args(validate))]
struct Group<C: Subcommand> {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Print JSON instead of tables
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: C,
}

/// Adds the checks that depend on the gateway's own rules.
fn validate(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("root") => arg.value_name("ROOT").value_parser(home::normalise),
        Some("service") => arg.value_name("SERVICE").value_parser(key::service),
        _ => arg,
    }
}

/// Runs the command that the first argument names. Returns `None` if it names none.
pub(crate) fn run_if_named() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|first| first.to_str().is_some_and(Line::has_subcommand))?;
    let line = match Line::try_parse() {
        Ok(line) => line,
        Err(wrong) if wrong.use_stderr() => return Some(wrong_usage("dfs", &wrong)),
        Err(help) => help.exit(),
    };
    let Err(error) = run(line) else { return Some(ExitCode::SUCCESS) };
    if error.downcast_ref::<io::Error>().is_none_or(|error| error.kind() != ErrorKind::BrokenPipe) {
        output::note(&in_words(error.as_ref()));
    }
    Some(ExitCode::FAILURE)
}

fn run(line: Line) -> anyhow::Result<()> {
    logging::start(&logging::Target::Stderr, "warn")?;
    match line {
        Line::User(group) => group.run(user::run),
        Line::Key(group) => group.run(key::run),
        Line::Share(group) => group.run(share::run).map_err(explain_missing_target),
    }
}

/// Other `dfs` commands take paths on a mount, which makes such a path the likely mistake.
fn explain_missing_target(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref() {
        Some(shares::Error::Target(cause)) if cause.errno() == libc::ENOENT => {
            anyhow!(
                "{}; use a path from the cluster's root, without the mount point",
                in_words(error.as_ref())
            )
        }
        _ => error,
    }
}

impl<C: Subcommand> Group<C> {
    fn run(self, work: impl AsyncFnOnce(&Cluster, C, bool) -> anyhow::Result<()>) -> anyhow::Result<()> {
        caller::authorize(&self.cluster)?;
        // The worker keeps the session alive while this thread waits for a password.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let result = runtime.block_on(async {
            let cluster =
                Cluster::connect(&self.cluster, ConnectOptions::new().timeout(Some(TIMEOUT))).await?;
            let result = work(&cluster, self.command, self.json).await;
            // Changes are already durable. Closing only spares other clients the wait for the session's expiry.
            drop(tokio::time::timeout(CLOSE_MAX, cluster.files.clone().close()).await);
            result
        });
        runtime.shutdown_background();
        result
    }
}
