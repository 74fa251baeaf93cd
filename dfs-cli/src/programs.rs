//! Finds the other programs of dfs on this machine.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::anyhow;

pub(crate) const GATEWAY: &str = "dfs-gateway";
/// Where the gateway's packaged service looks for its credential.
pub(crate) const GATEWAY_CREDENTIAL: &str = "/var/lib/dfs-gateway/client.credential";

/// Returns the command with which a daemon prints the effective options of its configuration file.
pub(crate) fn print_config(binary: &str, file: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new(find(binary)?);
    command.args((binary == "dfs-master").then_some("run")).arg("--config").arg(file).arg("--print-config");
    Ok(command)
}

/// Returns the arguments for an option, or none if it has no value.
pub(crate) fn option(name: &str, value: Option<impl AsRef<OsStr>>) -> Vec<OsString> {
    value.map_or_else(Vec::new, |value| vec![name.into(), value.as_ref().into()])
}

/// Finds a binary beside this one, or else in PATH.
pub(crate) fn find(binary: &str) -> anyhow::Result<PathBuf> {
    let beside = std::env::current_exe()?.with_file_name(binary);
    let missing = || anyhow!("cannot find {binary} at {} or in PATH; install it", beside.display());
    if beside.is_file() { Ok(beside) } else { in_path(binary).ok_or_else(missing) }
}

pub(crate) fn in_path(binary: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).map(|dir| dir.join(binary)).find(|file| file.is_file())
}

/// Returns the path of `dfs-gateway`, or says how to get it.
pub(crate) fn find_gateway() -> anyhow::Result<PathBuf> {
    find(GATEWAY).map_err(|_| {
        anyhow!(
            "this command needs {GATEWAY}, which is neither beside dfs nor in PATH; install the package {GATEWAY}, or in a \
             checkout run `scripts/quickstart.sh --gateway`"
        )
    })
}
