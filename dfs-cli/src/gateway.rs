//! `dfs user`, `dfs key` and `dfs share`, and the search for the gateway's program.

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::{Arg, Subcommand};
use dfs_accounts::ClusterArgs;
use dfs_accounts::commands::validate;
use dfs_manage::options::user;
use dfs_proto::words::shell_word;

use crate::accounts;
use crate::connect::Target;

pub(crate) const PROGRAM: &str = "dfs-gateway";
/// Where the packaged service looks for its credential.
pub(crate) const SERVICE_CREDENTIAL: &str = "/var/lib/dfs-gateway/client.credential";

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

/// Returns the path of `dfs-gateway`, or says how to get it.
pub(crate) fn find() -> anyhow::Result<PathBuf> {
    crate::dev::find(PROGRAM).map_err(|_| {
        let advice = std::env::current_exe().ok().and_then(|own| build_command(&own)).unwrap_or_else(|| {
            format!("install the package {PROGRAM}, or run `cargo install --locked --path {PROGRAM}` in a checkout")
        });
        anyhow!("this command needs {PROGRAM}, which is neither beside dfs nor in PATH; {advice}")
    })
}

/// Returns how to build the gateway beside `own`, if that is `CHECKOUT/target/PROFILE/dfs`.
fn build_command(own: &Path) -> Option<String> {
    let profile = own.parent()?.file_name()?.to_str()?;
    let target = own.ancestors().nth(2).filter(|dir| dir.ends_with("target"))?;
    let checkout = target.parent().filter(|dir| dir.join(PROGRAM).is_dir())?;
    let profile = match profile {
        "debug" => "dev",
        "quick" | "release" => profile,
        _ => return None,
    };
    Some(format!(
        "build it with `cd {} && cargo build --profile {profile} --locked --target-dir target -p {PROGRAM}`",
        shell_word(checkout)
    ))
}
