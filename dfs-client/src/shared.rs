//! [`Shared`]: builds the folders from the bottom up, and each one takes those that it uses from the folders below it.
//!
//! Only the top layer (`ops`, `client` and `dispatch`) sees all of them. No folder holds one above it.
//!
//! Lock order: [`Session::begin_step`], `session_change`, the inode table, an inode's state, a handle's binding, then any other lock. The others are
//! held only for a lookup. They are not held together, except where a field's comment says so.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::cache::Caches;
use crate::chunk::ChunkOps;
use crate::config::{Config, SharedUpcalls};
use crate::dirs::Dirs;
use crate::env::Env;
use crate::file::Files;
use crate::inode::InodeTable;
use crate::io::{Io, Pauses};
use crate::lease::Leases;
use crate::lock::Locks;
use crate::namespace::Namespace;
use crate::net::{LinkId, Net};
use crate::prefetch::Prefetch;
use crate::rpc::{Rpc, RpcEvents};
use crate::session::Session;

/// The number of errors of each inode that one kind of caller has seen.
#[derive(Debug, Default)]
pub struct ReportedLosses(pub(crate) Mutex<std::collections::BTreeMap<dfs_proto::ids::Ino, u64>>);

/// The folders of one client.
pub(crate) struct Shared<N: Net> {
    pub(crate) env: Arc<Env<N>>,
    pub(crate) session: Arc<Session>,
    pub(crate) leases: Arc<Mutex<Leases>>,
    pub(crate) dirs: Arc<Dirs<N>>,
    pub(crate) inodes: Arc<InodeTable>,
    pub(crate) cache: Arc<Caches<N>>,
    pub(crate) pauses: Arc<Pauses<N>>,
    pub(crate) rpc: Arc<Rpc<N>>,
    pub(crate) chunks: Arc<ChunkOps<N>>,
    pub(crate) locks: Arc<Locks<N>>,
    pub(crate) io: Arc<Io<N>>,
    pub(crate) files: Arc<Files<N>>,
    pub(crate) prefetch: Arc<Prefetch<N>>,
    pub(crate) namespace: Arc<Namespace<N>>,
    /// Held while the start, resume or end of a session is applied to the folders.
    pub(crate) session_change: Mutex<()>,
    /// The master's messages that have arrived without a published link.
    pub(crate) early: Mutex<Vec<(LinkId, dfs_proto::frame::Frame)>>,
    /// The inodes whose loss [`Client::sync_all`](crate::Client::sync_all) has reported.
    pub(crate) losses_reported: ReportedLosses,
}

impl<N: Net> std::fmt::Debug for Shared<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").field("config", &self.env.config).finish_non_exhaustive()
    }
}

impl<N: Net> Shared<N> {
    /// Creates the state of a client without a session. Must run within a tokio runtime.
    pub(crate) fn new(config: Config, net: N, upcalls: SharedUpcalls) -> Shared<N> {
        let env = Arc::new(Env::new(config, net, upcalls));
        let session = Arc::new(Session::new(Arc::clone(&env.clock)));
        let inodes = Arc::default();
        let dirs = Dirs::new(&env, &session);
        let cache = Caches::new(&dirs, &inodes);
        let pauses = Pauses::new(&env, &inodes);
        let events = Invalidator { cache: Arc::clone(&cache), pauses: Arc::clone(&pauses) };
        let rpc = Rpc::new(&dirs, Box::new(events));
        let chunks = ChunkOps::new(&cache, &rpc);
        let locks = Locks::new(&rpc, &inodes);
        let io = Io::new(&chunks, &locks, Arc::clone(&pauses));
        let files = Files::new(&io);
        let prefetch = Prefetch::new(&io, &files);
        let namespace = Namespace::new(&io, &files, &prefetch);
        Shared {
            env,
            session,
            leases: Arc::clone(&dirs.leases),
            dirs,
            inodes,
            cache,
            pauses,
            rpc,
            chunks,
            locks,
            io,
            files,
            prefetch,
            namespace,
            session_change: Mutex::default(),
            early: Mutex::default(),
            losses_reported: Default::default(),
        }
    }
}

/// Drops the state that a failure in the RPC layer has made invalid. This is the only upward call between folders.
struct Invalidator<N: Net> {
    cache: Arc<Caches<N>>,
    pauses: Arc<Pauses<N>>,
}

impl<N: Net> RpcEvents for Invalidator<N> {
    fn on_link_lost(&self) {
        self.cache.revoke_leases();
        self.pauses.unpause_writers();
    }

    fn on_outcome_unknown(&self) {
        self.cache.invalidate_all();
    }
}
