//! Reports the kernel, and what is reduced on it.

use dfs_daemon::kernel::{Feature, Kernel};
use dfs_daemon::memory;

use super::{Findings, advice, good, wrong};

const WHAT: &str = "kernel";

pub(super) fn check(kernel: &Kernel, findings: &mut Findings) {
    let machine = format!("{kernel} on {}, with pages of {} KiB", std::env::consts::ARCH, page_size() >> 10);
    if kernel.is_supported() {
        findings.add(WHAT, good(machine));
    } else {
        let found = format!("{machine}, is older than the tested kernels");
        findings.add(WHAT, advice(found, "use Linux 5.10 or later"));
    }
    // Only a role that is configured here makes this an error.
    for feature in Feature::ALL.into_iter().filter(|feature| !kernel.has(*feature)) {
        let found = format!("{kernel} {}", feature.lack());
        findings.add(WHAT, advice(found, format!("for that role only, {}", feature.remedy())));
    }
    if !memory::kernel_knows_io_flushers() {
        let found = format!("{kernel} lacks PR_SET_IO_FLUSHER, so a mount beside a chunk server can stall");
        findings.add(WHAT, advice(found, "run them on separate machines, or use Linux 5.10 or later"));
    }
}

/// Reports an error if the daemon that `subject` configures would refuse this kernel.
pub(super) fn require(feature: Feature, subject: &str, findings: &mut Findings) {
    let kernel = Kernel::running();
    if !kernel.has(feature) {
        findings.add(subject, wrong(format!("cannot start on {kernel}"), feature.remedy()));
    }
}

/// Reports what a mount's client has found missing in the kernel's FUSE.
pub(super) fn mount_limits(subject: &str, limits: &[String], findings: &mut Findings) {
    let is_supported = Kernel::running().is_supported();
    for limit in limits {
        if is_supported {
            findings.add(subject, good(limit));
        } else {
            findings.add(subject, advice(limit, "use a later kernel if applications need that"));
        }
    }
}

fn page_size() -> libc::c_long {
    // SAFETY: the call takes and returns a plain number.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) }
}
