//! Passes a mount to the installed binary.
//!
//! A process replaces itself with execve(2), so its pid stays valid for its supervisor, its pid file and systemd. The new binary
//! gets the original arguments, for `ps`, after [`FLAG`].
//! Everything else is in an environment variable, as JSON to which later releases may only add fields.

use std::ffi::{CStr, OsStr, OsString};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::LazyLock;

use anyhow::Context;
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Deserialize, Serialize};

use crate::config::{Config, SavedConfig};
use crate::daemon::Mounted;

const FLAG: &str = "--inherit";
const VARIABLE: &str = "DFS_FUSE_INHERIT";
const LIBRARY_PATH: &str = "LD_LIBRARY_PATH";

/// The path by which this program was started. Its symlinks stay unresolved, because an upgrade may change them.
static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
    // SAFETY: the call only reads the process's auxiliary vector.
    let address = unsafe { libc::getauxval(libc::AT_EXECFN) } as *const libc::c_char;
    // SAFETY: if the entry exists, it points to a string that lives as long as the process.
    let started =
        (!address.is_null()).then(|| OsStr::from_bytes(unsafe { CStr::from_ptr(address) }.to_bytes()));
    started.map_or_else(std::env::current_exe, std::path::absolute).unwrap_or_default()
});

/// Returns the installed binary. The first call must precede any change of the working directory.
pub(crate) fn program() -> &'static Path {
    &PROGRAM
}

/// The numbers of the descriptors that keep a mount alive: the device, the saved state and the tripwire.
type MountFds = (RawFd, RawFd, Option<[RawFd; 2]>);

/// Returns the raw numbers of a mount's descriptors, which must be in the order of [`Held::fds`](crate::serve::Held::fds).
pub(crate) fn numbers_of(fds: &[BorrowedFd<'_>]) -> MountFds {
    let numbers: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    (numbers[0], numbers[1], numbers[2..].try_into().ok())
}

pub(crate) fn adopt_mount((device, saved, tripwire): MountFds) -> io::Result<Vec<OwnedFd>> {
    [device, saved].into_iter().chain(tripwire.into_iter().flatten()).map(adopt).collect()
}

/// The task of the new binary.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Role {
    /// Checks that it could become the client, and exits. Its standard input is the saved state.
    Check,
    Client {
        device: RawFd,
        saved: RawFd,
        tripwire: Option<[RawFd; 2]>,
        channel: Option<RawFd>,
    },
    Supervisor {
        device: RawFd,
        saved: RawFd,
        tripwire: Option<[RawFd; 2]>,
        channel: RawFd,
        client: i32,
        mounted: Mounted,
    },
}

impl Role {
    /// Returns the role of the supervisor of `client`. `fds` are those of the mount, followed by the supervisor's end of the channel.
    pub(crate) fn supervisor(fds: &[BorrowedFd<'_>], client: i32, mounted: Mounted) -> Role {
        let (channel, of_mount) = fds.split_last().expect("there is a channel");
        let (device, saved, tripwire) = numbers_of(of_mount);
        Role::Supervisor { device, saved, tripwire, channel: channel.as_raw_fd(), client, mounted }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Inheritance {
    role: Role,
    config: SavedConfig,
}

/// Returns the program's arguments as its user gave them.
pub(crate) fn original_args() -> Vec<OsString> {
    let is_flag = |nth: usize, arg: &OsString| nth == 1 && arg == FLAG;
    std::env::args_os().enumerate().filter(|(nth, arg)| !is_flag(*nth, arg)).map(|(_, arg)| arg).collect()
}

/// Returns this process's role if a predecessor has started it.
pub(crate) fn inherited() -> Option<anyhow::Result<(Role, Config)>> {
    let text =
        std::env::var(VARIABLE).ok().filter(|_| std::env::args_os().nth(1).is_some_and(|arg| arg == FLAG))?;
    let read = || {
        let Inheritance { role, config } = serde_json::from_str(&text)?;
        anyhow::Ok((role, config.restore()?))
    };
    Some(read().context("cannot read the running client's settings"))
}

/// Takes the ownership of a descriptor that a [`Role`] names. Must be called once for each.
pub(crate) fn adopt(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: the call only sets a flag, and fails for a number that is not open.
    crate::checked(unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: it is open, and the predecessor left it for this call alone.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Returns the command that runs the installed binary in a role.
pub(crate) fn command(role: Role, config: &Config) -> io::Result<Command> {
    let text = serde_json::to_string(&Inheritance { role, config: SavedConfig::of(config) })?;
    let (mut command, mut args) = (Command::new(program()), original_args().into_iter());
    command.arg0(args.next().unwrap_or_default()).arg(FLAG).args(args).env(VARIABLE, text);
    // The first client started before the mount existed, so it found nothing there either.
    if let Some(paths) = std::env::var_os(LIBRARY_PATH) {
        let elsewhere = std::env::split_paths(&paths).filter(|path| !path.starts_with(&config.mount_point));
        command.env(LIBRARY_PATH, std::env::join_paths(elsewhere).map_err(io::Error::other)?);
    }
    Ok(command)
}

/// Replaces this process with the installed binary, which inherits `fds`. Returns only if that fails.
///
/// The signals of [`block_signals`] wait until the new binary has installed its handlers.
pub(crate) fn replace(role: Role, config: &Config, fds: &[BorrowedFd<'_>]) -> io::Error {
    let set_flags = |flags| fds.iter().try_for_each(|fd| fcntl_setfd(fd, flags));
    let mask = block_signals();
    let error = match (command(role, config), set_flags(FdFlags::empty())) {
        (Ok(mut command), Ok(())) => command.exec(),
        (Err(error), _) => error,
        (_, Err(error)) => error.into(),
    };
    _ = set_flags(FdFlags::CLOEXEC);
    // SAFETY: the mask is one that this thread had. The exec has restored SIGPIPE's default, which would end the process.
    unsafe {
        libc::pthread_sigmask(libc::SIG_SETMASK, &raw const mask, std::ptr::null_mut());
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
    }
    error
}

/// Starts the installed binary in a child process, which inherits `fds`.
pub(crate) fn spawn(role: Role, config: &Config, fds: &[BorrowedFd<'_>]) -> io::Result<Child> {
    let (mut command, fds): (_, Vec<RawFd>) =
        (command(role, config)?, fds.iter().map(AsRawFd::as_raw_fd).collect());
    // SAFETY: the descriptors stay open during this call, and the closure makes only system calls.
    unsafe {
        command.pre_exec(move || {
            Ok(fds.iter().try_for_each(|fd| fcntl_setfd(BorrowedFd::borrow_raw(*fd), FdFlags::empty()))?)
        });
    }
    command.spawn()
}

/// Returns the signals that stop a client, reload its configuration or request its handover.
pub(crate) fn control_signals() -> libc::sigset_t {
    // SAFETY: zero bytes are a valid set, and both calls only change that set.
    unsafe {
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGUSR1] {
            libc::sigaddset(&raw mut set, signal);
        }
        set
    }
}

/// Blocks [`control_signals`] in this thread, and returns its previous mask.
pub(crate) fn block_signals() -> libc::sigset_t {
    change_mask(libc::SIG_BLOCK)
}

pub(crate) fn unblock_signals() {
    change_mask(libc::SIG_UNBLOCK);
}

fn change_mask(how: libc::c_int) -> libc::sigset_t {
    let (set, mut before) = (control_signals(), control_signals());
    // SAFETY: both pointers are to valid sets.
    unsafe { libc::pthread_sigmask(how, &raw const set, &raw mut before) };
    before
}
