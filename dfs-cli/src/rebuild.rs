//! `dfs rebuild-namespace`: creates a master's data directory from the chunk headers on the servers' disks.
//!
//! `dfs-chunkserver` lists the disks of stopped servers, and running servers are queried. `dfs-master` reads the
//! combined listing and writes the directory.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use dfs_daemon::encryption::Requirement;
use dfs_daemon::master_options::RebuildOptions;

use crate::connect::Target;
use crate::programs::option;
use crate::{offline, online};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Disk directory of a stopped chunk server. Repeat for every disk
    #[arg(long = "disk", value_name = "DIR", required_unless_present = "servers")]
    disks: Vec<PathBuf>,
    /// Address of a running chunk server that has no master. Repeat for every server not covered by --disk
    #[arg(long = "server", value_name = "HOST[:PORT]")]
    servers: Vec<String>,
    /// Master data directory to create, which must be new or empty. Without this flag, only print a report
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Write nothing, even with --to
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    options: RebuildOptions,
    /// Saved CA of a secure cluster (security/ca.key of a backup), to authenticate to the chunk servers and keep the gateways' access keys
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    #[command(flatten)]
    encryption: Requirement,
}

pub(crate) fn run(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    args.to.iter().try_for_each(|dir| args.encryption.check(dir))?;
    let mut master = Command::new(crate::programs::find("dfs-master")?);
    master.arg("rebuild").args(option("--data", args.to.as_ref().filter(|_| !args.dry_run)));
    args.options.pass_to(master.args(option("--ca", args.ca.as_ref())));
    master.args(target.json.then_some("--json"));
    let mirrors = offline::count_mirrors(&args.disks);
    if mirrors > 0 && !target.json {
        println!(
            "note: these disks hold {mirrors} log mirrors, which restore more metadata; try `dfs recover --from-servers` first"
        );
    }
    let keyring = online::keyring(target, args.ca.as_deref())?;
    if args.servers.is_empty() {
        return offline::pipe(&args.disks, &[], master);
    }
    let lines = online::listing(&args.disks, &args.servers, &keyring, args.options.accept_missing_replicas)?;
    offline::feed(&lines, master)
}
