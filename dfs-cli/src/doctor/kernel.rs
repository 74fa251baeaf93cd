//! Reports the kernel, and what is reduced on it.

use dfs_daemon::kernel::{Feature, Kernel};
use dfs_daemon::memory;

use super::Findings;

const WHAT: &str = "kernel";

pub(super) fn check(kernel: &Kernel, findings: &mut Findings) {
    let machine = format!("{kernel} on {}, with pages of {} KiB", std::env::consts::ARCH, page_size() >> 10);
    if kernel.is_supported() {
        findings.good(WHAT, machine);
    } else {
        findings.advice(
            WHAT,
            format!("{machine}, is older than the tested kernels"),
            "use Linux 5.10 or later",
        );
    }
    for feature in Feature::ALL.into_iter().filter(|feature| !kernel.has(*feature)) {
        findings.advice(WHAT, format!("{kernel} {}", feature.lack()), feature.remedy());
    }
    if !memory::kernel_knows_io_flushers() {
        let found = format!("{kernel} lacks PR_SET_IO_FLUSHER, so a mount beside a chunk server can stall");
        findings.advice(WHAT, found, "run them on separate machines, or use Linux 5.10 or later");
    }
}

/// Reports what a mount's client has found missing in the kernel's FUSE.
pub(super) fn mount_limits(subject: &str, limits: &[String], findings: &mut Findings) {
    let is_supported = Kernel::running().is_supported();
    for limit in limits {
        if is_supported {
            findings.good(subject, limit);
        } else {
            findings.advice(subject, limit, "use a later kernel if applications need that");
        }
    }
}

fn page_size() -> libc::c_long {
    // SAFETY: the call takes and returns a plain number.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) }
}
