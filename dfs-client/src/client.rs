//! [`Client`]: connecting, status and shutdown. The filesystem operations are defined in the `ops` folder. Names are
//! bytes, and errors correspond to POSIX errors.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::actor::JobTag;
use dfs_proto::meta::Attr;
use dfs_proto::security::Export;
use dfs_proto::users::JOB_NAME_MAX;
use tokio::task::JoinSet;

pub use crate::cache::FRESH;
pub use crate::config::SetAttrs;
pub use crate::inode::FileHandle;
pub use crate::namespace::{DirHandle, DirPage};

use crate::config::{Caller, Config, Queueing, Upcalls};
use crate::deadline::Until;
use crate::error::{Error, Result};
use crate::metrics::Counts;
use crate::net::{Net, NetError};
use crate::rpc::Backoff;
use crate::shared::Shared;

/// A session with a cluster. Clones share the session. Must be created and used within a tokio runtime; the `try_`
/// methods and [`Client::release`] may be called from any thread.
#[derive(Clone)]
pub struct Client<N: Net> {
    pub(crate) shared: Arc<Shared<N>>,
}

/// The extent to which a kernel may cache an inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CacheState {
    /// A grant is held. Pages and size are valid for this long, unless [`Upcalls::invalidate`] comes first.
    Granted(Duration),
    /// The file is open without a grant, so nothing may be cached.
    Shared,
    /// The file is not open here and no grant is held. Attributes follow their lease, and pages may not be cached.
    Unopened,
}

/// The failure of [`Client::connect`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ConnectError {
    /// No master accepted the client in time. Contains the last failure.
    #[error("cannot connect to the master: {0}")]
    NoMaster(NetError),
}

impl<N: Net> std::fmt::Debug for Client<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("shared", &self.shared).finish()
    }
}

impl<N: Net> Client<N> {
    /// Opens a session.
    ///
    /// # Errors
    /// If no master replies within [`Config::connect_timeout`]. At once if the master refuses the credential or cannot be
    /// authenticated.
    pub async fn connect(
        config: Config,
        net: N,
        upcalls: Arc<dyn Upcalls>,
    ) -> Result<Client<N>, ConnectError> {
        let until = tokio::time::Instant::now() + config.connect_timeout;
        let shared = Arc::new(Shared::new(config, net, upcalls));
        let mut backoff = Backoff::default();
        while let Err(error) = shared.first_session().await {
            log::info!("cannot open a session: {error}");
            let wait = backoff.next(&mut shared.env.rng.lock());
            if error.is_denial() || tokio::time::Instant::now() + wait >= until {
                return Err(ConnectError::NoMaster(error));
            }
            tokio::time::sleep(wait).await;
        }
        Ok(Client::run(shared))
    }

    /// Starts the client's background tasks.
    pub(crate) fn run(shared: Arc<Shared<N>>) -> Client<N> {
        shared.env.spawn(Arc::clone(&shared).keep_session());
        shared.env.spawn(Arc::clone(&shared).run_timers());
        shared.env.spawn(Arc::clone(&shared).send_reports());
        shared.env.spawn(Arc::clone(&shared.io).sync_aged());
        shared.env.spawn(Arc::clone(&shared.files).send_releases());
        Client { shared }
    }

    /// Makes the client keep the directories that it reads cached for as long as they are unchanged, and queue its changes as far as
    /// `queueing` says. Only the first call has an effect.
    ///
    /// Other clients still see every change that has returned. A crash of this client can undo the last queued ones, and blocks
    /// their directories until its session ends.
    pub fn lease_directories(&self, queueing: Queueing) {
        let shared = &self.shared;
        if shared.dirs.enable(queueing) {
            shared.env.spawn(Arc::clone(&shared.namespace).send_changes());
        }
    }

    /// Lets the client use this much memory to cache more than 131,072 names, and directories of over 20,000 entries, at about 500
    /// bytes per name. Without it, most lookups and removals there need a request.
    pub fn cache_large_directories(&self, bytes: u64) {
        self.shared.dirs.set_extra_memory(bytes);
    }

