//! Accounts and access keys, and the filesystem handle with which an account's requests run.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use dfs_client::fs::{Credentials, Filesystem};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::seal::{Sealer, is_sealed};
use crate::state::{self, Collection, State};

/// How long a gateway uses an account or key without reading it again. This bounds the delay of a revocation.
const CACHE_LIFETIME: Duration = Duration::from_secs(1);
/// The most entries in each cache.
const CACHE_MAX: usize = 4096;
pub const UMASK: u32 = 0o022;

/// The record `users/NAME`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Account {
    pub name: String,
    /// Random. Other records refer to it, so a new account does not inherit from a removed one of the same name.
    pub id: String,
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// An absolute path in the cluster, without symlinks.
    pub root: String,
    /// An Argon2 hash. Without one, the account cannot log in to the file browser.
    pub password: Option<String>,
    /// The account may let anyone read its buckets and objects through S3.
    #[serde(default)]
    pub allow_public: bool,
    pub created: u64,
}

impl Account {
    pub fn credentials(&self) -> Credentials {
        Credentials::new(self.uid, self.gid).groups(self.groups.iter().copied())
    }

    pub fn owner(&self) -> Owner {
        Owner { name: self.name.clone(), id: self.id.clone() }
    }
}

/// A record's reference to an account.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Owner {
    pub name: String,
    pub id: String,
}

/// The record `keys/ACCESS_KEY_ID`. S3 signatures are HMACs, so the secret cannot be stored as a hash.
#[derive(Clone, Serialize, Deserialize)]
pub struct Key {
    pub owner: Owner,
    /// Sealed in the record, and in clear in the result of [`Accounts::key`].
    pub secret: String,
    pub created: u64,
    #[serde(default)]
    pub scope: KeyScope,
}

/// The part of its account's rights that an access key has. The default is all of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyScope {
    /// The key changes nothing.
    pub read_only: bool,
    /// The key works only for S3, and only in this bucket.
    pub bucket: Option<String>,
}

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Key").field("owner", &self.owner).finish_non_exhaustive()
    }
}

/// An account with access to its files.
#[derive(Debug)]
pub struct User {
    pub account: Account,
    /// Acts as the account's user, is confined to its root, and cannot see the state directory.
    pub fs: Filesystem,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A temporary failure of the server.
    #[error(transparent)]
    State(#[from] state::Error),
    /// A denial.
    #[error("the root directory of account {name} is unusable: {reason}; ask an administrator")]
    Root { name: String, reason: String },
}

#[derive(Debug)]
pub struct Accounts {
    pub users: Collection<Account>,
    pub keys: Collection<Key>,
    /// Acts as root, but cannot see the state directory.
    files: Filesystem,
    sealer: Arc<Sealer>,
    cached_users: Cache<User>,
    cached_keys: Cache<Key>,
}

impl Accounts {
    pub fn new(state: &State, files: Filesystem) -> Accounts {
        Accounts {
            users: state.collection("users"),
            keys: state.collection("keys").with_versions(|key: &Key| match key {
                _ if is_sealed(&key.secret) => state::SEALED_VERSION,
                _ if key.scope != KeyScope::default() => state::RESTRICTED_VERSION,
                _ => state::VERSION,
            }),
            sealer: Arc::clone(&state.sealer),
            files,
            cached_users: Cache::default(),
            cached_keys: Cache::default(),
        }
    }

    /// Returns the account with this name. The caller must authenticate the request.
    pub async fn user(&self, name: &str) -> Result<Option<Arc<User>>, Error> {
        let load = async {
            let Some(account) = self.users.get(name).await? else { return Ok(None) };
            Ok(Some(User { fs: self.enter(&account).await?, account }))
        };
        self.cached_users.get(name, load).await
    }

    /// Returns the account that a record refers to, unless it was removed.
    pub async fn owner(&self, owner: &Owner) -> Result<Option<Arc<User>>, Error> {
        Ok(self.user(&owner.name).await?.filter(|user| user.account.id == owner.id))
    }

    /// Returns an access key. The caller must check the secret, and then get the account with [`Accounts::owner`].
    pub async fn key(&self, id: &str) -> Result<Option<Arc<Key>>, Error> {
        let load = async {
            let Some(key) = self.keys.get(id).await? else { return Ok(None) };
            let secret = self.sealer.open(id, &key.secret).await?;
            if secret.is_none() {
                log::warn!("access key {id} was sealed under another CA; revoke it, and create a new one");
            }
            Ok(secret.map(|secret| Key { secret, ..key }))
        };
        self.cached_keys.get(id, load).await
    }

    /// Opens an account's root directory as its user.
    pub async fn enter(&self, account: &Account) -> Result<Filesystem, Error> {
        let unusable = |reason: String| Error::Root { name: account.name.clone(), reason };
        let opened = async {
            let user = self.files.with_credentials(account.credentials()).with_umask(UMASK);
            let fs = user.with_root(&account.root).await?;
            let path = self.files.path_of(fs.metadata("/").await?.ino()).await?;
            Ok::<_, dfs_client::fs::Error>((fs, path))
        };
        match opened.await {
            Ok((fs, path)) if path == Path::new(&account.root) => Ok(fs),
            // A user with write access to a parent directory could otherwise redirect the root.
            Ok(_) => Err(unusable(format!("{} leads through a symlink", account.root))),
            Err(error)
                if matches!(error.errno(), libc::ENOENT | libc::ENOTDIR | libc::EACCES | libc::ELOOP) =>
            {
                Err(unusable(error.to_string()))
            }
            Err(error) => Err(state::Error::from(error).into()),
        }
    }
}

/// Records that were read recently. Misses are not cached, so a new account or key works at once.
#[derive(Debug)]
pub struct Cache<T>(Mutex<HashMap<String, (Instant, Arc<T>)>>);

impl<T> Default for Cache<T> {
    fn default() -> Cache<T> {
        Cache(Mutex::default())
    }
}

impl<T> Cache<T> {
    pub async fn get<E>(
        &self,
        id: &str,
        load: impl Future<Output = Result<Option<T>, E>>,
    ) -> Result<Option<Arc<T>>, E> {
        let now = Instant::now();
        if let Some((_, value)) = self.0.lock().get(id).filter(|(expiry, _)| now < *expiry) {
            return Ok(Some(Arc::clone(value)));
        }
        let Some(value) = Box::pin(load).await?.map(Arc::new) else { return Ok(None) };
        let mut entries = self.0.lock();
        // The sweep visits every entry, so it runs only when the table would otherwise grow or be cleared.
        if entries.len() >= entries.capacity().min(CACHE_MAX) {
            entries.retain(|_, (expiry, _)| now < *expiry);
        }
        if entries.len() >= CACHE_MAX {
            entries.clear();
        }
        entries.insert(id.to_owned(), (now + CACHE_LIFETIME, Arc::clone(&value)));
        Ok(Some(value))
    }
}
