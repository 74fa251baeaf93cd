//! statfs: the capacity of the cluster, or of the nearest quota.

use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FsStats, Statfs};
use dfs_proto::protect::{SpaceReport, StatfsAt};

use crate::client::Client;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::Net;
use crate::rpc::Refused;

impl<N: Net> Client<N> {
    /// Returns the capacity and usage as limited by the directory quotas on and above `ino`.
    pub async fn space_at(&self, ino: Ino) -> Result<SpaceReport> {
        let shared = &self.shared;
        // The usage is an estimate anyway, so a queue that is stuck does not block it.
        _ = shared.dirs.drain(Until::within(Duration::from_secs(1))).await;
        match shared.rpc.call(&StatfsAt { ino }).await {
            // A process can be in a directory that was removed.
            Err(Refused::Final(Error::Stale)) => self.statfs().await.map(SpaceReport::from),
            reply => Ok(reply?),
        }
    }

    /// Returns the filesystem's capacity and usage, regardless of quotas.
    pub async fn statfs(&self) -> Result<FsStats> {
        Ok(self.shared.rpc.call(&Statfs {}).await?)
    }
}
