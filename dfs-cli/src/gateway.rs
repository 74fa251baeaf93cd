//! `dfs user`, `dfs key` and `dfs share`, which manage the gateway's accounts.

use std::path::PathBuf;

use clap::{Arg, Subcommand};
use dfs_accounts::ClusterArgs;
use dfs_accounts::commands::validate;
use dfs_manage::options::user;

use crate::accounts;
use crate::connect::Target;

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, mut_subcommands = |command| command.mut_args(accept_names).mut_args(validate))]
pub(crate) struct Args<C: Subcommand> {
    /// The gateways' state directory in the cluster
    #[arg(long, global = true, value_name = "PATH", default_value = dfs_accounts::STATE_DIR)]
    state_dir: PathBuf,
    #[command(subcommand)]
    command: C,
}

/// Lets an option take the names of this machine's users or groups.
fn accept_names(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("uid") => arg.value_parser(|text: &str| user::id(&accounts::uid(text)?.to_string())),
        Some("gid") => arg.value_parser(|text: &str| user::id(&accounts::gid(text)?.to_string())),
        Some("groups") => arg.value_parser(|text: &str| {
            let ids = text.split_terminator(',').map(|group| Ok(accounts::gid(group.trim())?.to_string()));
            user::groups(&ids.collect::<anyhow::Result<Vec<_>>>()?.join(","))
        }),
        _ => arg,
    }
}

pub(crate) fn run<C: Subcommand>(
    target: &Target,
    Args { state_dir, command }: Args<C>,
    run: fn(&ClusterArgs, C, bool) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // Explains a missing master or credential as every other command does.
    target.connection(None)?;
    let (master, credential) = (target.addr(None)?.to_string(), target.credential()?.option().to_owned());
    crate::signals::ignore_closed_pipes();
    run(&ClusterArgs { master, credential: Some(credential), state_dir }, command, target.json)
}
