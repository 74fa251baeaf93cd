//! Finds the other programs of dfs on this machine.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::anyhow;
use dfs_proto::words::shell_word;

pub(crate) const GATEWAY: &str = "dfs-gateway";
/// Where the gateway's packaged service looks for its credential.
pub(crate) const GATEWAY_CREDENTIAL: &str = "/var/lib/dfs-gateway/client.credential";

/// Returns the command with which a daemon prints the effective options of its configuration file.
pub(crate) fn print_config(binary: &str, file: &Path) -> anyhow::Result<Command> {
    let mut command = Command::new(find(binary)?);
    command.args((binary == "dfs-master").then_some("run")).arg("--config").arg(file).arg("--print-config");
    Ok(command)
}

/// Finds a binary beside this one, or else in PATH.
pub(crate) fn find(binary: &str) -> anyhow::Result<PathBuf> {
    let beside = std::env::current_exe()?.with_file_name(binary);
    if beside.is_file() {
        return Ok(beside);
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|dir| dir.join(binary)).find(|file| file.is_file());
    found.ok_or_else(|| anyhow!("cannot find {binary} at {} or in PATH; install it", beside.display()))
}

/// Returns the path of `dfs-gateway`, or says how to get it.
pub(crate) fn find_gateway() -> anyhow::Result<PathBuf> {
    find(GATEWAY).map_err(|_| {
        let advice = std::env::current_exe().ok().and_then(|own| build_command(&own)).unwrap_or_else(|| {
            format!("install the package {GATEWAY}, or run `cargo install --locked --path {GATEWAY}` in a checkout")
        });
        anyhow!("this command needs {GATEWAY}, which is neither beside dfs nor in PATH; {advice}")
    })
}

/// Returns how to build the gateway beside `own`, if that is `CHECKOUT/target/PROFILE/dfs`.
fn build_command(own: &Path) -> Option<String> {
    let profile = own.parent()?.file_name()?.to_str()?;
    let target = own.ancestors().nth(2).filter(|dir| dir.ends_with("target"))?;
    let checkout = target.parent().filter(|dir| dir.join(GATEWAY).is_dir())?;
    let profile = match profile {
        "debug" => "dev",
        "release" => profile,
        // Only the script reuses what it has compiled.
        "quick" => {
            return Some(format!("build it with `{}/scripts/quickstart.sh --gateway`", shell_word(checkout)));
        }
        _ => return None,
    };
    Some(format!(
        "build it with `cd {} && cargo build --profile {profile} --locked --target-dir target -p {GATEWAY}`",
        shell_word(checkout)
    ))
}
