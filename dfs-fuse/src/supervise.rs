//! A daemon that crashed has a successor: this process stays, does nothing but wait for the daemon that it began, and
//! begins another one when that did not end by itself.
//!
//! The kernel keeps the mount of a dead daemon, in which every call fails with ENOTCONN, and no daemon can take it over.
//! The successor has a session with the cluster first; then it takes the dead mount out of the tree and mounts. So only
//! between these two calls can a program find the empty directory underneath, however long the cluster is away.
//!
//! Over an automount the successor only takes the dead mount away. The next one is the automount's to make, for whoever
//! goes in: two that mount at one place cover one another, and systemd then waits for ever at the machine's end.
//!
//! The process has one thread, so that it can fork, and no handlers of signals: who ends it leaves a mount that works and
//! has no successor.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use dfs_daemon::logging::to_syslog;
use dfs_proto::words::printable;
use log::Level;

use crate::clock;
use crate::config::{Config, Origin};
use crate::daemon::{self, Child, Fate, Mounted, Outcome, Report, Side};
use crate::mount::{Device, is_automounted};
use crate::serve::{self, ABORTED, LOST};

const NAME: &std::ffi::CStr = c"dfs-fuse";

/// Pauses before the next daemon: none at first, and the longest is short beside what a try takes while no master
/// answers.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The pause where an automount makes the next mount: systemd gives up one that mounts five times in ten seconds, and
/// programs then write into the directory underneath.
const PAUSE_AUTOMOUNT: Duration = Duration::from_millis(2500);

/// A daemon that lived so long does not crash over and over.
const LIVED_LONG: Duration = Duration::from_secs(10);

/// Mounts, and mounts again whenever the daemon crashed, until the mount is taken away.
pub(crate) fn run(mut config: Config, origin: Option<Origin>, report: Report) -> ExitCode {
    // What cannot be found is the daemon's to report.
    if let Ok(path) = config.mount_point.canonicalize() {
        config.mount_point = path;
    }
    let mut report = Some(report);
    // What the last daemon that was live left at the mount point.
    let mut left = None;
    let mut pause = Duration::ZERO;
    loop {
        let child = match daemon::fork() {
            Ok(Side::Child(own)) => {
                // The command waits until nobody holds its pipe any more.
                drop(report);
                return serve::run(&config, origin, own);
            }
            Ok(Side::Parent(child)) => child,
            Err(error) => {
                say(Level::Error, &format!("cannot start the client: {error}"));
                return ExitCode::FAILURE;
            }
        };
        let outcome = child.outcome();
        if let Some(report) = report.take() {
            if let Err(error) = report.pass_on(&outcome) {
                say(Level::Error, &format!("cannot detach from the terminal: {error}"));
            }
            if matches!(outcome, Outcome::Failed(_)) {
                return ExitCode::FAILURE;
            }
        }
        let began = clock::now();
        match outcome {
            Outcome::Live(mounted) => match wait(&config, &child, mounted) {
                Ended::ByItself(code) => return code,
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
                child.fate();
                say(Level::Info, "detached the stale mount; the next access triggers the automounter");
                return ExitCode::SUCCESS;
            }
            Outcome::Failed(line) => {
                child.fate();
                say(Level::Warn, &format!("{line}; retrying"));
            }
        }
        if !is_as_left(&config.mount_point, left) {
            say(Level::Info, "the mount was removed or replaced; the supervisor is exiting");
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
        config.replace_dead = true;
        config.dead_device = left;
    }
}

/// Whether nobody has unmounted or mounted at `path`. Another mount may have the dead one's number; but it answers.
fn is_as_left(path: &Path, left: Option<Device>) -> bool {
    Device::at(path) == left && (left.is_none() || std::fs::read_dir(path).is_err())
}

/// How a daemon that had mounted came to its end.
enum Ended {
    /// It was asked to, or somebody unmounted.
    ByItself(ExitCode),
    Crashed {
        left: Option<Device>,
    },
}

fn wait(config: &Config, child: &Child, mounted: Mounted) -> Ended {
    let fate = child.fate();
    let left = match fate {
        Fate::Exit(code) if code == i32::from(LOST) && mounted.automounted => {
            return Ended::ByItself(ExitCode::SUCCESS);
        }
        // It took the mount out of the tree itself.
        Fate::Exit(code) if code == i32::from(LOST) => None,
        Fate::Exit(code) if code == i32::from(ABORTED) => Some(mounted.device),
        Fate::Exit(code) => {
            return Ended::ByItself(u8::try_from(code).map_or(ExitCode::FAILURE, ExitCode::from));
        }
        Fate::Signal(_) | Fate::Unknown => Some(mounted.device),
    };
    say(Level::Error, &format!("the client for {} {fate}; mounting again", config.mount_point.display()));
    Ended::Crashed { left }
}

fn say(level: Level, line: &str) {
    to_syslog(NAME, level, &printable(line));
}
