//! Pings the watchdog of the service manager or the supervisor while the mount responds, and replaces a supervisor that has died.
//!
//! Each check reads an attribute of the mount's root that this process serves without the cluster. The request passes
//! through `/dev/fuse`, so the check detects hung reader threads. It also detects a hung runtime, which awaits the
//! result. An offline cluster does not fail the check: applications wait for it, as on any hard mount.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use dfs_daemon::notify::Watchdog;

use super::Live;
use super::takeover::mount_fds;
use crate::adapter::PROBE;
use crate::exec::{self, Role};
use crate::mount::Mount;
use crate::supervise::{Channel, Message, PINGS, watchdog_period};

/// The interval of the checks for the supervisor. Its replacement waits as long, because the client may be killed next.
const SUPERVISOR_CHECK: Duration = Duration::from_secs(2);

/// Returns some time after the supervisor has died.
pub(super) async fn supervisor_lost(channel: Option<Channel>) -> Channel {
    let Some(channel) = channel else { return std::future::pending().await };
    while channel.is_open() {
        tokio::time::sleep(SUPERVISOR_CHECK).await;
    }
    tokio::time::sleep(SUPERVISOR_CHECK).await;
    channel
}

pub(super) fn start_supervisor(live: &Live, channel: &Channel) -> io::Result<u32> {
    let theirs = channel.reconnect()?;
    let mut fds = mount_fds(&live.device, &live.shared.saved, live.tripwire.as_deref());
    fds.push(theirs.as_fd());
    let role = Role::supervisor(&fds, std::process::id().cast_signed(), live.mounted());
    let mut child = exec::spawn(role, &live.config, &fds)?;
    let pid = child.id();
    tokio::task::spawn_blocking(move || child.wait());
    Ok(pid)
}

/// Pings while the mount responds, until the runtime shuts down.
pub(super) async fn ping_watchdog(mount: Arc<Mount>, supervisor: Option<Channel>) {
    let mut watchdog = Watchdog::from_env();
    // A supervisor replaces a hung client by itself, because systemd would end the mount too.
    let supervisor = supervisor.zip(watchdog_period());
    loop {
        match &supervisor {
            Some((_, period)) => tokio::time::sleep(*period / PINGS).await,
            None => watchdog.due().await,
        }
        let on = Arc::clone(&mount);
        // The probe may block in the kernel, so it needs its own thread.
        if tokio::task::spawn_blocking(move || responds(&on)).await.is_ok_and(|ok| ok) {
            match &supervisor {
                Some((channel, _)) => channel.send(Message::Alive),
                None => watchdog.alive(),
            }
        }
    }
}

pub(super) fn responds(mount: &Mount) -> bool {
    // A covered mount cannot be probed. The end of this mount is detected elsewhere.
    if !mount.is_visible() {
        return true;
    }
    let probe = || rustix::fs::lgetxattr(mount.path(), PROBE, &mut [0_u8; 0][..]);
    match dfs_daemon::mount_point::without_descriptors(probe).and_then(|probed| Ok(probed?)) {
        Ok(_) => true,
        Err(error) if error.raw_os_error() == Some(libc::ENODATA) => true,
        Err(error) => {
            log::error!("mount health check failed: {error}");
            false
        }
    }
}
