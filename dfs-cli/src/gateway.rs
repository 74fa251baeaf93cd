//! `dfs user`, `dfs key` and `dfs share`. `dfs-gateway` implements them, so that this program links none of it.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, anyhow};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, CommandFactory, Subcommand};
use dfs_manage::options::user::Groups;
use dfs_proto::words::shell_word;

use crate::accounts;
use crate::connect::Target;
use crate::output::shown;

pub(crate) const PROGRAM: &str = "dfs-gateway";
/// Where the packaged service looks for its credential.
pub(crate) const SERVICE_CREDENTIAL: &str = "/var/lib/dfs-gateway/client.credential";

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true, mut_subcommands = |command| command.mut_args(accept_names))]
pub(crate) struct Args<C: Subcommand> {
    /// The gateways' state directory in the cluster, if they do not use the default, /.dfs-gateway
    #[arg(long, global = true, value_name = "PATH")]
    state_dir: Option<PathBuf>,
    // Only validated here. `forwarded` reads its values.
    #[command(subcommand)]
    _command: C,
}

/// Lets an option take the names of this machine's users or groups. The gateway takes only IDs.
fn accept_names(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("uid") => arg.value_parser(accounts::uid),
        Some("gid") => arg.value_parser(accounts::gid),
        Some("groups") => arg.value_parser(|text: &str| {
            let ids = text.split_terminator(',').map(|group| accounts::gid(group.trim()));
            ids.collect::<anyhow::Result<_>>().map(Groups)
        }),
        _ => arg,
    }
}

/// Returns an argument's values, with IDs in place of user and group names.
fn values(matches: &ArgMatches, id: &str) -> Vec<OsString> {
    match (matches.try_get_one::<u32>(id), matches.try_get_one::<Groups>(id)) {
        (Ok(Some(number)), _) => vec![number.to_string().into()],
        (_, Ok(Some(Groups(ids)))) => vec![Vec::from_iter(ids.iter().map(u32::to_string)).join(",").into()],
        _ => matches.get_raw(id).into_iter().flatten().map(OsStr::to_owned).collect(),
    }
}

/// Returns this process's command group, and its subcommand with arguments. No value in them can pass for an option.
fn forwarded() -> Option<(String, Vec<OsString>)> {
    let (definition, matches) = (crate::Args::command(), crate::Args::command().get_matches());
    let (group, matches) = matches.subcommand()?;
    let (name, matches) = matches.subcommand()?;
    let (mut options, mut operands) = (vec![name.into()], vec!["--".into()]);
    for arg in definition.find_subcommand(group)?.find_subcommand(name)?.get_arguments() {
        let id = arg.get_id().as_str();
        match arg.get_long().map(|long| format!("--{long}")) {
            _ if matches.value_source(id) != Some(ValueSource::CommandLine) => {}
            Some(flag) if !arg.get_action().takes_values() => options.push(flag.into()),
            Some(option) => options.extend(values(matches, id).iter().map(|value| joined(&option, value))),
            None => operands.extend(values(matches, id)),
        }
    }
    Some((group.to_owned(), [options, operands].concat()))
}

fn joined(name: &str, value: impl AsRef<OsStr>) -> OsString {
    [OsStr::new(name), value.as_ref()].join(OsStr::new("="))
}

/// Replaces this process with `dfs-gateway`. Returns only on failure.
pub(crate) fn run<C: Subcommand>(target: &Target, args: &Args<C>) -> anyhow::Result<()> {
    let (program, target) = (find()?, target.for_files());
    // Explains a missing master or credential as every other command does.
    target.connection(None)?;
    let mut command = Command::new(&program);
    let (group, words) = forwarded().expect("the command line has been parsed");
    command.arg(group).arg(joined("--master", target.addr(None)?.to_string()));
    command.arg(joined("--credential", target.credential()?.option()));
    command.args(args.state_dir.iter().map(|dir| joined("--state-dir", dir)));
    let error = command.args(target.json.then_some("--json")).args(words).exec();
    Err(error).with_context(|| format!("cannot start {}", shown(&program)))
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
