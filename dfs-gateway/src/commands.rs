//! `dfs-gateway user`, `key` and `share`, which the `dfs` of release 0.3.0 executes.

use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use dfs_accounts::ClusterArgs;
use dfs_accounts::commands::{self, validate};
use dfs_daemon::logging;
use dfs_manage::options;
use dfs_proto::words::{in_words, printable, wrong_usage};

/// The same as `dfs user`, `dfs key` and `dfs share`, whose help describes the options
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
        drop(writeln!(io::stderr(), "dfs: {}", printable(&in_words(error.as_ref()))));
    }
    Some(ExitCode::FAILURE)
}

fn run(line: Line) -> anyhow::Result<()> {
    logging::start(&logging::Target::Stderr, "warn")?;
    match line {
        Line::User(group) => commands::user(&group.cluster, group.command, group.json),
        Line::Key(group) => commands::key(&group.cluster, group.command, group.json),
        Line::Share(group) => commands::share(&group.cluster, group.command, group.json),
    }
}
