//! Requests to the master and the chunk servers: retries, replica selection, admission and hedging.
//!
//! Owns the chunk server directory and its latency statistics. May use `dirs`, `lease` and `session`. It knows no inode and no
//! cache: a request carries the [`step`] that applies its reply, and failures that affect caches are reported through
//! [`RpcEvents`].

mod admission;
mod chunk_servers;
mod hedge;
mod master;
mod retry;
mod route;
mod step;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_proto::meta::Servers;
use dfs_proto::profile::ProfiledMutex;
use dfs_proto::units::Micros;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub(crate) use self::admission::{Admission, Assignment, LARGE_BYTES};
pub(crate) use self::master::{Refused, Scope};
pub(crate) use self::retry::{Backoff, ChunkNext, after_chunk};
pub(crate) use self::step::Reply;

use self::chunk_servers::Directory;
use self::hedge::Timed;
use crate::deadline::Until;
use crate::dirs::Dirs;
use crate::env::Env;
use crate::error::Result;
use crate::lease::Leases;
use crate::net::Net;
use crate::session::Session;

/// The folders that this one uses, and its own state.
pub(crate) struct Rpc<N: Net> {
    pub(crate) env: Arc<Env<N>>,
    pub(crate) session: Arc<Session>,
    leases: Arc<Mutex<Leases>>,
    dirs: Arc<Dirs<N>>,
    events: Box<dyn RpcEvents>,

    servers: ProfiledMutex<Directory>,
    /// Wakes the reads that wait for a server's window.
    window_changed: Notify,
    timed: Mutex<Timed>,
    /// When the master last needed each user's supplementary groups.
    grouped: Mutex<BTreeMap<u32, Micros>>,
}

impl<N: Net> Rpc<N> {
    pub(crate) fn new(dirs: &Arc<Dirs<N>>, events: Box<dyn RpcEvents>) -> Arc<Rpc<N>> {
        let Dirs { env, session, leases, .. } = &**dirs;
        Arc::new(Rpc {
            env: Arc::clone(env),
            session: Arc::clone(session),
            leases: Arc::clone(leases),
            dirs: Arc::clone(dirs),
            events,
            servers: ProfiledMutex::new("servers", Directory::new(env.config.os_boot, env.config.hedging)),
            window_changed: Notify::new(),
            timed: Mutex::default(),
            grouped: Mutex::default(),
        })
    }

    /// Returns the version of the cached chunk server list.
    pub(crate) fn servers_epoch(&self) -> u64 {
        self.servers.lock().epoch
    }

    pub(crate) fn servers_digest(&self) -> Option<u64> {
        self.servers.lock().digest
    }

    pub(crate) fn replace_servers(&self, servers: Servers) {
        self.env.net.note_servers(&servers.list);
        self.servers.lock().replace(servers);
    }

    /// Sleeps before the next attempt. Fails if the deadline has passed before or after the sleep.
    pub(crate) async fn pause(&self, backoff: &mut Backoff, until: Until) -> Result<()> {
        self.env.counts.retries.one_more();
        let wait = backoff.next(&mut self.env.rng.lock());
        until.check()?;
        tokio::time::sleep(wait).await;
        until.check()
    }
}

/// The events that the RPC layer reports upwards. An implementation must not hold the [`Rpc`], which owns it.
pub(crate) trait RpcEvents: Send + Sync {
    /// Reports that the link to the master is gone, and with it the master's callbacks.
    fn on_link_lost(&self);

    /// Reports that a mutation was abandoned and may have taken effect. The master sends no callback for a client's own change.
    fn on_outcome_unknown(&self);
}
