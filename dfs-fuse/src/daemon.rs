//! Daemonizes the client. The command returns only when the mount is live, or else prints the daemon's error as one
//! line.
//!
//! [`fork`] must precede the first thread. The child becomes the daemon and reports once through a pipe. The parent
//! only waits for that report.

use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;

use rustix::pipe::PipeFlags;
use rustix::process::{Pid, WaitOptions, waitpid};
use serde::{Deserialize, Serialize};

use crate::config::Flags;
use crate::mount::Device;

/// The first byte of the report of a live mount, followed by [`Mounted`]. No error text begins with it.
const LIVE: u8 = 0;

/// The report when there was nothing to mount. No error text begins with it either.
const LEFT: u8 = 1;

/// The first byte of an error that may pass once the cluster is up.
const UNREACHABLE: u8 = 2;

/// The longest report that is read. An error is one line.
const REPORT_MAX: u64 = 4096;

/// Which side of the fork this is.
#[derive(Debug)]
pub(crate) enum Side {
    /// The process that waits for the daemon: the user's command, or a supervisor.
    Parent(Child),
    /// The daemon.
    Child(Report),
}

/// The parent's handle to a forked daemon.
#[derive(Debug)]
pub(crate) struct Child {
    pub(crate) pid: libc::pid_t,
    pub(crate) pipe: File,
}

/// A daemon's startup report.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Live(Mounted),
    /// The stale mount that the daemon was to replace is detached. The automounter creates the next one.
    LeftToAutomount,
    /// A one-line error message.
    Failed(String),
    /// A one-line error message, if no leader could be reached.
    Unreachable(String),
}

/// The mount as the daemon created it. The mount table would show its current state instead, which may differ.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Mounted {
    pub(crate) session: u64,
    pub(crate) device: Device,
    /// It covers an automount.
    pub(crate) automounted: bool,
    /// The kernel's flags before any remount.
    pub(crate) flags: Option<Flags>,
}

/// How a daemon ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ExitReason {
    Exit(i32),
    Signal(i32),
    /// The exit status is unavailable.
    Unknown,
}

/// The daemon's end of the pipe, for its single startup report. Dropping it unused reports that the daemon exited.
#[derive(Debug)]
pub(crate) struct Report {
    /// `None` in the foreground, where no parent waits.
    pipe: Option<File>,
    /// A supervisor in the foreground waits, so the daemon keeps its standard streams.
    stays_attached: bool,
}

/// Forks into a waiting parent and the daemon.
pub(crate) fn fork() -> io::Result<Side> {
    let (reader, writer) = rustix::pipe::pipe_with(PipeFlags::CLOEXEC)?;
    // SAFETY: no thread was started yet, so the child inherits no lock that is held by another.
    match crate::checked(unsafe { libc::fork() })? {
        0 => {
            drop(reader);
            Ok(Side::Child(Report { pipe: Some(writer.into()), stays_attached: false }))
        }
        pid => {
            drop(writer);
            Ok(Side::Parent(Child { pid, pipe: reader.into() }))
        }
    }
}

impl Child {
    /// Waits until the child has closed its end of the pipe.
    pub(crate) fn wait_for_pipe(&self) {
        drop(io::copy(&mut &self.pipe, &mut io::sink()));
    }

    /// Waits for the report.
    pub(crate) fn outcome(&self) -> Outcome {
        let wait_for_exit = || exit_of(self.pid, WaitOptions::empty()).unwrap_or(ExitReason::Unknown);
        self.report().unwrap_or_else(|| Outcome::ended_early(wait_for_exit()))
    }

    /// Waits for the report. Returns `None` if the daemon has ended without one.
    pub(crate) fn report(&self) -> Option<Outcome> {
        let mut report = Vec::new();
        // A read error leaves the report empty, which is handled below.
        let _ = (&self.pipe).take(REPORT_MAX).read_to_end(&mut report);
        Some(match report.split_first()? {
            (&LIVE, mounted) => serde_json::from_slice(mounted).map_or_else(
                |error| Outcome::Failed(format!("invalid startup report from the client: {error}")),
                Outcome::Live,
            ),
            (&LEFT, _) => Outcome::LeftToAutomount,
            (&UNREACHABLE, line) => Outcome::Unreachable(String::from_utf8_lossy(line).into_owned()),
            _ => Outcome::Failed(String::from_utf8_lossy(&report).trim_end().to_owned()),
        })
    }
}

/// Reaps a child. Returns `None` if it still runs, which needs `NOHANG`.
pub(crate) fn exit_of(pid: libc::pid_t, options: WaitOptions) -> Option<ExitReason> {
    let Ok(status) = rustix::io::retry_on_intr(|| waitpid(Pid::from_raw(pid), options)) else {
        // A supervisor that its client has started is not its parent.
        return crate::procfs::is_gone(pid.cast_unsigned()).then_some(ExitReason::Unknown);
    };
    let (_, status) = status?;
    Some(match (status.exit_status(), status.terminating_signal()) {
        (_, Some(signal)) => ExitReason::Signal(signal),
        (Some(code), None) => ExitReason::Exit(code),
        (None, None) => ExitReason::Unknown,
    })
}

impl Outcome {
    /// Returns the outcome of a daemon that has ended without a report.
    pub(crate) fn ended_early(reason: ExitReason) -> Outcome {
        Outcome::Failed(format!("the client {reason} before the mount was ready"))
    }
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ExitReason::Exit(code) => write!(f, "exited with code {code}"),
            ExitReason::Signal(signal) => write!(f, "was killed by signal {signal}"),
            ExitReason::Unknown => f.write_str("exited"),
        }
    }
}

impl Report {
    /// Returns the report of a process that stays in the foreground.
    pub(crate) fn foreground() -> Report {
        Report { pipe: None, stays_attached: true }
    }

    /// Keeps the daemon's standard streams and session after its report.
    pub(crate) fn staying_attached(self) -> Report {
        Report { stays_attached: true, ..self }
    }

    /// Reports to the waiting command, which prints the line of a failure. Only the report of a live mount can fail.
    ///
    /// Before that report, the daemon detaches from the terminal. Until then, it is in the command's process group, so that Ctrl-C
    /// ends both.
    pub(crate) fn send(self, outcome: &Outcome) -> io::Result<()> {
        let Some(mut pipe) = self.pipe else {
            if let Outcome::Failed(line) | Outcome::Unreachable(line) = outcome {
                crate::print_error(line);
            }
            return Ok(());
        };
        let report = match outcome {
            Outcome::Live(mounted) => {
                if !self.stays_attached {
                    leave_terminal()?;
                }
                return pipe.write_all(&[vec![LIVE], serde_json::to_vec(mounted)?].concat());
            }
            Outcome::LeftToAutomount => vec![LEFT],
            Outcome::Failed(line) => line.as_bytes().to_vec(),
            Outcome::Unreachable(line) => [&[UNREACHABLE], line.as_bytes()].concat(),
        };
        // A write error means that the command no longer waits.
        pipe.write_all(&report).or(Ok(()))
    }
}

pub(crate) fn leave_terminal() -> io::Result<()> {
    rustix::process::setsid()?;
    // The daemon must not keep the directory it was started in from being unmounted or removed.
    rustix::process::chdir(c"/")?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    for stream in [libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both are open descriptors, and the standard streams are owned by no Rust value.
        crate::checked(unsafe { libc::dup2(null.as_raw_fd(), stream) })?;
    }
    Ok(())
}
