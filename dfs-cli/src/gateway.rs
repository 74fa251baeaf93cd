//! `dfs user`, `dfs key` and `dfs share`. `dfs-gateway` implements them, so that this program links none of it.

pub(crate) mod key;
pub(crate) mod share;
pub(crate) mod user;

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, anyhow};
use clap::Subcommand;
use dfs_proto::words::shell_word;

use crate::connect::Target;
use crate::output::shown;

pub(crate) const PROGRAM: &str = "dfs-gateway";
/// Where the packaged service looks for its credential.
pub(crate) const SERVICE_CREDENTIAL: &str = "/var/lib/dfs-gateway/client.credential";

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(crate) struct Args<C: Subcommand> {
    /// The gateways' state directory in the cluster, if they do not use the default, /.dfs-gateway
    #[arg(long, global = true, value_name = "PATH")]
    state_dir: Option<PathBuf>,
    #[command(subcommand)]
    command: C,
}

/// A subcommand that `dfs-gateway` runs.
pub(crate) trait Forwarded: Subcommand {
    /// The name of its group.
    const GROUP: &str;

    fn words(&self) -> Words;
}

/// A subcommand's arguments, in a form in which no value can pass for an option.
pub(crate) struct Words {
    options: Vec<OsString>,
    operand: Option<OsString>,
}

impl Words {
    fn new(subcommand: &str) -> Words {
        Words { options: vec![subcommand.into()], operand: None }
    }

    fn operand(self, operand: Option<impl AsRef<OsStr>>) -> Words {
        Words { operand: operand.map(|operand| operand.as_ref().to_owned()), ..self }
    }

    fn flag(mut self, name: &str, is_set: bool) -> Words {
        self.options.extend(is_set.then(|| name.into()));
        self
    }

    /// Adds the option once for each value.
    fn option(mut self, name: &str, values: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Words {
        self.options.extend(values.into_iter().map(|value| joined(name, value)));
        self
    }
}

fn joined(name: &str, value: impl AsRef<OsStr>) -> OsString {
    [OsStr::new(name), value.as_ref()].join(OsStr::new("="))
}

/// Replaces this process with `dfs-gateway`. Returns only on failure.
pub(crate) fn run<C: Forwarded>(target: &Target, args: &Args<C>) -> anyhow::Result<()> {
    let (program, target) = (find()?, target.for_files());
    // Explains a missing master or credential as every other command does.
    target.line(None)?;
    let mut command = Command::new(&program);
    command.arg(C::GROUP).arg(joined("--master", target.addr(None)?.to_string()));
    command.arg(joined("--credential", target.credential()?.option()));
    command.args(args.state_dir.iter().map(|dir| joined("--state-dir", dir)));
    let Words { options, operand } = args.command.words().flag("--json", target.json);
    let error = command.args(options).arg("--").args(operand).exec();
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
