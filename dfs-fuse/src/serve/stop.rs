//! Ends a mount after a signal, an external unmount or a device failure.
//!
//! A signal ends the process within 10 s, regardless of the cluster's state. A normal unmount gets 3 s, a lazy unmount
//! of a busy mount 1 s, and the final sync the time that is left. Finally, an abort of the FUSE connection releases every application and
//! thread that still hangs in the mount.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::net::tcp::TcpNet;
use dfs_client::{Client, Error};
use dfs_daemon::notify as manager;
use dfs_proto::words::in_words;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Live, handover, watch};
use crate::adapter::Unmounting;
use crate::config::Config;
use crate::mount::{Mount, UnmountMode};
use crate::supervise::Message;

const GENTLE_LIMIT: Duration = Duration::from_secs(3);
const LAZY_LIMIT: Duration = Duration::from_secs(1);
/// The time that a successful `umount -f` gets between aborting the connection and detaching the mount.
const DETACH_WAIT: Duration = Duration::from_millis(200);
/// The final sync ends this long after a signal.
const SIGNAL_SYNC_LIMIT: Duration = Duration::from_secs(8);
/// It also ends once no master has been reachable for this long. After an unmount, this time begins when the session has expired.
const DISCONNECTED_LIMIT: Duration = Duration::from_secs(3);
const LINK_POLL: Duration = Duration::from_millis(100);
const CLOSE_LIMIT: Duration = Duration::from_secs(1);
/// Signals within this time count as one. `pkill` and service managers signal both this process and its supervisor, which forwards.
const SAME_SIGNAL: Duration = Duration::from_millis(250);

/// The termination signals.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Asks to hand over and exit. A supervisor in the foreground sends it, or the kernel when that has died.
    leave: Option<Signal>,
    /// When [`Signals::any`] last returned.
    last: Option<Instant>,
}

/// How the mount ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Clean,
    /// Writes or changes may not be on disk.
    BytesLost,
    /// The mount broke and was detached.
    MountLost,
    /// The connection was aborted. The dead mount stays for the supervisor to replace.
    Aborted,
}

impl Signals {
    /// Installs the handlers. From then on, these signals no longer kill the process.
    pub(crate) fn new(config: &Config) -> io::Result<Signals> {
        let may_leave = config.foreground && config.options.supervise;
        Ok(Signals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            leave: may_leave.then(|| signal(SignalKind::user_defined1())).transpose()?,
            last: None,
        })
    }

    /// Waits for any of the signals.
    pub(crate) async fn any(&mut self) {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => {}
                _ = self.interrupt.recv() => {}
                () = received(&mut self.leave) => {}
            }
            if self.last.is_none_or(|last| last.elapsed() >= SAME_SIGNAL) {
                self.last = Some(Instant::now());
                return;
            }
        }
    }
}

async fn received(signal: &mut Option<Signal>) {
    match signal {
        Some(signal) => _ = signal.recv().await,
        None => std::future::pending().await,
    }
}

/// Why the mount is no longer served.
enum Stop {
    Signal,
    /// The kernel is unmounting, and waits.
    Destroy(Unmounting),
    /// The result of the reader threads.
    Ended(Result<io::Result<()>, oneshot::error::RecvError>),
}

