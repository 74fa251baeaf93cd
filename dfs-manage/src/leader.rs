//! Connects to a cluster's leader, and sends it the requests that a client's session does not carry: those about usage, quotas,
//! goals, the trash and snapshots.
//!
//! The master takes a tool's user from the handshake, so each user needs a connection of its own.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dfs_proto::conn::{
    BadEndpoint, CallError, Conn, DialError, Hello, Keyring, LeaderDial, MasterList, Masters, Role, Welcome,
};
use dfs_proto::ids::ClusterId;
use dfs_proto::meta::Creds;
use dfs_proto::request::Request;
use dfs_proto::security::PrincipalRole;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::retry::{self, Transient};

/// The most pooled connections. The least recently used one makes room.
const POOL_MAX: usize = 32;

/// Finds the leader. Clones share the members that they discover.
#[derive(Clone, Debug)]
pub struct Dialer {
    masters: Masters,
    cluster: Arc<OnceLock<ClusterId>>,
}

impl Dialer {
    pub fn new(masters: MasterList) -> Dialer {
        Dialer { masters: Masters::new(masters), cluster: Arc::default() }
    }

    /// Connects to the leader. The connection closes when that is replaced, which ends a request to a frozen leader.
    pub async fn connect(&self, hello: Hello) -> Result<(Conn, Welcome), DialError> {
        let hello = Hello { cluster: self.cluster.get().copied(), ..hello };
        let dial = LeaderDial { follow: true, ..LeaderDial::calls_only(hello, retry::CONNECT_TIMEOUT) };
        self.masters.connect(&dial).await
    }

    /// Refuses other clusters from now on. A master's address may lead to one later.
    pub fn pin(&self, cluster: ClusterId) {
        self.cluster.get_or_init(|| cluster);
    }

    pub fn is_pinned(&self) -> bool {
        self.cluster.get().is_some()
    }

    /// Returns whether a leader has named other members.
    pub fn knows_group(&self) -> bool {
        self.masters.learned().borrow().len() > 1
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A failure that a later attempt would meet again.
    #[error(transparent)]
    Refused(CallError),
    /// A change may still take effect.
    #[error("the master is unavailable: {0}")]
    Unavailable(String),
    /// The master treats every role but a client as root, whichever user the handshake names.
    #[error("only a client credential can act as another user")]
    AdminCredential,
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Error {
        if Transient::of(&error).is_some() {
            Error::Unavailable(error.to_string())
        } else {
            Error::Refused(error)
        }
    }
}

/// A uid, a gid and supplementary groups.
pub type User = (u32, u32, Vec<u32>);

/// One user's connection. Concurrent requests wait for one attempt to connect.
#[derive(Debug, Default)]
struct Slot(tokio::sync::Mutex<Option<Conn>>);

impl Drop for Slot {
    /// Closes the connection once the pool and all requests have dropped it.
    fn drop(&mut self) {
        self.0.get_mut().iter().for_each(Conn::close);
    }
}

/// Repeats requests after a failover and while the master defers them, so they must be idempotent. Those of
/// [`dfs_proto::protect`] and those about goals are.
#[derive(Debug)]
pub struct Leader {
    dialer: Dialer,
    keyring: Keyring,
    name: fn(u32) -> String,
    retry_limit: Duration,
    /// With the time of the last use.
    pool: Mutex<HashMap<User, (Instant, Arc<Slot>)>>,
}

impl Leader {
    /// Returns a client that connects on demand.
    ///
    /// `name` gives the caller's name in the master's event log, for a uid. No attempt starts later than `retry_limit` after a
    /// request's first one.
    pub fn new(
        masters: &[String],
        keyring: Keyring,
        name: fn(u32) -> String,
        retry_limit: Duration,
    ) -> Result<Leader, BadEndpoint> {
        let dialer = Dialer::new(MasterList::of(masters.iter().map(String::as_str))?);
        Ok(Leader { dialer, keyring, name, retry_limit, pool: Mutex::default() })
    }

    /// Sends a request as root.
    pub async fn call<R: Request>(&self, request: &R) -> Result<R::Reply, Error> {
        self.call_as(&User::default(), request).await
    }

    /// Sends a request with the rights of a user.
    pub async fn call_as<R: Request>(&self, user: &User, request: &R) -> Result<R::Reply, Error> {
        let (deadline, slot) = (Instant::now() + self.retry_limit, self.slot(user));
        let mut why = "no connection".to_owned();
        while Instant::now() < deadline {
            // Erasing the type spares the compiler the connection's futures in every caller.
            let connect: Pin<Box<dyn Future<Output = _> + Send>> = Box::pin(self.connect(&slot, user));
            let Ok(connected) = timeout_at(deadline, connect).await else { break };
            let send: Pin<Box<dyn Future<Output = _> + Send>> =
                Box::pin(async { send(&connected?, request).await });
            match send.await {
                Err(Error::Unavailable(cause)) => why = cause,
                result => return result,
            }
            tokio::time::sleep(retry::PAUSE).await;
        }
        Err(Error::Unavailable(why))
    }

    fn slot(&self, user: &User) -> Arc<Slot> {
        let mut pool = self.pool.lock();
        if pool.len() >= POOL_MAX && !pool.contains_key(user) {
            let oldest = pool.iter().min_by_key(|(_, (used, _))| *used).map(|(user, _)| user.clone());
            pool.retain(|user, _| Some(user) != oldest.as_ref());
        }
        let slot = pool.remove(user).map(|(_, slot)| slot).unwrap_or_default();
        pool.insert(user.clone(), (Instant::now(), Arc::clone(&slot)));
        slot
    }

    async fn connect(&self, slot: &Slot, (uid, gid, groups): &User) -> Result<Conn, Error> {
        let mut current = slot.0.lock().await;
        if let Some(conn) = current.as_ref().filter(|conn| !conn.is_closed()) {
            return Ok(conn.clone());
        }
        let user = Some(Creds { uid: *uid, gid: *gid, groups: Some(groups.clone()) });
        let hello = Hello { user, ..Hello::new(Role::Tool, (self.name)(*uid), None) };
        let connected = self.dialer.connect(hello.with_keyring(&self.keyring)).await;
        let (conn, welcome) = connected.map_err(|error| Error::Unavailable(error.to_string()))?;
        self.dialer.pin(welcome.cluster);
        if *uid != 0 && self.keyring.identity().is_some_and(|own| own.role != PrincipalRole::Client) {
            conn.close();
            return Err(Error::AdminCredential);
        }
        Ok(current.insert(conn).clone())
    }
}

/// Makes one attempt, and closes the connection if the next one needs another.
async fn send<R: Request>(conn: &Conn, request: &R) -> Result<R::Reply, Error> {
    let result = conn.call(request, retry::timeout(R::OP, retry::REPLY_TIMEOUT)).await;
    if matches!(result.as_ref().err().and_then(Transient::of), Some(Transient::NotLeader | Transient::Lost)) {
        conn.close();
    }
    Ok(result?.body)
}
