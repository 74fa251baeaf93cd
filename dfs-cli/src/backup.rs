//! `dfs backup` and `dfs restore`. `dfs-master` does the work, because it knows its files and verifies a backup by
//! loading it as it would at startup.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use dfs_daemon::encryption::Requirement;
use dfs_manage::progress::Progress;
use dfs_proto::control::{ListLog, LogListing};

use crate::connect::Target;
use crate::offline::run_master_watched;
use crate::programs::option;

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Backup directory, which must be new or empty. It needs as much space as the master's data directory. In a
    /// secure cluster it receives the CA's key, and must be kept secret
    #[arg(value_name = "DIR")]
    to: PathBuf,
    #[command(flatten)]
    encryption: Requirement,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Backup directory. It is not modified
    #[arg(value_name = "DIR")]
    from: PathBuf,
    /// Master data directory to create, which must be new or empty. Without this flag, only verify the backup
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    #[command(flatten)]
    encryption: Requirement,
}

pub(crate) fn backup(target: &Target, args: &BackupArgs) -> anyhow::Result<ExitCode> {
    args.encryption.check(&args.to)?;
    let LogListing { snapshots, segments, .. } = target.connection(None)?.call(&ListLog {})?;
    // All addresses, not the leader's alone: it may fail before the master's binary has learned the others.
    let (masters, credential) = (target.addr(None)?, target.credential()?);
    let size = snapshots.iter().map(|one| one.len).chain(segments.iter().map(|one| one.len)).sum();
    let fetched = |progress: &Progress| progress.at(bytes_in(&args.to));
    run_master_watched(target, Progress::of_bytes("copying the log", size), fetched, |master| {
        master.arg("backup").arg("--from").arg(masters.to_string()).arg("--to").arg(&args.to);
        master.arg("--credential").arg(credential.option());
    })
}

pub(crate) fn restore(target: &Target, args: &RestoreArgs) -> anyhow::Result<ExitCode> {
    args.to.iter().try_for_each(|dir| args.encryption.check(dir))?;
    let progress = Progress::of_bytes("checking the backup", bytes_in(&args.from));
    let written = |progress: &Progress| progress.at(args.to.as_deref().map_or(0, bytes_in));
    run_master_watched(target, progress, written, |master| {
        master.arg("restore").arg("--backup").arg(&args.from).args(option("--data", args.to.as_ref()));
    })
}

/// Returns the current total size of the files below `dir`.
fn bytes_in(dir: &Path) -> u64 {
    let of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => bytes_in(&entry.path()),
        Ok(meta) => meta.len(),
        Err(_) => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(of).sum()
}
