//! statfs: the capacity of the cluster, or of the nearest quota.

use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FsStats, Statfs};
use dfs_proto::protect::{SpaceReport, StatfsAt};

use crate::client::Client;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Scope};

impl<N: Net> Client<N> {
    /// Returns the filesystem's capacity and usage, regardless of quotas.
    pub async fn statfs(&self) -> Result<FsStats> {
        Ok(self.shared.rpc.call(&Statfs {}).await?)
    }

    /// Returns the capacity and usage as limited by the directory quotas on and above `ino`.
    pub async fn statfs_at(&self, ino: Ino) -> Result<FsStats> {
        self.space_at(ino).await.map(|space| space.stats())
    }

    /// Like [`Client::statfs_at`], and also tells the usage where less is free than the quota has left.
    pub async fn space_at(&self, ino: Ino) -> Result<SpaceReport> {
        let shared = &self.shared;
        let (until, mut backoff) = (shared.env.default_deadline(), Backoff::default());
        // The usage is an estimate anyway, so a queue that is stuck does not block it.
        _ = shared.dirs.drain(Until::within(Duration::from_secs(1))).await;
        // Each attempt checks the master, because the next link can lead to an older one.
        while shared.namespace.master_has_quotas(until).await? {
            match shared.rpc.apply_once(&StatfsAt { ino }, Scope::Any, until, |reply| reply.body).await {
                Ok(Some(stats)) => return Ok(stats),
                Ok(None) => shared.rpc.pause(&mut backoff, until).await?,
                // A process can be in a directory that was removed.
                Err(Refused::Final(Error::Stale)) => break,
                Err(refused) => return Err(refused.into()),
            }
        }
        self.statfs().await.map(SpaceReport::from)
    }
}
