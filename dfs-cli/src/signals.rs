//! Lets a command clean up after Ctrl-C.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::signal::unix::{SignalKind, signal};

/// Returns a flag that is set by the signals that would end the process.
pub(crate) fn catch() -> anyhow::Result<Arc<AtomicBool>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let caught = Arc::new(AtomicBool::new(false));
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::pipe()] {
        let (mut signals, caught) = (runtime.block_on(async { signal(kind) })?, Arc::clone(&caught));
        runtime.spawn(async move { caught.store(signals.recv().await.is_some(), Ordering::Relaxed) });
    }
    std::thread::spawn(move || runtime.block_on(std::future::pending::<()>()));
    Ok(caught)
}

/// Prepares for the client library, which writes to sockets and retries if one has closed.
pub(crate) fn ignore_closed_pipes() {
    // SAFETY: this action installs no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}
