//! The sync of a whole client, as for syncfs(2).

use std::time::Duration;

use crate::client::Client;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::Net;
use crate::shared::ReportedLosses;

/// The most files that the log names for one call.
const LOSSES_LOGGED: usize = 100;

impl<N: Net> Client<N> {
    /// Makes all writes and changes of this client durable, including those of closed files. Without a `limit`, it waits as long as
    /// any other call.
    ///
    /// # Errors
    /// [`Error::Io`] if writes or changes were lost, and neither an earlier call of this method nor the file itself has reported that.
    /// The log names their inodes, and the next fsync of each still fails.
    pub async fn sync_all(&self, limit: Option<Duration>) -> Result<()> {
        let synced = self.make_durable(limit).await;
        self.report_losses(None).and(synced)
    }

    /// Works like [`Client::sync_all`], but leaves the report of losses to a later call.
    ///
    /// # Errors
    /// If the sync has not completed.
    pub async fn make_durable(&self, limit: Option<Duration>) -> Result<()> {
        let shared = &self.shared;
        let until = limit.map_or_else(|| shared.env.default_deadline(), Until::within);
        let flushed = shared.io.flush_dirty(until).await;
        let drained = shared.dirs.sync(until).await;
        shared.io.sync_acknowledged(until).await?;
        if shared.io.has_unsynced_changes() || shared.namespace.has_unsynced_changes() {
            until.bound(shared.namespace.sync_dir(self.export().root)).await??;
        }
        flushed.and(drained)
    }

    /// Logs the losses that are not in `reported`, and adds them. The default is the list of [`Client::sync_all`].
    ///
    /// # Errors
    /// [`Error::Io`] if there are any.
    pub fn report_losses(&self, reported: Option<&ReportedLosses>) -> Result<()> {
        let shared = &self.shared;
        let mut lost = shared.io.unreported_losses();
        shared.namespace.unreported_losses().into_iter().for_each(|ino| _ = lost.entry(ino).or_insert(1));
        let mut reported = reported.unwrap_or(&shared.losses_reported).0.lock();
        let new: Vec<_> =
            lost.iter().filter(|(ino, count)| reported.get(ino) < Some(count)).map(|(ino, _)| *ino).collect();
        for ino in new.iter().take(LOSSES_LOGGED) {
            log::error!(ino:%; "writes or changes of this inode may be lost");
        }
        if shared.env.upcalls.caller_waits() {
            *reported = lost;
        }
        if new.is_empty() { Ok(()) } else { Err(Error::Io) }
    }
}
