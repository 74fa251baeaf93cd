//! The shared context of the interfaces: the connection to the cluster, the state and the limits.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

pub(crate) use dfs_accounts::Cluster;
use dfs_client::fs::{File, OpenOptions};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::accounts::User;
use crate::config::Config;
use crate::metrics::Metrics;
use crate::password::Passwords;
use crate::server::{Basis, Peer};
use crate::staging::Staging;
use crate::state::{self, if_exists};

/// The directory of the lock files, in the state directory.
const LOCKS_DIR: &str = "locks";
/// The number of lock files. An inode's number selects one.
const LOCKS: u64 = 256;

/// The running daemon.
#[derive(Debug)]
pub(crate) struct Gateway {
    pub(crate) config: Config,
    pub(crate) cluster: Cluster,
    pub(crate) staging: Staging,
    pub(crate) passwords: Passwords,
    pub(crate) metrics: Metrics,
    /// The free request slots of each account, by its ID.
    slots: Mutex<HashMap<String, Arc<Semaphore>>>,
}

/// An account has reached `--max-requests`. Interfaces answer with status 503 and `Retry-After`.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the account has too many concurrent requests; retry shortly")]
pub(crate) struct Busy;

impl Gateway {
    pub(crate) fn new(config: Config, cluster: Cluster) -> Gateway {
        Gateway {
            config,
            staging: Staging::new(&cluster.state),
            cluster,
            passwords: Passwords::new(),
            metrics: Metrics::default(),
            slots: Mutex::default(),
        }
    }

    /// Keeps other requests, at any gateway, from rewriting the attributes of `path` until the result is dropped. Returns `None`
    /// if the user cannot reach `path`, which the request itself then reports.
    ///
    /// The lock is not on the file itself, which may be a directory, or locked by an application.
    pub(crate) async fn lock_attributes(
        &self,
        user: &User,
        path: &Path,
    ) -> Result<Option<File>, state::Error> {
        let Ok(target) = user.fs.metadata(path).await else { return Ok(None) };
        let (fs, name) = (&self.cluster.state.fs, format!("{LOCKS_DIR}/{}", target.ino() % LOCKS));
        let file = match if_exists(fs.open(&name).await)? {
            Some(file) => file,
            None => {
                fs.create_dir_all(LOCKS_DIR).await?;
                OpenOptions::new().write(true).create(true).open(fs, &name).await?
            }
        };
        file.lock().await?;
        Ok(Some(file))
    }

    /// Counts an authenticated request against its account's limit, until its response has been sent.
    pub(crate) fn admit(&self, user: &User, peer: &Peer) -> Result<(), Busy> {
        let mut owner = user.account.owner();
        // Visitors have the account's ID with a suffix.
        owner.id.truncate(owner.id.find('.').unwrap_or(owner.id.len()));
        peer.depend_on(Basis::Account(owner, None));
        let mut all = self.slots.lock();
        if !all.contains_key(&user.account.id) {
            // A permit holds a reference, so this drops exactly the idle accounts.
            all.retain(|_, slots| Arc::strong_count(slots) > 1);
        }
        let slots = all
            .entry(user.account.id.clone())
            .or_insert_with(|| Arc::new(Semaphore::new(self.config.max_requests as usize)));
        peer.hold(Arc::clone(slots).try_acquire_owned().map_err(|_| Busy)?);
        Ok(())
    }
}
