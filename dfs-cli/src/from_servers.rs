//! `dfs recover --from-servers`: creates a master's data directory from the log mirrors on chunk servers.
//!
//! `dfs-chunkserver` finds the mirrors of stopped servers, and those of running servers are fetched. `dfs-master` reads
//! them and writes the directory.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::Context;
use dfs_proto::words::printable;

use crate::connect::Target;
use crate::output::warn;
use crate::programs::option;
use crate::recover::Args;
use crate::{offline, online};

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    args.to.iter().try_for_each(|dir| args.encryption.check(dir))?;
    let mut master = Command::new(crate::programs::find("dfs-master")?);
    master.arg("restore").args(option("--data", args.to.as_ref()));
    master.args(option("--generation", args.generation.map(|number| number.to_string())));
    master.args(option("--ca", args.ca.as_ref())).args(target.json.then_some("--json"));
    if args.servers.is_empty() {
        name_chosen_mirrors(&args.disks);
        return offline::pipe(&args.disks, &["--copies"], master);
    }
    args.encryption.check(&args.scratch).context("--scratch")?;
    let scratch = tempfile::Builder::new().prefix("dfs-copies-").tempdir_in(&args.scratch);
    let scratch = scratch.with_context(|| format!("--scratch {}", args.scratch.display()))?;
    let keyring = online::keyring(target, args.ca.as_deref())?;
    let lines = online::mirrors(&args.disks, &args.servers, &keyring, &offline::utf8_alias(scratch.path())?)?;
    offline::feed(&lines, master)
}

/// Tells the operator which servers' disks to bring, if not every server kept a mirror.
fn name_chosen_mirrors(disks: &[PathBuf]) {
    let addresses = offline::listed_mirrors(disks).join(", ");
    if !addresses.is_empty() {
        warn(&format!("note: the log mirrors were last on {}; include these servers", printable(&addresses)));
    }
}
