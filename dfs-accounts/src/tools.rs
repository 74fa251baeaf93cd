//! Sends the master's tool requests (usage, quotas, goals, trash, snapshots) with the rights of an account.
//!
//! The requests name inodes, and know nothing of account roots: callers get inode numbers from `User::fs`, and filter the replies.

use std::sync::Arc;
use std::time::Duration;

use dfs_client::fs::Filesystem;
use dfs_manage::leader::{self, Leader};
use dfs_proto::conn::CallError;
use dfs_proto::request::Request;
use dfs_proto::status::Status;

use crate::accounts::Account;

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

impl From<leader::Error> for Error {
    fn from(error: leader::Error) -> Error {
        match error {
            leader::Error::Refused(CallError::Status(status, detail)) => Error::Refused(status, detail),
            leader::Error::Refused(error) => Error::Refused(error.status(), error.to_string()),
            leader::Error::Unavailable(why) => Error::Unavailable(why),
            leader::Error::AdminCredential => Error::AdminCredential,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Tools {
    /// The error is that of an unparsable address.
    leader: Result<Arc<Leader>, String>,
}

impl Tools {
    /// Uses the masters and the credential of a session. Connects on demand.
    pub fn new(fs: &Filesystem) -> Tools {
        let leader =
            Leader::new(&fs.masters(), fs.keyring(), |uid| format!("uid {uid} via gateway"), RETRY_MAX);
        Tools { leader: leader.map(Arc::new).map_err(|error| error.to_string()) }
    }

    /// Sends an idempotent request as the account's user, or for `None` as root.
    pub async fn call<R: Request>(&self, account: Option<&Account>, request: &R) -> Result<R::Reply, Error> {
        let leader = self.leader.as_ref().map_err(|why| Error::Refused(Status::Invalid, why.clone()))?;
        let user = account.map(|it| (it.uid, it.gid, it.groups.clone())).unwrap_or_default();
        Ok(leader.call_as(&user, request).await?)
    }
}
