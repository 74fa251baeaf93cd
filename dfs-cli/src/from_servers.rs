//! `dfs recover --from-servers`: creates a master's data directory from the log mirrors on chunk servers.
//!
//! `dfs-chunkserver` finds the mirrors of stopped servers, and those of running servers are fetched. `dfs-master` reads
//! them and writes the directory.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::Context;
use dfs_proto::words::printable;

use crate::connect::Target;
use crate::output::{ended, warn};
use crate::recover::Args;
use crate::{offline, online};

pub(crate) fn run(target: &Target, args: &Args) -> ExitCode {
    ended(restore(target, args), ExitCode::FAILURE)
}

fn restore(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    args.to.iter().try_for_each(|dir| args.encryption.check(dir))?;
    let writer = crate::programs::find("dfs-master")?;
    let master = master(target, args, Command::new(writer));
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

fn master(target: &Target, args: &Args, mut master: Command) -> Command {
    master.arg("restore");
    if let Some(dir) = &args.to {
        master.arg("--data").arg(dir);
    }
    if let Some(generation) = args.generation {
        master.arg("--generation").arg(generation.to_string());
    }
    if let Some(ca) = &args.ca {
        master.arg("--ca").arg(ca);
    }
    if target.json {
        master.arg("--json");
    }
    master
}
