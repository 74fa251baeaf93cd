//! Checks this machine's FUSE support, clock and mounts.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_daemon::mount_status::{self, STATUS_XATTR, Status};
use rustix::process::geteuid;

use super::{Findings, Verdict, advice, good, wrong};
use crate::clock::within;
use crate::mounts::{Mount, of_dfs};
use crate::output::shown;

/// A healthy mount responds in a fraction of this time.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the directories of the mounts' disk caches.
pub(super) fn check(etc: &Path, findings: &mut Findings) -> Vec<PathBuf> {
    findings.add("/dev/fuse", fuse_device());
    findings.add("fusermount3", fusermount());
    findings.add("fuse.conf", fuse_conf(etc));
    request_timeout(findings);
    findings.add("clock", clock());
    mounts(findings)
}

fn fuse_device() -> Verdict {
    match std::fs::File::options().read(true).write(true).open("/dev/fuse") {
        Ok(_) => good("can be opened"),
        Err(error) if error.kind() == ErrorKind::PermissionDenied && !geteuid().is_root() => {
            advice("this user may not open it", "give it mode 666 if users other than root need to mount")
        }
        Err(error) => {
            wrong(error.to_string(), "run `modprobe fuse`; in a container, pass the device through")
        }
    }
}

fn fusermount() -> Verdict {
    match crate::programs::in_path("fusermount3") {
        Some(_) => good("is installed"),
        None => advice("not in PATH", "install fuse3 to allow mounts by non-root users"),
    }
}

fn fuse_conf(etc: &Path) -> Verdict {
    let conf = std::fs::read_to_string(etc.join("fuse.conf")).unwrap_or_default();
    if conf.lines().any(|line| line.trim() == "user_allow_other") {
        good("has user_allow_other")
    } else if geteuid().is_root() {
        good("has no user_allow_other, which only other users' mounts need")
    } else {
        advice("has no user_allow_other", "add this line if non-root users need to mount with allow_other")
    }
}

/// Warns about the kernel's limit for FUSE requests, which a mount cannot lift.
fn request_timeout(findings: &mut Findings) {
    let text = std::fs::read_to_string("/proc/sys/fs/fuse/max_request_timeout").unwrap_or_default();
    if let Ok(seconds @ 1..) = text.trim().parse::<u32>() {
        let found = format!(
            "is {seconds} s; the kernel aborts a mount if an outage or a wait for a lock lasts longer"
        );
        let todo = "run `sysctl fs.fuse.max_request_timeout=0`, remove the setting from /etc/sysctl.d, and mount again";
        findings.add("fs.fuse.max_request_timeout", advice(found, todo));
    }
}

fn clock() -> Verdict {
    // SAFETY: a zeroed `timex` is a read-only request, and the kernel writes only into that local.
    let (state, timex) = unsafe {
        let mut timex: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut timex), timex)
    };
    if state < 0 || timex.status & libc::STA_UNSYNC != 0 {
        let todo = "run chrony or systemd-timesyncd; the clock affects file timestamps, not data safety";
        return advice("is not synchronized", todo);
    }
    good("is synchronized")
}

fn mounts(findings: &mut Findings) -> Vec<PathBuf> {
    let mut caches = Vec::new();
    for Mount { at, .. } in of_dfs().unwrap_or_default() {
        let subject = format!("mount {}", shown(&at));
        let probed = probe(at);
        if let Some(Ok(Some(status))) = &probed {
            super::kernel::mount_limits(&format!("kernel of {subject}"), &status.kernel_limits, findings);
            caches.extend(status.cache.as_ref().map(|cache| PathBuf::from(&cache.directory)));
        }
        let verdict = match probed {
            Some(Ok(Some(Status { lost_supervisor: true, .. }))) => advice(
                "has lost its supervisor, so it would not survive a crash of its client",
                "its client starts another within seconds; if not, the client's log says why",
            ),
            Some(Ok(_)) => good("is responding"),
            Some(Err(error)) => wrong(
                error.to_string(),
                "check the client's log; if dfs-fuse has exited, run `umount -l` and mount again",
            ),
            None => wrong(
                format!("no response within {} s", TIMEOUT.as_secs()),
                "run `dfs status` to check the master and the chunk servers",
            ),
        };
        findings.add(subject, verdict);
    }
    caches
}

/// Opens the mount's root on another thread, because the call blocks while the cluster is unreachable. Returns its
/// client's status, if that can be read.
fn probe(at: PathBuf) -> Option<std::io::Result<Option<Status>>> {
    within(TIMEOUT, move || std::fs::read_dir(&at).map(|_| mount_status::read(&at, STATUS_XATTR).ok()))
}
