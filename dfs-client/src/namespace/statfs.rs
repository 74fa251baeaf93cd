//! statfs: the capacity of the cluster, or of the nearest quota.

use dfs_proto::ids::Ino;
use dfs_proto::meta::{FsStats, Getxattr, Name, Statfs};
use dfs_proto::protect::{SpaceReport, StatfsAt, USAGE_XATTR};

use crate::client::Client;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::mutex::lock;
use crate::net::Net;
use crate::rpc::{Backoff, Refused, Scope};
use crate::shared::Shared;

impl<N: Net> Client<N> {
    /// Returns the filesystem's capacity and usage, regardless of quotas.
    pub async fn statfs(&self) -> Result<FsStats> {
        Ok(self.shared.ask(&Statfs {}).await?)
    }

    /// Returns the capacity and usage as limited by the directory quotas on and above `ino`.
    pub async fn statfs_at(&self, ino: Ino) -> Result<FsStats> {
        self.space_at(ino).await.map(|space| space.stats())
    }

    /// Like [`Client::statfs_at`], and also tells the usage where less is free than the quota has left.
    pub async fn space_at(&self, ino: Ino) -> Result<SpaceReport> {
        let shared = &self.shared;
        let (until, mut backoff) = (shared.patience(), Backoff::default());
        // Each attempt checks the master, because the next link can lead to an older one.
        while shared.master_has_quotas(until).await? {
            match shared.ask_once(&StatfsAt { ino }, Scope::Any, until).await {
                Ok(Some(stats)) => return Ok(stats),
                Ok(None) => shared.pause(&mut backoff, until).await?,
                // A process can be in a directory that was removed.
                Err(Refused::Final(Error::Stale)) => break,
                Err(refused) => return Err(refused.into()),
            }
        }
        self.statfs().await.map(SpaceReport::from)
    }
}

impl<N: Net> Shared<N> {
    /// Fails with `NotSupported` if the master predates staged files, which arrived together with quotas.
    pub(crate) async fn require_format_7(&self) -> Result<()> {
        if self.master_has_quotas(self.patience()).await? { Ok(()) } else { Err(Error::NotSupported) }
    }

    /// Returns whether the master knows `StatfsAt`. An older master can close the connection on an unknown operation, so
    /// the client probes once per link for the usage attribute, which arrived in the same version.
    async fn master_has_quotas(&self, until: Until) -> Result<bool> {
        loop {
            let (link, _) = self.link(until).await?;
            if let Some((_, known)) = lock(&self.namespace.has_quotas).filter(|(probed, _)| *probed == link) {
                return Ok(known);
            }
            let probe = Getxattr { ino: self.net.export().root, name: Name::from(USAGE_XATTR) };
            let known = match self.ask_in(&probe, Scope::Any, until).await {
                Ok(_) => true,
                Err(Refused::Final(Error::NoData | Error::NotSupported | Error::Stale)) => false,
                Err(refused) => return Err(refused.into()),
            };
            *lock(&self.namespace.has_quotas) = Some((link, known));
        }
    }
}
