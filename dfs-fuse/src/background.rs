//! The option `bg`: continues a mount in a detached process after its first attempt has found no cluster.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::ExitCode;

use dfs_daemon::logging::to_syslog;
use dfs_proto::words::printable;
use log::Level;
use rustix::fs::{FlockOperation, flock};

use crate::config::{Config, Origin};
use crate::daemon::{self, Outcome, Side};

/// Opens the file whose lock stands for a waiting mount. Root's is not the mount point, which any user could lock.
fn lock_file(at: &Path) -> io::Result<File> {
    if !rustix::process::geteuid().is_root() {
        return File::open(at);
    }
    let dir = at.metadata()?;
    let path = format!("/run/dfs-mount-{}-{}.lock", dir.dev(), dir.ino());
    File::options().append(true).create(true).mode(0o600).open(path)
}

/// Returns in the command's process as soon as the other one is detached. `why` is the failure of the first attempt.
pub(crate) fn retry(config: Config, origin: Option<Origin>, why: &str) -> ExitCode {
    // Each `mount -a` during an outage would otherwise add a process, and then a mount.
    let waiting = lock_file(&config.mount_point).ok();
    if waiting.as_ref().is_some_and(|dir| flock(dir, FlockOperation::NonBlockingLockExclusive).is_err()) {
        crate::print_error(&format!("{why}; another process is already retrying in the background"));
        return ExitCode::SUCCESS;
    }
    let config =
        Config { mount_point: std::path::absolute(&config.mount_point).unwrap_or_default(), ..config };
    match daemon::fork() {
        Ok(Side::Parent(child)) => {
            // The pipe closes once the child has left the terminal.
            child.wait_for_pipe();
            crate::print_error(&format!("{why}; retrying in the background"));
            ExitCode::SUCCESS
        }
        Ok(Side::Child(report)) => {
            let detached = daemon::leave_terminal();
            drop(report);
            if let Err(error) = detached {
                return crate::fail(&format!("cannot detach from the terminal: {error}"));
            }
            let at = config.mount_point.clone();
            let outcome = crate::spawn(config, origin);
            // The daemon has inherited the descriptor.
            waiting.iter().for_each(|dir| _ = flock(dir, FlockOperation::Unlock));
            match outcome {
                Err(code) => code,
                Ok(Outcome::Live(_) | Outcome::LeftToAutomount) => ExitCode::SUCCESS,
                Ok(Outcome::Failed(line) | Outcome::Unreachable(line)) => {
                    let line = format!("giving up the mount on {}: {line}", at.display());
                    to_syslog(c"dfs-fuse", Level::Error, &printable(&line));
                    ExitCode::FAILURE
                }
            }
        }
        Err(error) => crate::fail(&format!("cannot start the background process: {error}")),
    }
}
