//! `dfs rebuild-namespace`: creates a master's data directory from the chunk headers on the servers' disks.
//!
//! `dfs-chunkserver` lists the disks of stopped servers, and running servers are queried. `dfs-master` reads the
//! combined listing and writes the directory.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use dfs_auth::paths::default_credential;
use dfs_daemon::master_options::RebuildOptions;
use dfs_proto::conn::Keyring;
use dfs_proto::ids::ClusterId;
use dfs_proto::listing::Line;
use dfs_proto::security::PrincipalRole;

use crate::connect::Target;
use crate::output::ended;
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
    /// Saved CA of a secure cluster (security/ca.key of a backup), to authenticate to the chunk servers
    #[arg(long, value_name = "FILE", requires = "servers")]
    ca: Option<PathBuf>,
    /// Make the rebuilt cluster secure, with a new CA. This is the default with --ca, and if this machine has a
    /// credential of the cluster
    #[arg(long)]
    secure: bool,
}

pub(crate) fn run(target: &Target, args: &Args) -> ExitCode {
    ended(rebuild(target, args), ExitCode::FAILURE)
}

fn rebuild(target: &Target, args: &Args) -> anyhow::Result<ExitCode> {
    let writer = crate::programs::find("dfs-master")?;
    let mirrors = offline::count_mirrors(&args.disks);
    if mirrors > 0 && !target.json {
        println!(
            "note: these disks hold {mirrors} log mirrors, which restore more metadata; try `dfs recover --from-servers` first"
        );
    }
    let keyring = online::keyring(target, args.ca.as_deref())?;
    let (mut master, joined) = (master(target, args, &writer), joined_clusters(&keyring));
    let is_joined =
        |lines: &[Line]| online::cluster_of(lines).is_some_and(|cluster| joined.contains(&cluster));
    if args.servers.is_empty() {
        // The full listing bypasses this process, so a short one supplies the cluster's id.
        if args.secure || (!joined.is_empty() && is_joined(&offline::lines(&args.disks, &["--copies"])?)) {
            master.arg("--secure");
        }
        return offline::pipe(&args.disks, &[], master);
    }
    let lines = online::listing(&args.disks, &args.servers, &keyring, args.options.accept_missing_replicas)?;
    if args.secure || is_joined(&lines) {
        master.arg("--secure");
    }
    offline::feed(&lines, master)
}

/// Returns the clusters of the command's credential and of this machine's chunk servers. Headers do not record that a
/// cluster was secure, but a credential proves it.
fn joined_clusters(keyring: &Keyring) -> Vec<ClusterId> {
    let servers =
        dfs_auth::keyring(None, &default_credential(PrincipalRole::ChunkServer)).unwrap_or_default();
    [keyring, &servers].iter().filter_map(|keyring| Some(keyring.identity()?.cluster)).collect()
}

fn master(target: &Target, args: &Args, binary: &std::path::Path) -> Command {
    let mut master = Command::new(binary);
    master.arg("rebuild");
    if let Some(dir) = args.to.as_ref().filter(|_| !args.dry_run) {
        master.arg("--data").arg(dir);
    }
    args.options.pass_to(&mut master);
    if target.json {
        master.arg("--json");
    }
    master
}
