//! Sends the requests about quotas, goals, the trash and snapshots, which a client's session does not carry.

use std::sync::OnceLock;
use std::time::Duration;

use dfs_client::fs::Filesystem;
use dfs_manage::retry::{self, Transient};
use dfs_proto::conn::{CallError, Conn, Hello, Keyring, MasterList, Masters, Role};
use dfs_proto::ids::ClusterId;
use dfs_proto::meta::Creds;
use dfs_proto::request::Request;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::error::{Error, Result};

/// No attempt starts later than this after the first one. It covers an election, and a recount of a quota.
const RETRY_LIMIT: Duration = Duration::from_secs(45);

pub(super) struct Leader {
    masters: Masters,
    /// Shared with the session, so a renewal applies to both.
    keyring: Keyring,
    /// Set by the first connection. An address may lead to another cluster later.
    cluster: OnceLock<ClusterId>,
    conn: Mutex<Option<Conn>>,
}

impl Leader {
    /// Uses the masters and the credential of a session. Connects on demand.
    pub(super) fn new(fs: &Filesystem) -> Result<Leader> {
        let list = MasterList::of(fs.masters().iter().map(String::as_str));
        let masters = Masters::new(list.map_err(|error| Status::internal(error.to_string()))?);
        Ok(Leader { masters, keyring: fs.keyring(), cluster: OnceLock::new(), conn: Mutex::default() })
    }

    /// Sends a request as root. It is repeated after a failover, so it must be idempotent.
    pub(super) async fn call<R: Request>(&self, request: &R) -> Result<R::Reply> {
        let (deadline, mut why) = (Instant::now() + RETRY_LIMIT, "no connection".to_owned());
        while let Ok(connected) = timeout_at(deadline, Box::pin(self.connect())).await {
            why = match connected {
                Ok(conn) => match conn.call(request, retry::timeout(R::OP, retry::REPLY_TIMEOUT)).await {
                    Ok(reply) => return Ok(reply.body),
                    Err(error) => transient(&conn, &error)?,
                },
                Err(why) => why,
            };
            tokio::time::sleep(retry::PAUSE).await;
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(Error::of_errno(libc::ETIMEDOUT, format!("the master is unavailable: {why}")))
    }

    async fn connect(&self) -> std::result::Result<Conn, String> {
        let mut current = self.conn.lock().await;
        if let Some(conn) = current.as_ref().filter(|conn| !conn.is_closed()) {
            return Ok(conn.clone());
        }
        let root = Creds { uid: 0, gid: 0, groups: Some(Vec::new()) };
        let hello =
            Hello { user: Some(root), ..Hello::new(Role::Tool, "dfs-csi", self.cluster.get().copied()) };
        let dial = retry::dial(hello.with_keyring(&self.keyring));
        let (conn, welcome) = self.masters.connect(&dial).await.map_err(|error| error.to_string())?;
        self.cluster.get_or_init(|| welcome.cluster);
        Ok(current.insert(conn).clone())
    }
}

/// Returns the text of a failure that a later attempt may not meet, and closes the connection if that needs a new one.
fn transient(conn: &Conn, error: &CallError) -> Result<String> {
    match Transient::of(error) {
        Some(Transient::Deferred) => {}
        Some(Transient::NotLeader | Transient::Lost) => conn.close(),
        None => {
            return Err(Error::of_errno(dfs_client::fs::common::errno(error.status()), error.to_string()));
        }
    }
    Ok(error.to_string())
}

/// Returns a number by which the master recognises a repeated request.
pub(super) fn new_token() -> Result<u64> {
    let bytes = dfs_proto::security::random_bytes().map_err(|error| Status::internal(error.to_string()))?;
    Ok(u64::from_le_bytes(bytes))
}
