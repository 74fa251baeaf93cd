//! Ends a request in progress when the account, key or link behind it is revoked.

use std::time::Duration;

use parking_lot::Mutex;

use crate::accounts::{Account, Owner};
use crate::gateway::Cluster;
use crate::shares::Shares;
use crate::{clock, state};

/// A check usually needs no request to the master.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A record from which a request has its rights.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Basis {
    /// With the hash of the password, if the request has logged in with it.
    Account(Owner, Option<String>),
    Key(String),
    Link {
        digest: String,
        expires: u64,
    },
}

impl Basis {
    async fn holds(&self, Cluster { accounts, state, .. }: &Cluster) -> Result<bool, state::Error> {
        Ok(match self {
            Basis::Account(Owner { name, id }, password) => {
                let is_same = |it: &Account| it.id == *id && (password.is_none() || *password == it.password);
                // The request can be newer than the cached account.
                let is_cached =
                    accounts.user(name).await.ok().flatten().is_some_and(|it| is_same(&it.account));
                accounts.users.version(name).await?.is_some()
                    && (is_cached || accounts.users.get(name).await?.as_ref().is_some_and(is_same))
            }
            Basis::Key(id) => accounts.keys.version(id).await?.is_some(),
            Basis::Link { digest, expires } => {
                clock::unix_now() < *expires && Shares::new(state).links.version(digest).await?.is_some()
            }
        })
    }
}

/// Returns once a basis of a connection's current request is gone. An outage ends nothing.
pub(super) async fn revoked(cluster: &Cluster, bases: &Mutex<Vec<Basis>>) {
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let current = bases.lock().clone();
        for basis in current {
            // A proxy may have sent another user's request meanwhile.
            if matches!(Box::pin(basis.holds(cluster)).await, Ok(false)) && bases.lock().contains(&basis) {
                return;
            }
        }
    }
}
