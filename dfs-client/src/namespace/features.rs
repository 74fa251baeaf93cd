//! Probes for the features of a master that is too old to announce them.

use dfs_proto::meta::{Getxattr, InodeFlags, Name};
use dfs_proto::protect::USAGE_XATTR;

use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::namespace::Namespace;
use crate::net::Net;
use crate::rpc::{Refused, Scope};

impl<N: Net> Namespace<N> {
    /// Fails with `NotSupported` if the master predates unnamed files and whiteouts. Such a master closes the connection
    /// on an unknown operation, so the client probes for the inode flags, which arrived in the same version.
    pub(crate) async fn require_unnamed_files(&self) -> Result<()> {
        self.rpc.link(self.env.default_deadline()).await?;
        if self.session.facts().features.are_announced() {
            return Ok(());
        }
        match self
            .rpc
            .call(&Getxattr { ino: self.env.net.export().root, name: Name::from(InodeFlags::XATTR) })
            .await
            .map_err(Error::from)
        {
            Ok(_) | Err(Error::NoData) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Fails with `NotSupported` if the master predates staged files, which arrived together with quotas.
    pub(crate) async fn require_staged_files(&self) -> Result<()> {
        if self.master_has_quotas(self.env.default_deadline()).await? {
            Ok(())
        } else {
            Err(Error::NotSupported)
        }
    }

    /// Returns whether the master knows `StatfsAt`. An older master can close the connection on an unknown operation, so
    /// the client probes once per link for the usage attribute, which arrived in the same version.
    pub(crate) async fn master_has_quotas(&self, until: Until) -> Result<bool> {
        loop {
            let (link, _) = self.rpc.link(until).await?;
            if self.session.facts().features.are_announced() {
                return Ok(true);
            }
            if let Some((_, known)) = self.has_quotas.lock().filter(|(probed, _)| *probed == link) {
                return Ok(known);
            }
            let probe = Getxattr { ino: self.env.net.export().root, name: Name::from(USAGE_XATTR) };
            let known = match self.rpc.call_in(&probe, Scope::Any, until).await {
                Ok(_) => true,
                Err(Refused::Final(Error::NoData | Error::NotSupported | Error::Stale)) => false,
                Err(refused) => return Err(refused.into()),
            };
            *self.has_quotas.lock() = Some((link, known));
        }
    }
}
