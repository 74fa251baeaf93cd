//! Prevents a writeback deadlock when a client and a chunk server share a machine.
//!
//! Under memory pressure, the kernel makes allocating processes wait until the mount's dirty pages are written back. If
//! the writeback must pass through such a process, neither makes progress. A process that registers as an I/O flusher
//! is exempt from this wait.

/// From `linux/prctl.h`. The libc crate does not define it.
const PR_SET_IO_FLUSHER: libc::c_int = 57;
const PR_GET_IO_FLUSHER: libc::c_int = 58;

/// Returns whether the kernel has the mechanism, which came with Linux 5.6. It needs no privilege.
#[must_use]
pub fn kernel_knows_io_flushers() -> bool {
    // SAFETY: the call takes plain numbers, and changes nothing.
    let flag = unsafe { libc::prctl(PR_GET_IO_FLUSHER, 0, 0, 0, 0) };
    flag >= 0 || std::io::Error::last_os_error().raw_os_error() != Some(libc::EINVAL)
}

/// Registers this thread, and the threads and processes that it starts later, as I/O flushers. A refusal is only
/// logged.
pub fn register_io_flusher() {
    // SAFETY: the call takes plain numbers, and changes a flag of this thread.
    let done = unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1, 0, 0, 0) };
    if done != 0 {
        let error = std::io::Error::last_os_error();
        log::info!(
            "cannot register as an I/O flusher ({error}; requires CAP_SYS_RESOURCE and Linux 5.6): a client and a \
             chunk server on the same host may stall under memory pressure"
        );
    }
}
