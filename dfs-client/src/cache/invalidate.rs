//! Invalidates cached metadata and pages, in the client and in the kernel.
//!
//! Invariant: a callback is acknowledged only after both have dropped the affected entries. A session is resumed or
//! replaced only after both have dropped all entries.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use dfs_proto::meta::{Callback, CalledBack};
use dfs_proto::planted;

use crate::cache::Caches;
use crate::cache::attrs::AttrCache;
use crate::config::{Ack, Changed};
use crate::deadline::Until;
use crate::net::Net;
use crate::rpc::{Refused, Rpc, Scope};

/// The callbacks that are processed and not yet acknowledged.
#[derive(Debug, Default)]
pub(super) struct CallbackAcks {
    done: CalledBack,
    is_sending: bool,
}

impl<N: Net> Caches<N> {
    /// Handles the master's callback about another client's change. `unused` are the directories that
    /// need no further callbacks, and `opened` the files whose pages the kernel must drop.
    pub(crate) fn called_back(
        self: &Arc<Self>,
        rpc: &Arc<Rpc<N>>,
        callback: Callback,
        unused: Vec<Ino>,
        opened: Vec<Ino>,
    ) {
        let Callback { number, inos, names, dirs, files, ended: _, emptied: _ } = callback;
        let parents = names.iter().map(|(dir, _)| *dir);
        self.leases.lock().call(inos.iter().copied().chain(parents.clone()), &dirs, self.env.now());
        inos.iter().copied().chain(parents).for_each(|ino| self.invalidate_attrs(ino));
        let (ack, done) = Ack::new();
        let paged = if self.env.activity.has_limits() { files.clone() } else { Vec::new() };
        if !planted!(KernelNotCalled) {
            let names = names.into_iter().map(|(dir, name)| (dir, name.into_vec())).collect();
            self.env.upcalls.changed(Changed { inos, names, dirs, files }, ack);
        }
        let (cache, rpc) = (Arc::clone(self), Arc::clone(rpc));
        let incarnation = self.session.incarnation();
        self.env.spawn(async move {
            let hurry: Vec<_> =
                paged.into_iter().map(|(ino, _)| cache.env.activity.invalidating(ino)).collect();
            // A dropped ack counts too: the kernel is gone, or has nothing cached.
            let _ = done.await;
            drop(hurry);
            for ino in opened {
                cache.invalidate(ino).await;
            }
            cache.confirm(&rpc, CalledBack { numbers: vec![number], unused }, incarnation).await;
        });
    }

    /// Acknowledges a callback. One message is in flight at a time, and the next carries all that finished meanwhile.
    async fn confirm(&self, rpc: &Rpc<N>, done: CalledBack, incarnation: u64) {
        {
            let mut acks = self.acks.lock();
            acks.done.numbers.extend(done.numbers);
            acks.done.unused.extend(done.unused);
            if std::mem::replace(&mut acks.is_sending, true) {
                return;
            }
        }
        loop {
            let request = {
                let mut acks = self.acks.lock();
                acks.is_sending = !acks.done.numbers.is_empty();
                std::mem::take(&mut acks.done)
            };
            if request.numbers.is_empty() {
                return;
            }
            match rpc.call_in(&request, Scope::Session(incarnation), Until::NEVER).await {
                Ok(_) | Err(Refused::SessionLost) => {}
                Err(error) => {
                    rpc.warn_unless_closed(format_args!("cannot acknowledge cache invalidations: {error}"))
                }
            }
        }
    }

    /// Revokes all metadata leases in the client. Needed when the link is lost, because the master can no longer call
    /// back.
    pub(crate) fn revoke_leases(&self) {
        // First, so that no lease from the tables is younger than the revocation.
        self.dirs.revoke_all();
        self.leases.lock().end_all();
        *self.attrs.lock() = AttrCache::default();
    }

    /// Revokes all metadata leases, and invalidates the kernel's caches without waiting.
    pub(crate) fn invalidate_all(&self) {
        self.revoke_leases();
        self.env.upcalls.forget_all(Ack::new().0);
    }

    /// Revokes all metadata leases, and waits until the kernel has invalidated its caches. Must precede an open or
    /// resume of the session, because the master then assumes that the client caches nothing.
    pub(crate) async fn invalidate_all_and_wait(&self) {
        self.revoke_leases();
        if !self.leases.lock().take_has_leased() {
            return;
        }
        let (ack, done) = Ack::new();
        self.env.upcalls.forget_all(ack);
        let _ = done.await;
    }

    /// Works like [`Caches::invalidate_all`], but waits for the kernel, for at most the session's lease.
    pub(crate) async fn invalidate_all_after_loss(&self) {
        self.revoke_leases();
        let (ack, done) = Ack::new();
        self.env.upcalls.forget_all(ack);
        _ = tokio::time::timeout(Duration::from_millis(self.session.facts().lease_ms), done).await;
    }

    /// Invalidates the kernel's pages of a file. Waits for at most the session's lease, after which the kernel's cache
    /// has expired anyway.
    pub(crate) async fn invalidate(&self, ino: Ino) {
        let (ack, done) = Ack::new();
        let _hurry = self.env.activity.invalidating(ino);
        self.env.upcalls.invalidate(ino, ack);
        let limit = Duration::from_millis(self.session.facts().lease_ms);
        if tokio::time::timeout(limit, done).await.is_err() {
            log::error!(ino:%; "page cache invalidation timed out");
        }
    }
}
