//! The records of the file browser's login sessions.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::accounts::{Account, Owner};
use crate::state::{self, Collection, names};
use crate::{Cluster, clock, secret};

const DIR: &str = "sessions";
pub const LIFETIME_S: u64 = 14 * 86_400;
/// The most sessions of one account. A login ends the oldest beyond that.
const SESSIONS_MAX: usize = 100;

#[derive(Debug, Serialize, Deserialize)]
pub struct Session {
    pub owner: Owner,
    /// The [`fingerprint`] of the password with which it was opened.
    password: String,
    expires: u64,
}

impl Session {
    pub fn is_valid_for(&self, account: &Account) -> bool {
        clock::unix_now() < self.expires
            && account.id == self.owner.id
            && fingerprint(account) == self.password
    }
}

fn fingerprint(account: &Account) -> String {
    secret::digest(account.password.as_deref().unwrap_or_default())
}

/// Returns an account's sessions, by the digest of their token.
pub fn sessions(cluster: &Cluster, account_id: &str) -> Collection<Session> {
    cluster.state.collection(Path::new(DIR).join(account_id))
}

/// Opens a session, and returns its token.
pub async fn open(cluster: &Cluster, account: &Account) -> Result<String, state::Error> {
    let sessions = sessions(cluster, &account.id);
    let digests = names(&cluster.state.fs, &Path::new(DIR).join(&account.id)).await;
    if digests?.len() >= SESSIONS_MAX {
        let mut all = sessions.list().await?;
        all.sort_by_key(|(_, session)| std::cmp::Reverse(session.expires));
        for (digest, _) in all.iter().skip(SESSIONS_MAX - 1) {
            sessions.remove(digest).await?;
        }
    }
    let (token, expires) = (secret::token(), clock::unix_now() + LIFETIME_S);
    let session = Session { owner: account.owner(), password: fingerprint(account), expires };
    sessions.put(&secret::digest(&token), &session).await?;
    Ok(token)
}

/// Deletes the sessions that have ended.
pub async fn expire(cluster: &Cluster) -> Result<(), state::Error> {
    for account_id in names(&cluster.state.fs, Path::new(DIR)).await? {
        let sessions = sessions(cluster, &account_id);
        for (digest, session) in sessions.list().await? {
            let account = cluster.accounts.users.get(&session.owner.name).await?;
            if account.is_none_or(|account| !session.is_valid_for(&account)) {
                sessions.remove(&digest).await?;
            }
        }
    }
    Ok(())
}
