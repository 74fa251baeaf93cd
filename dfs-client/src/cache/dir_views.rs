//! Requests directory leases with lookups and listings, and renews them.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{DirView, LeaseDir, Name, RenewDirs};

use crate::cache::Caches;
use crate::config::Caller;
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::net::Net;
use crate::rpc::{Reply, Rpc, Scope};

impl<N: Net> Caches<N> {
    /// Renews the directory leases if `is_due` still holds once no other renewal is in flight. A failure leaves them to expire.
    pub(crate) async fn renew_dirs(&self, rpc: &Rpc<N>, until: Until, is_due: impl Fn() -> bool) {
        let Ok(_turn) = until.bound(self.renewing.lock()).await else { return };
        if is_due() {
            let dirs = Arc::clone(&self.dirs);
            let step = move |reply: Reply<_>| dirs.renewed(reply.body, reply.sent);
            _ = rpc.apply(&RenewDirs {}, Scope::Any, until, step).await;
        }
    }

    /// Renews the directory leases if the table of `dir` is unusable without that. Returns whether it was.
    pub(crate) async fn revive(&self, rpc: &Rpc<N>, dir: Ino, until: Until) -> bool {
        let is_due = self.dirs.needs_renewal(dir);
        if is_due {
            Box::pin(self.renew_dirs(rpc, until, || self.dirs.needs_renewal(dir))).await;
        }
        is_due
    }

    /// Looks up a name, or lists from `cookie`, and merges the reply into the tables. Returns `None` if the master has no
    /// directory leases. The entry that was looked up has no attributes if they may lack a queued change.
    pub(crate) async fn fetch_view(
        &self,
        rpc: &Rpc<N>,
        dir: Ino,
        (name, caller): (Option<&[u8]>, Caller),
        cookie: u64,
        until: Until,
    ) -> Result<Option<Reply<DirView>>> {
        self.dirs.settle(dir, until).await?;
        let fetch = self.dirs.begin_fetch();
        let request = self.dirs.request(dir, name.map(Name::from), cookie);
        let (name, cookie) = (request.name.clone(), request.cookie);
        let step = move |mut reply: Reply<DirView>| {
            fetch.merge(&reply.body, (name.as_ref(), cookie), reply.sent);
            if let Some(found) = &mut reply.body.found {
                found.entry.attr.take_if(|attr| fetch.may_lack_change(attr.ino));
            }
            reply
        };
        let make = |creds| LeaseDir { creds, ..request.clone() };
        match rpc.apply_as(caller, Scope::Any, until, make, step).await {
            Err(Error::NotSupported) => Ok(None),
            reply => reply.map(Some),
        }
    }
}
