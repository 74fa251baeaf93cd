//! Converts between the names of users and groups, which Hadoop uses, and their IDs.
//!
//! A name is that of an account, or else of a user or group of the gateway's host, or else a number. An ID is shown as a name
//! only if that name converts back to it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nix::unistd::{Group, User};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::Call;
use super::error::{Result, error};
use super::query::invalid;
use crate::accounts::Account;
use crate::gateway::Gateway;

/// How long a request waits for the list of accounts, or for one lookup on the host, which may use a directory server.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// How long the host's name of an ID, or its absence, is cached.
const HOST_NAME_LIFETIME: Duration = Duration::from_secs(60);
const HOST_NAMES_MAX: usize = 65_536;
/// The most threads that lookups on the host can block.
const HOST_LOOKUPS_MAX: usize = 4;
/// How long lookups on the host are skipped after one has timed out.
const HOST_PAUSE: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Class {
    User,
    Group,
}

impl Class {
    fn id_of(self, account: &Account) -> u32 {
        if self == Class::User { account.uid } else { account.gid }
    }
}

/// The IDs of all accounts.
#[derive(Debug, Default)]
pub(super) struct AccountIds {
    /// The ctime of the accounts' directory before they were read. Each change of an account replaces a file in it.
    changed: Option<SystemTime>,
    ids: HashMap<(Class, String), u32>,
    /// Of several accounts with one ID, the first by name. An account names its gid only if that equals its uid.
    names: HashMap<(Class, u32), String>,
}

impl AccountIds {
    fn add(&mut self, account: &Account) {
        for class in [Class::User, Class::Group] {
            let id = class.id_of(account);
            self.ids.insert((class, account.name.clone()), id);
            if id == account.uid {
                self.names.entry((class, id)).or_insert_with(|| account.name.clone());
            }
        }
    }
}

#[derive(Debug, Default)]
struct HostNames {
    /// With their expiry.
    names: HashMap<(Class, u32), (Instant, Option<String>)>,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct Principals {
    accounts: Arc<Mutex<Arc<AccountIds>>>,
    /// Held by the task that reads the accounts.
    reading: Arc<tokio::sync::Mutex<()>>,
    host: Mutex<HostNames>,
    host_lookups: Arc<Semaphore>,
}

impl Principals {
    pub(super) fn new() -> Principals {
        Principals {
            accounts: Arc::default(),
            reading: Arc::default(),
            host: Mutex::default(),
            host_lookups: Arc::new(Semaphore::new(HOST_LOOKUPS_MAX)),
        }
    }

    /// Returns the current accounts, or the previous ones while reading them is slow or fails.
    async fn accounts(&self, gateway: &Arc<Gateway>) -> Arc<AccountIds> {
        let refresh = async {
            let changed = Some(gateway.cluster.state.fs.metadata("users").await.ok()?.changed());
            let is_stale = || self.accounts.lock().changed != changed;
            let turn = if is_stale() { Arc::clone(&self.reading).lock_owned().await } else { return None };
            let (gateway, shared) = is_stale().then(|| (Arc::clone(gateway), Arc::clone(&self.accounts)))?;
            // A task, so that it continues after the wait.
            let read = tokio::spawn(async move {
                match gateway.cluster.accounts.users.list().await {
                    Ok(accounts) => {
                        let mut ids = AccountIds { changed, ..AccountIds::default() };
                        accounts.iter().for_each(|(_, account)| ids.add(account));
                        *shared.lock() = Arc::new(ids);
                    }
                    Err(error) => log::warn!("webhdfs: cannot read the names of the accounts: {error}"),
                }
                drop(turn);
            });
            read.await.ok()
        };
        _ = timeout(WAIT_MAX, refresh).await;
        Arc::clone(&self.accounts.lock())
    }

