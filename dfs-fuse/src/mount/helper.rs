//! fusermount3, the setuid program through which ordinary users mount and unmount.

use std::ffi::OsString;
use std::io::{self, ErrorKind::NotFound};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use dfs_daemon::fd_store;

use super::{MountError, MountPoint, UnmountMode};
use crate::config::{Atime, Options, escape};

const PROGRAM: &str = "fusermount3";
/// Tells fusermount3 which inherited socket to send the opened device through.
const SOCKET_VARIABLE: &str = "_FUSE_COMMFD";

/// Mounts through fusermount3, and receives the opened device from it.
pub(crate) fn mount(point: &MountPoint, options: &Options, allow_other: bool) -> Result<OwnedFd, MountError> {
    let failed = |error: io::Error| MountError::Helper(error.to_string());
    let (ours, theirs) = UnixStream::pair().map_err(failed)?;
    // Only this socket is inheritable, and no other process is started meanwhile that could inherit it too.
    rustix::io::fcntl_setfd(&theirs, rustix::io::FdFlags::empty()).map_err(|error| failed(error.into()))?;
    let child = Command::new(PROGRAM)
        .arg("-o")
        .arg(option_list(options, allow_other))
        .arg("--")
        .arg(&point.path)
        .env(SOCKET_VARIABLE, theirs.as_raw_fd().to_string())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| if error.kind() == NotFound { MountError::NoHelper } else { failed(error) })?;
    drop(theirs);
    let received = fd_store::receive(&ours).ok().flatten().and_then(|(_, mut fds)| fds.pop());
    let output = child.wait_with_output().map_err(failed)?;
    let device = received.filter(|_| output.status.success());
    let device = device.ok_or_else(|| MountError::Helper(error_output(&output)))?;
    // It drops suid and dev for unprivileged users, with a warning.
    if !output.stderr.is_empty() {
        crate::print_error(&format!("warning: {PROGRAM}: {}", error_output(&output)));
    }
    Ok(device)
}

/// Unmounts through fusermount3.
pub(crate) fn unmount(path: &Path, mode: UnmountMode) -> io::Result<()> {
    let flags = match mode {
        UnmountMode::Gentle => "-u",
        UnmountMode::Lazy | UnmountMode::Forced => "-uz",
    };
    let output = Command::new(PROGRAM).arg(flags).arg("--").arg(path).stdin(Stdio::null()).output()?;
    if output.status.success() { Ok(()) } else { Err(io::Error::other(error_output(&output))) }
}

/// Returns the error output of fusermount3 as one line, without the program's name.
fn error_output(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let line = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ");
    let line = line.strip_prefix("fusermount3: ").unwrap_or(&line);
    if line.is_empty() { format!("failed with {}", output.status) } else { line.to_owned() }
}

fn option_list(options: &Options, allow_other: bool) -> OsString {
    let flags = options.flags;
    let access = if flags.read_only { "ro" } else { "rw" };
    let checks = if options.default_permissions { ",default_permissions" } else { "" };
    let mut list = OsString::from(format!("{access}{checks},subtype={},fsname=", options.subtype));
    list.push(escape(&options.fs_name));
    // The client implements strictatime and nodiratime itself, and fusermount3 3.14 rejects them.
    let words = [
        (allow_other, "allow_other"),
        (flags.suid, "suid"),
        (flags.dev, "dev"),
        (flags.noexec, "noexec"),
        (flags.atime == Atime::Never, "noatime"),
        (flags.sync, "sync"),
        (flags.dirsync, "dirsync"),
        (flags.lazytime, "lazytime"),
        (flags.nosymfollow, "nosymfollow"),
    ];
    let wanted = words.into_iter().filter(|(wanted, _)| *wanted).map(|(_, word)| word.to_owned());
    for word in wanted.chain(options.context_options()) {
        list.push(format!(",{word}"));
    }
    list
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;
    use crate::config::Spec;

    #[test]
    fn comma_in_the_source_cannot_become_an_option() {
        let spec = Spec::parse("a:1,b:2").unwrap();
        let options = Options::parse(&["noatime".into()], &spec, crate::config::Unknown::Refuse).unwrap();
        assert_eq!(
            option_list(&options, true),
            OsStr::new("rw,default_permissions,subtype=dfs,fsname=a:1\\,b:2,allow_other,noatime")
        );
    }
}
