//! Replaces a crashed client. The supervisor holds the mount's device and saved state, so the kernel keeps the mount with its
//! bind mounts and working directories, and calls wait for the successor.
//!
//! It mounts again instead if the connection was aborted, or if one successor after another crashes. Calls then fail with
//! ENOTCONN. The new client first opens a session, and then detaches the stale mount and mounts. Applications can thus see the
//! empty directory underneath only between these two calls, however long the cluster is offline.
//!
//! Over an automount, that client only detaches the stale mount, and the next access makes the automounter mount
//! again. Two mounts at one path would cover each other, and systemd would then hang at shutdown.
//!
//! The supervisor has one thread, so that it can fork, and never accesses a mount that it holds. If it is killed, its client starts
//! another, except in the foreground. There it stands for its client: it forwards signals, and the client ends with it.

mod channel;
mod store;
mod watch;

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use dfs_daemon::logging::{to_file, to_syslog};
use dfs_proto::words::{in_words, printable};
use log::Level;
use rustix::process::Signal;

use crate::config::{Config, Origin};
use crate::daemon::{self, ExitReason, Mounted, Outcome, Report, Side};
use crate::mount::{Device, is_automounted, resolve_parent};
use crate::serve::{self, ABORTED, Held, LOST, Launch};
use crate::{clock, exec};
pub(crate) use channel::{Channel, Message};
use store::Store;
use watch::Client;
pub(crate) use watch::{PINGS, watchdog_period};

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

/// A takeover follows the backoff only after a client that ran for less than this.
const LIVED_BRIEFLY: Duration = Duration::from_millis(200);

/// After this many crashes in a loop, the cause may be in the mount's state or in a request that is resent each time. SIGKILL
/// says nothing about either, so it does not count.
const CRASHES_MAX: u32 = 5;

/// The attempts of a successor that cannot start, for example without memory or its credential. They take half a minute.
const FAILURES_MAX: u32 = 20;

#[derive(Default)]
struct Supervisor {
    config: Config,
    origin: Option<Origin>,
    /// Set until the first client has reported.
    report: Option<Report>,
    /// The mount, unless the next client must make one.
    held: Option<Held>,
    /// The last mount that a client has reported.
    mounted: Option<Mounted>,
    store: Option<Store>,
    /// Delivers the signals to forward.
    signals: Option<OwnedFd>,
    /// A termination signal was forwarded.
    is_stopping: bool,
    /// The forwarded termination signal, and when it was last sent.
    stop_signal: Option<(Signal, Instant)>,
    /// Unset at first: a restart replaces this process without giving it a new watchdog period.
    pinged: Option<Instant>,
    /// Killed clients with a thread that is still in the kernel.
    unreaped: Vec<i32>,
    crashes: u32,
    failures: u32,
    pause: Duration,
}

/// Mounts or takes over a stored mount, and replaces each client that crashes, until the mount is removed.
pub(crate) fn run(config: Config, origin: Option<Origin>, report: Report) -> ExitCode {
    let mut supervisor = Supervisor::new(config, origin);
    if let Err(error) = supervisor.find_mount() {
        _ = report.send(&Outcome::Failed(in_words(error.as_ref())));
        return ExitCode::FAILURE;
    }
    supervisor.report = Some(report);
    supervisor.supervise(None)
}

/// Continues to supervise a client after this process has switched to the installed binary.
pub(crate) fn resume(
    config: Config,
    origin: Option<Origin>,
    held: Held,
    (pid, channel, mounted): (i32, Channel, Mounted),
) -> ExitCode {
    let supervisor = Supervisor { held: Some(held), ..Supervisor::new(config, origin) };
    supervisor.supervise(Some(Client { pid, channel, starting: None, outcome: Some(Outcome::Live(mounted)) }))
}

impl Supervisor {
    fn new(config: Config, origin: Option<Origin>) -> Supervisor {
        // `dfs doctor` cannot tell this process from the daemon, and would warn of its limit.
        dfs_daemon::descriptors::init();
        dfs_daemon::mountinfo::pin_namespace();
        Supervisor { store: config.fd_store.clone().map(Store::new), config, origin, ..Supervisor::default() }
    }

