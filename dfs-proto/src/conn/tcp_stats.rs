//! Reads the kernel's statistics of a TCP connection.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use linux_raw_sys::net::tcp_info;

/// Returns `None` for a Unix socket.
pub(super) fn of(socket: BorrowedFd<'_>) -> Option<tcp_info> {
    // SAFETY: `tcp_info` consists of integers, for which zero is valid.
    let mut info: tcp_info = unsafe { std::mem::zeroed() };
    let mut len = libc::socklen_t::try_from(size_of::<tcp_info>()).ok()?;
    // SAFETY: the descriptor is open, and the kernel writes at most `len` bytes to `info`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut len,
        )
    };
    (result == 0).then_some(info)
}

/// Returns the time since data last arrived, or since the peer last accepted part of a backlog. Other acknowledgements prove
/// nothing, because the kernel of a stopped process sends them too.
pub(super) fn stalled_for(info: &tcp_info) -> Duration {
    let is_sending = info.tcpi_notsent_bytes > 0 && info.tcpi_snd_wnd > 0;
    let sent_ms = if is_sending { info.tcpi_last_ack_recv } else { u32::MAX };
    Duration::from_millis(info.tcpi_last_data_recv.min(sent_ms).into())
}
