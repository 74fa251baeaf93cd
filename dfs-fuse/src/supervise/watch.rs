//! Watches one client until it ends: its messages, the signals for it, the watchdog and the descriptor store.

use std::io;
use std::os::fd::{AsFd, FromRawFd, OwnedFd};
use std::time::{Duration, Instant};

use log::Level;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, WaitOptions, kill_process};
use sd_notify::NotifyState;

use super::{Channel, Message, Supervisor, store};
use crate::adapter::READER_NAME;
use crate::daemon::{self, Child, ExitReason, Mounted, Outcome};
use crate::exec::{self, Role};
use crate::serve::Held;
use crate::{clock, procfs};

/// The interval of the checks that no descriptor announces.
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };
/// The pause between checks for the exit of a client that has closed its descriptors.
const EXIT_RECHECK: Duration = Duration::from_millis(1);
/// How many of those pauses an exit may take. They add up to a tick.
const EXIT_RECHECKS: u32 = 250;
/// The number of pings per watchdog period.
pub(crate) const PINGS: u32 = 3;
/// The time after which a termination signal without effect is sent again.
const SIGNAL_REPEAT: Duration = Duration::from_secs(2);
/// The time that a descriptor store gets to come back after SIGTERM, before the mount is unmounted instead.
const STORE_WAIT: Duration = Duration::from_secs(5);

/// Returns the period of the service manager's watchdog. The client inherits it, although the manager named its supervisor.
pub(crate) fn watchdog_period() -> Option<Duration> {
    std::env::var("WATCHDOG_USEC").ok()?.parse().ok().filter(|micros| *micros > 0).map(Duration::from_micros)
}

/// A client process.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) pid: i32,
    pub(super) channel: Channel,
    /// Set until its report has arrived.
    pub(super) starting: Option<Child>,
    pub(super) outcome: Option<Outcome>,
}