/// Serves restarts until the mount ends.
async fn serve(live: &mut Live, signals: &mut Signals) -> Stop {
    let mut leave = signals.leave.take();
    loop {
        let leaves = tokio::select! {
            Ok(unmounting) = &mut live.destroyed, if !live.destroyed.is_terminated() => return Stop::Destroy(unmounting),
            ended = &mut live.ended => return Stop::Ended(ended),
            () = signals.any() => return Stop::Signal,
            () = received(&mut leave) => true,
            () = live.shared.control.requested() => false,
            channel = watch::supervisor_lost(live.channel.clone()), if !live.config.foreground => {
                match watch::start_supervisor(live, &channel) {
                    Ok(pid) => log::warn!(pid; "the supervisor has died; started another"),
                    Err(error) => log::error!("cannot replace the dead supervisor with {}: {error}", crate::exec::program().display()),
                }
                continue;
            }
        };
        if leaves {
            let has_store = live.config.fd_store.is_some();
            let next = if has_store { "the next client continues" } else { "exiting with the supervisor" };
            let exit = |(): &()| leave_mount(&format!("handed over; {next}"));
            let mut error = handover::hand_over(live, live.can_resend, async { Ok(()) }, exit).await;
            if live.shared.blocked_lock(live.can_resend).is_some() {
                // This process cannot stay, and leaving without a handover would also cost every lock that is held.
                log::warn!("{error:#}; that call will fail");
                error = handover::hand_over(live, true, async { Ok(()) }, exit).await;
            }
            leave_mount(&format!("cannot hand over: {error:#}; {next} as after a crash"));
        }
        let error = tokio::select! {
            error = handover::restart(live) => in_words(error.as_ref()),
            () = signals.any() => {
                live.shared.callbacks.resume_caching();
                return Stop::Signal;
            }
        };
        log::warn!("cannot restart: {error}");
        live.shared.control.end(Some(format!("{error}; the running client continues")));
    }
}

/// Exits without an unmount, and without destructors, which would fail the requests that the successor is to answer.
fn leave_mount(why: &str) -> ! {
    log::info!("{why}");
    // SAFETY: the call ends the process.
    unsafe { libc::_exit(0) }
}

/// Serves until the mount is gone or a signal comes, then cleans up.
pub(crate) async fn serve_until_stopped(mut live: Live, signals: &mut Signals) -> End {
    let ended = serve(&mut live, signals).await;
    live.destroyed.close();
    drop(live.destroyed.try_recv());
    // From now on, the mount must end with this process.
    live.channel.iter().for_each(|channel| channel.send(Message::Ending));
    let stopped = Instant::now();
    let mut unmounting = None;
    let (served, is_unmounted) = match ended {
        Stop::Destroy(waiting) => {
            log::info!("unmounted");
            unmounting = Some(waiting);
            (End::Clean, true)
        }
        Stop::Ended(ended) => {
            let end = diagnose_exit(&live.mount, live.channel.is_some(), ended).await;
            (end, end == End::Clean)
        }
        Stop::Signal => {
            log::info!("received a termination signal; unmounting");
            manager::stopping();
            // A second signal skips the orderly unmount.
            tokio::select! {
                () = unmount(&live.mount, &mut live.ended) => {}
                () = signals.any() => live.mount.abort(),
            }
            (End::Clean, false)
        }
    };
    let written = flush(&live, signals, (!is_unmounted).then_some(stopped)).await;
    if let Some(path) = &live.config.pid_file {
        // Another process may have removed the file already.
        let _ = std::fs::remove_file(path);
    }
    if unmounting.take().is_some() {
        // The unmount may be that of a thread of this process, which an exit would not release.
        _ = tokio::time::timeout(LAZY_LIMIT, &mut live.ended).await;
    }
    // A mount that was only detached must be aborted for its remaining users, and for this process's threads that wait
    // in the kernel. Never abort after the reader threads have ended: the mount is gone then, and another one may have
    // its connection number.
    if !live.ended.is_terminated() && live.ended.is_empty() {
        live.mount.abort();
    }
    match (served, written) {
        (End::Clean, Err(_)) => End::BytesLost,
        (end, _) => end,
    }
}

