//! Sends a name change, and updates the cached attributes and the unsynced state of its directories.

use dfs_proto::ids::Ino;
use dfs_proto::meta::Creds;
use dfs_proto::request::Request;

use crate::config::Caller;
use crate::error::Result;
use crate::lease::Told;
use crate::namespace::Namespace;
use crate::net::{LinkId, Net};
use crate::rpc::Scope;

/// The reply to a name change.
pub(crate) struct NameChange<T> {
    pub(crate) body: T,
    pub(crate) link: LinkId,
    pub(crate) told: Told,
    /// The lease of the changed directories, if the reply had their attributes.
    pub(crate) dirs_lease: Option<Told>,
}

impl<N: Net> Namespace<N> {
    /// Sends a name change. Caches the new attributes of `dirs` if the reply has them, and invalidates the old ones otherwise.
    pub(crate) async fn change_names<R: Request>(
        &self,
        caller: Caller,
        dirs: &[Ino],
        make: impl Fn(Creds) -> R + Send,
    ) -> Result<NameChange<R::Reply>> {
        let change =
            self.rpc.call_as(caller, Scope::Any, self.env.default_deadline(), make).await.map(|reply| {
                let dirs_lease = self.cache.note_dirs(&reply);
                dirs.iter().for_each(|dir| self.dir_was_changed(*dir, reply.index));
                NameChange { body: reply.body, link: reply.link, told: reply.told, dirs_lease }
            });
        if !change.as_ref().is_ok_and(|change| change.dirs_lease.is_some()) {
            dirs.iter().for_each(|dir| self.cache.changed_attrs(*dir));
        }
        change
    }
}
