//! Syncs the whole mount: for sync(2), syncfs(2) and `dfs sync`, and after the last write where the kernel passes neither call on.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::{Error, ReportedLosses};
use dfs_proto::ids::Ino;
use fuser::{Errno, InitFlags, ReplyEmpty};
use tokio::runtime::Handle;

use super::{Context, Shared, empty};
use crate::device::Device;
use crate::mount::{Mount, Tripwire};
use crate::procfs::call;
use crate::stats::Kind;
use crate::unmount::SYNC_LIMIT;

/// A mount that gets no syncs makes its own after one to two such periods without a write.
const IDLE: Duration = Duration::from_millis(400);
/// It also syncs after this many periods with writes, so that one busy file does not hold back the others.
const BUSY_PERIODS: u32 = 3;

pub(super) fn syncfs(Context { shared, caller, .. }: Context<'_>, reply: ReplyEmpty) {
    if Tripwire::is_needed() && !shared.features().flags.contains(InitFlags::FUSE_HAS_SYNCFS) {
        return reply.error(Errno::ENOSYS);
    }
    let fs = Arc::clone(shared);
    let sync = async move {
        fs.make_durable(Some(SYNC_LIMIT)).await?;
        // sync(2) discards the result, so a loss must wait for the next caller.
        if call::kind(caller.pid).await.is_some_and(|kind| kind != call::Kind::Syncfs) {
            return Ok(());
        }
        fs.client.report_losses(None)
    };
    shared.tasks.run(caller.pid, sync, empty(reply));
}

impl Shared {
    /// Makes all of the mount's writes durable. Fails if changes were lost that no earlier sync of the mount has reported.
    pub(super) async fn sync_all(&self) -> Result<(), Error> {
        let synced = self.make_durable(None).await;
        self.client.report_losses(None).and(synced)
    }

    /// Works like [`dfs_client::Client::make_durable`], and includes the stores into mappings.
    async fn make_durable(&self, limit: Option<Duration>) -> Result<(), Error> {
        let dirty = self.files.select(|file| self.pages.may_be_dirty(file.ino()));
        let dirty: BTreeSet<Ino> = dirty.into_iter().map(|(_, file)| file.ino()).collect();
        let sync = async {
            for ino in dirty {
                self.pages.invalidator.invalidate(ino).await;
                self.pages.invalidator.until_written_back(ino).await;
            }
            self.client.make_durable(limit).await
        };
        tokio::time::timeout(limit.unwrap_or(Duration::MAX), sync).await.unwrap_or(Err(Error::TimedOut))
    }

    /// Starts whatever takes the place of SYNCFS on this mount. The handshake must precede it.
    pub(crate) fn serve_syncs(
        self: &Arc<Self>,
        mount: &Mount,
        device: &Device,
        tripwire: Option<&Arc<Tripwire>>,
        runtime: &Handle,
    ) -> io::Result<()> {
        if let Some(tripwire) = tripwire {
            // The kernel keeps an error for the next syncfs(2). Its own writeback gets here too, so `dfs sync` must report it as well.
            let (fs, runtime, reported) = (Arc::clone(self), runtime.clone(), ReportedLosses::default());
            let sync = move |reports: bool| {
                let synced = runtime.block_on(fs.make_durable(Some(SYNC_LIMIT)));
                (!reports || fs.client.report_losses(Some(&reported)).is_ok()) && synced.is_ok()
            };
            return tripwire.arm(Device::of(device)?, &self.saved, sync);
        }
        let has_syncfs = self.features().flags.contains(InitFlags::FUSE_HAS_SYNCFS)
            || (mount.device.is_block_device() && !Tripwire::is_needed());
        if !has_syncfs {
            runtime.spawn(Arc::clone(self).sync_when_idle());
        }
        Ok(())
    }

    async fn sync_when_idle(self: Arc<Self>) {
        let is_write = |kind: &Kind| matches!(kind, Kind::Write | Kind::Copy | Kind::Fallocate);
        // A successor's first round syncs what it has inherited.
        let (mut before, mut synced, mut busy) = (0, None, 0);
        loop {
            tokio::time::sleep(IDLE).await;
            let writes: u64 =
                self.stats.seen().filter(|(kind, _)| is_write(kind)).map(|(_, times)| times.count()).sum();
            busy =
                if std::mem::replace(&mut before, writes) == writes { 0 } else { (busy + 1) % BUSY_PERIODS };
            if busy == 0 && synced != Some(writes) {
                let result = self.client.make_durable(Some(SYNC_LIMIT)).await;
                synced = (result != Err(Error::TimedOut)).then_some(writes);
            }
        }
    }
}
