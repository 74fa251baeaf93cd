//! Sends a name change, and updates the cached attributes and the unsynced state of its directories.

use std::sync::Arc;

use dfs_proto::ids::Ino;
use dfs_proto::meta::Creds;
use dfs_proto::request::Request;

use crate::cache::Caches;
use crate::config::Caller;
use crate::error::Result;
use crate::lease::LeaseStamp;
use crate::namespace::Namespace;
use crate::net::Net;
use crate::rpc::{Reply, Scope};

impl<N: Net> Namespace<N> {
    /// Sends a name change. Caches the new attributes of `dirs` if the reply has them, and invalidates the old ones otherwise. `step` applies
    /// the rest of the reply, and gets the directories' new lease.
    pub(crate) async fn change_names<R: Request, T: Send + 'static, const DIRS: usize>(
        self: &Arc<Self>,
        caller: Caller,
        dirs: [Ino; DIRS],
        make: impl Fn(Creds) -> R + Send,
        step: impl FnOnce(&Caches<N>, Reply<R::Reply>, Option<LeaseStamp>) -> T + Clone + Send + 'static,
    ) -> Result<T> {
        let namespace = Arc::clone(self);
        let step = move |reply: Reply<R::Reply>| {
            let dirs_lease = namespace.cache.note_dirs(&reply);
            dirs.iter().for_each(|dir| namespace.dir_was_changed(*dir, reply.index));
            dirs.iter().filter(|_| dirs_lease.is_none()).for_each(|dir| namespace.cache.changed_attrs(*dir));
            step(&namespace.cache, reply, dirs_lease)
        };
        let changed = self.rpc.apply_as(caller, Scope::Any, self.env.default_deadline(), make, step).await;
        changed.inspect_err(|_| dirs.iter().for_each(|dir| self.cache.changed_attrs(*dir)))
    }
}
