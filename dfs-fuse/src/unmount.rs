//! `umount.fuse.dfs`, which umount(8) runs in its own place. It syncs the mount, unmounts it, and waits for its client to exit.
//!
//! The kernel ignores the result of its own sync at an unmount, and without a block device makes none. This is the only way to report a loss to the user.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Parser;
use dfs_daemon::mount_status::{self, STATUS_XATTR};
use dfs_daemon::mountinfo;
use dfs_proto::words::{in_words, printable};
use rustix::io::Errno;

use crate::clock;
use crate::mount::{self, Device, UnmountMode};

pub(crate) const NAME: &str = "umount.fuse.dfs";
/// umount(8)'s exit code for a failure.
const FAILED: u8 = 32;
/// The longest wait for a sync of the whole mount. It is less than the 90 s that systemd gives an unmount.
pub(crate) const SYNC_LIMIT: Duration = Duration::from_secs(80);
/// The wait for a client whose connection has ended, and for one that another mount namespace may still use.
const EXIT_LIMIT: Duration = Duration::from_secs(8);
const UNCERTAIN_EXIT_LIMIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(5);

/// Sync and unmount a dfs filesystem. umount(8) runs this program.
#[derive(Debug, Parser)]
#[command(name = NAME, version, max_term_width = 100)]
struct Args {
    /// The mount point
    target: PathBuf,
    /// Detach the mount now; its client syncs when the last user has left
    #[arg(short)]
    lazy: bool,
    /// Abort the connection without waiting for a sync
    #[arg(short)]
    force: bool,
    /// Unmount in this mount namespace, without waiting for a sync
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<OsString>,
    #[arg(short = 'n', short_aliases = ['r', 'v', 's'], hide = true, action = clap::ArgAction::Count)]
    _passed_on: u8,
    #[arg(short = 't', hide = true)]
    _fs_type: Option<OsString>,
}

pub(crate) fn is_helper(program: impl AsRef<Path>) -> bool {
    [NAME, "umount.fuseblk.dfs"].iter().any(|name| program.as_ref().ends_with(name))
}

pub(crate) fn run() -> ExitCode {
    let args = Args::parse();
    unmount(&args).unwrap_or_else(|error| {
        let (target, why) = (args.target.display(), in_words(error.as_ref()));
        eprintln!("{NAME}: {}", printable(&format!("cannot unmount {target}: {why}")));
        ExitCode::from(FAILED)
    })
}

fn unmount(args: &Args) -> anyhow::Result<ExitCode> {
    let waits = !(args.lazy || args.force || args.namespace.is_some());
    let device = Device::at(&args.target).filter(|_| waits);
    // umount(8) runs no helper for a bind mount, so this can be the last chance to wait and to report a loss.
    let client = if device.is_some() { sync_in_time(&args.target)? } else { None };
    let client = client.filter(|_| is_last_mount(&args.target));
    let connection = device.map(Device::control_dir).filter(|path| path.exists());
    let code = detach(args)?;
    if let Some(pid) = client.filter(|_| code == 0 && connection.as_ref().is_none_or(|path| !path.exists())) {
        wait_for_exit(pid, if connection.is_some() { EXIT_LIMIT } else { UNCERTAIN_EXIT_LIMIT });
    }
    Ok(ExitCode::from(code))
}

/// Returns whether the filesystem at `target` has no bind mount that keeps its client running.
fn is_last_mount(target: &Path) -> bool {
    let table = std::fs::read(mountinfo::PATH).unwrap_or_default();
    let top = mountinfo::parse(&table).rev().find(|entry| entry.at == target.as_os_str());
    top.is_some_and(|top| mountinfo::parse(&table).filter(|entry| entry.device == top.device).count() == 1)
}

/// Syncs the mount, and returns the process ID of its client if there is one that this user may ask.
fn sync_in_time(target: &Path) -> anyhow::Result<Option<u32>> {
    let ((done, result), path) = (mpsc::channel(), target.to_owned());
    let sync = move || mount_status::sync(&path).and_then(|()| mount_status::read(&path, STATUS_XATTR));
    std::thread::Builder::new().spawn(move || done.send(sync()))?;
    match result.recv_timeout(SYNC_LIMIT).unwrap_or(Err(Errno::TIMEDOUT)) {
        Ok(status) => Ok(Some(status.pid)),
        // The client is not dfs, has exited, or serves only another user. A failure would make the mount permanent.
        Err(
            error @ (Errno::NODATA | Errno::OPNOTSUPP | Errno::NOTCONN | Errno::CONNABORTED | Errno::ACCESS),
        ) => {
            let (target, why) =
                (printable(&target.to_string_lossy()).to_string(), std::io::Error::from(error));
            eprintln!(
                "{NAME}: warning: cannot ask the client of {target} for a sync ({why}); recent writes may not be on disk"
            );
            Ok(None)
        }
        Err(Errno::TIMEDOUT) => Err(anyhow!(
            "the cluster has not confirmed its data in time; check `dfs status` and retry, or use `umount -l` to leave the sync to the client"
        )),
        Err(error) => Err(anyhow!(
            "some writes or changes are lost or not on disk ({}); the client's log names their inodes; run umount again, or use `umount -l`",
            std::io::Error::from(error)
        )),
    }
}

/// Unmounts without this helper, and returns umount(8)'s exit code.
fn detach(args: &Args) -> anyhow::Result<u8> {
    if !rustix::process::geteuid().is_root() {
        let mode = if args.lazy { UnmountMode::Lazy } else { UnmountMode::Gentle };
        return Ok(mount::unmount_as_user(&args.target, mode).map(|()| 0)?);
    }
    let mut umount = Command::new("/bin/umount");
    umount.args(["--internal-only", "--no-canonicalize"]).args(std::env::args_os().skip(1));
    let status = umount.status().context("cannot run /bin/umount")?;
    Ok(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(FAILED))
}

/// Waits until the client has closed its session. Its data is on disk already, so a slow exit is no error.
fn wait_for_exit(pid: u32, limit: Duration) {
    let runs = || {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, fields)| !fields.starts_with('Z'))
    };
    let deadline = clock::now() + limit;
    while runs() && clock::now() < deadline {
        std::thread::sleep(POLL);
    }
}