    /// Runs a lookup in the host's user database on a blocking thread. Returns `None` if the database does not respond.
    async fn on_host<T: Send + 'static>(&self, lookup: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        if self.host.lock().paused_until.is_some_and(|end| Instant::now() < end) {
            return None;
        }
        let result = timeout(WAIT_MAX, async {
            let permit = Arc::clone(&self.host_lookups).acquire_owned().await.ok()?;
            tokio::task::spawn_blocking(move || (lookup(), permit).0).await.ok()
        });
        let Ok(result) = result.await else {
            log::warn!(
                "webhdfs: the host's user database does not respond; its users and groups are shown as numbers"
            );
            self.host.lock().paused_until = Some(Instant::now() + HOST_PAUSE);
            return None;
        };
        result
    }

    async fn host_name(&self, class: Class, id: u32) -> Option<String> {
        let cached = self.host.lock().names.get(&(class, id)).cloned();
        if let Some((_, name)) = cached.filter(|(expiry, _)| Instant::now() < *expiry) {
            return name;
        }
        let name = self.on_host(move || match class {
            Class::User => User::from_uid(id.into()).ok().flatten().map(|user| user.name),
            Class::Group => Group::from_gid(id.into()).ok().flatten().map(|group| group.name),
        });
        // These characters separate the fields and entries of an ACL.
        let name = name.await?.filter(|name| !name.contains([':', ',']));
        let names = &mut self.host.lock().names;
        if names.len() >= HOST_NAMES_MAX {
            names.clear();
        }
        names.insert((class, id), (Instant::now() + HOST_NAME_LIFETIME, name.clone()));
        name
    }
}

impl Call {
    /// Returns the name of a user or group, or else its number.
    pub(super) async fn name_of(&self, class: Class, id: u32) -> String {
        let (gateway, principals) = (&self.service.gateway, &self.service.principals);
        match class {
            // Hadoop compares the owner of a job's staging directory with its own user name.
            Class::User if id == self.user.account.uid => return self.user.account.name.clone(),
            Class::User if id == 0 => return "root".to_owned(),
            _ if gateway.config.webhdfs_numeric_ids => return id.to_string(),
            _ => {}
        }
        let accounts = self.account_ids.get_or_init(|| Box::pin(principals.accounts(gateway))).await;
        let of_account = accounts.names.get(&(class, id)).cloned();
        if let (Class::User, Some(name)) = (class, &of_account) {
            return name.clone();
        }
        let converts_back =
            |name: &String| accounts.ids.get(&(class, name.clone())).is_none_or(|own| *own == id);
        let of_host = principals.host_name(class, id).await.filter(converts_back);
        of_host.or(of_account).unwrap_or_else(|| id.to_string())
    }

    /// Converts a name or number in a parameter. As a group, the name of an account stands for its gid.
    pub(super) async fn id_of(&self, class: Class, name: &str, parameter: &str) -> Result<u32> {
        let account = self.service.gateway.cluster.accounts.users.get(name).await?;
        let known = account.map(|account| class.id_of(&account)).or((name == "root").then_some(0));
        let mut id = known.or(name.parse().ok());
        if id.is_none() {
            let name = name.to_owned();
            let lookup = self.service.principals.on_host(move || match class {
                Class::User => User::from_name(&name).ok().flatten().map(|user| user.uid.as_raw()),
                Class::Group => Group::from_name(&name).ok().flatten().map(|group| group.gid.as_raw()),
            });
            let busy =
                || error!(Busy, "the user database of the gateway's host does not respond; give a number");
            id = lookup.await.ok_or_else(busy)?;
        }
        let what = if class == Class::User { "user" } else { "group" };
        let expected = || format!("a number, an account or a {what} of the gateway's host, not {name:?}");
        id.filter(|id| *id != u32::MAX).ok_or_else(|| invalid(parameter, &expected()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocked_lookup_pauses_further_ones() {
        let (principals, (release, blocked)) = (Principals::new(), std::sync::mpsc::channel::<()>());
        assert_eq!(principals.host_name(Class::Group, 0).await.as_deref(), Some("root"));
        assert_eq!(principals.on_host(move || blocked.recv()).await, None);
        assert_eq!(principals.on_host(|| ()).await, None);
        assert_eq!(principals.host_name(Class::Group, 0).await.as_deref(), Some("root"));
        drop(release);
    }
}