/// Blocks the control signals, and returns a descriptor that delivers them.
pub(super) fn catch_signals() -> io::Result<OwnedFd> {
    exec::block_signals();
    let flags = libc::SFD_CLOEXEC | libc::SFD_NONBLOCK;
    // SAFETY: the set is valid, and the kernel copies it.
    let fd = crate::checked(unsafe { libc::signalfd(-1, &exec::control_signals(), flags) })?;
    // SAFETY: the descriptor is new.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

impl Client {
    fn signal(&self, signal: Signal) {
        // It may have exited just now.
        Pid::from_raw(self.pid).into_iter().for_each(|pid| _ = kill_process(pid, signal));
    }

    fn mounted(&self) -> Option<Mounted> {
        if let Some(Outcome::Live(mounted)) = self.outcome { Some(mounted) } else { None }
    }
}

impl Supervisor {
    /// Returns when the client has ended.
    pub(super) fn watch(&mut self, client: &mut Client) -> ExitReason {
        let (mut heard, mut checks_since_close) = (clock::now(), 0);
        loop {
            let has_report = self.wait(client, checks_since_close > 0);
            if let Some(child) = client.starting.take_if(|_| has_report) {
                (client.outcome, heard) = (child.report(), clock::now());
                client.outcome.iter().for_each(|outcome| self.forward(outcome));
            }
            // Checked before the messages, so that none is left when the client has ended.
            let ended =
                client.starting.is_none().then(|| daemon::exit_of(client.pid, WaitOptions::NOHANG)).flatten();
            let is_dying = ended.is_none() && procfs::is_dying(client.pid.cast_unsigned(), READER_NAME);
            checks_since_close += u32::from(self.read_messages(client, &mut heard).is_err());
            let is_exiting = (1..EXIT_RECHECKS).contains(&checks_since_close);
            match ended {
                Some(reason) => return reason,
                // A thread is stuck in the kernel, with the client's descriptors or without them.
                None if is_dying && !is_exiting && self.held.is_some() && self.was_dying(client) => {
                    let signal = procfs::fatal_signal(client.pid.cast_unsigned());
                    return signal.map_or(ExitReason::Unknown, ExitReason::Signal);
                }
                None => {}
            }
            self.forward_signals(client);
            self.keep_watchdog(client, &mut heard);
            self.store.iter_mut().for_each(|store| _ = store.maintain(self.held.as_ref()));
            self.unreaped
                .retain(|pid| *pid == client.pid || daemon::exit_of(*pid, WaitOptions::NOHANG).is_none());
        }
    }

    /// Returns whether an earlier check has found the client dying too. One that merely exits is gone by the next.
    fn was_dying(&mut self, client: &Client) -> bool {
        let was = self.unreaped.contains(&client.pid);
        self.unreaped.extend((!was).then_some(client.pid));
        was
    }

    /// Waits for an event or the next tick. Returns whether the client's report has arrived.
    fn wait(&self, client: &Client, is_closed: bool) -> bool {
        if is_closed {
            std::thread::sleep(EXIT_RECHECK);
            return true;
        }
        let pipe = client.starting.as_ref().map(|child| child.pipe.as_fd());
        let fds = [pipe, Some(client.channel.as_fd()), self.signals.as_ref().map(AsFd::as_fd)];
        let mut fds: Vec<_> =
            fds.into_iter().flatten().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        poll(&mut fds, Some(&TICK)).is_ok() && pipe.is_some() && !fds[0].revents().is_empty()
    }

    fn read_messages(&mut self, client: &Client, heard: &mut Instant) -> io::Result<()> {
        while let Some((message, fds)) = client.channel.receive()? {
            *heard = clock::now();
            match message {
                Message::Mounted => match Held::new(fds, true) {
                    Ok(held) => self.hold(Some(held)),
                    Err(error) => self.log(Level::Error, &format!("cannot keep the mount: {error}")),
                },
                Message::Ending => self.hold(None),
                Message::Restarted => self.follow(client),
                Message::Alive => {}
            }
        }
        Ok(())
    }

    /// Replaces this process with the installed binary too, because a crashed client's successor is a fork of it.
    fn follow(&self, client: &Client) {
        let (Some(held), Some(mounted), false) = (&self.held, client.mounted(), self.is_stopping) else {
            return;
        };
        let fds = [held.fds(), vec![client.channel.as_fd()]].concat();
        let error = exec::replace(Role::supervisor(&fds, client.pid, mounted), &self.config, &fds);
        let program = exec::program().display();
        self.log(Level::Error, &format!("the supervisor cannot execute {program}: {error}"));
    }

    fn forward_signals(&mut self, client: &Client) {
        let mut info = [0; size_of::<libc::signalfd_siginfo>()];
        while self.signals.as_ref().is_some_and(|signals| rustix::io::read(signals, &mut info).is_ok()) {
            // The structure begins with the signal's number.
            let signal = match i32::from_ne_bytes([info[0], info[1], info[2], info[3]]) {
                libc::SIGHUP => Signal::HUP,
                libc::SIGUSR1 => continue,
                libc::SIGTERM if self.is_stored() => Signal::USR1,
                _ => Signal::TERM,
            };
            if signal != Signal::HUP {
                (self.is_stopping, self.stop_signal) = (true, Some((signal, clock::now())));
            }
            client.signal(signal);
        }
        // A signal is lost if it arrives just before a restart's execve. A client that has seen it releases the mount or exits.
        if let (Some((signal, sent)), Some(_)) = (&mut self.stop_signal, &self.held)
            && clock::now().duration_since(*sent) >= SIGNAL_REPEAT
        {
            *sent = clock::now();
            client.signal(*signal);
        }
    }

    /// Returns whether a store holds the mount, so that it can outlive this process.
    fn is_stored(&mut self) -> bool {
        let (Some(store), Some(held)) = (&mut self.store, &self.held) else { return false };
        let deadline = clock::now() + STORE_WAIT;
        while !store.maintain(Some(held)) {
            if clock::now() >= deadline {
                return false;
            }
            std::thread::sleep(store::RETRY);
        }
        true
    }

    /// Pings the service manager, and kills a client whose mount has stopped responding.
    fn keep_watchdog(&mut self, client: &Client, heard: &mut Instant) {
        let Some(period) = watchdog_period().filter(|_| self.config.foreground) else { return };
        let now = clock::now();
        if self.pinged.is_none_or(|pinged| now.duration_since(pinged) >= period / PINGS) {
            self.pinged = Some(now);
            // This process must stay without threads, so it cannot use `dfs_daemon::notify`.
            _ = sd_notify::notify(&[NotifyState::Watchdog]);
        }
        if client.mounted().is_some() && self.held.is_some() && now.duration_since(*heard) >= period {
            let line = format!("the mount has not responded for {} s; killing its client", period.as_secs());
            self.log(Level::Error, &line);
            client.signal(Signal::KILL);
            *heard = now;
        }
    }
}
