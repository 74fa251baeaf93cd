//! The metadata caches, and the invalidation of these and of the kernel's caches.
//!
//! Owns cached attributes and the queue of callback acknowledgements. May use `inode` and
//! the folders below it. It holds no [`Rpc`](crate::rpc::Rpc), whose events invalidate it: the methods that send
//! requests take one as an argument.

mod attrs;
mod dir_views;
mod invalidate;
mod page;

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::ids::Ino;
use parking_lot::Mutex;

pub(crate) use self::attrs::{Bare, has_nothing_to_lose};
pub(crate) use self::page::Page;
pub use self::page::{COOKIE_GROUP_BITS, FRESH, LISTING_LEFT};

use self::attrs::AttrCache;
use self::invalidate::CallbackAcks;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::inode::InodeTable;
use crate::lease::{LeaseStamp, Leases};
use crate::net::Net;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct Caches<N: Net> {
    pub(crate) env: Arc<Env<N>>,
    pub(crate) session: Arc<Session>,
    pub(crate) leases: Arc<Mutex<Leases>>,
    pub(crate) dirs: Arc<Dirs<N>>,
    pub(crate) inodes: Arc<InodeTable>,

    attrs: Mutex<AttrCache>,
    acks: Mutex<CallbackAcks>,
    /// Held during a renewal of the directory leases.
    renewing: tokio::sync::Mutex<()>,
}

impl<N: Net> Caches<N> {
    pub(crate) fn new(dirs: &Arc<Dirs<N>>, inodes: &Arc<InodeTable>) -> Arc<Caches<N>> {
        let Dirs { env, session, leases, .. } = &**dirs;
        Arc::new(Caches {
            env: Arc::clone(env),
            session: Arc::clone(session),
            leases: Arc::clone(leases),
            dirs: Arc::clone(dirs),
            inodes: Arc::clone(inodes),
            attrs: Mutex::default(),
            acks: Mutex::default(),
            renewing: tokio::sync::Mutex::default(),
        })
    }

    /// Returns how much longer this inode's cached attributes are valid.
    pub(crate) fn trust(&self, ino: Ino, told: LeaseStamp) -> Duration {
        if told.has_no_lease() {
            return Duration::ZERO;
        }
        let now = self.env.now();
        self.leases.lock().trust(ino, told, now)
    }

    /// See [`Client::trust_unwritten`](crate::Client::trust_unwritten).
    pub(crate) fn trust_unwritten(&self, ino: Ino, told: LeaseStamp) -> Duration {
        // First, because a writer is noted in the leases before it leaves the inode.
        if self.inodes.get(ino).is_some_and(|inode| inode.lock().is_written()) {
            return Duration::ZERO;
        }
        let now = self.env.now();
        self.leases.lock().unwritten(ino, told, now)
    }

    /// Records that the master knows of a write or truncation by this client, which earlier listings do not show.
    pub(crate) fn note_written(&self, ino: Ino) {
        let now = self.env.now();
        self.leases.lock().note_written(ino, now);
    }
}
