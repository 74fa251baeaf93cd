//! Checks this machine's FUSE support, clock and mounts.

use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::thread;
use std::time::Duration;

use dfs_daemon::mount_status::{self, STATUS_XATTR, Status};

use super::Findings;
use crate::mounts::{Mount, of_dfs};
use crate::output::shown;

/// A healthy mount responds in a fraction of this time.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the directories of the mounts' disk caches.
pub(super) fn check(etc: &Path, findings: &mut Findings) -> Vec<PathBuf> {
    fuse(etc, findings);
    request_timeout(findings);
    clock(findings);
    mounts(findings)
}

fn fuse(etc: &Path, findings: &mut Findings) {
    match std::fs::File::options().read(true).write(true).open("/dev/fuse") {
        Ok(_) => findings.good("/dev/fuse", "can be opened"),
        Err(error)
            if error.kind() == std::io::ErrorKind::PermissionDenied
                && !rustix::process::geteuid().is_root() =>
        {
            findings.advice(
                "/dev/fuse",
                "this user may not open it",
                "give it mode 666 if users other than root need to mount",
            );
        }
        Err(error) => findings.wrong(
            "/dev/fuse",
            error.to_string(),
            "run `modprobe fuse`; in a container, pass the device through",
        ),
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|dir| dir.join("fusermount3").is_file()) {
        findings.good("fusermount3", "is installed");
    } else {
        findings.advice("fusermount3", "not in PATH", "install fuse3 to allow mounts by non-root users");
    }
    let conf = std::fs::read_to_string(etc.join("fuse.conf")).unwrap_or_default();
    if conf.lines().any(|line| line.trim() == "user_allow_other") {
        findings.good("fuse.conf", "has user_allow_other");
    } else if rustix::process::geteuid().is_root() {
        findings.good("fuse.conf", "has no user_allow_other, which only other users' mounts need");
    } else {
        let todo = "add this line if non-root users need to mount with allow_other";
        findings.advice("fuse.conf", "has no user_allow_other", todo);
    }
}

/// Warns about the kernel's limit for FUSE requests, which a mount cannot lift.
fn request_timeout(findings: &mut Findings) {
    let text = std::fs::read_to_string("/proc/sys/fs/fuse/max_request_timeout").unwrap_or_default();
    if let Ok(seconds @ 1..) = text.trim().parse::<u32>() {
        findings.advice(
            "fs.fuse.max_request_timeout",
            format!("is {seconds} s; the kernel aborts a mount if an outage or a wait for a lock lasts longer"),
            "run `sysctl fs.fuse.max_request_timeout=0`, remove the setting from /etc/sysctl.d, and mount again",
        );
    }
}

fn clock(findings: &mut Findings) {
    // SAFETY: a zeroed `timex` is a read-only request, and the kernel writes only into that local.
    let (state, timex) = unsafe {
        let mut timex: libc::timex = std::mem::zeroed();
        (libc::adjtimex(&raw mut timex), timex)
    };
    if state < 0 || timex.status & libc::STA_UNSYNC != 0 {
        findings.advice(
            "clock",
            "is not synchronized",
            "run chrony or systemd-timesyncd; the clock affects file timestamps, not data safety",
        );
    } else {
        findings.good("clock", "is synchronized");
    }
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
        match probed {
            Some(Ok(Some(Status { lost_supervisor: true, .. }))) => findings.advice(
                &subject,
                "has lost its supervisor, so it would not survive a crash of its client",
                "its client starts another within seconds; if not, the client's log says why",
            ),
            Some(Ok(_)) => findings.good(&subject, "is responding"),
            Some(Err(error)) => findings.wrong(
                &subject,
                error.to_string(),
                "check the client's log; if dfs-fuse has exited, run `umount -l` and mount again",
            ),
            None => findings.wrong(
                &subject,
                format!("no response within {} s", TIMEOUT.as_secs()),
                "run `dfs status` to check the master and the chunk servers",
            ),
        }
    }
    caches
}

/// Opens the mount's root on another thread, because the call blocks while the cluster is unreachable. Returns its
/// client's status, if that can be read.
fn probe(at: PathBuf) -> Option<std::io::Result<Option<Status>>> {
    let (sender, receiver) = channel();
    thread::spawn(move || {
        sender.send(std::fs::read_dir(&at).map(|_| mount_status::read(&at, STATUS_XATTR).ok()))
    });
    receiver.recv_timeout(TIMEOUT).ok()
}
