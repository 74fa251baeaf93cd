//! Sends the master's tool requests (usage, quotas, goals, trash, snapshots) with the rights of an account.
//!
//! The master takes a tool's user from the handshake, so each user needs a connection of its own. The requests name
//! inodes, and know nothing of account roots: callers get inode numbers from `User::fs`, and filter the replies.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use dfs_client::fs::Filesystem;
use dfs_manage::retry::{self, Transient};
use dfs_proto::conn::{CallError, Conn, DialError, Hello, Keyring, MasterList, Masters, Role};
use dfs_proto::ids::ClusterId;
use dfs_proto::meta::Creds;
use dfs_proto::request::Request;
use dfs_proto::security::PrincipalRole;
use dfs_proto::status::Status;
use tokio::time::Instant;

use crate::accounts::Account;

/// The most pooled connections. The least recently used one makes room.
const POOL_MAX: usize = 32;
/// No attempt starts later than this after the first one.
const RETRY_MAX: Duration = Duration::from_secs(20);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The master's refusal, with its explanation.
    #[error("{}", .0.describe(.1))]
    Refused(Status, String),
    /// A change may still take effect.
    #[error("the master is unavailable: {0}")]
    Unavailable(String),
    #[error(
        "the gateway has an admin credential, with which the master would not check this account's rights; \
         an administrator must give it a client credential"
    )]
    AdminCredential,
}

impl Error {
    /// Returns the Linux error number: `ETIMEDOUT` if the master is unavailable.
    pub fn errno(&self) -> i32 {
        match self {
            Error::Refused(status, _) => dfs_client::fs::common::errno(*status),
            Error::Unavailable(_) => libc::ETIMEDOUT,
            Error::AdminCredential => libc::EPERM,
        }
    }
}

impl From<DialError> for Error {
    fn from(error: DialError) -> Error {
        Error::Unavailable(error.to_string())
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        match error {
            _ if Transient::of(&error).is_some() => Error::Unavailable(error.to_string()),
            CallError::Status(status, detail) => Error::Refused(status, detail),
            _ => Error::Refused(error.status(), error.to_string()),
        }
    }
}

/// A uid, a gid and supplementary groups.
type Identity = (u32, u32, Vec<u32>);

/// Closes the connection once the pool and all requests have dropped it.
#[derive(Debug)]
struct Pooled(Conn);

impl Drop for Pooled {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[derive(Debug)]
pub struct Tools {
    /// The error is that of an unparsable address.
    masters: Result<Masters, String>,
    keyring: Keyring,
    /// Set by the first connection. A master's address may lead to another cluster later.
    cluster: OnceLock<ClusterId>,
    /// With the time of the last use.
    pool: Mutex<HashMap<Identity, (Instant, Arc<Pooled>)>>,
}

impl Tools {
    /// Uses the masters and the credential of a session. Connects on demand.
    pub fn new(fs: &Filesystem) -> Tools {
        let list = MasterList::of(fs.masters().iter().map(String::as_str));
        Tools {
            masters: list.map(Masters::new).map_err(|error| error.to_string()),
            keyring: fs.keyring(),
            cluster: OnceLock::new(),
            pool: Mutex::default(),
        }
    }

    /// Sends a request as the account's user, or for `None` as root.
    ///
    /// The request is repeated after a failover and while the master defers it, so it must be idempotent. Those of
    /// [`dfs_proto::protect`] and those about goals are.
    pub async fn call<R: Request>(&self, account: Option<&Account>, request: &R) -> Result<R::Reply, Error> {
        let user = account.map(|it| (it.uid, it.gid, it.groups.clone())).unwrap_or_default();
        let deadline = Instant::now() + RETRY_MAX;
        loop {
            // Erasing the type spares the compiler the connection's futures in every caller.
            let attempt: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(self.attempt(&user, request));
            match attempt.await {
                Err(Error::Unavailable(_)) if Instant::now() < deadline => {
                    tokio::time::sleep(retry::PAUSE).await
                }
                result => return result,
            }
        }
    }

    async fn attempt<R: Request>(&self, user: &Identity, request: &R) -> Result<R::Reply, Error> {
        let conn = Box::pin(self.connection(user)).await?;
        let result = conn.0.call(request, retry::timeout(R::OP, retry::REPLY_TIMEOUT)).await;
        if matches!(
            result.as_ref().err().and_then(Transient::of),
            Some(Transient::NotLeader | Transient::Lost)
        ) {
            conn.0.close();
        }
        Ok(result?.body)
    }

    async fn connection(&self, user: &Identity) -> Result<Arc<Pooled>, Error> {
        if let Some((used, conn)) = self.pool().get_mut(user).filter(|(_, conn)| !conn.0.is_closed()) {
            *used = Instant::now();
            return Ok(Arc::clone(conn));
        }
        let masters = self.masters.as_ref().map_err(|why| Error::Refused(Status::Invalid, why.clone()))?;
        let creds = Creds { uid: user.0, gid: user.1, groups: Some(user.2.clone()) };
        let hello =
            Hello::new(Role::Tool, format!("uid {} via gateway", user.0), self.cluster.get().copied());
        let hello = Hello { user: Some(creds), ..hello }.with_keyring(&self.keyring);
        let (conn, welcome) = masters.connect(&retry::dial(hello)).await?;
        let conn = Arc::new(Pooled(conn));
        self.cluster.get_or_init(|| welcome.cluster);
        // The master treats every other role as root, whichever user the handshake names.
        if user.0 != 0 && self.keyring.identity().is_some_and(|own| own.role != PrincipalRole::Client) {
            return Err(Error::AdminCredential);
        }
        let mut pool = self.pool();
        pool.insert(user.clone(), (Instant::now(), Arc::clone(&conn)));
        if pool.len() > POOL_MAX {
            let oldest = pool.iter().min_by_key(|(_, (used, _))| *used).map(|(user, _)| user.clone());
            pool.retain(|user, _| Some(user) != oldest.as_ref());
        }
        Ok(conn)
    }

    fn pool(&self) -> MutexGuard<'_, HashMap<Identity, (Instant, Arc<Pooled>)>> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