    /// Resolves the mount point, and takes the mount that the store holds for it.
    fn find_mount(&mut self) -> anyhow::Result<()> {
        let at = &mut self.config.mount_point;
        let Some(store) = &mut self.store else {
            // The client reports a missing mount point.
            *at = at.canonicalize().or_else(|_| std::path::absolute(&at)).unwrap_or_default();
            return Ok(());
        };
        // Any access to a stored mount would wait for the client that this process is about to start.
        let resolved = at.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| resolve_parent(at));
        *at = resolved.with_context(|| format!("cannot find the parent of {}", at.display()))?;
        self.held = store.take_over(at, |line| crate::print_error(&line))?;
        if Device::at(at).is_none() {
            std::fs::create_dir_all(&at).with_context(|| format!("cannot create {}", at.display()))?;
        }
        Ok(())
    }

    fn supervise(mut self, mut running: Option<Client>) -> ExitCode {
        if self.config.foreground {
            let warn = |error: &io::Error| crate::print_error(&format!("cannot forward signals: {error}"));
            self.signals = watch::catch_signals().inspect_err(warn).ok();
        }
        if self.signals.is_none() {
            exec::unblock_signals();
        }
        loop {
            let mut client = match running.take().map_or_else(fork, |client| Ok(Forked::Parent(client))) {
                Ok(Forked::Parent(client)) => client,
                Ok(Forked::Child(report, channel)) => return self.become_client(report, channel),
                Err(error) => {
                    self.log(Level::Error, &format!("cannot start the client: {error}"));
                    return ExitCode::FAILURE;
                }
            };
            let began = clock::now();
            let reason = self.watch(&mut client);
            let lived = clock::now().saturating_duration_since(began);
            let outcome = client.outcome.unwrap_or_else(|| Outcome::ended_early(reason));
            self.forward(&outcome);
            if let Some(code) = self.after(outcome, reason, lived) {
                return code;
            }
        }
    }

    fn become_client(self, report: Report, channel: Channel) -> ExitCode {
        let Supervisor { config, origin, held, report: first, store, signals, .. } = self;
        // The command waits until every writer has closed its pipe, and the store until its depositor has left.
        drop((first, store, signals));
        let report = if config.foreground {
            // With a store, the next supervisor takes over as soon as this one has gone, and two clients must never serve one
            // mount. Without one, the client has time to flush.
            let signal = if config.fd_store.is_some() { Signal::KILL } else { Signal::USR1 };
            _ = rustix::process::set_parent_process_death_signal(Some(signal));
            // Otherwise Ctrl-C would arrive twice, which skips the orderly unmount.
            _ = rustix::process::setsid();
            report.staying_attached()
        } else {
            report
        };
        serve::run(&config, origin, report, Launch { channel: Some(channel), held, is_restart: false })
    }

    /// Passes the first client's report on to the command that waits for it.
    fn forward(&mut self, outcome: &Outcome) {
        let Some(report) = self.report.take() else { return };
        // A first attempt is not repeated here. A stored mount stays in its store.
        self.is_stopping |= matches!(outcome, Outcome::Failed(_) | Outcome::Unreachable(_));
        if self.config.foreground && matches!(outcome, Outcome::Live(_)) {
            // Without NotifyAccess=all, systemd ignores the client's own message.
            _ = sd_notify::notify(&[sd_notify::NotifyState::Ready]);
        }
        if let Err(error) = report.send(outcome) {
            self.log(Level::Error, &format!("cannot detach from the terminal: {error}"));
        }
    }

    /// Replaces the mount that this process and the store hold. Once nobody holds it, the kernel fails its calls.
    fn hold(&mut self, held: Option<Held>) {
        self.config.dead_session =
            self.held.as_ref().map(|held| held.saved.session().0).or(self.config.dead_session);
        self.held = held;
        self.store.iter_mut().for_each(|store| store.deposit(self.held.as_ref()));
    }

    /// Prepares for the next client after one has ended. Returns the exit code if none is to follow.
    fn after(&mut self, outcome: Outcome, reason: ExitReason, lived: Duration) -> Option<ExitCode> {
        let exit_code = match reason {
            ExitReason::Exit(code) => u8::try_from(code).ok(),
            ExitReason::Signal(_) | ExitReason::Unknown => None,
        };
        let at = self.config.mount_point.display().to_string();
        let has_served = matches!(outcome, Outcome::Live(_));
        let what = match outcome {
            _ if self.is_stopping => return Some(exit_code.map_or(ExitCode::FAILURE, ExitCode::from)),
            Outcome::Live(mounted) => {
                self.mounted = Some(mounted);
                // The saved state has the latest session, if this process has received it.
                self.config.dead_session.get_or_insert(mounted.session);
                format!("the client for {at} {reason}")
            }
            Outcome::LeftToAutomount => {
                self.log(Level::Info, "detached the stale mount; the next access triggers the automounter");
                return Some(ExitCode::SUCCESS);
            }
            Outcome::Failed(line) | Outcome::Unreachable(line) if self.held.is_none() => {
                self.log(Level::Warn, &format!("{line}; retrying"));
                return self.mount_again(lived);
            }
            Outcome::Failed(line) | Outcome::Unreachable(line) => line,
        };
        // A client that ends on purpose has told this process to drop the mount.
        let had_mount = self.held.is_some();
        if had_mount && self.may_take_over(reason, has_served, lived) {
            self.log(Level::Error, &format!("{what}; another client takes over"));
            self.pause = if lived < LIVED_BRIEFLY || !has_served { self.pause } else { Duration::ZERO };
            self.back_off();
            return None;
        }
        self.hold(None);
        self.config.dead_device = match (exit_code, self.mounted) {
            (Some(LOST), Some(Mounted { automounted: true, .. })) => return Some(ExitCode::SUCCESS),
            // The client has detached the mount itself.
            (Some(LOST), _) => None,
            // Only a parent gets the exit code of a client that has unmounted.
            (None, _) if reason == ExitReason::Unknown && Device::at(&self.config.mount_point).is_none() => {
                return Some(ExitCode::SUCCESS);
            }
            (Some(code), _) if code != ABORTED && !had_mount => return Some(code.into()),
            (_, mounted) => mounted.map(|mounted| mounted.device),
        };
        self.log(Level::Error, &format!("{what}; mounting again"));
        // A mount that was remounted read-only must not come back writable.
        let flags = self.config.dead_device.and_then(|device| device.flags(&self.config.mount_point));
        let remounted = flags.filter(|_| flags != self.mounted.and_then(|mounted| mounted.flags));
        self.config.options.flags = remounted.unwrap_or(self.config.options.flags);
        self.mount_again(lived)
    }

    /// Counts a crash, and returns whether the mount that is held can get another client.
    fn may_take_over(&mut self, reason: ExitReason, has_served: bool, lived: Duration) -> bool {
        if lived > LIVED_LONG {
            (self.crashes, self.failures) = (0, 0);
        }
        match reason {
            ExitReason::Signal(libc::SIGKILL) | ExitReason::Unknown => {}
            ExitReason::Exit(_) if !has_served => self.failures += 1,
            ExitReason::Signal(_) | ExitReason::Exit(_) => self.crashes += 1,
        }
        let is_usable = self.held.as_ref().is_some_and(|held| !held.device.is_disconnected());
        is_usable && self.crashes < CRASHES_MAX && self.failures < FAILURES_MAX
    }

    /// Waits until the next attempt to mount is due. Returns the exit code if the mount is no longer wanted.
    fn mount_again(&mut self, lived: Duration) -> Option<ExitCode> {
        if !is_unchanged(&self.config.mount_point, self.config.dead_device) {
            self.log(Level::Info, "the mount was removed or replaced; the supervisor is exiting");
            return Some(ExitCode::SUCCESS);
        }
        self.pause = match is_automounted(&self.config.mount_point) {
            _ if lived > LIVED_LONG => Duration::ZERO,
            true => PAUSE_AUTOMOUNT,
            false => self.pause,
        };
        self.back_off();
        // The supervisor checks the mount point between two attempts.
        (self.config.wait, self.config.replace_dead) = (Duration::ZERO, true);
        (self.crashes, self.failures) = (0, 0);
        None
    }

    fn back_off(&mut self) {
        std::thread::sleep(self.pause);
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
    }

    fn log(&self, level: Level, line: &str) {
        match self.config.outside_log_file().map(|file| to_file(file, level, module_path!(), line)) {
            Some(Ok(())) => {}
            _ if self.config.foreground => crate::print_error(&line),
            _ => to_syslog(NAME, level, &printable(line)),
        }
    }
}

enum Forked {
    Parent(Client),
    Child(Report, Channel),
}

fn fork() -> io::Result<Forked> {
    let (ours, theirs) = Channel::pair()?;
    Ok(match daemon::fork()? {
        Side::Parent(child) => {
            Forked::Parent(Client { pid: child.pid, channel: ours, starting: Some(child), outcome: None })
        }
        Side::Child(report) => Forked::Child(report, theirs),
    })
}

/// Returns whether `path` has seen no mount or unmount since the crash. A new mount may reuse the stale one's device
/// number, but it responds.
fn is_unchanged(path: &Path, left: Option<Device>) -> bool {
    Device::at(path) == left && (left.is_none() || std::fs::read_dir(path).is_err())
}