    /// Leaves the pacing of reads to a caller that keeps many in flight over a slow or distant link. The client then reads nothing
    /// ahead, holds no read back, and asks other servers only after a quarter of [`Config::chunk_deadline`].
    pub fn read_in_bulk(&self) {
        self.shared.env.reads_in_bulk.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Exempts this client's opens from the check that an LMDB database is not open on one client while another writes it.
    pub fn allow_shared_databases(&self) {
        self.shared.env.shares_databases.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns the tag for an [`Actor`](dfs_proto::actor::Actor) of this job, and tells the master its name. Call it about once a
    /// second while the job is active.
    pub fn job_tag(&self, name: &str) -> JobTag {
        let name = &name[..name.floor_char_boundary(JOB_NAME_MAX)];
        self.shared.env.activity.note_job(name);
        JobTag::of(name)
    }

    /// Lets the calls that wait for a rate limit finish, for the next 2 s. Call it before waiting for all calls, as for a handover.
    pub fn hurry_limited_calls(&self) {
        self.shared.env.activity.hurry(None);
    }

    /// Returns how often queued changes were lost. Only one call fails for each loss, so this tells all other callers of it.
    #[must_use]
    pub fn lost_queues(&self) -> u64 {
        self.shared.dirs.lost_queues()
    }

    /// Returns the bytes held by write buffers and read-ahead.
    #[must_use]
    pub fn memory_used(&self) -> u64 {
        self.shared.env.memory.used()
    }

    /// Returns the counters of hedged and retried requests.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.shared.env.counts.now()
    }

    /// Returns how much longer the session is certain to last, or `None` while the client is disconnected.
    #[must_use]
    pub fn session_left(&self) -> Option<Duration> {
        let linked = self.shared.session.view().link.is_some();
        linked.then(|| self.lease_left())
    }

    /// Returns how much longer the session is certain to last, even while disconnected. Zero means that it may have
    /// ended.
    #[must_use]
    pub fn lease_left(&self) -> Duration {
        self.shared.session.lease_left(self.shared.env.now())
    }

    /// Flushes all files and queued changes, closes the session and stops the client, within `deadline`. Call [`Client::sync_all`]
    /// first to make them durable too.
    ///
    /// # Errors
    /// If buffered data or queued changes could not be written in time. They are lost.
    pub async fn shutdown(&self, deadline: Duration) -> Result<()> {
        let shared = &self.shared;
        let mut tasks = JoinSet::new();
        for inode in shared.io.dirty_inodes() {
            let (io, until) = (Arc::clone(&shared.io), shared.env.default_deadline());
            shared.env.spawn_in(&mut tasks, async move { io.flush(&inode, until).await });
        }
        let all = async {
            let mut outcome = Ok(());
            while let Some(flushed) = tasks.join_next().await {
                outcome = outcome.and(flushed.unwrap_or(Err(Error::Io)));
            }
            outcome.and(shared.dirs.sync(Until::NEVER).await)
        };
        // A quarter of the deadline is reserved for closing the session.
        let flushed = tokio::time::timeout(deadline * 3 / 4, all).await.unwrap_or(Err(Error::TimedOut));
        shared.close_session(flushed.is_ok(), deadline / 4).await;
        shared.files.stop();
        shared.dirs.stop();
        flushed
    }

    /// Returns the limits of the client's credential. Paths start at its `root`, and the master refuses inodes outside it
    /// with [`Error::Stale`].
    #[must_use]
    pub fn export(&self) -> Export {
        self.shared.env.net.export()
    }

    /// Returns the caller for the client's own requests on an inode, such as clearing a setuid bit: root, or the inode's
    /// owner if the export squashes root.
    #[must_use]
    pub fn privileged_caller(&self, attr: &Attr) -> Caller {
        self.shared.env.privileged(attr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::tcp::TcpNet;
    use dfs_proto::ids::Ino;
    use dfs_proto::meta::{Access, SetxattrMode};

    fn send<T: Send>(future: T) -> T {
        future
    }

    /// Only has to compile: applications spawn these futures on other threads.
    #[allow(dead_code)]
    async fn futures_can_move_between_threads(client: Client<TcpNet>, file: FileHandle) {
        let caller = Caller::default();
        let access = Access { read: true, write: true };
        let _ = send(client.lookup(Ino(1), b"x", caller)).await;
        let _ = send(client.create(Ino(1), b"x", 0, access, true, true, caller)).await;
        let _ = send(client.open(Ino(1), access, true, caller)).await;
        let _ = send(client.write(&file, 0, bytes::Bytes::new(), false)).await;
        let _ = send(client.read(&file, 0, 1)).await;
        let _ = send(client.fsync(&file, false)).await;
        let _ = send(client.setattr(Ino(1), Some(&file), SetAttrs::default(), caller)).await;
        let _ = send(client.setxattr(Ino(1), b"x", b"y", SetxattrMode::Any, caller)).await;
        let _ = send(client.readdir(&client.opendir(Ino(1)), 0)).await;
        let _ = send(client.shutdown(Duration::ZERO)).await;
    }
}
