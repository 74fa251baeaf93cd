//! Accesses dfs mounts under a time limit, and reads their usage.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{AtFlags, StatxFlags};
use rustix::io::Errno;
use tokio::sync::Semaphore;
use tonic::{Result, Status};

use crate::proto::csi::VolumeUsage;
use crate::proto::csi::volume_usage::Unit;
use crate::proto::signed;

/// A mount that takes longer counts as hung. This covers a restart of its client, and most failovers.
pub(super) const RESPONSE_LIMIT: Duration = Duration::from_secs(5);
/// The most threads that wait for a mount. Unpublishing uses the rest of tokio's 512.
const THREADS_MAX: usize = 64;

#[derive(Clone)]
pub(super) struct Prober(Arc<Semaphore>);

impl Prober {
    pub(super) fn new() -> Prober {
        Prober(Arc::new(Semaphore::new(THREADS_MAX)))
    }

    /// Runs `probe` on a thread, which is abandoned after [`RESPONSE_LIMIT`]. It must therefore be safe to finish late.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        probe: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let run = async {
            let slot = Arc::clone(&self.0).acquire_owned().await;
            super::blocking(move || {
                let _slot = slot;
                probe()
            })
            .await
        };
        tokio::time::timeout(RESPONSE_LIMIT, run).await.map_err(|_| {
            Status::unavailable(format!(
                "the dfs mount did not respond within {} s; check its client and `dfs status`",
                RESPONSE_LIMIT.as_secs()
            ))
        })?
    }
}

/// Returns the bytes and inodes of a volume. No cache answers `statfs`, so a success proves that a master responded.
pub(super) fn usage(dir: &OwnedFd) -> Result<Vec<VolumeUsage>> {
    let stats = rustix::fs::fstatvfs(dir).map_err(unhealthy)?;
    // `statfs` also succeeds for a directory that was removed.
    let found =
        rustix::fs::statx(dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC, StatxFlags::NLINK);
    if found.map_err(unhealthy)?.stx_nlink == 0 {
        return Err(unhealthy(Errno::NOENT));
    }
    let usage = |unit: Unit, scale: u64, total: u64, unused: u64, available: u64| VolumeUsage {
        available: signed(available.saturating_mul(scale)),
        total: signed(total.saturating_mul(scale)),
        used: signed(total.saturating_sub(unused).saturating_mul(scale)),
        unit: unit.into(),
    };
    Ok(vec![
        usage(Unit::Bytes, stats.f_frsize, stats.f_blocks, stats.f_bfree, stats.f_bavail),
        usage(Unit::Inodes, 1, stats.f_files, stats.f_ffree, stats.f_ffree),
    ])
}

/// Returns whether the mount's connection to its client has ended for good.
pub(super) fn is_dead(dir: &OwnedFd) -> bool {
    rustix::fs::fstatvfs(dir).is_err_and(|errno| errno == Errno::NOTCONN)
}

/// Explains the failure of an access to a dfs mount.
pub(super) fn unhealthy(errno: Errno) -> Status {
    match errno {
        Errno::NOENT | Errno::STALE => Status::not_found("the volume's directory was deleted"),
        Errno::NOTCONN => Status::unavailable(
            "the dfs mount has lost its client; once the node has a new mount, restart the pods that used this one",
        ),
        _ => Status::unavailable(format!("the dfs mount fails: {errno}; check its client and `dfs status`")),
    }
}
