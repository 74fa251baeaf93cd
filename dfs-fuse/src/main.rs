//! `dfs-fuse` mounts a dfs filesystem and serves the mount. All knowledge of the cluster is in `dfs-client`.
//!
//! Reading order:
//! - [`config`] parses the command line.
//! - [`daemon`] forks into the background, [`background`] retries there, and [`supervise`] replaces a crashed daemon.
//! - [`serve`] runs the life cycle of a mount, and [`mount`] creates it in the kernel.
//! - [`adapter`] handles each request.
//! - [`inodes`], [`page_cache`], [`notify`], [`callbacks`] and [`device`] keep the kernel's caches coherent.
//! - [`disk_cache`] keeps file data on a local disk.
//! - [`saved`] keeps what the next client needs, [`restart`] requests one, and [`exec`] starts it.
//! - [`unmount`] is the helper of umount(8).
//! - [`stats`] and [`admin`] provide monitoring.

mod adapter;
mod admin;
mod background;
mod callbacks;
mod clock;
mod config;
mod daemon;
mod device;
mod disk_cache;
mod exec;
mod handles;
mod inodes;
mod jobs;
mod mount;
mod page_cache;
mod procfs;
mod remount;
mod restart;
mod saved;
mod serve;
mod sizing;
mod slots;
mod stats;
mod supervise;
mod unmount;

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use config::{Action, Config, ConfigError, Origin};
use daemon::{Outcome, Report, Side};
use dfs_daemon::pages;
use dfs_proto::words::{in_words, printable};
use exec::Role;
use serve::{Held, Launch};
use supervise::Channel;

/// mount(8)'s exit code for a failed mount.
const MOUNT_FAILED: u8 = 32;

fn main() -> ExitCode {
    if std::env::args_os().next().is_some_and(unmount::is_helper) {
        return unmount::run();
    }
    dfs_daemon::reload::ignore_hangup();
    exec::program();
    if let Some(inherited) = exec::inherited() {
        return inherited.and_then(continue_as).unwrap_or_else(|error| fail(&in_words(error.as_ref())));
    }
    match pages::generate_if_requested(config::commands) {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => return fail(&error),
    }
    match config::from_command_line(std::env::args_os()) {
        Ok(Action::Mount(config, origin)) => start(*config, origin),
        Ok(Action::Print(text)) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Ok(Action::Remount(remount)) => match remount.run() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(&in_words(error.as_ref())),
        },
        Ok(Action::Restart(restart)) => restart.run(),
        Ok(Action::Nothing) => ExitCode::SUCCESS,
        Err(ConfigError::Settings(wrong)) => wrong.report(program()),
        Err(error) => fail(&error),
    }
}

/// Takes the role in which a running client or supervisor has started this binary.
fn continue_as((role, mut config): (Role, Config)) -> anyhow::Result<ExitCode> {
    let origin = config::reread(&mut config, exec::original_args());
    Ok(match role {
        Role::Check => serve::check(&config).map(|()| ExitCode::SUCCESS)?,
        Role::Client { device, saved, tripwire, channel } => {
            let channel = channel.map(exec::adopt).transpose()?.map(Channel::from);
            let held = Held::new(exec::adopt_mount((device, saved, tripwire))?, channel.is_some())?;
            let launch = Launch { channel, held: Some(held), is_restart: true };
            serve::run(&config, origin, Report::foreground(), launch)
        }
        Role::Supervisor { device, saved, tripwire, channel, client, mounted } => {
            let held = Held::new(exec::adopt_mount((device, saved, tripwire))?, true)?;
            supervise::resume(config, origin, held, (client, exec::adopt(channel)?.into(), mounted))
        }
    })
}

/// Serves the mount in this process, or supervises the process that does.
fn run(config: Config, origin: Option<Origin>, report: Report) -> ExitCode {
    if config.options.supervise {
        supervise::run(config, origin, report)
    } else {
        serve::run(&config, origin, report, Launch::default())
    }
}

fn start(config: Config, origin: Option<Origin>) -> ExitCode {
    if config.foreground {
        return run(config, origin, Report::foreground());
    }
    let continues = config.options.background && !config.wait.is_zero();
    let first = Config { wait: if continues { Duration::ZERO } else { config.wait }, ..config.clone() };
    match spawn(first, origin.clone()) {
        Err(code) => code,
        Ok(Outcome::Live(_) | Outcome::LeftToAutomount) => ExitCode::SUCCESS,
        // mount(8) skips only a mount that shows the very source in fstab, and that was there when it began.
        Ok(_) if config.is_of_mount_all && mount::exists(&config.mount_point, &config.options) => {
            ExitCode::SUCCESS
        }
        Ok(Outcome::Unreachable(line)) if continues => background::retry(config, origin, &line),
        Ok(Outcome::Failed(line) | Outcome::Unreachable(line)) => fail(&line),
    }
}

/// Starts the daemon and waits for its report. Returns an exit code in the daemon itself, and if it cannot be started.
fn spawn(config: Config, origin: Option<Origin>) -> Result<Outcome, ExitCode> {
    match daemon::fork() {
        Ok(Side::Parent(child)) => Ok(child.outcome()),
        Ok(Side::Child(report)) => Err(run(config, origin, report)),
        Err(error) => Err(fail(&format!("cannot start the background process: {error}"))),
    }
}

/// Converts the result of a libc call that returns -1 and sets errno.
fn checked(result: libc::c_int) -> std::io::Result<libc::c_int> {
    if result < 0 { Err(std::io::Error::last_os_error()) } else { Ok(result) }
}

fn is_helper() -> bool {
    std::env::args_os().next().is_some_and(config::is_helper)
}

fn program() -> &'static str {
    if is_helper() { "mount.dfs" } else { "dfs-fuse" }
}

/// Prints one line to standard error, with control characters escaped.
fn print_error(message: &dyn std::fmt::Display) {
    // Standard error may be closed.
    drop(writeln!(std::io::stderr(), "{}: {}", program(), printable(&message.to_string())));
}

/// Prints the error and returns the exit code of a failed mount.
fn fail(error: &dyn std::fmt::Display) -> ExitCode {
    print_error(error);
    if is_helper() { ExitCode::from(MOUNT_FAILED) } else { ExitCode::FAILURE }
}
