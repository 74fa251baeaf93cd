//! Restarts a crashed daemon. The supervisor process only waits for its daemon, and starts another one unless it exited
//! deliberately.
//!
//! The kernel keeps the mount of a dead daemon. Every call in it fails with ENOTCONN, and no other daemon can take it
//! over. The successor first opens a session with the cluster, and then detaches the stale mount and mounts.
//! Applications can thus see the empty directory underneath only between these two calls, however long the cluster is
//! offline.
//!
//! Over an automount, the successor only detaches the stale mount, and the next access makes the automounter mount
//! again. Two mounts at one path would cover each other, and systemd would then hang at shutdown.
//!
//! The supervisor has one thread, so that it can fork, and no signal handlers. Killing it leaves a working but
//! unsupervised mount.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use dfs_daemon::logging::to_syslog;
use dfs_proto::words::printable;
use log::Level;

use crate::clock;
use crate::config::{Config, Origin};
use crate::daemon::{self, Child, ExitReason, Mounted, Outcome, Report, Side};
use crate::mount::{Device, is_automounted};
use crate::serve::{self, ABORTED, LOST};

const NAME: &std::ffi::CStr = c"dfs-fuse";

/// The bounds of the backoff between restarts. The first restart is immediate. The maximum is short compared with an
/// attempt while no master responds.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The pause if an automounter creates the next mount. systemd abandons an automount that triggers five times in ten
/// seconds, and applications then write into the directory underneath.
const PAUSE_AUTOMOUNT: Duration = Duration::from_millis(2500);

/// A daemon that ran this long is not in a crash loop.
const LIVED_LONG: Duration = Duration::from_secs(10);

/// Mounts, and mounts again after each crash of the daemon, until the mount is removed.
pub(crate) fn run(mut config: Config, origin: Option<Origin>, report: Report) -> ExitCode {
    // `dfs doctor` cannot tell this process from the daemon, and would warn of its limit.
    dfs_daemon::descriptors::init();
    // The daemon reports a missing mount point.
    if let Ok(path) = config.mount_point.canonicalize() {
        config.mount_point = path;
    }
    let mut report = Some(report);
    // The stale mount that the last live daemon left at the mount point.
    let mut left = None;
    let mut pause = Duration::ZERO;
    loop {
        let child = match daemon::fork() {
            Ok(Side::Child(own)) => {
                // The command waits until every writer has closed its pipe.
                drop(report);
                return serve::run(&config, origin, own);
            }
            Ok(Side::Parent(child)) => child,
            Err(error) => {
                log_line(Level::Error, &format!("cannot start the client: {error}"));
                return ExitCode::FAILURE;
            }
        };
        let outcome = child.outcome();
        if let Some(report) = report.take() {
            if let Err(error) = report.forward(&outcome) {
                log_line(Level::Error, &format!("cannot detach from the terminal: {error}"));
            }
            if matches!(outcome, Outcome::Failed(_) | Outcome::Unreachable(_)) {
                return ExitCode::FAILURE;
            }
        }
        let began = clock::now();
        match outcome {
            Outcome::Live(mounted) => match wait(&config, &child, mounted) {
                Ended::Deliberately(code) => return code,
                Ended::Crashed { left: device } => {
                    left = device;
                    config.dead_session = Some(mounted.session);
                    // A mount that was remounted read-only must not come back writable.
                    let flags = device.and_then(|device| device.flags(&config.mount_point));
                    let remounted = flags.filter(|_| flags != mounted.flags);
                    config.options.flags = remounted.unwrap_or(config.options.flags);
                }
            },
            Outcome::LeftToAutomount => {
                child.wait_for_exit();
                log_line(Level::Info, "detached the stale mount; the next access triggers the automounter");
                return ExitCode::SUCCESS;
            }
            Outcome::Failed(line) | Outcome::Unreachable(line) => {
                child.wait_for_exit();
                log_line(Level::Warn, &format!("{line}; retrying"));
            }
        }
        if !is_unchanged(&config.mount_point, left) {
            log_line(Level::Info, "the mount was removed or replaced; the supervisor is exiting");
            return ExitCode::SUCCESS;
        }
        let lived = clock::now().saturating_duration_since(began);
        pause = match is_automounted(&config.mount_point) {
            _ if lived > LIVED_LONG => Duration::ZERO,
            true => PAUSE_AUTOMOUNT,
            false => pause,
        };
        std::thread::sleep(pause);
        pause = (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        // This loop checks the mount point between two attempts.
        config.wait = Duration::ZERO;
        config.replace_dead = true;
        config.dead_device = left;
    }
}

/// Returns whether `path` has seen no mount or unmount since the crash. A new mount may reuse the stale one's device
/// number, but it responds.
fn is_unchanged(path: &Path, left: Option<Device>) -> bool {
    Device::at(path) == left && (left.is_none() || std::fs::read_dir(path).is_err())
}

/// How a daemon exited after it had mounted.
enum Ended {
    /// It got a termination signal, or the filesystem was unmounted.
    Deliberately(ExitCode),
    Crashed {
        left: Option<Device>,
    },
}

fn wait(config: &Config, child: &Child, mounted: Mounted) -> Ended {
    let reason = child.wait_for_exit();
    let left = match reason {
        ExitReason::Exit(code) if code == i32::from(LOST) && mounted.automounted => {
            return Ended::Deliberately(ExitCode::SUCCESS);
        }
        // The daemon has detached the mount itself.
        ExitReason::Exit(code) if code == i32::from(LOST) => None,
        ExitReason::Exit(code) if code == i32::from(ABORTED) => Some(mounted.device),
        ExitReason::Exit(code) => {
            return Ended::Deliberately(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from));
        }
        ExitReason::Signal(_) | ExitReason::Unknown => Some(mounted.device),
    };
    log_line(
        Level::Error,
        &format!("the client for {} {reason}; mounting again", config.mount_point.display()),
    );
    Ended::Crashed { left }
}

fn log_line(level: Level, line: &str) {
    to_syslog(NAME, level, &printable(line));
}