/// Syncs and closes the session. `signalled` is the time of the termination signal, if there was one.
async fn flush(live: &Live, signals: &mut Signals, signalled: Option<Instant>) -> Result<(), Error> {
    let is_unmounted = signalled.is_none();
    let client = &live.shared.client;
    let sync = async {
        // Closed files get as long as their `close` would have.
        let has_queue = is_unmounted && live.config.options.write_behind;
        let drained = if has_queue { client.sync_attrs(client.export().root).await } else { Ok(()) };
        let limit =
            signalled.map_or(crate::unmount::SYNC_LIMIT, |at| SIGNAL_SYNC_LIMIT.saturating_sub(at.elapsed()));
        tokio::select! {
            biased;
            synced = client.sync_all(Some(limit)) => drained.and(synced),
            () = disconnected(client, is_unmounted) => Err(Error::TimedOut),
        }
    };
    let interrupted = async {
        signals.any().await;
        tokio::time::sleep(if is_unmounted { GENTLE_LIMIT } else { Duration::ZERO }).await;
    };
    let synced = tokio::select! {
        biased;
        synced = sync => synced,
        () = interrupted => Err(Error::TimedOut),
    };
    let written = client.shutdown(CLOSE_LIMIT).await.and(synced);
    if let Err(error) = &written {
        log::error!("final flush failed: {error}; recent writes and changes may be lost");
    }
    if let Some(cache) = &live.shared.disk_cache {
        cache.flush().await;
    }
    written
}

/// Returns once no master has been reachable for [`DISCONNECTED_LIMIT`].
async fn disconnected(client: &Client<TcpNet>, outlasts_session: bool) {
    let mut linked = Instant::now();
    while linked.elapsed() < DISCONNECTED_LIMIT {
        tokio::time::sleep(LINK_POLL).await;
        if client.session_left().is_some() || (outlasts_session && !client.lease_left().is_zero()) {
            linked = Instant::now();
        }
    }
}

/// Finds out why the reader threads ended: an unmount, an aborted connection or a device failure.
async fn diagnose_exit(
    mount: &Arc<Mount>,
    supervised: bool,
    ended: Result<io::Result<()>, oneshot::error::RecvError>,
) -> End {
    match ended {
        Ok(Ok(())) if !was_aborted(mount).await => {
            log::info!("unmounted");
            return End::Clean;
        }
        Ok(Ok(())) => {
            log::error!(
                "the FUSE connection was aborted while the mount was in use, for example by 'umount -f'; use 'umount -l' to detach a busy mount"
            );
            if supervised {
                return End::Aborted;
            }
        }
        Ok(Err(error)) => log::error!("the FUSE device failed: {error}"),
        Err(_) => log::error!("the FUSE reader threads exited unexpectedly"),
    }
    try_unmount(mount, UnmountMode::Lazy, LAZY_LIMIT).await;
    End::MountLost
}

/// Tells an abort from an unmount, which fuser reports alike.
async fn was_aborted(mount: &Arc<Mount>) -> bool {
    if !mount.is_visible() {
        return false;
    }
    tokio::time::sleep(DETACH_WAIT).await;
    // A new mount may have taken the device number, and may hang.
    let mount = Arc::clone(mount);
    let probe = tokio::task::spawn_blocking(move || mount.is_dead());
    matches!(tokio::time::timeout(LAZY_LIMIT, probe).await, Ok(Ok(true)))
}

async fn unmount(mount: &Arc<Mount>, ended: &mut oneshot::Receiver<io::Result<()>>) {
    if try_unmount(mount, UnmountMode::Gentle, GENTLE_LIMIT).await {
        // Serve the kernel's last requests of the unmount before the cluster session closes.
        let _ = tokio::time::timeout(LAZY_LIMIT, ended).await;
        return;
    }
    log::info!("the mount is busy; detaching it lazily");
    try_unmount(mount, UnmountMode::Lazy, LAZY_LIMIT).await;
}

/// Unmounts on a separate thread, because the kernel may first need this very process to write back data.
async fn try_unmount(mount: &Arc<Mount>, mode: UnmountMode, limit: Duration) -> bool {
    let mount = Arc::clone(mount);
    let unmounting = tokio::task::spawn_blocking(move || mount.unmount(mode));
    match tokio::time::timeout(limit, unmounting).await {
        Ok(Ok(Ok(()))) => return true,
        Ok(Ok(Err(error))) => log::debug!("unmount ({mode:?}): {error}"),
        Ok(Err(panicked)) => log::error!("unmount ({mode:?}): {panicked}"),
        Err(_elapsed) => log::debug!("unmount ({mode:?}): timed out after {limit:?}"),
    }
    false
}
