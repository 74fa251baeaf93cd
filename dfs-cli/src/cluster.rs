//! `dfs cluster create`: creates a secure cluster. The master's binary writes the directory.

use std::process::ExitCode;

use clap::Subcommand;
use dfs_daemon::master_options::NewCluster;

use crate::connect::Target;
use crate::offline::run_master;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secure cluster: the first master's directory, a certificate authority and an admin credential
    ///
    /// Run this on the first master's machine. Then start the master, and add machines with `dfs token create` and
    /// `dfs join`.
    Create(NewCluster),
}

pub(crate) fn run(target: &Target, Command::Create(args): &Command) -> anyhow::Result<ExitCode> {
    run_master(target, "creating the cluster", |master| args.pass_to(master.args(["init", "--secure"])))
}
